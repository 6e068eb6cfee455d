# SPDX-License-Identifier: Apache-2.0
"""Decides when a module's timer runs on this node. Pure; `farmd.daemon.modules.timers` is the shell.

**Invariant:** each scheduled time starts the job at most once in the cluster, and no run begins before the last one
has ended.

Every node keeps the newest run of each timer on its disk. The module's owner reads that from enough nodes, writes a
*claim* for the time that is due, and starts the job when enough nodes have stored the claim. A node stores only the
first claim for a time, and none that skips a run which has not ended. A run that may have begun is never repeated.
Of the times that have had no run, only the latest gets one, however late.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Set
from dataclasses import dataclass, field, replace
from enum import StrEnum
from statistics import median_low

from farmd.modules.takeover.single_owner import PATIENCE_S

LATE_S = 900
"""A run that has not begun within this time is reported."""
GONE_S = 2 * PATIENCE_S
"""A node that has been out of the view for this long has killed its jobs."""
_SKEW_S = 60
"""The nodes' clocks may differ by so much."""
_PAUSES_KEPT = 20
_HELD_UP_S = 60
"""A job that holds up its next run for this long is reported."""


class RunState(StrEnum):
    """How far a timer's run is. Of two reports about one scheduled time, the later state here wins."""

    CLAIMED = "claimed"
    MISSED = "missed"
    STARTING = "starting"
    """Its node may have told systemd to start the job."""
    RUNNING = "running"
    CUT_OFF = "cut-off"
    FAILED = "failed"
    SUCCEEDED = "succeeded"


_RANKS = {state: rank for rank, state in enumerate(RunState)}


@dataclass(frozen=True, slots=True)
class TimerFault:
    """A run that was missed, was cut off, or has failed."""

    state: RunState
    due_s: int
    node: str
    cause: str


@dataclass(frozen=True, slots=True)
class TimerRun:
    """A timer's run for the scheduled time `due_s`, in seconds since 1970. All earlier times are settled."""

    due_s: int
    node: str
    state: RunState
    schedule: str
    fault: TimerFault | None = None
    """The last fault since a run has succeeded."""
    after_s: int | None = field(default=None, compare=False)
    """The time of the newest run that its claimant knew. Release 7227c079 drops this field."""

    @property
    def is_open(self) -> bool:
        """Whether the job runs, or may still begin."""
        return self.state in (RunState.CLAIMED, RunState.STARTING, RunState.RUNNING)

    def skips(self, other: TimerRun) -> bool:
        """Return whether this run was claimed without knowing of the earlier run `other`, which is still open.

        While a module moves, two nodes may take themselves for its owner, and their clocks may name different times.
        """
        return other.is_open and self.after_s is not None and self.after_s < other.due_s < self.due_s

    def ended(self, state: RunState, cause: str = "") -> TimerRun:
        """Return this run in the final `state`. `cause` says why it has not succeeded."""
        fault = None if state is RunState.SUCCEEDED else TimerFault(state, self.due_s, self.node, cause)
        return replace(self, state=state, fault=fault)


Pauses = tuple[tuple[int, int], ...]
"""Spans of time in their order, each as its beginning and its end."""


@dataclass(frozen=True, slots=True)
class TimerMemory:
    """What a node keeps on its disk about one timer."""

    schedule: str = ""
    since_s: int = 0
    """When this node first had that schedule."""
    newest: TimerRun | None = None
    own: TimerRun | None = None
    """The run whose job this node has started, until its end is known."""
    boot: str = ""
    """The boot in which that job was started."""
    pauses: Pauses = ()
    """When the module was stopped on purpose on this node, since the newest run."""
    stopped_s: int = 0
    """The beginning of a pause that has not ended; else 0."""


@dataclass(frozen=True, slots=True)
class DueTimes:
    """The times of a schedule that follow `TimerMachine.settled_s`."""

    first_s: int | None = None
    """None if there is no further time."""
    latest_s: int | None = None
    """The last time that has come."""


@dataclass(frozen=True, slots=True)
class JobSeen:
    """The state of a timer's unit."""

    runs: bool
    failure: str = ""


class TimerQuorum:
    """Knows whose word a claim needs, and which nodes are gone.

    A majority of all nodes suffices. A smaller view, as with a tiebreaker, needs all its members. It may not know what
    another small view has run, so it claims only the times at which this node was in the cluster.
    """

    def __init__(self, me: str, nodes: Collection[str]) -> None:
        self._me = me
        self._majority = len(nodes) // 2 + 1
        self.members: Set[str] = frozenset()
        """The view's members; none while this node has no lease."""
        self._now_s = 0.0
        self._absent_since_s: dict[str, float] = {}
        self._nodes = nodes
        self._small_since_s: float | None = None
        self._present_since_s: float | None = None
        """Since when, by the wall clock, this node has never been gone."""

    def observe(self, now_s: float, wall_s: float, members: Set[str]) -> None:
        """Record the view's `members` at the monotonic time `now_s`, which the wall clock shows as `wall_s`."""
        self._now_s = now_s
        if self.is_gone(self._me):
            self._present_since_s = None
        if members and not self.members:
            self._absent_since_s.clear()  # Without a lease, this node could not tell who else was absent.
        self.members = members
        for node in self._nodes:
            if node in members:
                self._absent_since_s.pop(node, None)
            else:
                self._absent_since_s.setdefault(node, now_s)
        if members and self._present_since_s is None:
            self._present_since_s = wall_s
        if not 0 < len(members) < self._majority:
            self._small_since_s = None
        elif self._small_since_s is None:
            self._small_since_s = now_s

    @property
    def is_cut_off(self) -> bool:
        """Whether this node must kill its jobs, because the others will soon take it for gone."""
        return self._absent_s(self._me) > PATIENCE_S

    def is_gone(self, node: str) -> bool:
        """Return whether `node` has been out of the view for `GONE_S`, or is no node of the cluster any more."""
        return node not in self._nodes or self._absent_s(node) > GONE_S

    def suffice(self, nodes: Collection[str]) -> bool:
        """Return whether the word of `nodes` counts for the cluster."""
        if len(nodes) >= self._majority:
            return bool(self.members)
        # The wait makes sure that the other nodes know afterwards that they were gone.
        has_lasted = self._small_since_s is not None and self._now_s - self._small_since_s > GONE_S
        return has_lasted and all(member in nodes for member in self.members)

    def would_know(self, due_s: int, nodes: Collection[str]) -> bool:
        """Return whether one of `nodes`, which `suffice`, would know of a run for the time `due_s`."""
        was_present = self._present_since_s is not None and self._present_since_s + _SKEW_S <= due_s
        return len(nodes) >= self._majority or was_present

    def _absent_s(self, node: str) -> float:
        return self._now_s - self._absent_since_s.get(node, self._now_s)


class TimerMachine:
    """One timer on one node. The shell stores `memory` before it tells another node of it, or starts the job."""

    def __init__(self, me: str, boot: str, memory: TimerMemory) -> None:
        self._me = me
        self._boot = boot
        self.memory = memory

    def set_schedule(self, schedule: str, wall_s: float) -> None:
        """Set the timer's `schedule`. The times of a new one count from `wall_s` on.

        So do those of a schedule that a wrong clock has dated ahead.
        """
        if schedule != self.memory.schedule or self.memory.since_s > wall_s + _SKEW_S:
            self.memory = replace(self.memory, schedule=schedule, since_s=int(wall_s))

    @property
    def settled_s(self) -> int:
        """The time after which the schedule's times are still to be run."""
        newest, since_s = self.memory.newest, self.memory.since_s
        return since_s if newest is None else max(newest.due_s, since_s)

    def set_stopped(self, is_stopped: bool, wall_s: float) -> None:
        """Record whether a person has stopped the module on this node at `wall_s`. Its times do not count meanwhile."""
        memory = self.memory
        if is_stopped and not memory.stopped_s:
            self.memory = replace(memory, stopped_s=int(wall_s))
        elif memory.stopped_s and not is_stopped:
            pauses = [pause for pause in memory.pauses if pause[1] > self.settled_s] + [(memory.stopped_s, int(wall_s))]
            if len(pauses) > _PAUSES_KEPT:
                pauses[:2] = [(pauses[0][0], pauses[1][1])]
            self.memory = replace(memory, pauses=tuple(pauses), stopped_s=0)

    @property
    def claim(self) -> TimerRun | None:
        """The run that this node has claimed and not begun."""
        newest = self.memory.newest
        return newest if newest and newest.state is RunState.CLAIMED and newest.node == self._me else None

    def merge(self, run: TimerRun | None) -> None:
        """Keep `run` if it is newer than the one that this node knows."""
        newest = self.memory.newest
        if run and newest and run.state is RunState.CLAIMED and run.skips(newest):
            return
        if run and (newest is None or (run.due_s, _RANKS[run.state]) > (newest.due_s, _RANKS[newest.state])):
            self.memory = replace(self.memory, newest=run)

    def plan(self, wall_s: float, due: DueTimes, quorum: TimerQuorum, answered: Collection[str]) -> None:
        """Claim the time that is `due`, and settle the runs that will never end or begin. Only the owner calls this.

        The runs of the nodes that have `answered` must have been merged just before. Of several times that have come,
        only the latest is run.
        """
        if not quorum.suffice(answered):
            return
        if (newest := self.memory.newest) and newest.is_open:
            if not quorum.is_gone(newest.node):
                return
            self.merge(newest := newest.ended(RunState.CUT_OFF, "that node was lost"))
        if due.first_s is None or due.first_s > wall_s:
            return
        missed = TimerFault(RunState.MISSED, due.first_s, self._me, "it could not begin in time")
        if due.latest_s is not None and quorum.would_know(due.latest_s, answered):
            fault = missed if due.first_s < due.latest_s else None
            if newest and newest.fault and (fault is None or newest.state in (RunState.CUT_OFF, RunState.FAILED)):
                fault = newest.fault
            after_s = newest.due_s if newest else 0
            self.merge(TimerRun(due.latest_s, self._me, RunState.CLAIMED, self.memory.schedule, fault, after_s))

    def begin(self, wall_s: float, due: DueTimes, quorum: TimerQuorum, answers: Mapping[str, TimerRun | None]) -> bool:
        """Return whether the job of this node's claim starts now. Call `started` after the attempt.

        `answers` has the run that each node has stored since it was offered the claim. A claim that gets too few of
        them is given up when the following time is `due`.
        """
        if (claim := self.claim) is None:
            return False
        agreed = [node for node, run in answers.items() if run == claim]
        # While this node was gone, another may have run that time without knowing of the claim.
        if self.memory.own is None and quorum.suffice(agreed) and quorum.would_know(claim.due_s, agreed):
            self._update_own(replace(claim, state=RunState.STARTING))
            return True
        if due.first_s is not None and due.first_s <= wall_s and not _may_hide_a_job(claim, quorum, answers):
            self.merge(claim.ended(RunState.MISSED, "too few nodes have confirmed that it had not run"))
        return False

    def started(self, failure: str) -> None:
        """Record that systemd has accepted the job that `begin` has allowed, or has refused it with `failure`."""
        if own := self.memory.own:
            self._update_own(own.ended(RunState.FAILED, failure) if failure else replace(own, state=RunState.RUNNING))

    def follow(self, job: JobSeen, quorum: TimerQuorum) -> bool:
        """Update this node's own run from the state of its `job`, and return whether the job must be killed."""
        if (own := self.memory.own) is None:
            return False
        is_given_up = quorum.is_cut_off or self.memory.newest != own
        if self.memory.boot != self._boot:
            self._update_own(own.ended(RunState.CUT_OFF, "that node went down"))
        elif job.runs:
            self._update_own(replace(own, state=RunState.RUNNING))
            return is_given_up
        elif own.state is RunState.STARTING:
            self._update_own(own.ended(RunState.CUT_OFF, "farmd ended there as it started the job"))
        elif job.failure and is_given_up:
            self._update_own(own.ended(RunState.CUT_OFF, "that node had lost the others"))
        else:
            self._update_own(own.ended(RunState.FAILED if job.failure else RunState.SUCCEEDED, job.failure))
        return False

    def fault(self, wall_s: float, due: DueTimes) -> TimerFault | None:
        """Return what has gone wrong since the last good run, including a run that is held up now."""
        newest = self.memory.newest
        if newest and newest.fault:
            return newest.fault
        if due.first_s is None or wall_s - due.first_s < _HELD_UP_S:
            return None
        if newest and newest.is_open:
            return TimerFault(RunState.MISSED, due.first_s, newest.node, "the run before it has not ended")
        is_late = wall_s - due.first_s > LATE_S
        return TimerFault(RunState.MISSED, due.first_s, self._me, "it could not begin in time") if is_late else None

    def _update_own(self, run: TimerRun) -> None:
        self.memory = replace(self.memory, own=run if run.is_open else None, boot=self._boot)
        self.merge(run)


def agreed_time(wall_s: float, clocks_s: Collection[float]) -> float:
    """Return this node's time `wall_s`, unless it is ahead of most nodes' `clocks_s`; then theirs.

    A run for a time that has not come would settle all times before it, also when the clock is right again.
    """
    usual_s = median_low([wall_s, *clocks_s])
    return usual_s if wall_s > usual_s + _SKEW_S else wall_s


def _may_hide_a_job(claim: TimerRun, quorum: TimerQuorum, answers: Mapping[str, TimerRun | None]) -> bool:
    """Return whether giving up `claim` could make the nodes forget an earlier run whose job still runs."""
    if not quorum.suffice(answers):
        return True
    for run in answers.values():
        if run and claim.skips(run) and not quorum.is_gone(run.node):
            runners_word = answers.get(run.node, run)
            if runners_word and claim.skips(runners_word):
                return True
    return False
