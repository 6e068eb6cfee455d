# SPDX-License-Identifier: Apache-2.0
"""Joins the keepalived.conf of all nodes into modules, and explains what became of each line."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from ipaddress import IPv4Interface, IPv6Interface
from pathlib import Path
from typing import TypeVar

from farmd.base.errors import ConfigError, Problem
from farmd.base.phrases import listed
from farmd.config.farm.values import FarmConfig
from farmd.config.keepalived.capacity import refuse_excess
from farmd.config.keepalived.claims import Carried, ImportClaim, Unneeded
from farmd.config.keepalived.instances import NodeInstance, VrrpInstances, vips_in
from farmd.config.keepalived.lines import USUAL_FOLDER, ConfLine, ConfLines
from farmd.config.keepalived.other_keywords import mark_rest
from farmd.config.keepalived.scripts import NodeScripts
from farmd.config.keepalived.statements import ConfStatement, LineFate, parse
from farmd.config.keepalived.virtual_servers import VirtualServers, VirtualService
from farmd.config.module.values import ModuleCheck, ModuleConfig, ModuleHook, ModuleMode, ModuleRoute, floating_rules
from farmd.model.network.rules import Address

T = TypeVar("T", ModuleCheck, ModuleHook, ModuleRoute)

_SECRET = ("auth_pass", "password")
_SHARABLE = {"haproxy": "haproxy", "nginx": "nginx", "apache2?|httpd": "apache", "named|bind9|unbound|dnsmasq": "dns"}
"""Programs that can serve on all nodes at once, and their templates."""


@dataclass(frozen=True, slots=True)
class NodeFile:
    """A node's keepalived.conf."""

    node: str
    path: Path
    config_id: str
    """What `@name` is compared with."""


@dataclass(frozen=True, slots=True)
class LineNote:
    """One row of the import's report: a statement of keepalived.conf, and its outcome in farmd."""

    file: str
    line: int
    text: str
    fate: LineFate
    says: str


@dataclass(frozen=True, slots=True)
class Imported:
    """The result of an import."""

    modules: tuple[ModuleConfig, ...]
    notes: tuple[LineNote, ...]
    advice: tuple[str, ...]
    addresses: tuple[IPv4Interface | IPv6Interface, ...]
    """The floating VIPs with their networks."""
    claims: frozenset[ImportClaim]
    """Why lines are carried or unneeded."""


def import_files(
    files: Sequence[NodeFile],
    nodes: Sequence[str] = (),
    home: Path = USUAL_FOLDER,
    user: str = "",
    *,
    cluster: FarmConfig | None = None,
    real_servers: Mapping[Address, str] | None = None,
) -> Imported:
    """Translate the nodes' keepalived.conf `files` into modules, with a note for each line. Raises ConfigError.

    `nodes` are the names of the cluster's nodes, if known; a file of another server is that of an LVS director. `home`
    is the folder that the files have on their nodes, and `user` runs scripts by default. The modules must fit beside
    what `cluster` has. `real_servers` maps addresses that `cluster` does not know to node names.
    """
    members = cluster.nodes if cluster else ()
    by_address = {address: node.name for node in members for address in node.addresses} | dict(real_servers or {})
    first = frozenset(node.addresses[0] for node in members)
    tops = {file: _parse_node_file(file, home, {other.config_id for other in files}) for file in files}
    scripts = {file: _node_scripts(top, file, home, user) for file, top in tops.items()}
    farms = _group_by_pool(
        service
        for file in files
        for service in VirtualServers(tops[file], scripts[file], by_address, first).translate()
    )
    farmed = {service.rule.vip for farm in farms for service in farm}
    joined: list[dict[str, NodeInstance]] = []
    for file, top in tops.items():
        for instance in VrrpInstances(top, scripts[file], farmed).translate(is_node=not nodes or file.node in nodes):
            _merge_instance(joined, file.node, instance)
        mark_rest(top, len(scripts[file].vips))
    statements = [statement for top in tops.values() for statement in top.walk() if statement.fate is not None]
    notes = tuple(dict.fromkeys(map(_line_note, statements)))
    if not (joined or farms):
        raise _nothing_to_import(files[0].path, notes)
    everyone = list(nodes) or [file.node for file in files]
    modules: list[ModuleConfig] = []
    origins: list[ConfStatement] = []
    advice: list[str] = []
    for instances in joined:
        head = next(iter(instances.values()))
        modules.append(_floating_module(_free_name(head.name, modules), instances, everyone))
        origins.append(head.statement)
        advice += _advice(modules[-1], instances, everyone)
    for farm in farms:
        modules.append(_farm_module(_free_name(f"lvs-{farm[0].rule.name}", modules), farm, nodes))
        origins.append(farm[0].statement)
        advice.append(
            f"{modules[-1].name}: {listed(list(farm[0].pool.weights))} serve it; see `farmctl help from-keepalived`"
        )
    if farms and not by_address:
        advice.append(
            "The real servers' names are made up. Form a cluster of them, and import again on one of its nodes"
        )
    if cluster and len(cluster.members) == 2 and not cluster.tiebreaker:
        advice.append("Unlike VRRP, a node that boots waits for the other one: see `farmctl help from-keepalived`")
    refuse_excess(zip(modules, origins, strict=True), cluster)
    addresses = (
        address for instances in joined for node_instance in instances.values() for address in node_instance.addresses
    )
    claims = frozenset(statement.claimed for statement in statements if statement.claimed)
    return Imported(tuple(modules), notes, tuple(advice), tuple(dict.fromkeys(addresses)), claims)


def _parse_node_file(file: NodeFile, home: Path, ids: Collection[str]) -> ConfStatement:
    """Parse one node's keepalived.conf, whose folder is `home` on that node, and return its root statement.

    Includes that match no file, and `@name` conditions that name none of the nodes' `ids`, are added as statements that
    are marked as lost.
    """
    reader = ConfLines(file.path, file.config_id, home)
    top = parse(reader.read(), ConfLine(file.path, 0, ""))
    says = f"no file matches; the folder of {file.path} stands for {home}"
    top.block += [ConfStatement(line, [], LineFate.LOST, says) for line in reader.unmatched]
    for name, line in reader.conditions.items():
        if name not in ids:
            says = f"no node has the id {name}; if one has, name its file as NODE@{name}=FILE"
            top.block.append(ConfStatement(replace(line, code=f"@{name}"), [], LineFate.LOST, says))
    return top


def _node_scripts(top: ConfStatement, file: NodeFile, home: Path, user: str) -> NodeScripts:
    """Return the translator for the scripts of the parsed file `top`, whose folder is `home` on its node.

    Scripts run as `user`, unless global_defs has a `script_user`. Marks those statements.
    """
    scripts = NodeScripts(file.path.parent, home, user, frozenset(map(str, vips_in(top))))
    for block in top.all("global_defs"):
        block.mark_claimed(Unneeded.OWN_SETTING)
        if named := block.last("script_user"):
            named.mark_claimed(Carried.USER)
            scripts = replace(scripts, default_user=scripts.user([named.value, *named.words[2:]]))
    return scripts


def _nothing_to_import(path: Path, notes: Sequence[LineNote]) -> ConfigError:
    """Return the error for files that give no module. It lists the first lost lines in `notes`, if there are any."""
    lost = [note for note in notes if note.fate is LineFate.LOST]
    if lost:
        step = "The file has nothing else that farmd can serve. See `farmctl help from-keepalived`."
        return ConfigError(
            tuple(Problem(note.file, note.line, 1, f"{note.text}: {note.says}", step) for note in lost[:8])
        )
    step = "Name the file that has them. If it includes others, copy its whole folder."
    return ConfigError.of_file(path, "it has no vrrp_instance and no virtual_server", step)


def _group_by_pool(services: Iterable[VirtualService]) -> list[list[VirtualService]]:
    """Group the virtual `services` that have the same pool of real servers; each group becomes one module.

    Of services with the same VIP, port and protocol only the first is kept. A later one that differs is marked.
    """
    known: dict[object, VirtualService] = {}
    farms: list[list[VirtualService]] = []
    for service in services:
        first = known.setdefault((service.rule.vip, service.rule.name), service)
        if first is not service:
            if first != service:
                line = first.statement.line
                service.statement.mark_differing(
                    f"{line.file}:{line.number} has other settings for it, and those count"
                )
        elif farm := next((candidate for candidate in farms if candidate[0].pool == service.pool), None):
            farm.append(service)
        else:
            farms.append([service])
    return farms


def _farm_module(name: str, services: Sequence[VirtualService], nodes: Sequence[str]) -> ModuleConfig:
    """Build a module of mode `farm` from virtual `services` that share a pool. Other `nodes` get the weight 0."""
    pool = services[0].pool
    everyone = list(dict.fromkeys([*pool.weights, *nodes]))
    return ModuleConfig(
        name=name,
        folder=Path(name),
        vips=tuple(dict.fromkeys(service.rule.vip for service in services)),
        rules=tuple(service.rule for service in services),
        weights={node: pool.weights.get(node, 0) for node in everyone},
        checks=_merge_checks({node: pool.checks.get(node, ()) for node in everyone}),
        balance=pool.balance,
    )


def _line_note(statement: ConfStatement) -> LineNote:
    """Return the report's row for `statement`. The value of a password is left out."""
    line, is_secret = statement.line, statement.keyword in _SECRET
    assert statement.fate is not None
    text = statement.keyword if is_secret else " ".join(line.code.split())
    return LineNote(str(line.file), line.number, text, statement.fate, statement.says)


def _vips(instance: NodeInstance) -> set[object]:
    return {address.ip for address in instance.addresses}


def _merge_instance(joined: list[dict[str, NodeInstance]], node: str, instance: NodeInstance) -> None:
    """Add `node`'s `instance` to the entry of `joined` that shares a VIP with it, or else as a new entry.

    The names may differ between nodes. Raises ConfigError if it matches several entries, or one that has this node.
    """
    same = [known for known in joined if any(_vips(member) & _vips(instance) for member in known.values())]
    if len(same) > 1 or (same and node in same[0]):
        other = same[0].get(node) or next(iter(same[0].values()))
        cause = f"{instance.name} shares only some of its VIPs, or its node, with {other.name}"
        step = "Let each VIP belong to one instance or sync group, the same on all nodes."
        raise instance.statement.line.error(cause, step)
    if same:
        same[0][node] = instance
    else:
        joined.append({node: instance})


def _free_name(wanted: str, modules: Sequence[ModuleConfig]) -> str:
    """Turn `wanted` into a valid module name that none of `modules` has, adding a number if needed."""
    name = re.sub(r"[^A-Za-z0-9_-]+", "-", wanted).strip("-_")[:26] or "vip"
    taken = [module.name for module in modules]
    names = (name, *(f"{name}-{number}" for number in range(2, len(taken) + 4)))
    return next(candidate for candidate in names if candidate not in (*taken, "default"))


def _floating_module(name: str, instances: Mapping[str, NodeInstance], nodes: Sequence[str]) -> ModuleConfig:
    """Build a single-instance module with floating VIPs from the same VRRP instance in each node's file.

    Those of `nodes` that lack the instance get the priority 0.
    """
    vips = tuple(dict.fromkeys(address.ip for instance in instances.values() for address in instance.addresses))
    checks = _merge_checks({node: instance.checks for node, instance in instances.items()})
    # Without weights, it does not matter whether the nodes of the lowest priority preempt.
    lowest = 0 if any(check.weight for check in checks) else min(instance.priority for instance in instances.values())
    deciding = {node: instance for node, instance in instances.items() if instance.priority > lowest} or instances
    preempting = tuple(node for node, instance in deciding.items() if instance.preempts)
    first = max((instances[node] for node in preempting), key=lambda instance: instance.priority, default=None)
    hooks = _merge_across_nodes({node: instance.hooks for node, instance in instances.items()})
    routes = _merge_across_nodes({node: instance.routes for node, instance in instances.items()})
    return ModuleConfig(
        name=name,
        folder=Path(name),
        mode=ModuleMode.LIGHT,
        floating=True,
        vips=vips,
        rules=floating_rules(vips),
        priorities={node: instances[node].priority if node in instances else 0 for node in nodes},
        failback=len(preempting) == len(deciding) or preempting or False,
        failback_delay_s=first.delay_s if first else 0.0,
        checks=checks,
        hooks=tuple(hooks),
        routes=tuple(sorted(routes, key=lambda route: route.is_rule)),
    )


def _merge_checks(by_node: Mapping[str, Sequence[ModuleCheck]]) -> tuple[ModuleCheck, ...]:
    """Merge the checks of all nodes into one list, and number the names that would collide."""
    checks: list[ModuleCheck] = []
    for check in _merge_across_nodes(by_node):
        is_taken = any(earlier.resource == check.resource for earlier in checks)
        checks.append(replace(check, name=f"{check.name}-{len(checks) + 1}") if is_taken else check)
    return tuple(checks)


def _merge_across_nodes(by_node: Mapping[str, Sequence[T]]) -> Iterator[T]:
    """Yield each distinct check, hook or route in `by_node` once.

    If only some nodes have an entry, its `nodes` is set to them.
    """
    for entry in dict.fromkeys(entry for entries in by_node.values() for entry in entries):
        having = tuple(node for node, entries in by_node.items() if entry in entries)
        yield entry if len(having) == len(by_node) else replace(entry, nodes=having)


def _advice(module: ModuleConfig, instances: Mapping[str, NodeInstance], nodes: Sequence[str]) -> Iterator[str]:
    """Yield advice about an imported floating `module`: where the nodes' files differ, and whether all could serve."""
    name = module.name
    if others := [node for node in nodes if node not in instances]:
        yield f"{name}: keepalived does not run it on {listed(others)}, so it never moves there (priority 0)"
    if len({frozenset(_vips(instance)) for instance in instances.values()}) > 1:
        yield f"{name}: the nodes' files name different VIPs, and the module has them all"
    if len(instances) > 1 and len({instance.priority for instance in instances.values()}) == 1:
        yield f"{name}: all nodes have the same priority. If their files differ, name each as NODE=FILE"
    if len({instance.delay_s for instance in instances.values() if instance.preempts and instance.delay_s}) > 1:
        yield f"{name}: the nodes' preempt_delay differs; that of the highest priority counts for all"
    if (
        len(interfaces := sorted({interface for instance in instances.values() for interface in instance.interfaces}))
        > 1
    ):
        yield f"{name}: on each node, `interfaces` in farm.toml must name those of {listed(interfaces)} that it uses"
    watched = " ".join(f"{check.name} {check.target}" for check in module.checks)
    if template := next((candidate for pattern, candidate in _SHARABLE.items() if re.search(pattern, watched)), ""):
        command = f"farmctl module add {template} --vip {module.vips[0]}"
        yield f"{name}: only one node serves. With `{command}` in its place, all nodes would"
    else:
        yield f'{name}: only one node serves. If its service can run on all at once, use a module of mode "farm"'
