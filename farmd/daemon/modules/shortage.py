# SPDX-License-Identifier: Apache-2.0
"""Notices that this node has run out of processes or file descriptors, and keeps its modules from making that worse."""

from __future__ import annotations

import time
from collections.abc import Collection
from contextlib import ExitStack

from farmd.base.findings.catalogue.shortage import NODE_RUN_OUT
from farmd.base.lack import has_descriptors, has_threads
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.modules.shortage import Shortage
from farmd.modules.supervisor import ModuleSupervisor


class ShortageMonitor(Controller):
    """Tries each second to get what the start of a program needs, and tells the modules' placements."""

    name = "shortage"
    every_s = 1.0

    def __init__(self, supervisors: Collection[ModuleSupervisor], emit: EmitEvent) -> None:
        super().__init__(emit)
        self._supervisors = supervisors
        self._shortage = Shortage()
        self._held_restarts = ExitStack()
        for supervisor in supervisors:
            supervisor.placement.shortage = self._shortage

    async def step(self) -> StepResult:
        """Try once, and act on the begin or the end of a shortage."""
        shortage = self._shortage
        was_short = bool(shortage.lacking)
        shortage.record_try(time.monotonic(), _lacking())
        if shortage.lacking and not was_short:
            self._hold_restarts()
        elif was_short and not shortage.lacking:
            self._held_restarts.close()
            for supervisor in self._supervisors:
                supervisor.end_pause()
                supervisor.workers.retry_now()
        return StepResult([NODE_RUN_OUT(lacking=shortage.lacking)] if shortage.is_lasting else [])

    def _hold_restarts(self) -> None:
        """Let failed checks only move clients: a restart would end an application that could not be started again."""
        for supervisor in self._supervisors:
            is_single_instance = supervisor.config.has_one_owner and supervisor.config.pair is None
            if not is_single_instance:  # That one moves to another node by its failed restart.
                self._held_restarts.enter_context(supervisor.planned_restart())
            supervisor.checks.recheck(passing=True)


def _lacking() -> str:
    if not has_descriptors():
        return "file descriptors"
    return "" if has_threads() else "processes"
