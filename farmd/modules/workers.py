# SPDX-License-Identifier: Apache-2.0
"""Restarts each worker of an application by itself, while its module, and all else in that, goes on."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from math import ceil, inf

from farmd.base.errors import FarmError, reason
from farmd.base.findings.catalogue.retries import WORKER_FAILS
from farmd.base.findings.finding import Finding
from farmd.base.phrases import said_of
from farmd.base.waiting import is_set_within
from farmd.config.module.values import ModuleCheck, ModuleConfig
from farmd.host import systemd
from farmd.model.runtime.resources import ResourceState
from farmd.modules.apps import layout
from farmd.modules.checking import ModuleChecks
from farmd.modules.outside import EmitWithCause
from farmd.modules.retries import GrowingGap, RetryStreak, rest_s

WORKER_RESTART = "module.worker_restart"
"""The event of a worker's failure. It begins no story, because no client notices it."""
ASIDE_S = 20.0
"""A node that has given its workers away leaves them to the others for this long."""
UNEXPLAINED_S = 30.0
"""If its node shows no cause, a worker moves only when it has failed for this long: a database's failover is over."""
_QUIET_S = 3.0
"""A single failure is no problem unless the restart takes longer."""
_HELD_S = 0.5
_LEAST_FREE_BYTES = 16 << 20
_ERRORS = (FarmError, OSError, RuntimeError)


@dataclass(slots=True)
class _Worker:
    """One worker on this node."""

    check: ModuleCheck
    streak: RetryStreak = field(default_factory=RetryStreak)
    restarting: asyncio.Task[None] | None = None
    hurry: asyncio.Event = field(default_factory=asyncio.Event)
    next_try_s: float = -inf
    is_planned: bool = False
    """Somebody restarts it on purpose."""

    @property
    def unit(self) -> str:
        """The worker's systemd unit."""
        return self.check.target

    def cancel(self) -> None:
        """End the restart that is under way, if any."""
        if self.restarting is not None:
            self.restarting.cancel()
            self.restarting = None


@dataclass(frozen=True, slots=True)
class WorkerCalls:
    """What a `WorkerKeeper` needs of its supervisor."""

    emit: EmitWithCause
    end_unit: Callable[[str], Awaitable[None]]
    """Stops a unit that is not healthy, by force if need be."""
    start_unit: Callable[[str], Awaitable[None]]
    may_start: Callable[[], bool]
    stops_module: Callable[[str], bool]
    """Counts a failure with this cause against a limit that a person has set, and says if that stops the module."""


class WorkerKeeper:
    """Keeps the workers of one module running on this node. A module that is no application's has none."""

    def __init__(self, config: ModuleConfig, checks: ModuleChecks, calls: WorkerCalls) -> None:
        self._config, self._checks, self._calls = config, checks, calls
        self._application = config.application.name if config.application else ""
        self._workers = [_Worker(check) for check in checks.of_workers]
        self.move: Callable[[str], bool] = lambda _: False
        """Set by a single instance: gives the module to another node for this cause, and returns whether it can."""
        self._moves_for_shortage = GrowingGap(60.0, 900.0)
        self._moves_on_suspicion = GrowingGap(900.0, 3600.0)
        self._should_run = False
        self._is_worked_on = False
        self._left: tuple[Finding, float] | None = None
        """Why the module was last given away, and until when that is shown: the next node may fail, too."""

    def follow(self, *, should_run: bool, is_worked_on: bool = False) -> None:
        """Restart the workers whose checks fail, if they `should_run` here. Call it after each change.

        While the module `is_worked_on`, as by a deployment, a new failure is left for that to see. A worker that was
        failing before is tried more often instead: the deployment restarts only what runs, and may have the remedy.
        """
        has_work_begun = is_worked_on and not self._is_worked_on
        self._is_worked_on = is_worked_on
        was_running, self._should_run = self._should_run, should_run
        states = self._checks.states() if self._workers else {}
        for worker in self._workers:
            state = states.get(worker.check.resource)
            if not should_run:
                worker.cancel()
            elif not was_running:
                worker.streak = RetryStreak()
            if has_work_begun:
                worker.hurry.set()
            if not should_run or worker.restarting is not None or worker.is_planned:
                continue
            is_held = is_worked_on and not worker.streak.mended_in_s(time.monotonic())
            if state is ResourceState.UP:
                worker.streak.mark_well(time.monotonic())
            elif state is ResourceState.DOWN and not is_held and self._calls.may_start():
                self._begin_restart(worker)

    def retry_now(self) -> None:
        """Start the workers that have failed without a pause, because something has changed that may mend them."""
        states = self._checks.states()
        for worker in self._workers if self._should_run else ():
            has_failed = states.get(worker.check.resource) is ResourceState.DOWN
            if has_failed and worker.restarting is None and not worker.is_planned:
                self._begin_restart(worker)
            worker.hurry.set()

    @contextmanager
    def planned_restart(self, unit: str) -> Iterator[None]:
        """Leave `unit` to the caller during the block. Workers that have failed get the new files, too."""
        planned = [worker for worker in self._workers if worker.unit == unit]
        for worker in planned:
            worker.cancel()
            worker.is_planned, worker.streak = True, RetryStreak()
        self.retry_now()
        try:
            yield
        finally:
            for worker in planned:
                worker.is_planned = False
                self._checks.renew(worker.check)

    def runs(self, unit: str) -> bool:
        """Return whether `unit` is a worker that should run on this node now."""
        return self._should_run and any(worker.unit == unit for worker in self._workers)

    def findings(self) -> Iterator[Finding]:
        """Yield a problem for each worker that fails. It lasts through all tries, until the worker has run a while."""
        now_s = time.monotonic()
        if self._left is not None and now_s < self._left[1] and not self._should_run:
            yield self._left[0]
        for worker in self._workers if self._should_run else ():
            streak = worker.streak
            if streak.count == 1:
                is_problem = streak.mended_in_s(now_s) == inf and now_s - streak.began_s > _QUIET_S
            else:
                is_problem = streak.mended_in_s(now_s) > 0
            if self._checks.states().get(worker.check.resource) is ResourceState.DOWN and not self._calls.may_start():
                cause = self._checks.last_messages()[worker.check.resource]
                yield self._finding(worker, cause, "the next try waits for the end of the module's pause")
            elif is_problem:
                next_step = outlook(worker.next_try_s - now_s, is_started=worker.restarting is None)
                yield self._finding(worker, streak.cause, next_step)

    def _finding(self, worker: _Worker, cause: str, outlook_text: str) -> Finding:
        return WORKER_FAILS(
            module=self._config.name,
            application=self._application,
            worker=worker.unit.removeprefix(layout.unit(self._application, "worker-")),
            check=worker.check.resource,
            cause=cause,
            outlook=outlook_text,
        )

    def _begin_restart(self, worker: _Worker) -> None:
        worker.hurry.clear()
        cause = self._checks.last_messages()[worker.check.resource]
        worker.restarting = asyncio.create_task(self._restart(worker, cause), name=f"restart of {worker.unit}")

    async def _restart(self, worker: _Worker, cause: str) -> None:
        """Stop `worker`, which has failed for `cause`, and try to start it after a pause, until systemd has done so."""
        is_routine, shortage = await self._examine(worker.unit)
        while True:
            streak = worker.streak
            if streak.is_forgiven(time.monotonic()):
                self._moves_for_shortage.reset()
                self._moves_on_suspicion.reset()
            streak.add(cause, time.monotonic(), is_routine=is_routine)
            if self._calls.stops_module(cause):
                return
            self._calls.emit(WORKER_RESTART, f"restarts one worker: {cause}", cause)
            with suppress(*_ERRORS):  # The start says what is wrong.
                await self._calls.end_unit(worker.unit)
            self._move_if_better(worker, shortage)
            await self._pause(worker)
            try:
                await self._calls.start_unit(worker.unit)
            except _ERRORS as error:  # No code of the application has run yet, so the fault is this node's.
                cause = said_of(error.subject, error.cause) if isinstance(error, FarmError) else reason(error)
                is_routine, shortage = False, "this node cannot start it"
            else:
                worker.restarting = None
                self._checks.renew(worker.check)
                return

    async def _pause(self, worker: _Worker) -> None:
        """Wait until the next try of `worker`. The first follows at once."""
        if worker.streak.count > 1:
            pause_s = rest_s(1 if self._is_worked_on else worker.streak.count - 1)
            worker.next_try_s = time.monotonic() + pause_s
            await is_set_within(worker.hurry, pause_s)
        worker.next_try_s = -inf
        worker.hurry.clear()
        while self._checks.is_frozen_by_farmd() or not self._calls.may_start():  # noqa: ASYNC110
            await asyncio.sleep(_HELD_S)

    async def _examine(self, unit: str) -> tuple[bool, str]:
        """Return whether the failed `unit` has ended with status 0, and what this node is short of, or ""."""
        shortage = _full_disk(self._application)
        with suppress(*_ERRORS):
            state = await systemd.show(unit)
            if state.result == "oom-kill" and "MemoryMax" not in self._config.unit_settings.get(unit, {}):
                shortage = "this node is out of memory"
            return state.exit_code == os.CLD_EXITED and state.result == "success", shortage
        return False, shortage

    def _move_if_better(self, worker: _Worker, shortage: str) -> None:
        """Give the module to another node if `worker` may run there. `shortage` says why it cannot here, or is "".

        All workers of the module move together. So without a shortage they stay while any of them works.
        """
        now_s, streak = time.monotonic(), worker.streak
        all_fail = all(other.streak.mended_in_s(now_s) > 0 for other in self._workers)
        is_suspect = all_fail and now_s - streak.began_s >= UNEXPLAINED_S
        moves = self._moves_for_shortage if shortage else self._moves_on_suspicion
        if streak.count < 2 or self._is_worked_on or not (shortage or is_suspect) or moves.left_s(now_s):
            return
        if self.move(f"{shortage}: {streak.cause}" if shortage else streak.cause):
            moves.take(now_s)
            self._left = self._finding(worker, streak.cause, "another node tries it"), now_s + ASIDE_S


def outlook(next_try_in_s: float, *, is_started: bool) -> str:
    """Return the end of a sentence that says what farmd does next about something that fails."""
    if next_try_in_s > 0:
        return f"the next try is in {ceil(next_try_in_s)} s"
    return "it was started again, and has not run well for long yet" if is_started else "it is being restarted"


def _full_disk(application: str) -> str:
    """Return a sentence if a disk to which the processes of `application` write is full; else ""."""
    for folder in (layout.top_folder(application), "/tmp"):
        with suppress(OSError):
            disk = os.statvfs(folder)
            if disk.f_bavail * disk.f_frsize < _LEAST_FREE_BYTES or (disk.f_files and not disk.f_favail):
                return f"the disk of {folder} is full"
    return ""
