# SPDX-License-Identifier: Apache-2.0
"""Tells the kernel's fence (`ebpf/fence.h`) the control groups of modules that run on one node, and of checks."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.cluster.filter.fence import LocalPrograms
from farmd.config.farm.values import FarmConfig
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, StepResult
from farmd.host import cgroups, systemd
from farmd.modules.supervisor import ModuleSupervisor


class ApplicationGroups:
    """Finds the control groups of one module's application."""

    def __init__(self, supervisor: ModuleSupervisor, *, is_own: bool) -> None:
        """Prepare the search. With `is_own`, leave out the units that a check only watches."""
        self._supervisor, self._is_own = supervisor, is_own
        self._folders: dict[str, Path] = {}
        self._asked: tuple[str, bool | None, int] | None = None

    async def folders(self) -> list[Path]:
        """Return the control groups of the module's scripts and containers, and of its units that have run.

        Raises KernelError on a host without cgroup v2.
        """
        supervisor = self._supervisor
        start = (supervisor.since, supervisor.serving, supervisor.lone_starts)
        if self._asked != start:  # Once for each start: systemd is slow.
            self._asked = start
            units = supervisor.config.own_units if self._is_own else supervisor.config.units
            for unit in set(units) - self._folders.keys():
                try:
                    if group := (await systemd.show(unit)).cgroup.strip("/"):
                        self._folders[unit] = cgroups.mount() / group
                except FarmError:
                    self._asked = None
        return [*self._folders.values(), supervisor.scripts.group.path, *supervisor.workload.control_groups()]


class ApplicationFence(Controller):
    """Keeps the kernel's fence informed of the applications' control groups. Runs on every node that has the fence."""

    name = "fence"
    every_s = 1.0
    """A service gets a new control group at each start, and is unfenced for at most this long.

    The exception is the first start under this farmd: the group is looked up only when that start has ended.
    """
    tolerates = ()

    def __init__(
        self, config: FarmConfig, supervisors: Iterable[ModuleSupervisor], write: Callable[[LocalPrograms], None]
    ) -> None:
        """Select the modules with one owner from `supervisors`. `write` passes their control groups to the kernel."""
        super().__init__()
        self._supervisors = [supervisor for supervisor in supervisors if supervisor.config.has_one_owner]
        groups = {group.name: group.index for group in config.groups}
        self._by_group = {
            groups[supervisor.config.name]: supervisor
            for supervisor in self._supervisors
            if supervisor.config.name in groups
        }
        self._write = write
        self._written: LocalPrograms | None = None
        self._groups = [
            ApplicationGroups(supervisor, is_own=supervisor.config.pair is None) for supervisor in self._supervisors
        ]

    async def step(self) -> StepResult:
        """Write the applications' control groups to the kernel's fence if they have changed."""
        if (current := await self.programs()) != self._written:
            self._written = None  # A write that fails may be half done.
            self._write(current)
            self._written = current
        return StepResult(again_s=None if self._supervisors else UNTIL_WOKEN)

    async def programs(self) -> LocalPrograms:
        """Return what the kernel's fence must know: the control groups of the applications, of farmd and of the checks.

        The result also has the groups of rules whose application may be starting. It is empty on a host without control
        groups.
        """
        with suppress(FarmError):  # Without control groups no script runs, and a check looks like any client.
            folders = [folder for groups in self._groups for folder in await groups.folders()]
            return LocalPrograms(
                frozenset(map(_cgroup_id, folders)) - {0},
                _cgroup_id(cgroups.mount() / cgroups.group_of("self").lstrip("/")) if self._supervisors else 0,
                {group: _cgroup_id(supervisor.checks.group.path) for group, supervisor in self._by_group.items()},
                frozenset(group for group, supervisor in self._by_group.items() if _may_start(supervisor)),
                self._bridges(),
            )
        return LocalPrograms()

    def _bridges(self) -> frozenset[int]:
        prefixes = tuple(filter(None, (supervisor.workload.bridge_prefix for supervisor in self._supervisors)))
        return frozenset(
            index for index, name in (socket.if_nameindex() if prefixes else ()) if name.startswith(prefixes)
        )


def _may_start(supervisor: ModuleSupervisor) -> bool:
    """Return whether the application is starting here, or may start at any moment. It gets buckets only once healthy.

    False for an application that still runs after this node has ceased to be primary.
    """
    machine = supervisor.machine
    return supervisor.has_begun and (not machine.runs or (machine.allowed and supervisor.serving is False))


def _cgroup_id(folder: Path) -> int:
    """Return the kernel's id of the control group `folder`, or 0 if it does not exist."""
    try:
        return folder.stat().st_ino
    except OSError:
        return 0
