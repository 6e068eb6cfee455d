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
from farmd.base.lack import may_be_gone
from farmd.findings.catalogue.system import CGROUP_NOT_LISTED, CGROUP_NOT_MADE, NO_CGROUP2, PROCESSES_HANG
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
    """Where cgroup v2 is mounted, also beside v1. Raises KernelError."""
    for each in MountTable().entries:
        if each.mount.kind == "cgroup2":
            return each.path
    raise NO_CGROUP2.error()


def group_of(pid: int | str) -> str:
    """The control group that a process is in, from where cgroup v2 is mounted. Raises OSError."""
    return Path(f"/proc/{pid}/cgroup").read_text().splitlines()[-1].partition("::")[2]


def processes_in(folder: Path) -> list[int]:
    """The processes in the control group at `folder` and those below it. Raises OSError for a lack."""
    found: list[int] = []
    with may_be_gone():  # Groups end at any time.
        for below in filter(Path.is_dir, folder.iterdir()):
            found += processes_in(below)
        found += map(int, (folder / "cgroup.procs").read_text().split())
    return found


def paths_by_id(groups: Iterable[str]) -> dict[int, str]:
    """These control groups and all below them, by the kernel's id: the inode number of a group's folder."""
    found = {}
    for group in groups:
        for folder, _, _ in os.walk(mount() / group.strip("/")):
            with may_be_gone():
                found[os.stat(folder).st_ino] = folder.removeprefix(str(mount()))
    return found


class ControlGroup:
    """One group. Its name must be unique on the machine, also among containers that see the same cgroups."""

    def __init__(self, name: str) -> None:
        self.name = name

    @property
    def path(self) -> Path:
        """Its folder. Raises KernelError where there is no cgroup v2."""
        return mount() / _FOLDER / self.name

    def make(self) -> None:
        """Create it unless it is there. Raises KernelError."""
        try:
            self.path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise CGROUP_NOT_MADE.error(path=self.path, cause=reason(error)) from error

    def command(self, argv: list[str]) -> list[str]:
        """The command line that enters the group and then becomes `argv`."""
        # Writing 0 moves the writing process.
        entry = shlex.quote(str(self.path / "cgroup.procs"))
        return ["/bin/sh", "-c", f"echo 0 > {entry} && exec {shlex.join(argv)}"]

    def processes(self) -> list[int]:
        """The processes in the group and those below it; none if there is no such group. Raises OSError for a lack."""
        return processes_in(self.path)

    def adopt(self, pid: int) -> None:
        """Move a process into the group, unless it has ended. Raises OSError."""
        with suppress(ProcessLookupError):
            (self.path / "cgroup.procs").write_text(str(pid))

    def release_daemons(self, leader: int | None = None) -> ControlGroup | None:
        """Move the group's processes to a new group that farmd never kills, and return that. None if nothing moved.

        `leader` is a program that still runs: it stays, with its children. Raises KernelError, OSError.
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
        for number in range(_MOST_RELEASES):
            home = ControlGroup(f"daemons/{self.name}/{number}")
            if not home.processes():
                home.make()
                return home
        return None

    def end(self) -> None:
        """Kill all processes, also in groups below it, without waiting for their end."""
        with suppress(OSError):
            (self.path / "cgroup.kill").write_text("1")

    async def kill(self) -> int:
        """Kill all processes and wait for their end. Returns how many there were. Raises KernelError."""
        found, deadline = 0, time.monotonic() + _END_S
        while True:
            try:
                if not (left := self.processes()):
                    return found
            except OSError as error:
                if time.monotonic() > deadline:
                    raise CGROUP_NOT_LISTED.error(path=self.path, cause=reason(error)) from error
            else:
                if time.monotonic() > deadline:
                    raise PROCESSES_HANG.error(pids=left)
                found = found or len(left)
            self.end()  # Each time: a lack may have foiled the last one.
            await asyncio.sleep(_POLL_S)
