# SPDX-License-Identifier: Apache-2.0
"""Shows in the status why each module of this node does not serve, and keeps that for the next farmd."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from farmd.base.clock import boot_ns
from farmd.base.files.state_file import StateFile
from farmd.daemon.runtime.controller import Controller, ControllerStatus, StepResult
from farmd.model.gaps import GapCause
from farmd.model.runtime.events import ModuleEventType
from farmd.modules.gaps import Gap, GapBook, ModuleSeen
from farmd.modules.machine import ModuleState
from farmd.modules.supervisor import ModuleSupervisor
from farmd.status.stories.book import FAILURES, MIRROR_ENDS

_FAILED = {kind for kind in (*FAILURES, *MIRROR_ENDS) if kind.startswith(("module.", "mirror."))}
_FAILED -= {ModuleEventType.HANDS_OVER, ModuleEventType.TAKES_OVER}
"""A drain causes these two, too."""


class ModuleGaps(Controller):
    """Feeds a `GapBook` from the supervisors and the events."""

    name = "gaps"

    def __init__(self, run_dir: Path, supervisors: Mapping[str, ModuleSupervisor]) -> None:
        super().__init__()
        self._supervisors = supervisors
        self._file = StateFile.of_type(dict[str, Gap], run_dir / "gaps.json", {})
        self._stored = self._file.read()
        are_new = {name: supervisor.may_wait for name, supervisor in supervisors.items()}
        self._book = GapBook(self._stored, are_new, _now_s())
        for name, supervisor in supervisors.items():
            supervisor.subscribe(partial(self._observe, name))

    def on_event(self, kind: str, data: Mapping[str, Any]) -> None:
        """Record a module's failure, or its change of role."""
        name = str(data.get("module") or data.get("mirror"))
        if name not in self._supervisors:
            return
        self._observe(name)
        if self._is_failure(name, kind, data):
            self._book.fail(name, _now_s())
            self.wake()

    async def step(self) -> StepResult:
        """Store the gaps if they have changed."""
        if self._book.gaps != self._stored:
            self._stored = dict(self._book.gaps)
            self._file.try_write(self._stored)
        return StepResult()

    async def show(self) -> ControllerStatus:
        """Return the gaps as they are now."""
        for name in self._supervisors:
            self._observe(name)
        return ControllerStatus(list(self._book.data(_now_s())))

    def _is_failure(self, name: str, kind: str, data: Mapping[str, Any]) -> bool:
        if kind == ModuleEventType.SWAP_REQUESTED:
            return bool(data.get("cause"))
        if kind == ModuleEventType.TAKES_OVER:  # In a switchover a mirror is handed over, and not taken.
            gap = self._book.gaps.get(name)
            is_new = gap is not None and gap.cause is GapCause.NEW and gap.until_s is None
            return self._supervisors[name].config.pair is not None and not is_new
        return kind in _FAILED

    def _observe(self, name: str) -> None:
        supervisor = self._supervisors[name]
        if not supervisor.has_begun:
            return
        machine, before = supervisor.machine, self._book.gaps.get(name)
        seen = ModuleSeen(
            is_wanted=machine.wanted,
            serves=bool(supervisor.serving),
            runs=machine.runs,
            stands_by=supervisor.displayed_state[0] is ModuleState.SECOND,
            has_failed=bool(machine.failure or (machine.runs and (supervisor.cause or supervisor.placement.cut_off))),
            is_unwell=supervisor.checks.verdict()[0] is False and not supervisor.is_worked_on,
        )
        self._book.observe(name, seen, _now_s())
        if self._book.gaps.get(name) != before:
            self.wake()


def _now_s() -> float:
    return boot_ns() / 1e9
