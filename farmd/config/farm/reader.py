# SPDX-License-Identifier: Apache-2.0
"""Reads `farm.toml`: text in, a `FarmConfig` or every problem of the file out.

In three steps, each of which reports all that it finds: TOML syntax (`tomllib` stops at the first error, so there is
one), shape (`schema`), meaning (`validation`). Places are looked up only when there is something to report.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256
from pathlib import Path as FilePath
from typing import TYPE_CHECKING

from farmd.base.errors import ConfigError, Problem
from farmd.base.places import DEFAULT_CONFIG
from farmd.config.farm.values import TIMINGS, Delivery, FarmConfig, Listen, Member, Notify, ServerConfig, Timing
from farmd.config.module.values import Balance, ModuleConfig
from farmd.config.shared_paths import SharedPath, shared_errors
from farmd.config.toml_text import config_error, read_text, tables
from farmd.config.upload_folders import UPLOAD_PORTS, UploadFolder, overlaps, sparing_uploads, with_ports
from farmd.model.cluster.nodes import NodeId, Role
from farmd.model.network.rules import Address, Group, Rule

if TYPE_CHECKING:
    from farmd.config.farm.schema import FarmFile, RuleTable


def load(path: FilePath, *, host_name: str | None = None) -> FarmConfig:
    """Read the farm.toml at `path` and the modules beside it, and return the configuration.

    `host_name` is this node's name if `[node]` gives none; None asks the kernel. Raises ConfigError, also for a file
    that cannot be read.
    """
    from farmd.config.module.folder import load_modules

    return parse(read_text(path), path, host_name=host_name, modules=load_modules(path))


def load_with(path: FilePath, folder: FilePath) -> FarmConfig:
    """Load the farm.toml at `path` as if the module in `folder` were added, or replaced its namesake.

    Writes nothing. Raises ConfigError.
    """
    from farmd.config.module.folder import load_any, load_modules

    new = load_any(folder)
    others = [module for module in load_modules(path) if module.name != new.name]
    return parse(read_text(path), path, modules=[*others, new])  # A conflict is reported as its error.


def parse(
    text: str, path: FilePath, *, host_name: str | None = None, modules: Sequence[ModuleConfig] = ()
) -> FarmConfig:
    """Parse and validate the farm.toml `text`, and merge `modules` into it.

    `path` is where the text came from; relative paths start at its folder.

    `host_name` is the name of this node if `[node]` does not give one; None asks the kernel. Raises ConfigError.
    """
    from farmd.config.farm.schema import FarmFile
    from farmd.config.farm.validation import group_names, validation_errors
    from farmd.config.schema_errors import read_shape

    host_name = os.uname().nodename if host_name is None else host_name
    file = read_shape(FarmFile, text, path)
    if errors := validation_errors(file, host_name):
        raise config_error(errors, text, path)
    balanced = frozenset(group_names(file) if file.farm.balance is Balance.LOAD else ())
    if modules:
        from farmd.config.module.cluster_backup import with_cluster_backup
        from farmd.config.module.folder import Merge, dependency_cycles
        from farmd.config.module.pair import pair_problems, with_nodes
        from farmd.config.module.proxy_keys import with_inherited_keys
        from farmd.config.module.proxying import behind_proxies, proxy_problems

        if problems := (*dependency_cycles(modules), *proxy_problems(modules)):
            raise ConfigError(problems)
        has_filter = file.farm.delivery is not Delivery.EXTERNAL
        modules = with_inherited_keys(modules, behind_proxies(with_nodes(file, modules)), has_filter=has_filter)
        modules = with_cluster_backup(modules, file.farm.backed_up_elsewhere)
        merge = Merge(file, modules)
        errors = validation_errors(merge.file, host_name, [module.name for module in modules if module.has_one_owner])
        if problems := (*merge.problems(errors), *pair_problems(file, modules)):
            raise ConfigError(problems)
        file = merge.file
    config = replace(_build_config(file, path, host_name), balanced_plain_groups=balanced)
    floating = tuple(vip for module in modules if module.floating for vip in module.vips)
    config = replace(
        config, modules=tuple(module.on_node(config.me.name) for module in modules), floating_vips=floating
    )
    return _with_shared(config, [table.value() for table in file.shared], text)


def _with_shared(config: FarmConfig, shared: list[SharedPath], text: str) -> FarmConfig:
    """Return `config` with the `shared` paths of farm.toml and those of its modules, and with its upload folders.

    Raises ConfigError if a path is invalid, or overlaps another shared path, a mirror or farmd's own files. `text`, the
    content of farm.toml, gives the errors their lines.
    """
    folder = config.path.absolute().parent
    taken = [
        (own_path, "which is farmd's own")
        for own_path in (folder / config.path.name, folder / "modules", config.state_dir)
    ]
    for module in config.modules:
        taken += (
            [(FilePath(directory), f"which {module.name} mirrors") for directory in module.pair.directories]
            if module.pair
            else []
        )
    if errors := list(shared_errors(shared, folder, taken)):
        raise config_error(errors, text, config.path)
    for module in config.modules:
        others = [*taken, *((folder / shared_path.path, "which is shared already") for shared_path in shared)]
        if errors := list(shared_errors(module.shared, None, others)):
            raise ConfigError(tuple(Problem(str(module.file), 0, 0, error.cause, error.next_step) for error in errors))
        nodes = module.pair.nodes if module.pair else ()
        shared += [replace(shared_path, nodes=() if shared_path.has_data else nodes) for shared_path in module.shared]
    uploads = _upload_folders(config, taken, [folder / shared_path.path for shared_path in shared])
    shared = [sparing_uploads(shared_path, uploads) for shared_path in shared]
    paths = tuple(sorted(shared_path.path for shared_path in shared))
    return replace(config, shared=tuple(shared), shared_paths=paths, uploads=uploads)


def _upload_folders(
    config: FarmConfig, taken: Sequence[tuple[FilePath, str]], shared: Sequence[FilePath]
) -> tuple[UploadFolder, ...]:
    """Return the upload folders of the modules in `config`. One may lie in a `shared` path, but not hold one.

    Raises ConfigError if one overlaps another, or a path in `taken`.
    """
    folders = [folder for module in config.modules for folder in module.upload_folders]
    held = [path for path in shared for folder in folders if path.is_relative_to(folder.path)]
    faults = list(overlaps(folders, [*taken, *((path, "which is shared") for path in held)]))
    faults += [
        (folder, f"a cluster has at most {len(UPLOAD_PORTS)} upload folders") for folder in folders[len(UPLOAD_PORTS) :]
    ]
    files = {module.name: str(module.file) for module in config.modules}
    if faults:
        step = "Name only the folder into which the application writes uploads, and name it once."
        raise ConfigError(tuple(Problem(files[folder.module], 0, 0, cause, step) for folder, cause in faults))
    return with_ports(folders)


def plain_farm(text: str) -> str:
    """Return the farm.toml `text` with its values in their canonical spellings, which every release reads.

    A text that has only those is returned unchanged.
    """
    from farmd.config.farm.schema import FarmFile
    from farmd.config.schema_errors import plainly

    return plainly(FarmFile, text)


def without_farm(path: FilePath) -> ServerConfig | None:
    """Return the settings of a server that is in no cluster: the default file is missing, or has only a `[node]` table.

    Returns None if the file at `path` describes a cluster, or has an error that `load` will report. Raises ConfigError
    for an error in `[node]`.
    """
    text = ""
    if path != DEFAULT_CONFIG or path.exists():
        try:
            text = read_text(path)
            if tables(text, path).keys() != {"node"}:
                return None
        except ConfigError:
            return None
    from farmd.config.farm.schema import ServerFile
    from farmd.config.schema_errors import read_shape

    node = read_shape(ServerFile, text, path).node
    folder = path.absolute().parent
    return ServerConfig(node.name or os.uname().nodename, folder / node.api_socket, folder / node.state_dir)


def virtual_mac(farm: str, delivery: Delivery = Delivery.FLOOD) -> bytes:
    """Derive the default MAC address of the VIPs from the cluster's name `farm`: locally administered, `02:fa:...`.

    In delivery `multicast` it is the group address beside it, `03:fa:...`.
    """
    first = b"\x03" if delivery is Delivery.MULTICAST else b"\x02"
    return first + b"\xfa" + sha256(farm.encode()).digest()[:4]


def _build_config(file: FarmFile, path: FilePath, host_name: str) -> FarmConfig:
    """Convert the validated `file` into a `FarmConfig`, still without modules and shared paths.

    Relative paths start at the folder of `path`. `host_name` names this node if `[node]` does not.
    """
    from farmd.config.farm.validation import group_names, voters_of

    farm, node = file.farm, file.node
    numbered = sorted(file.member, key=lambda table: table.number)
    members = tuple(
        Member(NodeId(table.number), table.name, table.role, tuple(table.addresses), table.weight) for table in numbered
    )
    ids = {member.name: member.id for member in members}
    names = group_names(file)
    overrides = {group.name: group.weights for group in file.group}
    serving = [member for member in members if member.role is Role.NODE]
    folder = path.absolute().parent
    has_own_timing = farm.heartbeat_ms or farm.lease_ms
    return FarmConfig(
        path=path,
        farm=farm.name,
        key_file=folder / farm.key_file,
        profile=farm.profile,
        timing=Timing.of_ms(farm.heartbeat_ms, farm.lease_ms) if has_own_timing else TIMINGS[farm.timing],
        delivery=farm.delivery,
        virtual_mac=farm.virtual_mac or virtual_mac(farm.name, farm.delivery),
        gateway=farm.gateway,
        tiebreaker=farm.third_vote,
        port=farm.port,
        me=next(member for member in members if member.name == (node.name or host_name)),
        members=members,
        voters=frozenset(ids[name] for name in voters_of(file)),
        lost=frozenset(table.name for table in numbered if table.lost),
        vips=tuple(vip.address for vip in file.vip),
        groups=tuple(Group(index, name) for index, name in enumerate(names)),
        rules=tuple(_build_rule(index, rule, names.index(rule.group)) for index, rule in enumerate(file.rule, start=1)),
        weights=tuple(
            {member.id: overrides.get(name, {}).get(member.name, member.weight) for member in serving} for name in names
        ),
        interfaces=tuple(node.interfaces),
        attach_mode=node.attach_mode,
        drop_without_rule=farm.drop_without_rule,
        drain_deadline_s=float(farm.drain_deadline_s),
        api_socket=folder / node.api_socket,
        engine_socket=folder / node.engine_socket,
        pin_dir=folder / node.pin_dir,
        state_dir=folder / node.state_dir,
        metrics=None if file.metrics is None else file.metrics.listen,
        health=_health_listen(file),
        notify=_build_notify(file, folder),
        outside_vips=_outside_vips(file),
        client_limits=tuple((rule.name, rule.client_limits.value()) for rule in file.rule if rule.client_limits),
        declared_rules=frozenset(rule.name for rule in file.rule if rule.disposable or rule.replicated),
        bgp=farm.bgp,
        heal_after_s=farm.heal_after,
        compare_every_s=farm.compare_every,
        backed_up_elsewhere=tuple(farm.backed_up_elsewhere),
        routing_socket=None if node.routing_socket is None else folder / node.routing_socket,
    )


def _build_rule(index: int, table: RuleTable, group: int) -> Rule:
    last = table.port[-1] if len(table.port) > 1 else None
    return Rule(index, table.name, table.vip, table.protocol, table.port[0], table.affinity, group, last)


def _build_notify(file: FarmFile, folder: FilePath) -> Notify | None:
    """Convert the `[notify]` table of `file`, with paths relative to `folder`; None if there is no such table."""
    table = file.notify
    if table is None:
        return None
    password_file = None if table.password_file is None else folder / table.password_file
    is_off = "mail" in table.model_fields_set and not table.mail
    mail, webhooks = tuple(table.mail), tuple(table.webhooks)
    return Notify(mail, table.smtp, table.sender or "", table.user, password_file, webhooks, is_off)


def _health_listen(file: FarmFile) -> Listen | None:
    """Return the address on which the health URLs are served; None if they are off.

    Without a `[health]` table they are on only with delivery `external`, at the default address.
    """
    from farmd.config.farm.schema import HealthTable

    if file.health is not None:
        return file.health.listen
    return HealthTable().listen if file.farm.delivery is Delivery.EXTERNAL else None


def _outside_vips(file: FarmFile) -> frozenset[Address]:
    """Return the VIPs that only an outside load balancer has, and that farmd does not put on the host.

    That is the default with delivery `external` and no BGP, since most balancers rewrite the destination or open
    connections of their own.
    """
    if file.farm.delivery is not Delivery.EXTERNAL or file.farm.bgp:
        return frozenset()
    return frozenset(vip.address for vip in file.vip if not vip.on_host)
