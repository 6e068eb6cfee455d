# SPDX-License-Identifier: Apache-2.0
"""Plans the addition of a module from a template: its module.toml, and what an administrator should know first.

Two errors are looked for before a running database is touched. A command that was typed on the wrong one of two
servers would replace the data that count. And a firewall would keep the new mirror from starting, with the database
stopped for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.cluster_folder import FIRST_DIRECTORY_MISSING
from farmd.base.findings.catalogue.databases import NOT_MADE_DURABLE
from farmd.base.findings.catalogue.module_commands import (
    IMAGE_TOO_LARGE,
    IMAGE_TOO_SMALL,
    INVALID_STANDBY,
    MIRROR_PORT_CLOSED,
    NO_ROOM_FOR_IMAGE,
)
from farmd.base.findings.catalogue.modules import NO_AUTOMATIC_FAILOVER, NO_AUTOMATIC_FAILOVER_FROM
from farmd.base.findings.catalogue.proxy import TARGET_WITHOUT_PROXY
from farmd.base.findings.finding import Finding
from farmd.base.net.codec import to_json
from farmd.base.net.tcp_probe import refusal
from farmd.base.phrases import in_bytes, listed, some_of
from farmd.config.edit import Append, Set, edit
from farmd.config.farm.values import FarmConfig, Member
from farmd.config.mirror.reader import parse_size
from farmd.config.module import sharing, store
from farmd.config.module.pair import REGISTER_PORT, register_places
from farmd.config.module.reader import MODULE_FILE, parse_module
from farmd.config.module.value_types import MAX_ACCESS_LOGS
from farmd.config.module.values import MIRROR_PORT, Balance, ModuleConfig, ModuleMode
from farmd.config.shared_paths import SharedPath, overlap
from farmd.config.toml_text import tables
from farmd.control.joining.caller import PORT
from farmd.control.revisions.change_lock import has_majority
from farmd.daemon.modules.on_mirrors.owners import owner_ids
from farmd.daemon.modules.on_mirrors.syncing import Lapse, durability_obstacle, unsynced_settings
from farmd.daemon.modules.requests import (
    DirectoriesBody,
)
from farmd.daemon.modules.standby_readiness.file_users import refuse_unequal_users
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.host import datafolders
from farmd.model.answers import DirectoriesData, PlanData
from farmd.model.module_options import ReadyOptions
from farmd.modules.proxy import plan as proxy_plan
from farmd.modules.templates import catalogue, website

_KNOCK_S = 1.0
_MOST_PORTS = 100
_WEIGH_S = 10.0
_IMAGE_SPARE = 1.25
"""An image must be larger than its data by this factor, because ext4 needs room of its own."""
_IMAGE_ROOM_BYTES = 256 << 20
"""A new image has at least so much room: a database begins new log files at once."""
_FRESH_BYTES = 64e6
"""Two new databases may differ by so much: PostgreSQL and MariaDB prepare log files ahead."""


@dataclass(frozen=True, slots=True)
class OtherData:
    """A description of the data that the other node has now in the directories that will be replicated."""

    note: str
    loses: str = ""
    """Why those data may be the better ones, so that a person must agree that they are set aside; or ""."""


async def plan(
    name: str, wanted: ReadyOptions, config: FarmConfig, nodes: ClusterNodes, failing: Collection[str] = ()
) -> PlanData:
    """Plan a module from the template `name` with the options `wanted`, and return its module.toml with notes.

    Nothing is added yet. The other `nodes` are asked for their files and data. `failing` are the modules that do not
    serve on this node now. Raises as `catalogue.plan` does, and Refused if the mirror could not start.
    """
    if name == proxy_plan.TEMPLATE:
        return await asyncio.to_thread(proxy_plan.plan, wanted, config, failing)
    if wanted.to or wanted.hosts:
        raise TARGET_WITHOUT_PROXY.error(module=name)
    if wanted.other:
        refuse_unfit_standby(config, wanted.other)
    ports = {(*module.services, module.name)[0]: module.pair.port for module in config.modules if module.pair}
    free = await free_port(config, wanted.other, ports.values()) if wanted.other else MIRROR_PORT
    module_plan = await catalogue.plan(name, wanted, config.me.name, ports, free)
    data = PlanData(text=module_plan.text, notes=list(module_plan.notes), starts_in_seconds=module_plan.start_s)
    data["lease_ms"] = config.timing.lease_ms
    if tables(module_plan.text).get("mode", ModuleMode.FARM) == ModuleMode.FARM:
        logs = None
        if module_plan.template in sharing.WEB_SERVERS:
            sites = await _propose_sites(data, module_plan.template, config)
            logs = sites.access_logs
            shared = sharing.proposed_shared_paths(module_plan.template, module_plan.unit, sites.reloads, sites.roots)
            await _propose_shared(data, shared, sites.roots, module_plan.unit, config)
        _propose_balance(data, module_plan, logs, config)
    if wanted.image:
        await refuse_unfit_image(wanted.image, module_plan.directories[0])
    if wanted.other:
        await refuse_closed_ports(config, wanted.other, module_plan.mirror_port)
        await refuse_unequal_users(nodes, wanted.other, name, [module_plan.unit])
        other_data = await examine_other(nodes, wanted.other, module_plan.directories, config.path)
        data["notes"].append(other_data.note)
        if manual := no_failover_warning(config, name, (config.me.name, wanted.other)):
            data["notes"].append(str(manual))
        data["loses"] = other_data.loses
        ids = await owner_ids(nodes, wanted.other, module_plan.directories, [module_plan.unit])
        keys = {"user_ids": ids.users, "group_ids": ids.groups}
        edits = [Set((key,), value) for key, value in keys.items() if value]
        data["text"] = edit(data["text"], *edits, file=MODULE_FILE)
        data["notes"] += ids.notes
        if not _module_of(module_plan.unit, config):
            data["text"] = edit(data["text"], Set(("trial",), "auto"), file=MODULE_FILE)
            if catalogue.unsynced_script([module_plan.unit]):
                _propose_ack(data, await _propose_durability(data, module_plan.unit))
    return data


async def _propose_durability(data: PlanData, unit: str) -> list[str] | None:
    """Tell in the plan `data` what becomes of the settings by which the database `unit` does not sync each commit.

    Returns those that will stay, or None if they cannot be read.
    """
    lapses = await unsynced_settings([unit])
    if lapses and catalogue.durable_script([unit]):
        data["not_durable"] = await durability_obstacle([unit])
        data["durability"] = (
            f"{unit} has {listed(list(lapses))}. Before farmd stops it, it turns on the append-only file with a sync "
            "for each write, and adds that to its configuration file. It keeps all keys"
        )
        return []
    if lapses and (losing := [setting for setting, lapse in lapses.items() if lapse is not Lapse.UNSYNCED]):
        data["durability"] = (
            f"WARNING: a failover would lose commits, because {unit} has {listed(losing)}. The module is at risk until "
            "you change that"
        )
    return None if lapses is None else list(lapses)


def _propose_ack(data: PlanData, unsynced: Sequence[str] | None) -> None:
    """Set `ack = "barrier"` in the plan `data` if the database syncs each commit, so that only commits wait.

    `unsynced` lists the settings that prevent that; None means that they could not be read. Either adds a note.
    """
    if unsynced == []:
        data["text"] = edit(data["text"], Set(("ack",), "barrier"), file=MODULE_FILE)
        return
    cause = f"it has {listed(unsynced)}" if unsynced else "farmd cannot read its settings"
    data["notes"].append(
        f"each write will wait for the standby, because {cause}. If it syncs each commit, "
        '`ack = "barrier"` is as safe, and faster'
    )


def _module_of(unit: str, config: FarmConfig) -> ModuleConfig | None:
    names = {unit, unit.removesuffix(".service"), f"{unit}.service"}
    return next((module for module in config.modules if names.intersection(module.services)), None)


async def _propose_sites(data: PlanData, name: str, config: FarmConfig) -> website.SiteProposal:
    """Add the backends and site checks of the web server `name` to the module's plan `data`; return the proposal."""
    planned = parse_module(data["text"], Path(name, MODULE_FILE))
    proposal = await website.propose(name, planned, config)
    data["notes"] += proposal.notes
    services = Set(("services",), [*proposal.services, *planned.services])
    data["text"] = edit(
        data["text"], services, *(Append(("check",), check) for check in proposal.checks), file=MODULE_FILE
    )
    return proposal


def _propose_balance(
    data: PlanData, module_plan: catalogue.ModulePlan, logs: Sequence[str] | None, config: FarmConfig
) -> None:
    """Add balancing by load, and the access logs that it reads, to the module's plan `data`.

    An existing module only gets the new logs. `logs` are those that the application's configuration names; for None, a
    new module gets the usual ones of `module_plan`.
    """
    module = _module_of(module_plan.unit, config)
    settings: dict[str, object] = {} if module else {"balance": Balance.LOAD.value}
    named = [str(path) for path in module.access_logs] if module else []
    if logs is None:
        logs = () if module else module_plan.access_logs
    new = [path for path in logs if path not in named]
    room = MAX_ACCESS_LOGS - len(named)
    if new[:room]:
        settings["access_log"] = named + new[:room]
    if new[room:]:
        data["notes"].append(
            f"a module follows {MAX_ACCESS_LOGS} logs at most, so farmd leaves out {some_of(new[room:])}. "
            "Let those sites write to a common log as well, and name that with `farmctl module edit`"
        )
    data["text"] = edit(data["text"], *(Set((key,), value) for key, value in settings.items()), file=MODULE_FILE)


async def _propose_shared(
    data: PlanData,
    proposed: Sequence[SharedPath],
    roots: Collection[str],
    unit: str,
    config: FarmConfig,
) -> None:
    """Add the `proposed` shared paths to the module's plan `data`, except those that are shared or mirrored already.

    If the module that runs the systemd `unit` has shared paths already, only those and new document `roots` are
    planned. Paths that are no directory on this node are left out.
    """
    if (module := _module_of(unit, config)) and (own_paths := {shared_path.path for shared_path in module.shared}):
        data["text"] = sharing.with_shared(
            data["text"], [shared_path for shared_path in proposed if shared_path.path in own_paths]
        )
        proposed = [shared_path for shared_path in proposed if shared_path.path in roots]
    taken = [shared_path.path for shared_path in config.shared] + [
        directory for other in config.modules if other.pair for directory in other.pair.directories
    ]
    free = [
        shared_path
        for shared_path in proposed
        if not any(overlap(Path(shared_path.path), Path(taken_path)) for taken_path in taken)
    ]
    for root in roots:
        if inner := [path for path in taken if Path(root) in Path(path).parents]:
            data["notes"].append(
                f"farmd does not share {root}, because {listed(inner)} in it is shared or mirrored already. "
                "Keep the rest the same on all nodes"
            )
    if not (
        shared := await asyncio.to_thread(
            lambda: [shared_path for shared_path in free if Path(shared_path.path).is_dir()]
        )
    ):
        return
    paths = listed([shared_path.path for shared_path in shared])
    data["text"] = sharing.with_shared(data["text"], shared)
    data["notes"].append(f"`farmctl sync` will copy {paths} from the node where you run it to the others")


def refuse_unfit_standby(config: FarmConfig, other: str) -> None:
    """Raise BadRequest unless `other` is another node of the cluster, and not a witness."""
    others = [node.name for node in config.nodes if node != config.me]
    if other not in others:
        remedy = f"Name {' or '.join(others)}" if others else "Let a second server join first: see `farmctl invite`"
        cause = "that is not one of the other nodes of this cluster"
        if any(member.name == other and member not in config.nodes for member in config.members):
            cause = "a witness only votes, and keeps no replica"
        raise INVALID_STANDBY.error(other=other, cause=cause, remedy=remedy)


async def free_port(config: FarmConfig, other: str, taken: Collection[int]) -> int:
    """Return the first mirror port that is not `taken`, and on which nothing listens here or on the node `other`.

    After `_MOST_PORTS` ports, the next one is returned untested.
    """
    both = [node.addresses[0] for node in config.nodes if node.name in (config.me.name, other)]
    for port in (candidate for candidate in range(MIRROR_PORT, MIRROR_PORT + _MOST_PORTS) if candidate not in taken):
        if None not in await asyncio.gather(*(refusal(address, port, _KNOCK_S) for address in both)):
            return port
    return MIRROR_PORT + _MOST_PORTS


def no_failover_warning(config: FarmConfig, module: str, pair: Sequence[str]) -> Finding | None:
    """Return a warning if `module` could not fail over by itself between the two nodes named in `pair`; else None.

    That is so if the failure of one of them leaves no quorum, or a cluster of two has no tiebreaker.
    """
    if register_places(config):
        voters, pair_members = config.voters, (member for member in config.members if member.name in pair)
        needed = [member.name for member in pair_members if not has_majority(voters, voters - {member.id})]
        return NO_AUTOMATIC_FAILOVER_FROM(module=module, needed=needed) if needed else None
    return None if config.tiebreaker else NO_AUTOMATIC_FAILOVER(module=module)


async def refuse_unfit_image(image: str, directory: str) -> None:
    """Raise FarmError unless an image of the size `image` holds the data in `directory`, and fits on their disk.

    Without this check, farmd would stop the application for a mirror that cannot start.
    """
    if why := await datafolders.ask("holds", directory, str(parse_size(image))):
        raise IMAGE_TOO_LARGE.error(image=image, directory=directory, cause=why)
    used_bytes, free_bytes = int(await datafolders.ask("weigh", directory)), await datafolders.ask("room", directory)
    needed = int(used_bytes * _IMAGE_SPARE)
    if parse_size(image) < (least := needed + _IMAGE_ROOM_BYTES):
        raise IMAGE_TOO_SMALL.error(image=image, used=in_bytes(used_bytes), least_mb=(least >> 20) + 1)
    if free_bytes < needed:
        raise NO_ROOM_FOR_IMAGE.error(image=image, needed=in_bytes(needed), free=in_bytes(free_bytes))


async def measure_directories(directories: Sequence[str], farm_toml: Path) -> DirectoriesData:
    """Return the size and origin of the data in `directories` on this node; with very many files the size is too low.

    The result also says whether they are in use, and whether a removed module of the cluster in `farm_toml` has
    mirrored them.
    """
    origin, is_used = await datafolders.ask("origin", *directories)
    size_bytes = int(await datafolders.ask("weigh", *directories))
    was_mirrored = await asyncio.to_thread(store.was_mirrored, farm_toml, directories)
    return DirectoriesData(bytes=size_bytes, was_mirrored=was_mirrored, origin=origin, is_used=is_used)


async def examine_other(
    nodes: ClusterNodes, other: str, directories: Sequence[str], farm_toml: Path, *, is_new: bool = True
) -> OtherData:
    """Compare the data in `directories` on the node `other` with this node's, and describe what it would lose.

    After the removal of a mirror, only a person can choose between its replicas. Sizes and times do not tell which is
    better: a stale replica has the newest files as soon as somebody starts its database. That doubt is only for a
    mirror that `is_new`: else this server is the primary.
    """
    doubt = f"a removed module has mirrored these data. Those on {other} may be newer than this node's"
    body = to_json(DirectoriesBody("\n".join(directories)))
    try:
        answer, local = await asyncio.gather(
            nodes.call(other, "POST", "/v1/directories", body, within_s=_WEIGH_S),
            measure_directories(directories, farm_toml),
        )
    except FarmError as error:
        note = f"{other} sets aside what it has in these directories. farmd cannot find out how much: {error.cause}"
        was_mirrored = await asyncio.to_thread(store.was_mirrored, farm_toml, directories)
        return OtherData(note, doubt if was_mirrored and is_new else "")
    their_bytes, our_bytes = int(answer.data["bytes"]), local["bytes"]
    if not their_bytes:
        return OtherData(f"{other} has nothing in these directories, and gets this node's {in_bytes(our_bytes)}")
    theirs, ours = in_bytes(their_bytes), in_bytes(our_bytes)
    note = f"WARNING: {other} sets aside the {theirs} that it has in these directories, and gets this node's {ours}"
    if is_new and (local.get("was_mirrored") or answer.data.get("was_mirrored")):  # One may be newly installed.
        return OtherData(note, doubt)
    loses = f"{other} has more data there ({theirs}) than this node ({ours})"
    return OtherData(note, loses if their_bytes > our_bytes + _FRESH_BYTES or not (our_bytes or is_new) else "")


async def examine_mirror(
    directories: Sequence[str],
    other: str,
    mirror_port: int,
    config: FarmConfig,
    nodes: ClusterNodes,
    services: Sequence[str] = (),
) -> dict[str, str]:
    """Check that a new mirror of `directories` could start, and describe what the standby `other` would lose.

    The mirror begins with this node's files, and uses `mirror_port`. The result has a `note` for the user, and in
    `loses` why the standby's data may be the better ones, or "". Raises FarmError if the mirror could not start, or
    if the database of `services` loses commits and cannot be made durable.
    """
    refuse_unfit_standby(config, other)
    for path in await datafolders.ask("missing", *directories):
        raise FIRST_DIRECTORY_MISSING.error(path=path, me=config.me.name)
    await refuse_closed_ports(config, other, mirror_port)
    needs_durability = catalogue.durable_script(services) and await unsynced_settings(services)
    if needs_durability and (cause := await durability_obstacle(services)):
        raise NOT_MADE_DURABLE.error(unit=services[0], cause=cause)
    return asdict(await examine_other(nodes, other, directories, config.path))


async def refuse_closed_ports(config: FarmConfig, other: str, mirror_port: int) -> None:
    """Raise Refused if a node that is up has a firewall that blocks a port which a new mirror needs.

    These are `mirror_port` on the standby `other`, and the register port on each voter.
    """
    wanted = [(member, REGISTER_PORT) for member in config.members if member.id in register_places(config)]
    wanted += [(member, mirror_port) for member in config.members if member.name == other]
    closed = await asyncio.gather(
        *(_describe_if_blocked(member, port) for member, port in wanted if member != config.me)
    )
    if blocked := [place for place in closed if place]:
        raise MIRROR_PORT_CLOSED.error(ports=blocked, nodes=[config.me.name, other], mirror_port=mirror_port)


async def _describe_if_blocked(member: Member, port: int) -> str:
    """Return "PORT of NAME" if a firewall blocks `port` on `member`, else "". A node that is off does not block."""
    if await _lets_through(member, port) or not await _lets_through(member, PORT):
        return ""
    return f"{port} of {member.name}"


async def _lets_through(member: Member, port: int) -> bool:
    """Return whether `member` answers on `port`. A refused connection counts too: nothing may listen there yet."""
    return isinstance(await refusal(member.addresses[0], port, _KNOCK_S), ConnectionRefusedError | None)
