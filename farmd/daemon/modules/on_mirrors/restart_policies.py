# SPDX-License-Identifier: Apache-2.0
"""Keeps Docker and Podman from starting a mirror module's containers by themselves."""

from __future__ import annotations

import time
from collections.abc import Callable

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.footprint import RESTART_POLICY_REMOVED, RESTART_POLICY_STAYS
from farmd.base.findings.finding import Finding
from farmd.base.phrases import listed
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, StepResult
from farmd.host import containers, restart_policies
from farmd.modules.outside import EmitWithCause
from farmd.modules.supervisor import ModuleSupervisor

_SOON_S, _AGAIN_S = 30.0, 300.0


class RestartPolicyRemover(Controller):
    """Takes the restart policies from one module's containers: when farmd begins, at each start, and now and then."""

    every_s = 3.0
    tolerates = (FarmError, OSError)

    def __init__(
        self, supervisor: ModuleSupervisor, me: str, is_primary: Callable[[], bool], emit: EmitWithCause
    ) -> None:
        super().__init__()
        self.name = f"restart policies of {supervisor.config.name}"
        self._supervisor, self._me, self._is_primary, self._emit_about = supervisor, me, is_primary, emit
        self.findings: list[Finding] = []
        self._start: str | None = None
        """The start time of the application at the last removal; "" if it did not serve."""
        self._had_policy: set[str] = set()
        """The containers that have come with a policy since the application last ended."""
        self._due_s = 0.0

    async def step(self) -> StepResult:
        """Remove the policies if the application has started or ended since the last time, or if that is due."""
        config, machine = self._supervisor.config, self._supervisor.machine
        if not self._supervisor.workload.runs_own_units:  # A stack's override file has `restart: "no"`.
            return StepResult(again_s=UNTIL_WOKEN)
        start = self._supervisor.since if machine.serves else ""
        is_new = start != self._start
        if not is_new and time.monotonic() < self._due_s:
            return StepResult()
        if is_new and self._start:
            self._had_policy.clear()
        self._start, self._due_s = start, time.monotonic() + _SOON_S  # After a boot, the engine may be still to come.
        owner = containers.ContainerOwner.of_module(config)
        if not containers.may_have_containers(owner):
            return StepResult()
        removal = await restart_policies.ask(owner, is_standby=not (machine.runs or self._is_primary()))
        if removal.stopped:
            text = f"has stopped {listed(removal.stopped)}, which a restart policy had started on the standby"
            self._emit_about("module.container-stopped", text)
        if machine.runs:  # It may still be starting.
            self._had_policy.update(removal.had_policy)
        about = {"module": config.name, "me": self._me, "containers": sorted({*self._had_policy, *removal.had_policy})}
        if removal.failures:
            self.findings = [RESTART_POLICY_STAYS(**about, cause=removal.failures[0])]
        else:
            self.findings = [RESTART_POLICY_REMOVED(**about)] if start and self._had_policy else []
        if removal.is_complete and not (is_new or removal.failures):
            self._due_s = time.monotonic() + _AGAIN_S
        return StepResult()
