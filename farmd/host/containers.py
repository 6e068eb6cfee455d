# SPDX-License-Identifier: Apache-2.0
"""Asks Docker and Podman where a service's containers keep their data. That needs root, so this is its own program.

    python -m farmd.host.containers SERVICE     prints the `ContainerSurvey` of a `ContainerOwner`; both in JSON

`farmd.host.writes` cannot see these files: Docker's containers run outside their unit's control group, and the paths
of any container are not the server's. No engine records which unit wanted a container, so `select_owned` infers that.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import stat
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path, PurePath
from typing import Any

from farmd.base import programs
from farmd.base.errors import FarmError, reason
from farmd.base.files.mount_table import MountTable
from farmd.base.findings.catalogue.footprint import CONTAINER_DATA_OUTSIDE, CONTAINER_RESTARTS_ITSELF
from farmd.base.lack import may_be_gone
from farmd.base.net.codec import from_json, to_json
from farmd.config.module.values import ModuleConfig
from farmd.host import cgroups, systemd, writes

_ENGINE_PROCESSES = {"docker": "dockerd", "podman": "conmon"}
"""For each engine, a process that exists while it has a running container."""
_ENGINE_COMMAND = re.compile(r"(?:^|[\s/='\"])(docker|podman)(?:-compose)?\s")
_PROJECT = "com.docker.compose.project"
"""Docker Compose and podman-compose both set this label, and those whose names begin with it."""
_SYSTEM_FILES = ("/etc", "/usr")
"""A single file from here, such as /etc/localtime, is often mounted without `ro`, and is no data."""
_RESTART_POLICIES = ("always", "unless-stopped", "on-failure")
"""After a power cut, Docker takes each container that ran for failed."""
_ANSWER_S = 8.0
_MOST_LAYER_FILES = 3

Container = Mapping[str, Any]
"""An item of `docker container inspect` or `podman container inspect`."""


@dataclass(frozen=True, slots=True)
class ContainerOwner:
    """A service that may run containers, and the places in which its data are safe."""

    units: list[str]
    mirrored: list[str]
    local: list[str]
    """Patterns for `writes.matches`, for paths on the server or in a container."""
    ports: list[str]
    """Such as `8080/tcp`."""

    @classmethod
    def of_module(cls, config: ModuleConfig) -> ContainerOwner:
        """Describe a module of mode `mirror`."""
        assert config.pair is not None
        ports = [f"{rule.ports[0]}/{rule.protocol}" for rule in config.rules if len(rule.ports) == 1]
        return cls(list(config.units), list(config.pair.directories), list(config.pair.local), ports)


@dataclass(frozen=True, slots=True)
class UnitClues:
    """What a service's units and processes reveal about its containers."""

    commands: list[str] = field(default_factory=list)
    """The command lines that call an engine."""
    folders: list[str] = field(default_factory=list)
    """The working directories of the units."""
    pids: list[int] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class ContainerPlace:
    """A place that a container can write, and that is not replicated."""

    container: str
    path: str
    """As the container sees it."""
    volume: str = ""
    source: str = ""
    """The path on the server. Empty for a file in the container's own layer."""

    def describe(self) -> str:
        """Name the place for a person, as in "the volume shop_data (/data in shop-web-1)"."""
        inside = f"{self.path} in {self.container}"
        if self.volume:
            return f"the volume {self.volume} ({inside})"
        return f"{self.source} ({inside})" if self.source else inside


@dataclass(frozen=True, slots=True)
class ContainerSurvey:
    """The data of a service's containers that a failover would leave behind."""

    mounts: list[ContainerPlace] = field(default_factory=list)
    layer_files: list[ContainerPlace] = field(default_factory=list)
    """Some files that were written in containers without any writable mount."""
    doubt: str = ""
    """Why the lists may be incomplete."""
    images: dict[str, list[str]] = field(default_factory=dict)
    """By engine, the names of the containers' images."""
    restarting: list[str] = field(default_factory=list)
    """The containers with a restart policy, or else the options in the units that would make one."""


def may_have_containers(owner: ContainerOwner) -> bool:
    """Return whether `owner` has units, and this node has systemd and a container engine."""
    return systemd.present() and bool(owner.units) and any(map(shutil.which, _ENGINE_PROCESSES))


async def ask(owner: ContainerOwner) -> ContainerSurvey:
    """Return the data that the containers of the service `owner` keep outside its mirror.

    Runs this module as a program outside farmd's sandbox. A failure is returned in the survey's `doubt`. The survey is
    empty without systemd, units, or a container engine.
    """
    if not may_have_containers(owner):
        return ContainerSurvey()
    try:
        return from_json(ContainerSurvey, await writes.ask(__name__, json.dumps(to_json(owner))))
    except FarmError as error:
        return ContainerSurvey(doubt=error.cause)
    except TimeoutError:
        return ContainerSurvey(doubt="the engine does not answer")


async def require_fit_containers(owner: ContainerOwner) -> ContainerSurvey:
    """Survey the containers of `owner`, whose mirror is about to be added, and return the result.

    Raises Refused if a container has a writable mount that the mirror would not cover, or a restart policy.
    """
    answer = await ask(owner)
    if answer.mounts:
        raise CONTAINER_DATA_OUTSIDE.error(
            unit=owner.units[0],
            places=[place.describe() for place in answer.mounts],
            directory=owner.mirrored[0],
            options=_directory_options(owner, answer.mounts),
        )
    if answer.restarting:
        raise CONTAINER_RESTARTS_ITSELF.error(unit=owner.units[0], containers=answer.restarting)
    return answer


def _directory_options(owner: ContainerOwner, mounts: Sequence[ContainerPlace]) -> str:
    """Return the options of `module add` that would mirror the bound folders among `mounts`, too; "" if none is."""
    folders = sorted({place.source for place in mounts if not place.volume})
    return " ".join(f"--directory {shlex.quote(path)}" for path in [*owner.mirrored, *folders]) if folders else ""


def survey(owner: ContainerOwner, clues: UnitClues, engines: Collection[str]) -> ContainerSurvey:
    """Return what the containers of the service `owner` write outside its mirror.

    Asks the `engines` ("docker", "podman"), and those that the service's commands call. `clues` tell which containers
    are the service's. An engine's failure is returned in the survey's `doubt`.
    """
    called = called_engines(clues)
    restarting: list[str] = []
    mounts: list[ContainerPlace] = []
    layer_files: list[ContainerPlace] = []
    doubt = "no container of it was found among root's" if called else ""
    failure = ""
    images: dict[str, list[str]] = {}
    for engine in sorted({*engines, *called}):
        try:
            containers = list_containers(engine)
            restarting += map(name_of, select_restarting(containers, owner, clues))
            for container in select_owned(containers, owner, clues):
                doubt = ""
                images[engine] = sorted({*images.get(engine, ()), container["Config"]["Image"]})
                writable = list(_writable_mounts(engine, container))
                mounts += [place for place in writable if _is_left_behind(place, owner)]
                if not any(os.path.isdir(place.source) for place in writable):
                    layer_files += _layer_files(engine, container, owner)
        except (OSError, ValueError) as error:
            if engine in called:  # Another engine's trouble is no concern of this service.
                failure = f"{engine} cannot be asked: {reason(error) if isinstance(error, OSError) else error}"
    return ContainerSurvey(mounts, layer_files, failure or doubt, images, restarting or _restart_options(clues))


def called_engines(clues: UnitClues) -> set[str]:
    """Return the engines that a service's commands call."""
    return {engine for command in clues.commands for engine in _ENGINE_COMMAND.findall(command)}


def _restart_options(clues: UnitClues) -> list[str]:
    """Return the options such as `--restart=always` in a service's commands. Its container may not exist yet."""
    pairs = {pair for command in clues.commands for pair in pairwise(_words(command))}
    values = [value for option, value in pairs if option == "--restart" and value.startswith(_RESTART_POLICIES)]
    return [f"--restart={value}" for value in sorted(values)]


def select_restarting(containers: Sequence[Container], owner: ContainerOwner, clues: UnitClues) -> list[Container]:
    """Return the owner's containers that have a restart policy.

    farmd changes and stops these, so neither an image nor a port counts as a clue: a stranger may have the same.
    """
    without_ports = replace(owner, ports=[])
    owned = _with_projects([item for item in containers if _is_owned(item, without_ports, clues)], containers)
    return [item for item in owned if (item["HostConfig"].get("RestartPolicy") or {}).get("Name") in _RESTART_POLICIES]


def select_owned(containers: Sequence[Container], owner: ContainerOwner, clues: UnitClues) -> list[Container]:
    """Return the containers that belong to the owner, each with the rest of its Compose project."""
    owned = [container for container in containers if _is_owned(container, owner, clues)]
    if not owned:  # `docker run` needs neither a name nor a port.
        words = {word for command in clues.commands for word in _words(command)}
        owned = [item for item in containers if item["State"]["Running"] and item["Config"]["Image"] in words]
    return _with_projects(owned, containers)


def _with_projects(owned: Sequence[Container], containers: Sequence[Container]) -> list[Container]:
    """Return the containers `owned`, and those among all `containers` that are in their Compose projects."""
    projects = {_labels(container).get(_PROJECT) for container in owned} - {None}
    return [
        container
        for container in containers
        if container in owned or _labels(container).get(_PROJECT) in projects
        if _labels(container).get("com.docker.compose.oneoff") != "True"
    ]


def _is_owned(container: Container, owner: ContainerOwner, clues: UnitClues) -> bool:
    """Return whether `container` belongs to the service `owner`, by process, label, name, port or mounted folder."""
    labels, state = _labels(container), container["State"]
    if state.get("Pid") in clues.pids or state.get("ConmonPid") in clues.pids:
        return True
    units = {unit.removesuffix(".service") for unit in owner.units}
    if labels.get("PODMAN_SYSTEMD_UNIT", "").removesuffix(".service") in units:
        return True
    names = {name for command in clues.commands for name in _names_in(command)}
    project_folder = labels.get(f"{_PROJECT}.working_dir", "")
    project_files = labels.get(f"{_PROJECT}.config_files", "").split(",")
    if names.intersection([name_of(container), labels.get(_PROJECT), project_folder, *project_files]):
        return True
    if project_folder and os.path.realpath(project_folder) in map(os.path.realpath, clues.folders):
        return True
    if project_folder and is_inside(project_folder, owner.mirrored):
        return True
    if not state["Running"]:
        return False
    for inner_port, bindings in (container["NetworkSettings"].get("Ports") or {}).items():
        for binding in bindings or ():
            is_for_clients = not binding["HostIp"].startswith(("127.", "::1"))
            if is_for_clients and f"{binding['HostPort']}/{inner_port.partition('/')[2]}" in owner.ports:
                return True
    sources = [mount.get("Source", "") for mount in container.get("Mounts") or () if mount.get("RW")]
    return any(is_inside(source, owner.mirrored) for source in sources if source)


def _names_in(command: str) -> list[str]:
    """Return the words of an engine's command line that may name a container or a Compose project."""
    words = _words(command)
    if {"run", "create", "exec"}.intersection(words):  # The other words may name a network, or another container.
        return [value for option, value in pairwise(words) if option == "--name"]
    if "compose" in command:  # The other words name services, as `db` does in `docker compose up db`.
        options = ("-f", "--file", "-p", "--project-name", "--project-directory")
        return [value for option, value in pairwise(words) if option in options]
    return words


def _words(command: str) -> list[str]:
    """Split a `command` line into words, also at `=`, quotes and semicolons."""
    return re.findall(r"[^\s='\";]+", command)


def _labels(container: Container) -> Mapping[str, str]:
    """Return the labels of `container`; {} if it has none."""
    return container["Config"].get("Labels") or {}


def name_of(container: Container) -> str:
    """Return the name of `container`, without Docker's leading slash."""
    return str(container["Name"]).removeprefix("/")


def is_inside(path: str, folders: Sequence[str]) -> bool:
    """Return whether `path` is one of `folders` or lies below one, with symbolic links resolved."""
    return any(Path(os.path.realpath(path)).is_relative_to(os.path.realpath(folder)) for folder in folders)


def _writable_mounts(engine: str, container: Container) -> Iterator[ContainerPlace]:
    """Yield the writable volumes and bind mounts of `container`, except volumes on a network or in memory."""
    for mount in container.get("Mounts") or ():
        if not mount.get("RW") or mount["Type"] not in ("volume", "bind"):
            continue
        source, volume = mount.get("Source", ""), mount.get("Name", "")
        if mount["Type"] == "volume":
            options = json.loads(call_engine(engine, "volume", "inspect", volume))[0].get("Options") or {}
            if {"bind", "rbind"}.intersection(options.get("o", "").split(",")):
                source, volume = options.get("device", source), ""
            elif options.get("type") in ("nfs", "nfs4", "cifs", "tmpfs"):  # Mounted only while the container runs.
                continue
        yield ContainerPlace(name_of(container), mount["Destination"], volume, source)


def _is_left_behind(place: ContainerPlace, owner: ContainerOwner) -> bool:
    """Return whether a mount holds files on this server's own disk that are neither mirrored nor local."""
    source = os.path.realpath(place.source)
    # The engines' own folders are always local, and that is where volumes lie.
    local = owner.local if place.volume else [*owner.local, *writes.ALWAYS_LOCAL]
    if not place.source or is_inside(source, owner.mirrored) or _is_local_path(place.path, owner):
        return False
    if writes.matches(source, local) or writes.matches(place.source, local):
        return False
    is_data_file = os.path.isfile(source) and not any(map(PurePath(source).is_relative_to, _SYSTEM_FILES))
    return (os.path.isdir(source) or is_data_file) and writes.is_on_disk(MountTable(), Path(source))


def _is_local_path(path_in_container: str, owner: ContainerOwner) -> bool:
    """Return whether a container's path needs no mirror, because `owner` or farmd declares it local."""
    return writes.matches(path_in_container, [*owner.local, *writes.ALWAYS_LOCAL])


def _layer_files(engine: str, container: Container, owner: ContainerOwner) -> list[ContainerPlace]:
    """Return a few files with content that a running container has written into its own layer."""
    places: list[ContainerPlace] = []
    if not container["State"]["Running"]:
        return places
    mounted = [*_SYSTEM_FILES, *(mount["Destination"] for mount in container.get("Mounts") or ())]
    root = f"/proc/{container['State']['Pid']}/root"
    for line in call_engine(engine, "container", "diff", container["Id"]).splitlines():
        path = line.partition(" ")[2]
        if any(map(PurePath(path).is_relative_to, mounted)) or _is_local_path(path, owner):
            continue
        with may_be_gone():
            about = os.lstat(root + path)
            # The engine's init program is mounted from another file system.
            if stat.S_ISREG(about.st_mode) and about.st_size and not _is_mount_point(path, container):
                places.append(ContainerPlace(name_of(container), path))
        if len(places) == _MOST_LAYER_FILES:
            break
    return places


def _is_mount_point(path: str, container: Container) -> bool:
    table = MountTable(Path(f"/proc/{container['State']['Pid']}"))
    return any(entry.path == Path(path) for entry in table.entries)


def list_containers(engine: str) -> list[Container]:
    """Return all containers of an engine, also stopped ones. Raises OSError and ValueError."""
    ids = call_engine(engine, "ps", "--all", "--quiet", "--no-trunc").split()
    if not ids:
        return []
    # The status is 1 if a container was removed meanwhile. The others are printed all the same.
    end = programs.run([engine, "container", "inspect", *ids], _ANSWER_S)
    return list(json.loads(end.output.strip() or end.checked()))


def call_engine(engine: str, *words: str) -> str:
    """Run the container `engine` with the arguments `words`, and return its output. Raises OSError if it fails."""
    return programs.run([engine, *words], _ANSWER_S).checked()


def read_clues(units: Sequence[str]) -> UnitClues:
    """Read the command lines, folders and processes of `units` from systemd and /proc. Raises OSError."""
    clues = UnitClues()
    for unit in units:
        argv = ["systemctl", "show", "--property=ExecStart,ExecStop,WorkingDirectory,ControlGroup", "--", unit]
        for line in programs.run(argv, _ANSWER_S).checked().splitlines():
            name, _, value = line.partition("=")
            if name == "WorkingDirectory" and value.lstrip("!-").startswith("/"):
                clues.folders.append(value.lstrip("!-"))
            elif name == "ControlGroup" and value:
                clues.pids.extend(cgroups.processes_in(cgroups.mount() / value.strip("/")))
            else:
                clues.commands.extend(re.findall(r"argv\[\]=(.*?) ; ignore_errors=", value))
    for pid in clues.pids:
        with may_be_gone():
            words = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").split("\0")
            # Only the program counts: a database shows its clients' names and queries in this place.
            if _ENGINE_COMMAND.search(f"{words[0]} ") and " " not in words[0]:
                clues.commands.append(" ".join(words))
    clues.commands[:] = filter(_ENGINE_COMMAND.search, clues.commands)
    return clues


def running_engines() -> list[str]:
    """Return the engines that may have a container now. A question to an idle Docker would start its daemon."""
    names = set()
    for file in Path("/proc").glob("[0-9]*/comm"):
        with may_be_gone():
            names.add(file.read_text(errors="replace").strip())
    return [engine for engine, process in _ENGINE_PROCESSES.items() if process in names]


def main() -> None:
    """Survey the containers of the service that the command line describes, and print the result as JSON."""
    owner = from_json(ContainerOwner, json.loads(sys.argv[1]))
    try:
        json.dump(to_json(survey(owner, read_clues(owner.units), running_engines())), sys.stdout)
    except OSError as error:
        sys.exit(reason(error))


if __name__ == "__main__":
    main()
