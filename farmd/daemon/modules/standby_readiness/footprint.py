# SPDX-License-Identifier: Apache-2.0
"""Checks whether the standby has all that a running application depends on, its *footprint*.

The primary checks that the module's own processes answer at its ports, that the files which they write are mirrored or
declared local, also in containers, and that the standby has the same settings and packages.
"""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict
from fnmatch import fnmatch
from functools import partial
from pathlib import Path, PurePath
from typing import NotRequired, TypedDict, cast

from farmd.base.errors import FarmError
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.footprint import (
    FOREIGN_LISTENER,
    LINKED_WRITES_NOT_MIRRORED,
    STANDBY_SETTINGS_DIFFER,
    STANDBY_USERS_DIFFER,
    STANDBY_VERSION_DIFFERS,
    WRITES_NOT_MIRRORED,
)
from farmd.base.findings.catalogue.libvirt_guests import GUEST_RUNS_OTHERWISE
from farmd.base.findings.finding import Finding, Severity
from farmd.base.phrases import some_of
from farmd.base.programs import cut_off
from farmd.client import module_path
from farmd.config.mirror.reader import overlap
from farmd.config.module.values import ModuleConfig
from farmd.daemon.modules.standby_readiness.file_users import unequal_users
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.host import cgroups, datafolders, dpkg, settings_files, systemd, writes
from farmd.host.net.listeners import listeners
from farmd.host.writes import WriteScope, WrittenFile
from farmd.modules import memory
from farmd.modules.kinds.workload import OtherNode
from farmd.modules.outside import EmitWithCause
from farmd.modules.supervisor import ModuleSupervisor
from farmd.modules.templates import catalogue

_AGAIN_S, _REPAIRED_S = 300.0, 30.0
"""Seconds between two full checks if nothing is seen to change; shorter while a problem is open."""
_ASK_S, _ASK_WORKLOAD_S = 10.0, 20.0
_MOST_FOLDERS, _FILES_PER_FOLDER, _MOST_SHOWN = 50, 4, 5
_ROOT_GROUP_ID = 1
_PROXIES = ("/init.scope", "*/docker.service", "*/containerd.service", "*/podman.service", "*/libpod-*", "*/docker-*")
"""Control groups that listen for a service: systemd's socket units, and container engines."""


class InstallationData(TypedDict):
    """kind ModuleInstallation: what a node has of a module outside its mirror."""

    settings: dict[str, str]  # A digest for each file.
    package_settings: dict[str, str]  # Those that packages list.
    packages: dict[str, str]  # The version of each.
    updating: NotRequired[bool]  # A package manager works on them now.


class FootprintMonitor(Controller):
    """Checks one module while its application runs on this node."""

    every_s = 3.0
    tolerates = (FarmError, OSError)

    def __init__(
        self,
        supervisor: ModuleSupervisor,
        nodes: ClusterNodes,
        names: tuple[str, str],
        has_standby: Callable[[], bool],
        emit: EmitWithCause,
        standbys_guests: Sequence[str] = (),
    ) -> None:
        """Set up the checks that the standby has all that the application of `supervisor` depends on.

        `names` are this node's and the other node's name. `has_standby` returns whether the other node could take over
        now. `standbys_guests` are the libvirt guests that it may have to run.
        """
        super().__init__(lambda kind, text, data=None: emit(kind, f"would not fail over whole: {text}", text, data))
        self.name = f"footprint of {supervisor.config.name}"
        self._supervisor, self._config, self._nodes = supervisor, supervisor.config, nodes
        self._me, self._peer = names
        self._has_standby = has_standby
        self._standbys_guests = standbys_guests
        self._written = WrittenFiles(supervisor.first_mark.with_name(memory.WRITTEN), emit)
        self._here: list[Finding] = []
        self._passing: list[Finding] = []
        self._of_workload: list[Finding] = []
        self._there: list[Finding] = []
        self._seen: object = None
        """The start time, standby state and listeners at the last full check. A change calls for another check."""
        self._due_s = 0.0
        self._polling = asyncio.Lock()

    def after_run(self) -> None:
        """Stop watching for written files."""
        self._written.stop()

    async def poll(self) -> float:
        """Run one step under a lock, because `errors` runs steps too, and return the seconds until the next."""
        async with self._polling:
            return await super().poll()

    async def errors(self, within_s: float = _ASK_S) -> list[Finding]:
        """Check now whether the standby has all that the application depends on, and return what forbids a move.

        After `within_s` seconds the previous check counts instead: a disk that hangs is a reason to move.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s), self._polling:
                self._due_s = 0.0
                await super().poll()
        errors = [finding for finding in self.findings if finding.kind.severity is Severity.ERROR]
        return [finding for finding in errors if not GUEST_RUNS_OTHERWISE.matches(finding)]

    async def step(self) -> StepResult:
        """Return findings for what the running application depends on and the standby would lack.

        That is files written outside the mirror, other programs at its ports, and differing settings or packages. They
        are checked again when the application, its listeners or its written files change, or a check is due. There are
        none while the application does not run on this node.
        """
        if not self._supervisor.machine.serves:
            self._written.stop()
            self._seen, self._here, self._passing, self._of_workload, self._there = None, [], [], [], []
            return StepResult()
        ports = _ports_by_cgroup(self._config)
        workload = self._supervisor.workload
        situation = (self._supervisor.since, self._has_standby(), ports, workload.devices())
        is_due = situation != self._seen or time.monotonic() >= self._due_s
        if is_due:
            self._seen, self._due_s = situation, time.monotonic() + _REPAIRED_S
        if is_due or self._written.has_news:
            self._written.has_news = False
            self._here = await self._check_files_and_ports(ports)
        if is_due:
            self._passing = await workload.passing_findings(self._standby())
            self._of_workload = await workload.failover_findings(self._standby())
            self._there = await self._compare_with_standby()
            if not self.findings:
                self._due_s = time.monotonic() + _AGAIN_S
        elif self._passing:
            self._passing = await workload.passing_findings(self._standby())
        elif self.findings:
            self._due_s = min(self._due_s, time.monotonic() + _REPAIRED_S)
        return StepResult(self.findings)

    @property
    def findings(self) -> list[Finding]:
        """The findings of the last checks, errors first."""
        findings = [*self._here, *self._passing, *self._of_workload, *self._there]
        return sorted(findings, key=lambda finding: finding.kind.severity is not Severity.ERROR)

    async def standby_installation(self) -> InstallationData | None:
        """Return the module's settings and packages on the other node, or None if that node does not answer."""
        with suppress(FarmError):
            path = f"{module_path(self._config.name)}/installation"
            return cast(InstallationData, (await self._nodes.call(self._peer, "GET", path, within_s=_ASK_S)).data)
        return None

    async def _check_files_and_ports(self, ports: dict[int, str]) -> list[Finding]:
        """Return findings for files written outside the mirror, and for other programs at the module's `ports`.

        `ports` maps the id of each listening control group to its port.
        """
        config, about = self._config, {"module": self._config.name, "standby": self._peer}
        groups = [(await systemd.show(unit)).cgroup for unit in config.units]
        groups.append(f"/{self._supervisor.scripts.group.path.relative_to(cgroups.mount())}")
        scope = scope_of(config, [group for group in groups if group])
        self._written.watch(scope, self._supervisor.since)
        files = await self._written.current(scope)
        findings = (
            [unmirrored_finding(files, scope.mirrored, await _link_targets(scope.mirrored), **about)] if files else []
        )
        # A module of scripts may start any unit, so nobody knows which processes are its own.
        if config.services and config.strict_scripts:
            groups_of_others = await asyncio.to_thread(foreign_groups, ports.keys(), scope.groups)
            findings += [
                FOREIGN_LISTENER(port=ports[number], program=name, **about) for number, name in groups_of_others.items()
            ]
        return findings

    def _standby(self) -> OtherNode:
        post = partial(self._nodes.post, self._peer, within_s=_ASK_WORKLOAD_S)
        return OtherNode(self._peer, post, self._standbys_guests, self._has_standby())

    async def _compare_with_standby(self) -> list[Finding]:
        """Return findings for the settings, packages and users that differ on the standby; none if it is away."""
        if not self._has_standby():
            return []
        ours, theirs = await asyncio.gather(installation(self._config), self.standby_installation())
        if theirs is None or theirs.get("updating"):
            return []
        findings = installation_differences(ours, theirs, self._config.name, self._me, self._peer)
        if owners := await unequal_users(self._nodes, self._peer, self._config.services):
            findings.append(STANDBY_USERS_DIFFER(module=self._config.name, standby=self._peer, owners=some_of(owners)))
        return findings


class WrittenFiles:
    """The files that a module has written outside its mirror: the latest few of each folder."""

    def __init__(self, file: Path, emit: EmitWithCause) -> None:
        self.has_news = False
        """Whether a file was written in a folder that `current` has not reported yet."""
        self._reported: set[str] = set()
        self._file = StateFile.of_type(list[WrittenFile], file, [])
        self._saved = self._file.read()
        self._by_folder: dict[str, dict[str, int]] = {}
        for path, inode in self._saved:
            self._record_file(path, inode)
        self._emit = emit
        self._watching: asyncio.Task[None] | None = None
        self._watched: tuple[WriteScope, str] | None = None
        self._has_complained = False

    def watch(self, scope: WriteScope, since: str) -> None:
        """Start watching which files the application in `scope` writes, unless that watch runs already.

        `since` is the application's start time. Each start needs a new watch, because it may have mounts of its own.
        """
        if self._watching is None or self._watching.done() or self._watched != (scope, since):
            self.stop()
            self._watched, self._watching = (scope, since), asyncio.create_task(self._watch(scope), name="writes")

    def stop(self) -> None:
        """Stop watching for writes. The files found so far are kept."""
        if self._watching is not None:
            self._watching.cancel()
            self._watching = None

    async def current(self, scope: WriteScope) -> list[str]:
        """Return the paths of the files that the module writes outside its mirror, and save the list.

        Files that are gone, mirrored or declared local by now are forgotten, and open files are added.
        """
        known = self._recorded_files()
        files = await writes.ask_open_files(scope, known)
        meanwhile = [file for file in self._recorded_files() if file not in known]
        self._by_folder.clear()
        self._reported = {os.path.dirname(path) for path, _ in files}
        self.has_news = any(os.path.dirname(path) not in self._reported for path, _ in meanwhile)
        for path, inode in (*files, *meanwhile):
            self._record_file(path, inode)
        if self._recorded_files() != self._saved:
            self._saved = self._recorded_files()
            self._file.try_write(self._saved)
        return [path for path, _ in files]

    def _recorded_files(self) -> list[WrittenFile]:
        return [entry for files in self._by_folder.values() for entry in files.items()]

    def _record_file(self, path: str, inode: int) -> None:
        """Record that the file `path` was written, dropping other entries to keep the numbers of files and folders
        small.
        """
        folder = os.path.dirname(path)
        files = self._by_folder[folder] = self._by_folder.pop(folder, {})
        files[path] = inode
        if len(files) > _FILES_PER_FOLDER:
            del files[list(files)[1]]  # The oldest stays: it has lasted, and newer ones may be temporary.
        if len(self._by_folder) > _MOST_FOLDERS:
            del self._by_folder[list(self._by_folder)[_MOST_FOLDERS // 2]]

    async def _watch(self, scope: WriteScope) -> None:
        argv, pipe = writes.as_root(writes.__name__, "watch", json.dumps(asdict(scope))), asyncio.subprocess.PIPE
        with suppress(OSError):  # The next check tries again.
            process = await asyncio.create_subprocess_exec(*argv, stdin=pipe, stdout=pipe, stderr=pipe)
            assert process.stdout is not None
            assert process.stderr is not None
            try:
                async for line in process.stdout:
                    if file := json.loads(line):
                        self._record_file(*file)
                        self.has_news |= os.path.dirname(file[0]) not in self._reported
                if (
                    cause := (await process.stderr.read()).decode(errors="replace").strip()
                ) and not self._has_complained:
                    self._has_complained = True
                    self._emit("module.unwatched", f"is checked only for files that stay open: fanotify says: {cause}")
            finally:
                cut_off(process)  # The program ends with its input.


def scope_of(config: ModuleConfig, groups: Sequence[str] = ()) -> WriteScope:
    """Return the scope of a watch for the module `config`: its control `groups`, and its mirrored and local paths."""
    assert config.pair is not None
    of_templates = [path for unit in config.units for entry in catalogue.entries_for(unit) for path in entry.local]
    local = [*config.pair.local, *of_templates, *writes.ALWAYS_LOCAL]
    return WriteScope(list(groups), list(config.pair.directories), local)


async def installation(config: ModuleConfig) -> InstallationData:
    """Return the digests of a module's settings and its package versions on this node. Raises FarmError."""
    scope = scope_of(config)
    patterns = [pattern for unit in config.services for pattern in await _settings_places(unit, scope.mirrored)]
    settings = await writes.ask(settings_files.__name__, json.dumps(asdict(scope)), *patterns) if patterns else {}
    return InstallationData(
        settings=settings,
        package_settings=await settings_files.ask_packaged(scope, catalogue.without_template(config.services)),
        packages=await dpkg.versions(await dpkg.packages_of(config.services, ())),
    )


async def _settings_places(unit: str, mirrored: Sequence[str]) -> list[str]:
    """Return the paths of the settings of `unit`: those it names below /etc, and those its template lists.

    Without such a list, the unit's own folder in /etc counts, unless it is `mirrored`.
    """
    named = await systemd.properties(unit, "FragmentPath", "DropInPaths", "EnvironmentFiles", "ExecStart")
    listed = [path for entry in catalogue.entries_for(unit) for path in entry.settings_files]
    folder = settings_files.own_folder(unit)
    is_own = folder and not listed and not any(overlap(folder, directory) for directory in mirrored)
    return [*settings_files.named_in(named), *listed, *([folder] if is_own else [])]


def installation_differences(
    ours: InstallationData, theirs: InstallationData, module: str, me: str, peer: str
) -> list[Finding]:
    """Return findings for the settings and package versions that differ between this node and the standby.

    A package that only one node has is ignored: it may be another major version that nothing uses.
    """
    our_settings = ours["settings"] | ours["package_settings"]
    their_settings = theirs["settings"] | theirs["package_settings"]
    findings = []
    if files := sorted(
        path
        for path in our_settings.keys() | their_settings.keys()
        if our_settings.get(path) != their_settings.get(path)
    ):
        findings.append(STANDBY_SETTINGS_DIFFER(module=module, files=files[:_MOST_SHOWN], primary=me, standby=peer))
    if packages := sorted(
        name for name, version in ours["packages"].items() if theirs["packages"].get(name, version) != version
    ):
        findings.append(STANDBY_VERSION_DIFFERS(module=module, packages=packages, standby=peer))
    return findings


async def _link_targets(mirrored: Sequence[str]) -> list[str]:
    """Return the folders outside the `mirrored` directories to which links in them lead, such as tablespaces."""
    with suppress(FarmError):
        return cast(list[str], (await datafolders.ask("outside", *mirrored))[0])
    return []


def unmirrored_finding(
    files: Sequence[str], mirrored: Sequence[str], linked: Sequence[str] = (), **about: str
) -> Finding:
    """Return the finding that `files` are written outside the `mirrored` directories, with the folders to add.

    A file is named itself if its folder is shared by many programs, or holds a mirrored directory. `linked` are folders
    to which symlinks in the mirror lead; each is named whole, also if only one folder in it was written so far. `about`
    has the message's `module` and `standby`.
    """
    places: dict[str, str] = {}
    for file in sorted(files, key=lambda path: (path.count("/"), path)):
        if not any(map(PurePath(file).is_relative_to, places)):
            folder = next(filter(PurePath(file).is_relative_to, linked), os.path.dirname(file))
            is_shared = folder in datafolders.SHARED or any(
                PurePath(directory).is_relative_to(folder) for directory in mirrored
            )
            places[file if is_shared else folder] = file
    shown = list(places.items())[:_MOST_SHOWN]
    is_data = any(PurePath(file).is_relative_to(folder) for file in files for folder in linked)
    return (LINKED_WRITES_NOT_MIRRORED if is_data else WRITES_NOT_MIRRORED)(
        files=[file for _, file in shown],
        options=" ".join(f"--add-directory {shlex.quote(place)}" for place, file in shown if place != file),
        local=[json.dumps(place) for place, _ in shown],
        **about,
    )


def _ports_by_cgroup(config: ModuleConfig) -> dict[int, str]:
    """Return "PORT/PROTOCOL" for each control group that listens at one of the module's ports, by the group's id.

    Ranges are left out, as other programs get their ephemeral ports from them.
    """
    rules = [rule for rule in config.rules if len(rule.ports) == 1]
    return {
        listener.cgroup: f"{listener.port}/{listener.protocol}"
        for listener in listeners(*{rule.protocol for rule in rules})
        if any(listener.takes(rule.protocol, rule.vip, rule.ports) for rule in rules)
    }


def foreign_groups(ids: Iterable[int], own: Sequence[str]) -> dict[int, str]:
    """Return, by id, the names of those control groups in `ids` that belong to another program.

    Left out are the groups at or below `own`, and those that listen on a service's behalf (`_PROXIES`).
    """
    unknown = {cgroup_id for cgroup_id in ids if cgroup_id > _ROOT_GROUP_ID} - cgroups.paths_by_id(own).keys()
    paths = cgroups.paths_by_id(["/"]) if unknown else {}
    return {
        cgroup_id: PurePath(paths.get(cgroup_id, "")).name or "another program"
        for cgroup_id in unknown
        if not any(fnmatch(paths.get(cgroup_id, ""), proxy) for proxy in _PROXIES)
    }
