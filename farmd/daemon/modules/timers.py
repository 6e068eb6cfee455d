# SPDX-License-Identifier: Apache-2.0
"""Runs the modules' timers on their owners, and stores their runs on every node. `farmd.modules.timers` decides."""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

from farmd.base.clock import boot_id, utc_of_s
from farmd.base.errors import FarmError
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.timers import (
    NOT_TIMER_RUNS,
    TIMER_CUT_OFF,
    TIMER_FAILED,
    TIMER_MISSED,
    TIMER_UNSCHEDULED,
)
from farmd.base.findings.finding import Finding
from farmd.base.net.codec import from_json, to_json
from farmd.config.farm.values import FarmConfig
from farmd.config.module.values import ModuleTimer
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.host import calendar, systemd
from farmd.model.answers import TimerData, TimerRunData
from farmd.model.runtime.events import EventType
from farmd.modules.machine import RUNNING
from farmd.modules.supervisor import ModuleSupervisor
from farmd.modules.timers import (
    LATE_S,
    DueTimes,
    JobSeen,
    Pauses,
    RunState,
    TimerMachine,
    TimerMemory,
    TimerQuorum,
    TimerRun,
    agreed_time,
)

_PATH = "/v1/timer-runs"
_IDLE_S = 30.0
"""The longest sleep, because the wall clock may be set meanwhile."""
_BUSY_S = 1.0
_TIMES = 100
"""How many times of a schedule are fetched at once."""
_FINDINGS = {RunState.FAILED: TIMER_FAILED, RunState.CUT_OFF: TIMER_CUT_OFF, RunState.MISSED: TIMER_MISSED}

_Runs = dict[str, TimerRun | None]
"""The newest run of timers, by `MODULE/TIMER`."""


class ScheduleTimes:
    """Caches the times of one schedule, so that systemd-analyze runs rarely."""

    def __init__(self, schedule: str) -> None:
        self._schedule = schedule
        self._after_s: int | None = None
        self._times_s: list[int] = []
        """All times that follow `_after_s`, up to some limit."""
        self._asked: tuple[int, Pauses] | None = None
        self._due = DueTimes()
        self._coming_s: int | None = None
        """The first time that had not come at the last answer."""

    async def due(self, settled_s: int, wall_s: float, pauses: Pauses = ()) -> DueTimes:
        """Return the first time after `settled_s` outside the `pauses`, and the latest that has come at `wall_s`.

        Raises FarmError.
        """
        if self._asked != (settled_s, pauses) or wall_s < (self._due.latest_s or 0):  # The clock may be set back.
            first_s = await self._next(settled_s)
            for began_s, ended_s in pauses:
                if first_s is not None and began_s < first_s <= ended_s:
                    first_s = await self._next(ended_s)
            self._asked, self._due, self._coming_s = (settled_s, pauses), DueTimes(first_s), first_s
        if self._coming_s is not None and self._coming_s <= wall_s:
            latest_s = await self._latest(self._coming_s, int(wall_s))
            self._coming_s = await self._next(latest_s)
            self._due = DueTimes(self._due.first_s, latest_s)
        return self._due

    async def _latest(self, time_s: int, until_s: int) -> int:
        """Return the last time from `time_s` to `until_s`, by bisection: an outage may have had millions."""
        while time_s < until_s:
            middle_s = (time_s + until_s) // 2
            next_s = await self._next(middle_s)
            if next_s is not None and next_s <= until_s:
                time_s = next_s
            else:
                until_s = middle_s
        return time_s

    async def _next(self, after_s: int) -> int | None:
        """Return the first time after `after_s`, or None if the schedule has ended. Raises FarmError."""
        times_s = self._times_s
        if self._after_s is None or after_s < self._after_s or (times_s and after_s > times_s[-1]):
            self._times_s = await calendar.times_after(self._schedule, after_s, _TIMES)
            self._after_s = after_s
        elif times_s and after_s == times_s[-1]:
            kept = bisect_right(times_s, after_s - 2 * LATE_S)
            self._times_s = times_s[kept:] + await calendar.times_after(self._schedule, after_s, _TIMES)
            self._after_s = times_s[kept - 1] if kept else self._after_s
            if self._times_s[-1] == after_s:
                self._after_s, self._times_s = after_s, []
        index = bisect_right(self._times_s, after_s)
        return self._times_s[index] if index < len(self._times_s) else None


@dataclass(slots=True)
class _LocalTimer:
    """A timer of a module that may run on this node."""

    key: str
    config: ModuleTimer
    supervisor: ModuleSupervisor
    core: TimerMachine
    times: ScheduleTimes
    due: DueTimes = field(default_factory=DueTimes)
    unscheduled: str = ""
    """Why its times are not known."""
    has_news: bool = True
    """Whether this node and the others may know different runs."""
    suspended_s: int | None = None
    """The first time that has come during a maintenance. The times from then on are not missed, but get one run."""

    def is_waiting(self, wall_s: float) -> bool:
        """Return whether a run is open anywhere, or its time has come at `wall_s`."""
        newest, first_s = self.core.memory.newest, self.due.first_s
        return bool(self.core.memory.own or (newest and newest.is_open) or (first_s and first_s <= wall_s))


class ModuleTimers(Controller):
    """Runs all timers in one task, which sleeps until the next one is due. Their jobs outlive farmd."""

    name = "timers"
    wakes_on = (EventType.VIEW_STARTED, EventType.LEASE_LOST, EventType.LEASE_REGAINED, EventType.ENGINE_LOST)
    tolerates = (FarmError, OSError)

    def __init__(
        self,
        config: FarmConfig,
        supervisors: Mapping[str, ModuleSupervisor],
        engine: EngineSupervisor,
        nodes: ClusterNodes,
        emit: EmitEvent,
    ) -> None:
        """Load the timers' runs from this node's disk. `supervisors` has the modules that may run on this node."""
        super().__init__(emit)
        self.routes = (ApiRoute(_PATH, "TimerRuns", self._store_runs, "POST", is_command=False),)
        self._config = config
        self._engine = engine
        self._nodes = nodes
        self._quorum = TimerQuorum(config.me.name, [member.name for member in config.members])
        self._file = _state_file(config.state_dir)
        self._saved = self._file.read()
        self._saving = asyncio.Lock()
        self._cores: dict[str, TimerMachine] = {}
        self._timers: list[_LocalTimer] = []
        for module in config.modules:
            for timer in module.timers:
                core = self._core(key := f"{module.name}/{timer.name}")
                core.set_schedule(timer.schedule, time.time())
                if supervisor := supervisors.get(module.name):
                    self._timers.append(_LocalTimer(key, timer, supervisor, core, ScheduleTimes(timer.schedule)))
            if module.timers and module.name in supervisors:
                supervisors[module.name].subscribe(self._wake_for_new_owner)
        for key, memory in self._saved.items():
            # A timer that this node has never had may be on its way here. A removed one is forgotten.
            if not memory.schedule and memory.newest and memory.newest.due_s > time.time() - LATE_S:
                self._core(key)
        self._owned: set[str] = set()
        self._clocks_s: list[float] = []
        """The times in the other nodes' last answers."""

    async def step(self) -> StepResult:
        """Follow this node's jobs, start those that are due, and return the findings of the timers that it owns."""
        if not self._timers:
            await self._save()
            return StepResult(again_s=UNTIL_WOKEN)
        self._quorum.observe(time.monotonic(), time.time(), await self._members())
        for timer in self._timers:
            timer.core.set_schedule(timer.config.schedule, time.time())
            self._follow_stop(timer)
            await self._follow_job(timer)
            await self._update_due(timer, time.time())
        with suppress(OSError):  # The findings say what is missed.
            await self._save()
            await self._run_due()
        findings = [finding for timer in self._timers if (finding := self._finding(timer))]
        return StepResult(findings, again_s=self._pause_s())

    def data_of(self, module: str) -> list[TimerData]:
        """Return the last and the next run of each timer of `module`, as far as this node knows them."""
        return [_data(timer) for timer in self._timers if timer.supervisor.config.name == module]

    def running_modules(self) -> set[str]:
        """Return the modules that have a timer whose job runs on this node."""
        return {timer.supervisor.config.name for timer in self._timers if timer.core.memory.own}

    def _core(self, key: str) -> TimerMachine:
        """Return the state machine of the timer `key`, which is created from the stored memory when first needed."""
        if key not in self._cores:
            self._cores[key] = TimerMachine(self._config.me.name, boot_id(), self._saved.get(key, TimerMemory()))
        return self._cores[key]

    def _wake_for_new_owner(self) -> None:
        """Take a step if a module with timers has come to this node or left it, and have its runs fetched."""
        for timer in self._timers:
            self._follow_stop(timer)
        owned = {timer.key for timer in self._timers if timer.supervisor.machine.allowed}
        if owned != self._owned:
            for timer in self._timers:
                timer.has_news |= timer.key in owned - self._owned
            self._owned = owned
            self.wake()

    def _follow_stop(self, timer: _LocalTimer) -> None:
        """Note whether a person has stopped the module of `timer`. A module that farmd has given up owes its runs."""
        if timer.supervisor.has_begun:
            before, machine = timer.core.memory, timer.supervisor.machine
            timer.core.set_stopped(not machine.wanted and not machine.failure, time.time())
            if timer.core.memory != before:
                self.wake()

    async def _members(self) -> frozenset[str]:
        """Return the names of the view's members; none if this node has no lease, or its engine is silent."""
        with suppress(FarmError):
            report = await self._engine.glance()
            if report.has_lease and report.view is not None:
                return frozenset(member.name for member in self._config.members if member.id in report.view.members)
        return frozenset()

    async def _follow_job(self, timer: _LocalTimer) -> None:
        """Record the end of the job of `timer` if this node runs one, or kill it if the cluster has given it up."""
        if timer.core.memory.own is None:
            return
        with suppress(FarmError, OSError):  # systemd is asked again in the next step.
            unit = await systemd.show(timer.config.service)
            runs = unit.has_job or unit.active not in ("inactive", "failed")
            failure = ""
            if not runs and unit.result != "success":
                failure = f"its job {unit.why_not_running}"
            if timer.core.follow(JobSeen(runs, failure), self._quorum):
                await systemd.kill(timer.config.service)
            timer.has_news |= timer.core.memory.own is None
            if failure:  # Else systemd would list it for ever on a node that the module has left.
                await self._save()
                await systemd.stop_and_forget(timer.config.service, _IDLE_S)

    async def _update_due(self, timer: _LocalTimer, wall_s: float) -> None:
        """Work out which times of `timer` follow its newest run, and have come at `wall_s`."""
        try:
            timer.due = await timer.times.due(timer.core.settled_s, wall_s, timer.core.memory.pauses)
            timer.unscheduled = ""
        except FarmError as error:
            timer.due, timer.unscheduled = DueTimes(), error.cause
        if timer.due.latest_s is not None:
            if timer.supervisor.machine.is_suspended:
                timer.suspended_s = timer.due.first_s
            if timer.due.first_s == timer.suspended_s:
                timer.due = DueTimes(timer.due.latest_s, timer.due.latest_s)

    async def _run_due(self) -> None:
        """Tell the other nodes the news, claim the times that have come, and start their jobs. Raises OSError."""
        wall_s, quorum = time.time(), self._quorum
        owned = [timer for timer in self._timers if _may_start(timer.supervisor) and self._is_undecided(timer, wall_s)]
        told = [timer for timer in self._timers if timer in owned or timer.has_news or timer.core.claim]
        if not (told and quorum.members):
            return
        answers = await self._exchange(told)
        for timer in told:
            timer.has_news = False
            await self._update_due(timer, wall_s := agreed_time(time.time(), self._clocks_s))
            if timer in owned and _may_start(timer.supervisor):
                before = timer.core.memory
                timer.core.plan(wall_s, timer.due, quorum, answers)
                timer.has_news = timer.core.memory != before
        if claimed := [timer for timer in told if timer.has_news or timer.core.claim]:
            answers = await self._exchange(claimed)
            for timer in (timer for timer in claimed if timer.supervisor.has_begun):  # A claim may outlast a boot.
                await self._update_due(timer, wall_s := agreed_time(time.time(), self._clocks_s))
                if timer.supervisor.stops_timers:
                    continue
                stored = {node: runs.get(timer.key) for node, runs in answers.items()}
                timer.has_news = timer.core.begin(wall_s, timer.due, quorum, stored)
                if timer.has_news:
                    await self._start_job(timer)
        await self._save()

    def _is_undecided(self, timer: _LocalTimer, wall_s: float) -> bool:
        """Return whether the owner of `timer` must decide at `wall_s`: a time has come, or a node is lost."""
        memory, first_s = timer.core.memory, timer.due.first_s
        is_lost = memory.newest is not None and memory.newest.is_open and self._quorum.is_gone(memory.newest.node)
        return memory.own is None and (is_lost or (first_s is not None and first_s <= wall_s))

    async def _start_job(self, timer: _LocalTimer) -> None:
        """Start the job of `timer`, whose claim is confirmed, without waiting for its end. Raises OSError."""
        await self._save()
        try:
            await systemd.begin_start(timer.config.service)
        except FarmError as error:
            timer.core.started(error.cause)
        else:
            timer.core.started("")
        await self._save()

    async def _exchange(self, timers: Sequence[_LocalTimer]) -> dict[str, _Runs]:
        """Offer the newest runs of `timers` to the view's members, and merge theirs. Raises OSError.

        Returns what each node that has answered now has on its disk, this node included.
        """
        await self._save()
        own: _Runs = {timer.key: self._saved[timer.key].newest for timer in timers}
        me, members = self._config.me, self._quorum.members
        peers = {member.id for member in self._config.members if member.name in members and member != me}
        answers = {me.name: own}
        self._clocks_s = []
        for node, answer in (await self._nodes.call_all("POST", _PATH, _body(own), only=peers)).items():
            if not isinstance(answer, FarmError):
                answers[node] = from_json(_Runs, answer.data["runs"])
                self._merge(answers[node])
                self._clocks_s.append(datetime.fromisoformat(answer.generated_at).timestamp())
        return answers

    async def _store_runs(self, *, runs: dict[str, Any]) -> Mapping[str, Any]:
        """Store those of another node's timer runs that are newer than this node's, and return the newest ones."""
        try:
            offered = from_json(_Runs, runs, is_strict=True)
        except (KeyError, TypeError, ValueError):
            raise NOT_TIMER_RUNS.error() from None
        self._merge(offered)
        await self._save()
        self.wake()
        return _body({key: self._saved[key].newest for key in offered})

    def _merge(self, runs: _Runs) -> None:
        """Keep those of `runs` that are newer than this node's."""
        for key, run in runs.items():
            self._core(key).merge(run)

    async def _save(self) -> None:
        """Write the memory of all timers to the disk, if it has changed. Raises OSError."""
        async with self._saving:
            memories = {key: core.memory for key, core in self._cores.items()}
            if memories != self._saved:
                await self._file.write(memories)
                self._saved = memories

    def _finding(self, timer: _LocalTimer) -> Finding | None:
        """Return what is wrong with `timer`. Only the node that runs its module reports that."""
        if not timer.supervisor.machine.allowed:
            return None
        subject = {"module": timer.supervisor.config.name, "timer": timer.config.name}
        if timer.unscheduled:
            return TIMER_UNSCHEDULED(**subject, cause=timer.unscheduled)
        if (fault := timer.core.fault(time.time(), timer.due)) is None:
            return None
        due = utc_of_s(fault.due_s, "seconds")
        return _FINDINGS[fault.state](**subject, due=due, ran_on=fault.node, cause=fault.cause)

    def _pause_s(self) -> float:
        """Return the seconds until the next step: a short time while a run or a change of the view is under way."""
        wall_s = time.time()
        pause_s = _IDLE_S if self._quorum.members else _BUSY_S
        for timer in self._timers:
            is_concerned = timer.supervisor.machine.allowed or timer.core.memory.own or timer.core.claim
            if is_concerned and timer.is_waiting(wall_s):
                pause_s = min(pause_s, _BUSY_S)
            if is_concerned and timer.due.first_s is not None and timer.due.first_s > wall_s:
                pause_s = min(pause_s, timer.due.first_s - wall_s)
        return pause_s


def forget_timers(state_dir: Path, module: str) -> None:
    """Forget the timers of the removed `module`, so that a new one of that name owes none of their runs."""
    file = _state_file(state_dir)
    memories = file.read()
    if (others := {key: memory for key, memory in memories.items() if not key.startswith(f"{module}/")}) != memories:
        file.try_write(others)


def _state_file(state_dir: Path) -> StateFile[dict[str, TimerMemory]]:
    return StateFile.of_type(dict[str, TimerMemory], state_dir / "timers.json", {})


def _may_start(supervisor: ModuleSupervisor) -> bool:
    """Return whether the timers of a module may start jobs on this node now.

    The module must be this node's and lack nothing, and no deployment or maintenance may be under way. A worker that
    fails does not hold the timers up.
    """
    machine = supervisor.machine
    has_started = machine.state in RUNNING or bool(machine.rests_for)
    is_ready = has_started and machine.wanted and machine.allowed and not machine.waits_for
    return is_ready and supervisor.placement.is_sole_owner and not (supervisor.is_rolled or supervisor.stops_timers)


def _body(runs: _Runs) -> dict[str, Any]:
    return {"runs": to_json(runs, _Runs)}


def _data(timer: _LocalTimer) -> TimerData:
    newest, first_s = timer.core.memory.newest, timer.due.first_s
    last = None
    if newest is not None:
        due_s = newest.fault.due_s if newest.fault and newest.state is RunState.MISSED else newest.due_s
        state = RunState.RUNNING if newest.is_open else newest.state
        last = TimerRunData(due=utc_of_s(due_s, "seconds"), node=newest.node, state=state)
    return TimerData(
        name=timer.config.name,
        schedule=timer.config.schedule,
        last=last,
        next=None if first_s is None else utc_of_s(first_s, "seconds"),
        runs_here=timer.core.memory.own is not None,
    )
