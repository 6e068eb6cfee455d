# SPDX-License-Identifier: Apache-2.0
"""Knows which members have been gone for `heal_after`. `farmd.daemon.policy.absence` has the rules."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from farmd.base.clock import boot_id
from farmd.base.errors import FarmError
from farmd.base.files.state_file import StateFile
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import ClusterConfig
from farmd.daemon.policy.absence import Absences, absent_members
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.model.runtime.events import EventType

_COUNTING_S = 2.0


class AbsenceWatch(Controller):
    """Counts for how long each member has been gone. The counts outlast a restart of farmd, but no reboot."""

    name = "absences"
    every_s = 10.0
    wakes_on = (EventType.VIEW_STARTED,)

    def __init__(self, config: ClusterConfig, report: Callable[[], Awaitable[EngineReport]]) -> None:
        super().__init__()
        self._config, self._report = config, report
        self._file = StateFile.of_type(dict[str, Absences], config.run_dir / "absences.json", {})
        """By the id of the boot, whose clock the counts go by."""
        self._absences = self._file.read().get(boot_id(), Absences())
        self._can_tell = False

    @property
    def gone_s(self) -> dict[str, float]:
        """For how many seconds each absent member has been gone. Empty while this node belongs to no quorum."""
        return self._absences.gone_s if self._can_tell else {}

    @property
    def gone(self) -> list[str]:
        """The members that have been gone for `heal_after`. Empty if that is off, or this node belongs to no quorum.

        Whoever acts on it must first make sure that no planned work is under way.
        """
        return self._absences.overdue(self._config.heal_after_s) if self._can_tell else []

    async def step(self) -> StepResult:
        """Count on for the members that are still absent."""
        try:
            report = await self._report()
        except FarmError:
            self._can_tell = False
            raise
        absent = absent_members(self._config, report)
        if absent is None:
            self._can_tell = False
            return StepResult(again_s=_COUNTING_S)
        before, self._absences = self._absences, self._absences.after(report.at_ns / 1e9, absent)
        self._can_tell = True
        if absent or before.gone_s:
            self._file.try_write({boot_id(): self._absences})
        return StepResult(again_s=_COUNTING_S if absent else None)
