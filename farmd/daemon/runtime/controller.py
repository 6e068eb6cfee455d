# SPDX-License-Identifier: Apache-2.0
"""A controller looks after one thing: the mirrors, the firewall, this host. Each has its own task, and fails alone.

    class DiskMonitor(Controller):
        name = "disk"
        every_s = 10.0
        wakes_on = ("view.started",)

        async def step(self) -> StepResult:
            return StepResult([STATE_DISK_READ_ONLY(folder=self._folder)] if await self._is_read_only() else [])

The base class owns the timer, the wake-ups, the retries, and the findings' `after_s` and `logged_as`. `Daemon.add`
runs a controller, shows it in `status`, and serves its routes.
"""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from farmd.base.errors import FarmError
from farmd.base.findings.finding import Finding
from farmd.base.waiting import is_set_within, to_next
from farmd.daemon.runtime.routes import ApiRoute
from farmd.model.answers import ProblemData

UNTIL_WOKEN = math.inf
"""For `again_s`: there is nothing to do until `wake`."""
_RETRY_S = 1.0
"""Seconds before a controller that failed runs again, and before a failed step is repeated without `every_s`."""
_LOGGED_AGAIN_S = 600.0
"""Least seconds between two events about the same failure of a controller."""


class EmitEvent(Protocol):
    """Records an event in the log and in the API: its type (`mirror.lost`), a sentence, and plain JSON values."""

    def __call__(self, kind: str, text: str, data: Mapping[str, Any] | None = None) -> None:
        """Record an event of type `kind` with the sentence `text`. Never blocks and never raises."""


@dataclass(frozen=True, slots=True)
class StepResult:
    """What one step has found."""

    findings: Sequence[Finding] = ()
    """All findings that are open now. One that is missing is over."""
    data: Sequence[Mapping[str, Any]] = ()
    """The data for `/v1/status`, under the controller's name."""
    again_s: float | None = None
    """Seconds until the next step, this once, instead of `every_s`."""


@dataclass(frozen=True, slots=True)
class ControllerStatus:
    """A controller's contribution to the node's status: its data and its open findings."""

    data: Sequence[Mapping[str, Any]] = ()
    findings: Sequence[Finding] = ()

    @property
    def problems(self) -> list[ProblemData]:
        """The findings in the form in which the API shows problems."""
        return [finding.as_problem() for finding in self.findings]


class OpenFindings:
    """Holds each finding back for its kind's `after_s`, and knows which ones are new. Pure."""

    def __init__(self) -> None:
        self._since_s: dict[str, float] = {}
        self._shown: dict[str, Finding] = {}

    @property
    def shown(self) -> list[Finding]:
        """The findings that have lasted long enough."""
        return list(self._shown.values())

    def update(self, findings: Sequence[Finding], now_s: float) -> list[Finding]:
        """Replace the open findings with `findings`, and return those that have just lasted long enough to be shown."""
        current, before = {_identity(finding): finding for finding in findings}, self._shown
        self._since_s = {key: self._since_s.get(key, now_s) for key in current}
        self._shown = {
            key: finding for key, finding in current.items() if now_s - self._since_s[key] >= finding.kind.after_s
        }
        return [finding for key, finding in self._shown.items() if key not in before]


def _identity(finding: Finding) -> str:
    """Return a key that stays the same while `finding` lasts: its code and its values, except the varying ones."""
    lasting = {name: value for name, value in finding.values.items() if name not in finding.kind.varying}
    return json.dumps([finding.kind.code, lasting], sort_keys=True)


def _no_events(kind: str, text: str, data: Mapping[str, Any] | None = None) -> None:
    """Raise TypeError. The default `emit` of a controller that is not meant to emit events."""
    raise TypeError(f"the controller that emits {kind} was made without `emit`")


class Controller:
    """A task that farmd keeps running, in repeated steps. One that only answers the API needs no `step`."""

    name: str
    """Its key in the data of `/v1/status`."""
    every_s: float | None = None
    """Seconds between steps: a second, or a fraction or multiple of it (see `to_next`). None: only when woken."""
    first_s = 0.0
    """Seconds before the first step."""
    wakes_on: tuple[str, ...] = ()
    """The types of events after which it takes a step at once."""
    tolerates: tuple[type[Exception], ...] = (FarmError,)
    """Errors that pass, such as an engine that restarts. The last findings stay, and the next step tries again."""
    routes: Sequence[ApiRoute] = ()
    children: Sequence[Controller] = ()
    """The controllers that its own `run` runs. They get their events through it."""

    def __init__(self, emit: EmitEvent = _no_events) -> None:
        self._emit = emit
        self._woken = asyncio.Event()
        self._open_findings = OpenFindings()
        self._step_data: Sequence[Mapping[str, Any]] = ()

    @property
    def is_needed(self) -> bool:
        """Whether farmd must keep running for this controller after this node has left its cluster."""
        return False

    async def step(self) -> StepResult:
        """Observe, decide and act once, and return the open findings. Subclasses override this.

        Steps never overlap. Work that may hang belongs in a thread.
        """
        return StepResult()

    async def show(self) -> ControllerStatus:
        """Return this controller's data and findings for the status; by default, those of the last step.

        Override it for what is cheap to read now. It must answer within a second.
        """
        return ControllerStatus(self._step_data, self._open_findings.shown)

    def wake(self) -> None:
        """Make this controller take a step at once, or right after the one that is under way."""
        self._woken.set()

    def on_event(self, kind: str, data: Mapping[str, Any]) -> None:
        """Wake this controller if `kind` is in `wakes_on`, and pass the event to its children.

        Called for each event, so it must not block. Override it if the event's data matters.
        """
        if kind in self.wakes_on:
            self.wake()
        for child in self.children:
            child.on_event(kind, data)

    async def poll(self) -> float:
        """Take one step, keep its result, and log its new findings. Returns the seconds until the next step."""
        try:
            result = await self.step()
        except self.tolerates:
            return to_next(self.every_s or _RETRY_S)
        self._step_data = result.data
        for finding in self._open_findings.update(result.findings, asyncio.get_running_loop().time()):
            if finding.kind.logged_as:
                self._emit(finding.kind.logged_as, finding.text, finding.as_event())
        if result.again_s is not None:
            return result.again_s
        return UNTIL_WOKEN if self.every_s is None else to_next(self.every_s)

    async def run(self) -> None:
        """Take steps until cancelled. To open something around them, wrap `super().run()`.

        Processes that a controller starts may outlive farmd; it finds them again at the next start.
        """
        try:
            if self.first_s:
                await asyncio.sleep(self.first_s)
            while True:
                self._woken.clear()
                pause_s = await self.poll()
                await is_set_within(self._woken, None if pause_s == UNTIL_WOKEN else pause_s)
        finally:
            self.after_run()

    def after_run(self) -> None:
        """Close or save what the steps have left open. A hook that `run` calls when it ends, also after a failure."""


async def keep_running(controller: Controller, emit: EmitEvent) -> None:
    """Run `controller` until cancelled. If it fails, log that, and run it again."""
    logged, logged_s = "", 0.0
    while True:
        try:
            await controller.run()
        except Exception as error:
            # Log a repeated failure rarely: a full disk fails a controller each second, which would flood the events.
            if repr(error) != logged or time.monotonic() - logged_s > _LOGGED_AGAIN_S:
                logged, logged_s = repr(error), time.monotonic()
                emit(f"{controller.name}.failed", f"{controller.name} failed inside farmd and begins again: {error!r}")
        await asyncio.sleep(_RETRY_S)
