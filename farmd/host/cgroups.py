# SPDX-License-Identifier: Apache-2.0
"""Control groups (cgroup v2) that farmd makes, so that it can list and end all processes of a module."""

from __future__ import annotations

import asyncio
import os
import shlex
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path

from farmd.base.errors import reason
from farmd.base.files.mount_table import MountTable
from farmd.base.findings.catalogue.system import CGROUP_NOT_LISTED, CGROUP_NOT_MADE, NO_CGROUP2, PROCESSES_HANG
from farmd.base.lack import may_be_gone
from farmd.host.processes import detached_from

_FOLDER = "farmd"
_END_S = 5.0
_POLL_S = 0.005
_MOST_RELEASES = 32
"""So many runs in one group may have daemons alive. A check that always leaks a process must not fill the server."""
_MOVES = 10
"""A daemon may fork while it is moved, so the move is repeated."""


@cache
def mount() -> Path:
    """Return the mount point of cgroup v2, also where it is mounted beside v1. Raises KernelError."""
    for entry in MountTable().entries:
        if entry.mount.kind == "cgroup2":
            return entry.path
    raise NO_CGROUP2.error()


def group_of(pid: int | str) -> str:
    """Return the control group of the process `pid`, relative to the cgroup v2 mount. Raises OSError."""
    return Path(f"/proc/{pid}/cgroup").read_text().splitlines()[-1].partition("::")[2]


def folder_of_service(unit: str) -> Path | None:
    """Return the control group of the service `unit`, without asking systemd; None if it has none. Raises OSError."""
    name = f"{unit.removesuffix('.service')}.service"
    slices = [mount() / Path(group_of(1)).parent.relative_to("/") / "system.slice"]
    for folder in slices:  # Only slices: a container or a drill may have a service of the same name.
        if (folder / name).is_dir():
            return folder / name
        slices += folder.glob("*.slice")
    return None


def processes_in(folder: Path) -> list[int]:
    """Return the ids of the processes in the control group at `folder` and below it.

    Raises OSError if farmd lacks descriptors or memory.
    """
    pids: list[int] = []
    with may_be_gone():  # Groups end at any time.
        for below in filter(Path.is_dir, folder.iterdir()):
            pids += processes_in(below)
        pids += map(int, (folder / "cgroup.procs").read_text().split())
    return pids


def end_all_in(folder: Path) -> None:
    """Kill all processes in the control group at `folder` and below it, if it exists. Does not wait for their end."""
    with suppress(OSError):
        (folder / "cgroup.kill").write_text("1")


def paths_by_id(groups: Iterable[str]) -> dict[int, str]:
    """Map the kernel's id of each of `groups`, and of all groups below them, to the group's path.

    The id is the inode number of the group's folder.
    """
    paths = {}
    for group in groups:
        for folder, _, _ in os.walk(mount() / group.strip("/")):
            with may_be_gone():
                paths[os.stat(folder).st_ino] = folder.removeprefix(str(mount()))
    return paths


class ControlGroup:
    """One group. Its name must be unique on the machine, also among containers that see the same cgroups."""

    def __init__(self, name: str) -> None:
        self.name = name

    @property
    def path(self) -> Path:
        """The control group's folder. Raises KernelError where there is no cgroup v2."""
        return mount() / _FOLDER / self.name

    def make(self) -> None:
        """Create the control group unless it exists. Raises KernelError."""
        try:
            self.path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise CGROUP_NOT_MADE.error(path=self.path, cause=reason(error)) from error

    def command(self, argv: list[str]) -> list[str]:
        """Return a command line that enters this control group and then execs `argv`."""
        # Writing 0 moves the writing process.
        entry = shlex.quote(str(self.path / "cgroup.procs"))
        return ["/bin/sh", "-c", f"echo 0 > {entry} && exec {shlex.join(argv)}"]

    def processes(self) -> list[int]:
        """Return the ids of the processes in this control group and below it; [] if the group does not exist.

        Raises OSError if farmd lacks descriptors or memory.
        """
        return processes_in(self.path)

    def adopt(self, pid: int) -> None:
        """Move the process `pid` into this control group, unless it has ended. Raises OSError."""
        with suppress(ProcessLookupError):
            (self.path / "cgroup.procs").write_text(str(pid))

    def release_daemons(self, leader: int | None = None) -> ControlGroup | None:
        """Move the group's processes to a new control group that farmd never kills, and return that group.

        Returns None if there is nothing to move, or all `_MOST_RELEASES` such groups are in use. `leader` is the pid of
        a program that still runs: it stays, with its children. Raises KernelError, OSError.
        """
        home = None
        for _ in range(_MOVES):
            pids = list(map(int, (self.path / "cgroup.procs").read_text().split()))
            daemons = pids if leader is None else detached_from(leader, pids)
            if not daemons or (home := home or self._new_home()) is None:
                break
            for pid in daemons:
                home.adopt(pid)
        return home

    def _new_home(self) -> ControlGroup | None:
        """Create and return an empty control group for this group's daemons; None if the limit is reached.

        The limit is `_MOST_RELEASES` groups that still have processes.
        """
        for number in range(_MOST_RELEASES):
            home = ControlGroup(f"daemons/{self.name}/{number}")
            if not home.processes():
                home.make()
                return home
        return None

    def end(self) -> None:
        """Kill all processes in this control group and below it, without waiting for their end."""
        end_all_in(self.path)

    async def kill(self) -> int:
        """Kill all processes in this control group, wait for their end, and return their number. Raises KernelError."""
        count, deadline = 0, time.monotonic() + _END_S
        while True:
            try:
                if not (left := self.processes()):
                    return count
            except OSError as error:
                if time.monotonic() > deadline:
                    raise CGROUP_NOT_LISTED.error(path=self.path, cause=reason(error)) from error
            else:
                if time.monotonic() > deadline:
                    raise PROCESSES_HANG.error(pids=left)
                count = count or len(left)
            self.end()  # Each time: a lack may have foiled the last one.
            await asyncio.sleep(_POLL_S)
