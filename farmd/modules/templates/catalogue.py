# SPDX-License-Identifier: Apache-2.0
"""Module templates: a template names the units to look for, and the rest of `module.toml` is discovered locally."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import re
import stat
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from fnmatch import fnmatch
from functools import cache
from glob import glob
from ipaddress import ip_address
from itertools import count
from pathlib import Path
from typing import Any

from farmd.base.files.owners import user_id
from farmd.base.findings.catalogue.files import (
    DATA_NOT_CERTAIN,
    DATA_NOT_FOUND,
    IMAGE_MISSING,
    IMAGE_WITHOUT_MIRROR,
    LISTENS_ON_LOOPBACK,
    NO_READY_MODULE,
    PEER_MISSING,
    PEER_WITHOUT_MIRROR,
    PORT_NOT_FOUND,
    SERVICE_MISSING,
    UNIT_HAS_PARTS,
    UNIT_NOT_INSTALLED,
    UNIT_NOT_RUNNING,
)
from farmd.base.findings.catalogue.reach import REDIS_WITHOUT_PASSWORD
from farmd.base.phrases import listed
from farmd.config.edit import Set, edit
from farmd.config.farm.values import THIS_NODE
from farmd.config.mirror.reader import overlap
from farmd.config.module.reach import parse_allowed
from farmd.config.module.values import MIRROR_PORT, TLS, ModuleMode
from farmd.config.toml_text import read_text, tables
from farmd.host import datafolders, package_files, processes, settings_files, systemd
from farmd.host.cgroups import group_of, paths_by_id
from farmd.host.net.listeners import Listener, listeners
from farmd.model.module_options import ReadyOptions
from farmd.model.network.rules import Address, Protocol, at_port
from farmd.modules.checks.dns import DnsCheck
from farmd.modules.checks.http import HttpCheck
from farmd.modules.checks.probe import CheckFailed
from farmd.modules.checks.tcp import TlsCheck
from farmd.modules.templates import discovery, name_servers, widening

_FOLDER = Path(__file__).parent / "ready"
_POLL_S = 2.0
_NAMES = "53/udp"
_WEB_PORTS = {"80/tcp", "443/tcp", "443/udp"}
_USUAL_HTTPS = r'http = "https://([\d.]+|\[.*\])/"'
_OWN_NAME = "localhost"
"""Most name servers know this name, whatever else they know."""


@dataclass(frozen=True, slots=True)
class ReadyModule:
    """A module template, which is one entry of the catalogue. Ports are written `80/tcp`."""

    name: str
    title: str
    units: tuple[str, ...]
    """The first of these units that is installed on this server is taken."""
    ports: tuple[str, ...]
    """The usual ports. They are taken if the unit listens on no port that other servers can reach."""
    affinity: str
    udp_affinity: str = ""
    instances: str = ""
    """A folder with a subfolder VERSION/NAME for each instance. systemd does not list a unit that it has not loaded."""
    only: tuple[str, ...] = ()
    """Take only these of the ports that the unit listens on; empty: all that other servers can reach."""
    mode: str = "farm"
    also: tuple[str, ...] = ()
    """Mode `mirror`: more directories to replicate, if they exist; %i and %I are as in units."""
    exclude: tuple[str, ...] = ()
    """Mode `mirror`: patterns of files that are not replicated."""
    usual: tuple[str, ...] = ()
    """Mode `mirror`: where its data usually are, perhaps behind a link. %i and %I are as in units."""
    settings_files: tuple[str, ...] = ()
    """Mode `mirror`: files that are not replicated, as packages own them, and have to be the same on both nodes."""
    local: tuple[str, ...] = ()
    """Mode `mirror`: what it writes for its own server, beside the module's `local`."""
    users: str = ""
    """Mode `mirror`: a shell command that prints the accounts whose files a file server keeps, one a line."""
    speaks: str = ""
    """The protocol that the TCP check speaks; see `ModuleCheck`."""
    opened_by: str = ""
    """The setting that lets clients of other servers in, if neither the application's default nor `settings` do."""
    settings: Mapping[str, str] = field(default_factory=dict)
    """Settings that override those in the unit's [Service] section."""
    settings_need: str = ""
    """`settings` work only for a unit whose command line has this word."""
    settings_note: str = ""
    """What a person must know about `settings` before the module is added."""
    note: str = ""
    """What a person must know about the application before the module is added."""
    needs_image: str = ""
    """Mode `mirror`: why the data have to be in an image, if so."""
    start_s: float = 0.0
    """How long a start takes with `settings`, if they replace the unit's own way to start."""
    trial: str = ""
    """Mode `mirror`: a script that reads all data of the application, which a standby drill has started."""
    checkpoint: str = ""
    """Mode `mirror`: a shell command after which little is left to write when the application ends."""
    mistakes: str = ""
    """Mode `mirror`: a shell command that prints what in the running application's settings would fail a start."""
    unsynced: str = ""
    """Mode `mirror`: a shell command that prints the running database's settings by which a commit returns without an
    fsync, one a line and each after a word of `farmd.daemon.modules.on_mirrors.syncing.Lapse`.
    It fails if it cannot read them."""
    durable: str = ""
    """Mode `mirror`: a shell command that mends those settings, or prints why it cannot and fails. With the status 75
    it must be run again. With the argument `check` it changes nothing."""
    functions: str = ""
    """Shell code that several of these scripts need. It stands for `{functions}` in them."""
    checks: str = ""
    """For a floating VIP before an application that farmd does not start: its `[[check]]` and `[[ocf]]` tables. `{at}`
    stands for the address and port at which a node asks its own instance, and `{vip}` for the VIP."""
    access_logs: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """By unit, where the distribution that names it so has its access logs."""
    replaces_farm: bool = False
    """The template is also used for `farm --service UNIT`, whose generic checks would miss how this
    application fails.
    """
    layout: tuple[Mapping[str, Any], ...] = ()
    """Other values of these fields for a unit whose command line has the word `command_has`, as another distribution
    packages it. `program` is a pattern for the program in that line, which `settings` name as `{program}`."""

    def for_command(self, command: str) -> ReadyModule:
        """Return this template adapted to a unit's command line. Its `settings` are empty if they do not fit."""
        entry = self
        if overrides := next((dict(layout) for layout in self.layout if layout["command_has"] in command), None):
            del overrides["command_has"]
            program, settings = re.search(overrides.pop("program"), command), overrides.pop("settings")
            filled = {name: value.replace("{program}", program[0]) for name, value in settings.items() if program}
            entry = replace(self, **_with_tuples(overrides), settings=filled)
        return entry if entry.settings_need in command else replace(entry, settings={})


@dataclass(frozen=True, slots=True)
class ModulePlan:
    """The plan for a new module: the text of its `module.toml`, and notes for the operator."""

    text: str
    notes: tuple[str, ...]
    start_s: float = 0.0
    """How long the application takes to start, without a recovery; 0 if that is not known."""
    directories: tuple[str, ...] = ()
    """Mode `mirror`: what is replicated."""
    mirror_port: int = MIRROR_PORT
    unit: str = ""
    access_logs: tuple[str, ...] = ()
    template: str = ""
    """The entry that was used, if the plan has a unit."""


@cache
def entries() -> tuple[ReadyModule, ...]:
    """Return all module templates, sorted by name. They ship with farmd, so the result is cached."""
    return tuple(_read_template(path) for path in sorted(_FOLDER.glob("*.toml")))


async def running_template_units(taken: Collection[str]) -> dict[str, str]:
    """Map each template's name to its unit that runs on this server. Units in `taken` are left out."""
    if not systemd.present():
        return {}
    units = [unit for unit in await systemd.running() if unit not in taken]
    unit_by_template = {
        entry.name: next((unit for unit in units if _matches_unit(entry, unit)), "") for entry in entries()
    }
    return {name: unit for name, unit in unit_by_template.items() if unit}


def entries_for(unit: str) -> list[ReadyModule]:
    """Return the templates whose unit patterns match `unit`."""
    return [entry for entry in entries() if _matches_unit(entry, unit)]


def without_template(units: Sequence[str]) -> list[str]:
    """Return those of `units` that no mirror template covers, so that their data and settings are unknown."""
    return [unit for unit in units if all(entry.mode != ModuleMode.MIRROR for entry in entries_for(unit))]


def _matches_unit(entry: ReadyModule, unit: str) -> bool:
    return any(fnmatch(unit, pattern) for pattern in entry.units)


def drill_script(services: Sequence[str]) -> str:
    """Return the templates' script that reads all data of one of `services` in a standby drill, or ""."""
    return _template_script(services, lambda entry: entry.trial)


def users_script(services: Sequence[str]) -> str:
    """Return the templates' command that prints the accounts whose files one of `services` keeps, or ""."""
    return _template_script(services, lambda entry: entry.users)


def checkpoint_script(services: Sequence[str]) -> str:
    """Return the templates' command that makes one of `services` flush its memory to disk, or ""."""
    return _template_script(services, lambda entry: entry.checkpoint)


def validation_script(services: Sequence[str]) -> str:
    """Return the templates' command that prints why one of `services` would not start again, or ""."""
    return _template_script(services, lambda entry: entry.mistakes)


def unsynced_script(services: Sequence[str]) -> str:
    """Return the templates' command that prints why one of `services` does not sync each commit, or ""."""
    return _template_script(services, lambda entry: entry.unsynced)


def durable_script(services: Sequence[str]) -> str:
    """Return the templates' command that makes one of `services` sync each commit, or ""."""
    return _template_script(services, lambda entry: entry.durable)


def is_database(unit: str) -> bool:
    """Return whether `unit` is a database whose protocol farmd speaks. Those recover from their log after a kill."""
    return any(entry.speaks and _matches_unit(entry, unit) for entry in entries())


def _template_script(services: Sequence[str], which: Callable[[ReadyModule], str]) -> str:
    """Return the script that `which` picks from the first template that matches one of `services`, or "".

    The script's placeholders are filled in for the matching unit.
    """
    templates = (entry for entry in entries() if which(entry))
    for entry in templates:
        for unit in services:
            if _matches_unit(entry, unit):
                return _expand_specifiers(which(entry).replace("{functions}", entry.functions), unit)
    return ""


async def plan(
    name: str, wanted: ReadyOptions, me: str, taken: Mapping[str, int], free_port: int = MIRROR_PORT
) -> ModulePlan:
    """Return the `module.toml` and notes for a new module from the template `name`, by inspecting this server.

    `wanted` has the operator's options, and `me` is this node's name. `taken` maps each existing mirror's first unit to
    its port; a new mirror gets the first unused port from `free_port` on. Raises NotFound if there is no such template
    or none of its units, and BadRequest if something is missing.
    """
    entry = next((template for template in entries() if template.name == name), None)
    if entry is None:
        raise NO_READY_MODULE.error(module=name, known=[template.name for template in entries()])
    is_mirror = entry.mode == ModuleMode.MIRROR
    if wanted.image and not is_mirror:
        raise IMAGE_WITHOUT_MIRROR.error(module=name)
    if wanted.other and not is_mirror:
        raise PEER_WITHOUT_MIRROR.error(module=name, unit=wanted.service or "UNIT", other=wanted.other, vip=wanted.vip)
    if entry.checks:
        return _floating_plan(entry, wanted)
    if not wanted.service and not entry.units:
        raise SERVICE_MISSING.error(name="--service", module=name)
    if is_mirror and not wanted.other:
        raise PEER_MISSING.error(name="--with", module=name)
    if entry.needs_image and not wanted.image:
        raise IMAGE_MISSING.error(name="--image", module=name, why=entry.needs_image)
    unit, state = await _find_unit(entry, wanted.service)
    if name == ModuleMode.FARM:
        entry = next((template for template in entries_for(unit) if template.replaces_farm), entry)
    entry = entry.for_command(state.exec_start)
    notes = [entry.note] if entry.note else []
    entry = await _with_redis_opened(entry, unit, state, wanted)
    ports, vip = _choose_ports(entry, unit, state, wanted, notes), ip_address(wanted.vip)
    if _NAMES in ports and state.runs and not wanted.is_vip_outside:
        await name_servers.refuse_unusable(unit, vip)
    checked = [port for port in ports if port == _NAMES or port.endswith("/tcp")]
    checks = [
        _protocol_check(vip, port, entry.speaks) if entry.speaks else await _choose_check(vip, port, notes)
        for port in checked
    ]
    if "80/tcp" in checked:  # A check is named after its URL without the scheme.
        checks = [f'{check}\nname = "https"' if re.fullmatch(_USUAL_HTTPS, check) else check for check in checks]
    if unchecked := [port for port in ports if port not in checked and port.replace("/udp", "/tcp") not in checked]:
        notes.append(
            f"farmd could not find out how to check {listed(unchecked)}. To notice a hang there, add a check "
            "with `farmctl module edit`"
        )
    pair: list[str] = []
    directories: list[str] = []
    port = MIRROR_PORT
    if is_mirror:
        directories, works_in = await _choose_directories(entry, unit, state, wanted.directories, notes)
        notes += await discovery.container_notes(unit, directories, ports)
        # A mirror keeps its port and the order of its nodes, whoever adds it again.
        port = taken.get(unit) or next(port for port in count(free_port) if port not in taken.values())
        pair = _mirror_lines(entry, sorted((me, wanted.other)), directories, port, wanted.image)
        pair += [f"works_in = {json.dumps(works_in)}"] if works_in else []
        again = f"when {directories[0]} is copied into the image" if wanted.image else "some seconds later"
        notes.append(f"it is stopped on {me} when it is added, and starts again {again}")
        notes += await _boot_notes(unit, me, wanted.other)
        notes += [
            f"WARNING: {socket} would start {unit} on the standby, too. Let the service listen by itself, and run "
            f"`systemctl disable --now {socket}` on both nodes"
            for socket in await systemd.active_relatives(unit, "TriggeredBy", ".socket")
        ]
    text = _render_module_toml(entry, unit, vip, ports, [line for line in checks if line], pair)
    settings = _unit_settings(entry, unit)
    if settings and entry.opened_by and (clients := _former_clients(state, ports)) is not None:
        text = edit(text, Set(("allow_from",), clients))
    notes += [entry.settings_note] if settings and entry.settings_note else []
    start_s = entry.start_s if entry.start_s and "ExecStart" in settings else state.start_s
    # HAProxy may stand before a database, and then logs no status.
    is_web = not _WEB_PORTS.isdisjoint(ports) or any(check.startswith("http") for check in checks)
    logs = tuple(entry.access_logs.get(unit.removesuffix(".service"), ())) if is_web else ()
    return ModulePlan(text, tuple(notes), start_s, tuple(directories), port, unit, logs, entry.name)


def _floating_plan(entry: ReadyModule, wanted: ReadyOptions) -> ModulePlan:
    """Plan a module with a floating VIP from a template. The checks use the port that the operator named, if any."""
    port = int((wanted.ports or entry.ports)[0].partition("/")[0])
    bound = [listener.address for listener in listeners(Protocol.TCP) if listener.port == port]
    is_local = not bound or any(address.is_unspecified or str(address) == "127.0.0.1" for address in bound)
    checks = entry.checks.replace("{at}", f"{'127.0.0.1' if is_local else THIS_NODE}:{port}")
    checks = checks.replace("{vip}", str(ip_address(wanted.vip)))
    notes = [entry.note] if entry.note else []
    notes += [] if bound else [f"nothing listens on port {port} here now. If the checks must ask another, add --port"]
    head = f'# {entry.title}\nmode = "light"\nfloating = true\n\n[[vip]]\naddress = "{ip_address(wanted.vip)}"\n'
    return ModulePlan(f"{head}\n{checks}", tuple(notes))


async def _boot_notes(unit: str, me: str, other: str) -> list[str]:
    """Return a note that farmd disables the start of `unit` at boot, or [] if systemd does not start it then.

    See `farmd.daemon.modules.add_and_remove.boot`.
    """
    if not (starter := await systemd.starter_at_boot(unit)):
        return []
    note = f"farmd disables {starter} on {me} and {other}: from now on only farmd starts {unit}"
    siblings = await systemd.siblings_at_boot(starter, unit)
    return [f"{note}. It enables {', '.join(siblings)} instead" if siblings else note]


def _resolve_state_link(path: str, state: systemd.UnitState) -> str:
    """Return `path` with systemd's link to a dynamic user's state directory resolved.

    A server that has never run the unit lacks that link.
    """
    if not Path(path).is_relative_to(systemd.PRIVATE_STATE.parent):
        return path
    real = systemd.PRIVATE_STATE / Path(path).relative_to(systemd.PRIVATE_STATE.parent)
    return str(real) if any(map(real.is_relative_to, state.state_directories)) else path


def _listening(state: systemd.UnitState) -> list[Listener]:
    groups = paths_by_id(filter(None, (state.cgroup, *_child_cgroups(state.main_pid))))
    return [listener for listener in listeners(Protocol.TCP) if listener.cgroup in groups]


def _former_clients(state: systemd.UnitState, ports: Sequence[str]) -> list[str] | None:
    """Return the networks that reach all TCP `ports` of the unit in `state` now; None for everybody."""
    sockets, narrowest = _listening(state), None
    for port in ports:
        clients = widening.former_clients([socket.address for socket in sockets if f"{socket.port}/tcp" == port])
        if clients is not None:
            narrowest = clients if narrowest is None else [network for network in narrowest if network in clients]
    return narrowest


async def _with_redis_opened(
    entry: ReadyModule, unit: str, state: systemd.UnitState, wanted: ReadyOptions
) -> ReadyModule:
    """Return `entry` with the settings that let a Redis answer at the VIP, if `unit` is one that listens on loopback.

    Raises BadRequest if it has no password, and `wanted` names clients beside the nodes.
    """
    sockets = _listening(state) if entry.speaks == "redis" and not wanted.is_vip_outside else []
    if not sockets or not all(socket.address.is_loopback for socket in sockets):
        return entry
    has_password = await widening.redis_has_password(sockets[0].address, sockets[0].port)
    if not has_password and parse_allowed(wanted.allow_from) != []:
        raise REDIS_WITHOUT_PASSWORD.error(unit=unit)
    command = widening.redis_command(state.exec_start, ip_address(wanted.vip), has_password=has_password)
    note = "" if has_password else f"{unit} has no password. Set requirepass before you let further clients in"
    return replace(entry, settings={**entry.settings, "ExecStart": command}, settings_note=note) if command else entry


def _choose_ports(
    entry: ReadyModule, unit: str, state: systemd.UnitState, wanted: ReadyOptions, notes: list[str]
) -> tuple[str, ...]:
    """Return the module's ports: those that the operator named, else those the unit listens on, else the usual.

    Remarks for the operator are appended to `notes`. Raises FarmError if no port is found, or if the unit listens only
    on loopback and the template cannot change that.
    """
    groups = [state.cgroup, *_child_cgroups(state.main_pid)]
    chosen = wanted.ports or _open_ports(groups, entry.only)
    loopback_ports = _open_ports(groups, entry.only, is_own=True) if entry.opened_by and not wanted.ports else ()
    if chosen:  # Another port may be open while the usual one is not: MySQL's port 33060 has a setting of its own.
        loopback_ports = tuple(port for port in loopback_ports if port in entry.ports and port not in chosen)
    if loopback_ports:
        # The unit listens on loopback only. The check at the VIP would fail on each server, and stop the module.
        if not _unit_settings(entry, unit):
            raise LISTENS_ON_LOOPBACK.error(unit=unit, setting=entry.opened_by)
        notes.append(
            f"{unit} listens only for programs on this node now. farmd will make it listen on the network, too. "
            "Check that its own access rules let your clients in"
        )
        return (*loopback_ports, *chosen)
    if not chosen and entry.ports:
        chosen = entry.ports
        notes.append(f"{unit} listens on no external port now, so its ports are a guess: {', '.join(chosen)}")
    if not chosen:
        raise PORT_NOT_FOUND.error(unit=unit)
    return chosen


async def _choose_directories(
    entry: ReadyModule, unit: str, state: systemd.UnitState, named: Sequence[str], notes: list[str]
) -> tuple[list[str], str]:
    """Return the directories to mirror for `unit`, and the directory in which it must work (or "").

    `named` are directories that the operator has given, in addition to those that are discovered. Remarks for the
    operator are appended to `notes`. Raises BadRequest if no data directory is found.
    """
    package = await package_files.of_unit(unit) if without_template([unit]) else package_files.PackageFiles()
    packaged = [folder for folder in package.data if not datafolders.is_in_memory(folder)]
    given = await datafolders.ask("linked", *named) if named else []
    # An entry that knows where data usually are always looks for them: --directory must not leave them out.
    discovered = await _find_data_directories(entry, unit, state) if entry.usual or not given else []
    discovered, given = ([_resolve_state_link(folder, state) for folder in folders] for folders in (discovered, given))
    declared = [folder for folder in state.state_directories if not datafolders.is_in_memory(folder)]
    if not (data := discovery.outermost([*discovered, *given, *declared])):
        written = await discovery.written_folders(state.cgroup, (), entry.local)
        if hints := discovery.outermost([*packaged, *(written or ())]):
            raise DATA_NOT_CERTAIN.error(unit=unit, folders=hints)
        raise DATA_NOT_FOUND.error(unit=unit)
    extra_folders = [
        folder for folder in _expand_directories(entry.also, unit) if not any(map(Path(folder).is_relative_to, data))
    ]
    directories = [*data, *extra_folders]
    directories += await _settings_to_mirror(entry, unit, state, package.settings, directories, notes)
    written = await discovery.written_folders(state.cgroup, directories, entry.local)
    notes += discovery.data_notes(unit, directories, written, packaged)
    return directories, discovered[0] if discovered else ""


async def _find_data_directories(entry: ReadyModule, unit: str, state: systemd.UnitState) -> list[str]:
    """Return the data directories that the running `unit` reveals. Raises BadRequest if the unit does not run.

    The first is the working directory of the unit's main process: a database changes to the directory of its data.
    """
    if not (state.main_pid or state.runs):
        raise UNIT_NOT_RUNNING.error(unit=unit)
    directories: list[str] = []
    if state.main_pid:  # A unit has none if its script starts the application in a login session.
        directories = await datafolders.ask("find", str(state.main_pid), *_expand_directories(entry.usual, unit))
    return directories


async def _settings_to_mirror(
    entry: ReadyModule,
    unit: str,
    state: systemd.UnitState,
    packaged: Sequence[str],
    directories: Sequence[str],
    notes: list[str],
) -> list[str]:
    """Return the folders with settings that `unit` rewrites itself, and that therefore have to be mirrored.

    `packaged` are the settings paths of the unit's package, and `directories` those that are mirrored already. Remarks
    for the operator are appended to `notes`. The result is empty if the template lists its own `settings_files`.
    """
    if entry.settings_files:
        return []
    folder = settings_files.own_folder(unit)
    places = [folder] if folder and not any(overlap(directory, folder) for directory in directories) else []
    if without_template([unit]):
        named = settings_files.named_in(await systemd.properties(unit, "EnvironmentFiles", "ExecStart"))
        places += [*packaged, *settings_files.of_init_script(unit), *filter(os.path.isfile, named)]
        if not places and not folder:
            notes.append(f"farmd could not find out where {unit} has its settings. Keep them the same on both nodes")
    # The instances of a template share its folder, so none of them may take that along.
    uid = 0 if "@" in unit else user_id(state.user) or processes.user_of(state.main_pid)
    return discovery.settings_to_mirror(unit, uid, places, directories, notes)


def _expand_directories(paths: Sequence[str], unit: str) -> list[str]:
    """Return the local directories that match the patterns `paths`, with %i and %I filled in for `unit`."""
    return [path for pattern in paths for path in _glob_folders(_expand_specifiers(pattern, unit))]


def _glob_folders(pattern: str) -> list[str]:
    """Return the directories that match `pattern`, even one whose dead mirror is still mounted for farmd.

    That happens over a guard mount of release 80bd2e1d: see `farmd.mirror.datapath.guard_mounts`.
    """

    def is_folder(path: str) -> bool:
        """Return whether `path` is a directory, or the mount point of a disconnected FUSE file system."""
        try:
            return stat.S_ISDIR(os.stat(path).st_mode)
        except OSError as error:
            return error.errno == errno.ENOTCONN

    return [path for path in sorted(glob(pattern)) or [pattern] if is_folder(path)]


def _expand_specifiers(text: str, unit: str) -> str:
    """Return `text` with %i and %I replaced by the instance of `unit` (behind the `@`), and %N by its name."""
    instance = unit.removesuffix(".service").partition("@")[2]
    unescaped = re.sub(r"\\x([0-9a-f]{2})", lambda escape: chr(int(escape[1], 16)), instance.replace("-", "/"))
    return text.replace("%i", instance).replace("%I", unescaped).replace("%N", unit.removesuffix(".service"))


def _mirror_lines(
    entry: ReadyModule, nodes: Sequence[str], directories: Sequence[str], port: int, image: str
) -> list[str]:
    """Return the lines of `module.toml` that configure the mirror: nodes, directories, port, image or excludes."""
    lines = [f"nodes = {json.dumps(nodes)}", f"directories = {json.dumps(directories)}"]
    lines += [] if port == MIRROR_PORT else [f"mirror_port = {port}"]
    if image:  # An image also holds the files that the entry excludes. They are there after a power cut, too.
        return [*lines, f"image = {json.dumps(image)}"]
    return [*lines, *([f"exclude = {json.dumps(entry.exclude)}"] if entry.exclude else [])]


def _child_cgroups(pid: int) -> Iterator[str]:
    """Yield the control groups of the children of process `pid`: Podman gives each container its own."""
    with suppress(OSError):
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            yield group_of(child)


def _open_ports(cgroups: Sequence[str], only: Collection[str], *, is_own: bool = False) -> tuple[str, ...]:
    """Return the ports on which `cgroups` listen for other hosts, written `80/tcp`, lowest first.

    With `is_own`, return the TCP ports on loopback instead. A non-empty `only` limits the result to those ports.
    """
    groups = paths_by_id(filter(None, cgroups))
    listening = {
        (listener.port, listener.protocol)
        for listener in listeners(*((Protocol.TCP,) if is_own else Protocol))
        if listener.cgroup in groups and listener.address.is_loopback is is_own
    }
    names = (f"{port}/{protocol}" for port, protocol in sorted(listening))
    return tuple(name for name in names if not only or name in only)


def _unit_settings(entry: ReadyModule, unit: str) -> Mapping[str, str]:
    """Return the template's [Service] settings for `unit`; none if they use %I and the unit has no instance."""
    return entry.settings if "@" in unit or "%I" not in "".join(entry.settings.values()) else {}


def _instances(entry: ReadyModule) -> list[str]:
    """Return the application's instances as `VERSION-NAME`, read from the template's `instances` folder."""
    folders = [*map(Path, _glob_folders(f"{entry.instances}/*/*"))] if entry.instances else []
    return [f"{folder.parent.name}-{folder.name}" for folder in folders]


async def _find_unit(entry: ReadyModule, service: str) -> tuple[str, systemd.UnitState]:
    """Return the name and state of the unit to use: `service` if given, else the template's first installed unit.

    A unit that only starts another, such as an instance, is replaced by that other unit. Raises NotFound if no such
    unit is installed.
    """
    instances = _instances(entry)
    if instances and service.removesuffix(".service") in entry.units:  # That unit only starts the instances.
        service = ""
    for name in (service,) if service else entry.units:
        candidates = [name]
        if "*" in name:  # Debian's postgresql.service is active whether any cluster runs or not.
            candidates = await systemd.running(name) or await systemd.running(name, "inactive,failed")
            candidates = candidates or [name.replace("*", instance) for instance in instances]
        unit = next(iter(candidates), "")
        if not unit:
            continue
        state = await systemd.show(unit)
        if state.load == "loaded":
            return await _resolve_wrapper_unit(unit, state)
    wanted = service or " or ".join(entry.units)
    raise UNIT_NOT_INSTALLED.error(unit=wanted)


async def _resolve_wrapper_unit(unit: str, state: systemd.UnitState) -> tuple[str, systemd.UnitState]:
    """Return the name and state of the unit that does the work, if `unit` only starts another, else of `unit`.

    Debian's postfix and openvpn, for example, only start their instances. Raises UNIT_HAS_PARTS if `unit` starts
    several.
    """
    parts = await systemd.active_relatives(unit, "ConsistsOf", ".service") if state.sub == "exited" else []
    parts = [part.removesuffix(".service") for part in parts]
    if len(parts) > 1:
        raise UNIT_HAS_PARTS.error(unit=unit, parts=parts)
    return (parts[0], await systemd.show(parts[0])) if parts else (unit, state)


def _protocol_check(vip: Address, port: str, speaks: str) -> str:
    return f'tcp = "{at_port(vip, port.partition("/")[0])}"\nspeaks = "{speaks}"'


async def _choose_check(vip: Address, port: str, notes: list[str]) -> str:
    """Try `port` (such as `80/tcp`) on this server, and return the TOML of the best check for it at `vip`, or "".

    That is a DNS query for `53/udp`, and otherwise an HTTP request, a TLS handshake or a plain connection. If the check
    is weak or missing, a remark for the operator is appended to `notes`.
    """
    if port == _NAMES:
        return await _dns_check(vip, notes)
    number = port.partition("/")[0]
    place = at_port(vip, number)
    for scheme, usual in (("http", ":80"), ("https", ":443")):
        try:
            async with asyncio.timeout(_POLL_S):
                await HttpCheck(f"{scheme}://127.0.0.1:{number}/").poll()
        except (CheckFailed, TimeoutError):
            continue
        return f'http = "{scheme}://{place.removesuffix(usual)}/"'
    with suppress(CheckFailed, TimeoutError):
        async with asyncio.timeout(_POLL_S):
            await TlsCheck("127.0.0.1", int(number)).poll()
        notes.append(f"port {number} has no page at / to check, so farmd only checks its TLS handshake")
        return _protocol_check(vip, port, TLS)
    notes.append(f"port {number} has no page at / to check, so farmd only checks that it accepts connections")
    return f'tcp = "{place}"'


async def _dns_check(vip: Address, notes: list[str]) -> str:
    """Return the TOML of a DNS check at `vip`, or "" if the local name server does not answer the query now.

    In that case advice for the operator is appended to `notes`. A TCP check is no substitute: it would also pass when
    the server hangs.
    """
    try:
        async with asyncio.timeout(_POLL_S):
            await DnsCheck(_OWN_NAME, "127.0.0.1", 53, None).poll()
    except (CheckFailed, TimeoutError):
        notes.append(f'the node does not resolve {_OWN_NAME}: add a check such as dns = "www.example.com@{vip}"')
        return ""
    return f'dns = "{_OWN_NAME}@{vip}"'


def _render_module_toml(
    entry: ReadyModule, unit: str, vip: Address, ports: Sequence[str], checks: Sequence[str], pair: Sequence[str]
) -> str:
    lines = [f"# {entry.title}"]
    if entry.mode != "farm":
        lines.append(f'mode = "{entry.mode}"')
    lines += [*pair, f'services = ["{unit}"]', "", "[[vip]]", f'address = "{vip}"']
    for port in ports:
        number, _, protocol = port.partition("/")
        affinity = (entry.udp_affinity if protocol == Protocol.UDP and vip.version == 4 else "") or entry.affinity
        lines += ["", "[[rule]]", f"port = {number}"]
        lines += [f'protocol = "{protocol}"'] if protocol != Protocol.TCP else []
        lines.append(f'affinity = "{affinity}"')
    for check in checks:
        lines += ["", "[[check]]", check]
    if settings := _unit_settings(entry, unit):
        lines += ["", f"[settings.{json.dumps(unit)}]"]
        lines += [f"{name} = {json.dumps(value)}" for name, value in settings.items()]
    return "\n".join(lines) + "\n"


def _read_template(path: Path) -> ReadyModule:
    return ReadyModule(name=path.stem, **_with_tuples(tables(read_text(path), path)))


def _with_tuples(data: Mapping[str, Any]) -> dict[str, Any]:
    return {key: tuple(value) if isinstance(value, list) else value for key, value in data.items()}
