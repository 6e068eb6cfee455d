# SPDX-License-Identifier: Apache-2.0
"""Finds out what a node lacks to become the standby of a mirror module: the primary asks, and the spare answers."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypedDict
from urllib.parse import quote

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.api import NO_SUCH_PATH
from farmd.base.findings.catalogue.footprint import STANDBY_SETTINGS_DIFFER
from farmd.base.net.codec import to_json
from farmd.base.phrases import in_bytes, listed, some_of
from farmd.config.farm.values import FarmConfig, Member
from farmd.config.mirror.reader import overlap
from farmd.config.module.values import ModuleConfig, PairConfig, guests_on
from farmd.daemon.modules.add_and_remove.plan import refuse_closed_ports
from farmd.daemon.modules.standby_readiness.file_users import refuse_unequal_users
from farmd.daemon.modules.standby_readiness.footprint import InstallationData, installation, installation_differences
from farmd.daemon.network.probes.firewall import firewall_problem
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.host import datafolders, dpkg, spare_folders, systemd
from farmd.host.net import listeners
from farmd.host.spare_folders import FolderSurvey
from farmd.mirror.datapath.replica_state import has_generation
from farmd.model.new_standby import SpareLack, SpareNeeds
from farmd.modules.kinds.choosing import workload_of
from farmd.modules.kinds.workload import OtherNode, lack

_ASK_S = spare_folders.SURVEY_S + 10
_GROWTH, _RESERVE_BYTES = 1.1, 64 << 20
"""The data grow while they are copied, and the spare's disk must not end up full."""


class SpareData(TypedDict):
    """kind Spare: what the answering node lacks to become a module's standby, and what it has of the module."""

    lacks: list[SpareLack]
    installation: InstallationData


def spare_path(module: str) -> str:
    """Return the API path at which a node says whether it could become the standby of `module`."""
    return f"/v1/spares/{quote(module, safe='')}"


def _pair(module: ModuleConfig) -> PairConfig:
    assert module.pair is not None
    return module.pair


# ---- on the primary ----


async def measure_needs(module: ModuleConfig, replicas: Sequence[str]) -> SpareNeeds:
    """Return what `module`, which runs here on the directories `replicas`, needs of a spare. Raises FarmError."""
    sizes = [survey["bytes"] for survey in await spare_folders.ask(replicas)]
    if not (workload_of(module).runs_own_units and systemd.present()):
        return SpareNeeds(sizes)
    programs: list[str] = []
    packages = await dpkg.packages_of(module.services, ())
    for unit in module.services:
        # Debian's unit for PostgreSQL only starts a wrapper, which every version of the server has.
        if program := await _running_program(unit):
            programs.append(program)
            packages |= await dpkg.owners([program]) if await dpkg.packages_of([unit], ()) else set()
    mirrored = _pair(module).directories
    programs = [program for program in programs if not any(map(Path(program).is_relative_to, mirrored))]
    return SpareNeeds(sizes, await dpkg.versions(packages), programs)


async def _running_program(unit: str) -> str:
    """Return the file of the main process of `unit`; "" if it has none, or that lies in a file system of its own."""
    if not (pid := (await systemd.show(unit)).main_pid):
        return ""
    script = f'file=$(readlink /proc/{pid}/exe); file=${{file% (deleted)}}; [ ! -f "$file" ] || echo "$file"'
    return (await systemd.run_unconfined(["sh", "-c", script], "farmd checks a service's program")).output.strip()


async def lacks_of(
    config: FarmConfig, nodes: ClusterNodes, module: ModuleConfig, spare: Member, needs: SpareNeeds
) -> list[SpareLack]:
    """Return what `spare` lacks to become the standby of `module`, whose primary is this node. Doubt is a lack."""
    lacks = list(_conflicts(config, module, spare.name))
    try:
        call = nodes.call(spare.name, "POST", spare_path(module.name), to_json(needs), within_s=_ASK_S)
        answer: SpareData = (await call).data
        lacks += answer["lacks"]
        post = partial(nodes.post, spare.name, within_s=_ASK_S)
        lacks += await workload_of(module).spare_lacks(
            OtherNode(spare.name, post, guests_on(config.modules, spare.name))
        )
        if not lacks:  # Else the settings differ only because the application is missing.
            lacks += [each async for each in _lacks_for_failover(config, nodes, module, spare, answer["installation"])]
    except (FarmError, OSError) as error:
        if NO_SUCH_PATH.matches(error):  # Release 7227c079.
            lacks.append(lack("old-farmd", "its farmd is too old", "Upgrade farmd"))
        else:
            step = "See `farmctl status` and `farmctl logs`"
            lacks.append(lack("unknown", f"farmd cannot examine it: {reason_and_file(error)}", step))
    return lacks


def _conflicts(config: FarmConfig, module: ModuleConfig, spare: str) -> Iterator[SpareLack]:
    pair = _pair(module)
    for other in config.modules:
        if other.pair is None or spare not in other.pair.nodes:
            continue
        overlaps = any(overlap(ours, theirs) for ours in pair.directories for theirs in other.pair.directories)
        if overlaps or other.pair.port == pair.port:
            cause = f"its module {other.name} has the same {'directory' if overlaps else 'mirror_port'}"
            yield lack("in-use", cause, f"Move the standby of {other.name} away, or add another server")


async def _lacks_for_failover(
    config: FarmConfig, nodes: ClusterNodes, module: ModuleConfig, spare: Member, theirs: InstallationData
) -> AsyncIterator[SpareLack]:
    """Yield what `module change --with` would refuse, or what would forbid a switchover to `spare` afterwards."""
    for finding in installation_differences(await installation(module), theirs, module.name, "", spare.name):
        if STANDBY_SETTINGS_DIFFER.matches(finding):
            cause = f"{listed(finding.values['files'])} is not as on {config.me.name}"
            yield lack("settings", cause, "Copy those settings")
    try:
        await refuse_unequal_users(nodes, spare.name, module.name, module.services)
    except FarmError as error:
        yield lack("users", error.cause, error.next_step)
    try:
        await refuse_closed_ports(config, spare.name, _pair(module).port)
    except FarmError as error:
        yield lack("firewall", error.cause, error.next_step)
    if problem := await firewall_problem(config, module, spare):
        yield lack("firewall", problem["text"], problem["next_step"])


# ---- on the spare ----


async def examine_spare(config: FarmConfig, module: ModuleConfig, needs: SpareNeeds) -> SpareData:
    """Return what this node lacks to become the standby of `module`, which has these `needs`. Raises FarmError."""
    if has_generation(config.state_dir / "mirrors" / module.name):
        lacks = [lack("former-mirror", "it has not ended its earlier mirror yet", "See `farmctl events`")]
    else:
        directories = _pair(module).directories
        surveys = await spare_folders.ask([*directories, *needs.programs])
        folders, programs = surveys[: len(directories)], surveys[len(directories) :]
        missing = [path for path, survey in zip(needs.programs, programs, strict=True) if not survey["exists"]]
        lacks = [each async for each in _lacks_of_application(module, needs, missing)]
        lacks += folder_lacks(directories, folders, needs.sizes, _former_stamps(config.state_dir, module.name).read())
        if (image_bytes := _pair(module).image_bytes) and (why := await _why_no_image(directories[0], image_bytes)):
            lacks.append(lack("no-room", f"its disk cannot hold the image: {why}", "Use a larger disk"))
    return SpareData(lacks=lacks, installation=await installation(module))


async def _why_no_image(directory: str, image_bytes: int) -> str:
    places = [str(place) for place in (Path(directory), *Path(directory).parents)]
    missing = await datafolders.ask("missing", *places)
    return str(
        await datafolders.ask("holds", next(place for place in places if place not in missing), f"{image_bytes}")
    )


async def _lacks_of_application(
    module: ModuleConfig, needs: SpareNeeds, missing_programs: Sequence[str]
) -> AsyncIterator[SpareLack]:
    installed = await dpkg.versions(needs.packages) if needs.packages else {}
    states = {unit: await systemd.show(unit) for unit in module.units} if systemd.present() else {}
    missing = [package for package in needs.packages if not installed.get(package)]
    missing = missing or [unit for unit, state in states.items() if state.load == "not-found"] or [*missing_programs]
    if missing:
        yield lack("not-installed", f"it lacks {some_of(missing)}", "Install that, and stop it")
    for package, version in needs.packages.items():
        if installed.get(package) and installed[package] != version:
            cause = f"it has {package} {installed[package]}, not {version}"
            yield lack("version", cause, "Install the primary's version")
    for unit, state in states.items():
        if state.load == "masked":
            yield lack("not-installed", f"{unit} is masked", f"Run `systemctl unmask {unit}`")
        if state.active not in ("inactive", "failed"):
            yield lack("in-use", f"{unit} runs there", f"If nobody needs it, run `systemctl stop {unit}`")
            return
    for rule in module.rules:
        if len(rule.ports) == 1 and listeners.is_served(rule.protocol, rule.vip, rule.ports):
            yield lack("in-use", f"a program has its port {rule.ports.start}/{rule.protocol}", "End that")


def folder_lacks(
    directories: Sequence[str], surveys: Sequence[FolderSurvey], sizes: Sequence[int], former: dict[str, int]
) -> Iterator[SpareLack]:
    """Yield why `directories`, which are as in `surveys`, cannot take replicas of these `sizes`.

    `former` has the stamps with which this node has left its own replica. Those files are no data of the node's own.
    """
    needed, set_aside = Counter[int](), Counter[int]()
    for path, survey, size_bytes in zip(directories, surveys, sizes, strict=False):
        needed[survey["device"]] += round(size_bytes * _GROWTH)
        set_aside[survey["device"]] += survey["bytes"]
        is_former_replica = path in former and survey["stamp"] <= former[path]
        if survey["is_used"]:
            yield lack("in-use", f"a program works in {path}", "See which one with `fuser`, and end it")
        elif survey["has_user_data"] and not is_former_replica:
            yield lack("own-data", f"it has data of its own in {path}", "Move them away")
    for path, survey in zip(directories, surveys, strict=True):
        if (device := survey["device"]) not in needed:
            continue
        # A resync copies what is there aside first, and waits if that takes over half of the room.
        least_bytes = max(needed.pop(device), 2 * set_aside[device]) + _RESERVE_BYTES
        if survey["free_bytes"] < least_bytes:
            cause = f"{path} needs {in_bytes(least_bytes)}, and {in_bytes(survey['free_bytes'])} are free"
            yield lack("no-room", cause, "Make room")


async def note_former_replica(state_dir: Path, module: ModuleConfig, *, is_ended: bool) -> None:
    """Remember that the directories of `module` hold this node's old replica, whose mirror `is_ended` or about to be.

    Until it is ended, its files are hidden. Whatever is there then counts as the replica, in case farmd is cut off.
    """
    directories = _pair(module).directories
    stamps = dict.fromkeys(directories, 1 << 62)
    with suppress(FarmError, OSError):
        if is_ended:
            surveys = await spare_folders.ask(directories)
            stamps |= {
                path: survey["stamp"] for path, survey in zip(directories, surveys, strict=True) if survey["stamp"]
            }
        await _former_stamps(state_dir, module.name).write(stamps)


def _former_stamps(state_dir: Path, module: str) -> StateFile[dict[str, int]]:
    return StateFile.of_type(dict[str, int], state_dir / f"former-replica-{module}.json", {})
