# SPDX-License-Identifier: Apache-2.0
"""Whether the standby of a module works: on its node the application starts on a clone of the replica, and answers.

This happens when somebody asks, and each night if the module says at what time. `farmd.mirror.node.trial` does it, as a
process of its own; this controller starts it, waits for the result, keeps it and logs it.
"""

from __future__ import annotations

import asyncio
import json
import math
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path

from farmd.base.clock import seconds_until, utc_of_s, utc_text
from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.durable import replace_file
from farmd.base.net.codec import to_json
from farmd.base.net.rpc_format import Message, answer_line, opened, request_line
from farmd.config.mirror.reader import TRIAL_RESULT, TRIAL_RUNNING, TRIAL_WANTED
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.findings.catalogue.module_commands import NO_STANDBY_TEST, NOT_A_STANDBY, STANDBY_TEST_RUNNING
from farmd.host.launch import LastingProcess, Launcher
from farmd.mirror.connection.agent_calls import TrialRequest
from farmd.model.answers import TrialData
from farmd.model.events import ModuleEventType
from farmd.modules import catalogue
from farmd.modules.machine import ModuleState, Readiness
from farmd.modules.outside import EmitWithCause
from farmd.modules.supervisor import ModuleSupervisor

SCRIPT = "trial"
"""The name of the trial's script in the module's folder `bin`. Without that file, the catalogue's script is used."""
PASSED, FAILED = ModuleEventType.TRIAL_PASSED, ModuleEventType.TRIAL_FAILED
_POLL_S = 0.25
_AGAIN_S = 5.0
_STANDBY = (ModuleState.SECOND, Readiness.READY)


class StandbyTrial(Controller):
    """The trials of one module on this node."""

    name = "trial"
    tolerates = ()

    def __init__(self, supervisor: ModuleSupervisor, folder: Path, launcher: Launcher, emit: EmitWithCause) -> None:
        """`folder` is the folder of the module's mirror."""
        super().__init__()
        self._supervisor, self._folder, self._launcher, self._emit_about = supervisor, folder, launcher, emit
        self._nightly_s = math.inf
        """When the nightly trial is due, by the event loop's clock."""
        name = supervisor.config.name
        unit = f"farm-trial@{name}.service"
        self._program = LastingProcess(unit, "farmd.mirror.node.trial", (str(folder),), folder / "trial.errors")
        self._outcome = ""
        """The last result's text, without the module's name."""
        self._last, self._running = self._read(), self._goes_on()

    @property
    def last(self) -> TrialData:
        """The result of the last trial, and whether a trial runs now."""
        return {**self._last, "running": self._running}

    def begin(self) -> None:
        """Start a trial. Raises FarmError if this node is not a ready standby, a trial runs, or there is no script."""
        config = self._supervisor.config
        if self._supervisor.standing != _STANDBY:
            raise NOT_A_STANDBY.error(module=config.name, state=self._supervisor.state)
        if self._running:
            raise STANDBY_TEST_RUNNING.error(module=config.name)
        own = config.scripts / SCRIPT
        script = own.read_text() if self._supervisor.scripts.has(SCRIPT) else catalogue.trial_script(config.services)
        if not script:
            raise NO_STANDBY_TEST.error(module=config.name, script=own)
        wanted = TrialRequest(script, config.guard.script_s, self._supervisor.scripts.environment)
        if config.pair is not None:
            wanted = replace(wanted, user_ids=config.pair.user_ids, group_ids=config.pair.group_ids)
        replace_file(self._folder / TRIAL_WANTED, request_line("trial", 1, to_json(wanted)))
        self._running = True
        self.wake()

    async def step(self) -> StepResult:
        """Finish a trial that was asked for, is due tonight, or was left by a crash."""
        now_s, pair = asyncio.get_running_loop().time, self._supervisor.config.pair
        if now_s() >= self._nightly_s and not self._goes_on():
            self._begin_nightly()
        self._nightly_s = math.inf
        if self._goes_on():
            await self._finish()
        if self._goes_on():
            return StepResult(again_s=_AGAIN_S)
        if pair is None or not pair.trial_at:
            return StepResult()
        left_s = seconds_until(pair.trial_at, datetime.now().astimezone())
        self._nightly_s = now_s() + left_s
        return StepResult(again_s=left_s + 1.0)  # The timer may fire early: make sure that the minute has begun.

    def _begin_nightly(self) -> None:
        try:
            if self._supervisor.standing == _STANDBY:
                self.begin()
        except (FarmError, OSError) as error:
            why = reason_and_file(error)
            self._emit_about(FAILED, f"cannot be tried on its standby: {why}", why)

    async def _finish(self) -> None:
        """Start the trial's process, wait for it, and log the result. After a kill, a start only removes the clone."""
        failed = None
        try:
            await self._launcher.start(self._program)
            while True:
                await asyncio.sleep(_POLL_S)
                if not self._goes_on() or await self._launcher.last_words(self._program) is not None:
                    break
        except FarmError as error:
            failed = self._result(error, utc_text())
            with suppress(OSError):
                (self._folder / TRIAL_WANTED).unlink(missing_ok=True)
                replace_file(self._folder / TRIAL_RESULT, answer_line(1, error))
        if self._goes_on():
            return
        self._last, self._running = failed or self._read(), False
        text = self._outcome
        if self._last["good"]:
            self._emit_about(PASSED, text)
        else:
            self._emit_about(FAILED, text, f"it {text}")

    def _goes_on(self) -> bool:
        return any((self._folder / name).exists() for name in (TRIAL_WANTED, TRIAL_RUNNING))

    def _read(self) -> TrialData:
        """The last result. If there is none, `good` is True, and `at` and `text` are empty."""
        with suppress(OSError, ValueError):
            file = self._folder / TRIAL_RESULT
            return self._result(opened(json.loads(file.read_text())), utc_of_s(file.stat().st_mtime))
        self._outcome = ""
        return TrialData(at="", good=True, text="", running=False)

    def _result(self, found: Message | FarmError, at: str) -> TrialData:
        name = self._supervisor.config.name
        if isinstance(found, FarmError):
            found = {"good": False, "said": f"{found.subject}: {found.cause}"}
        self._outcome = f"did not start on a clone of its standby's replica: {found['said']}"
        if found["good"]:
            took = f"answered after {found['seconds']:.1f} s"
            self._outcome = f"started on a clone of its standby's replica and {took}: {found['said']}"
        return TrialData(at=at, good=found["good"], text=f"{name} {self._outcome}", running=False)
