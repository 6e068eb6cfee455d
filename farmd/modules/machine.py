# SPDX-License-Identifier: Apache-2.0
"""A module's states as a pure machine: commands, ends of scripts and failures in; scripts to run out.

The machine has a goal (run or not) and at most one thing that is due because of a failure. Whenever no script runs,
`_advance` looks at `TRANSITIONS`, the one table of what leads from where to where, and takes the next step. So a
command that comes while scripts run is never lost and never runs scripts beside others.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from farmd.config.module.values import ModuleAction, ModuleMode
from farmd.model.runtime.events import ModuleEventType
from farmd.modules import retries
from farmd.modules.loops import LoopCounter
from farmd.modules.retries import GrowingGap, RetryStreak, rest_s


class ModuleState(StrEnum):
    """Where a module is on this node. The words are SafeKit's, as its users know them."""

    STOP = "STOP"
    WAIT = "WAIT"
    """Started, but the application does not run yet: something that it needs is missing."""
    ALONE = "ALONE"
    """It runs here, and no other node is ready to take it over."""
    UP = "UP"
    """Mode `farm`: it runs here as on the other nodes."""
    PRIM = "PRIM"
    """It runs here, and another node is ready to take it over."""
    SECOND = "SECOND"
    """It runs on another node, and this one is ready to take it over."""


class Readiness(StrEnum):
    """How far a module is in its state."""

    NOT_READY = "NotReady"
    TRANSIENT = "Transient"
    """On its way: scripts run, or a check has not answered yet."""
    READY = "Ready"


@dataclass(frozen=True, slots=True)
class WaitReason:
    """Why a node cannot serve the module now, and what people can do about that.

    `remedy` is "" if the cause passes by itself.
    """

    why: str
    remedy: str = ""


@dataclass(frozen=True, slots=True)
class ScriptCall:
    """One call of a script. `force`: the second stop, which must end what the first one left."""

    name: str
    force: bool = False


@dataclass(frozen=True, slots=True)
class Transition:
    """A row of the table: the scripts that lead from one state to another because of `action`."""

    source: ModuleState
    target: ModuleState
    action: str
    """What scripts get as their third argument."""
    scripts: tuple[ScriptCall, ...]


def _stop_transition(source: ModuleState, target: ModuleState, action: str, *stops: str) -> Transition:
    """Build the transition from `source` to `target` that stops a running application, for `action`.

    It runs the scripts `stops` first gracefully, then by force, and then `poststop`.
    """
    graceful = tuple(ScriptCall(name) for name in stops)
    forced = tuple(ScriptCall(name, force=True) for name in stops)
    between = ScriptCall("transition")
    return Transition(source, target, action, (*graceful, between, *forced, ScriptCall("poststop"), between))


def _scripts(*names: str) -> tuple[ScriptCall, ...]:
    return tuple(ScriptCall(name) for name in names)


_STOPS = {
    ModuleState.UP: ("stop_both",),
    ModuleState.ALONE: ("stop_sec", "stop_prim", "stop_both"),
    ModuleState.PRIM: ("stop_prim", "stop_both"),
}
_STARTS = {
    ModuleState.UP: ("start_both",),
    ModuleState.ALONE: ("start_both", "start_prim", "start_sec"),
    ModuleState.PRIM: ("start_both", "start_prim"),
}
_RUNS = {ModuleMode.FARM: ModuleState.UP, ModuleMode.LIGHT: ModuleState.ALONE, ModuleMode.MIRROR: ModuleState.PRIM}

TRANSITIONS: tuple[Transition, ...] = (
    Transition(ModuleState.STOP, ModuleState.WAIT, "start", _scripts("transition", "prestart")),
    Transition(ModuleState.WAIT, ModuleState.STOP, "stop", _scripts("poststop", "transition")),
    *(
        Transition(ModuleState.WAIT, state, "start", _scripts("transition", *starts))
        for state, starts in _STARTS.items()
    ),
    *(
        _stop_transition(state, ModuleState.STOP, action, *_STOPS[state])
        for state in _STOPS
        for action in ("stop", "stopstart", "stopwait")
    ),
    *(
        Transition(
            state,
            state,
            "restart",
            (*_scripts(*_STOPS[state]), *(ScriptCall(name, force=True) for name in _STOPS[state]), *_scripts(*starts)),
        )
        for state, starts in _STARTS.items()
    ),
)
"""Every step that a module can take; `make diagrams` draws it."""

_TABLE = {(row.source, row.target, row.action): row for row in TRANSITIONS}
_QUIET_TRIES = 3
"""After more failures in a row, the tries are one lasting problem, and no longer news of their own."""
RUNNING = (ModuleState.UP, ModuleState.ALONE, ModuleState.PRIM)
"""States in which the application runs."""


def stop_transition(mode: ModuleMode) -> Transition:
    """Return the transition that stops the running application of a module in `mode`."""
    return _TABLE[_RUNS[mode], ModuleState.STOP, "stop"]


@dataclass(frozen=True, slots=True)
class RunScripts:
    """Command: run the scripts of `transition` one after the other, then call `ModuleMachine.finished`."""

    transition: Transition


@dataclass(frozen=True, slots=True)
class Report:
    """An event to emit: its type and text, and what stands in the text after "because"."""

    kind: str
    text: str
    cause: str = ""


@dataclass(frozen=True, slots=True)
class Rest:
    """Command: call `ModuleMachine.rested` after `seconds`."""

    seconds: float


ModuleCommand = RunScripts | Report | Rest


class ModuleMachine:
    """The state machine of one module on one node.

    Times are seconds of any one clock. Methods return the commands to carry out, in order.
    """

    def __init__(self, mode: ModuleMode, loops: LoopCounter, *, gives_up: bool, pauses_in_place: bool = False) -> None:
        """Create the machine of a stopped module.

        If it `gives_up`, failures beyond the limit of `loops` stop it until a person starts it. Otherwise they only
        make it move or pause. If it `pauses_in_place`, the pause before a restart stops nothing: workers go on.
        """
        self._gives_up, self._pauses_in_place = gives_up, pauses_in_place
        self._running_state, self._is_farm = _RUNS[mode], mode is ModuleMode.FARM
        self.loops = loops
        self.state = ModuleState.STOP
        self.readiness = Readiness.NOT_READY
        self.wanted = False
        """Whether the module should run: what the last command, or too many failures, said."""
        self.busy: Transition | None = None
        """The scripts that run now."""
        self.waits_for = ""
        """Why the application may not start: a failover rule's cause; empty if it may."""
        self.unsure = False
        """A check that the application waits for has not answered yet."""
        self.failure = ""
        """Why the module stopped by itself and stays so; "" if it did not."""
        self.left_ill = False
        """Its application is not healthy, and restarts did not help, so that it is left running as it is."""
        self.allowed = mode is not ModuleMode.MIRROR
        """Whether the application may run on this node: of a mirror's two nodes only on the primary."""
        self.is_suspended = False
        """A maintenance keeps the application stopped on all nodes. The module stays where it is."""
        self.may_start = True
        """False keeps the application from each start, also in a restart, but does not stop it."""
        self.others_can = True
        """Another node could run the application instead, or, in mode farm, serves its clients. While that is not so,
        this node does not give the application up, but starts it again and again."""
        self.rests_for = ""
        """Why the application starts only after a pause; "" if there is no pause."""
        self.lacks_means = False
        """The last start has failed because farmd lacked a process, a descriptor or memory."""
        self._in_vain = 0
        """How often the application has failed since it was last healthy."""
        self.streak = RetryStreak()
        self._is_retrying = False
        self._last_resorts = GrowingGap(60.0, 900.0)
        """Paces what follows when restarts have not helped: moves, or more restarts of an application that runs."""
        self.has_failed_too_often = False
        """Whether too many failures are the cause of `failure`."""
        self._due = ModuleAction.NONE

    @property
    def runs(self) -> bool:
        """Whether the application runs, or scripts are starting or stopping it."""
        row = self.busy
        return self.state in RUNNING or (row is not None and row.target in RUNNING)

    @property
    def gave_up(self) -> bool:
        """Whether the module was stopped because it failed too often, and nobody has started it since."""
        return not self.wanted and bool(self.failure) and self.has_failed_too_often

    @property
    def makes_way(self) -> bool:
        """Whether the module was stopped because it failed too often, and is started again after a pause."""
        return self.gave_up and not self._gives_up

    def unsteady_for_s(self, now_s: float) -> float:
        """Return how long an application that was tried again and again must still run well; 0 if it is mended."""
        return self.streak.mended_in_s(now_s) if self._is_retrying and self.wanted and self.allowed else 0.0

    def would_restart_ill(self, now_s: float) -> bool:
        """Return whether an application that runs and answers badly would be restarted now, and not left running."""
        is_due = self.streak.is_forgiven(now_s) or not self._last_resorts.left_s(now_s)
        return not self.loops.is_used_up(now_s) or (is_due and not self._gives_up)

    @property
    def serves(self) -> bool:
        """Whether the application should get clients, as far as the machine knows."""
        return self.state in RUNNING and self.readiness is Readiness.READY

    @property
    def patience(self) -> int:
        """The factor by which a started application's time to give its first answer is extended.

        It grows with each failure, or a slow application would never get through its start. It does not grow while
        another node could run the application: that would delay the takeover.
        """
        return 1 if self.others_can else max(self._in_vain, 1)

    def adopt(self, *, wanted: bool = True) -> None:
        """Take over an application that kept running while farmd restarted. `wanted` says whether it should go on."""
        self.state, self.readiness, self.wanted = self._running_state, Readiness.READY, wanted
        self.allowed = True

    def adopt_standby(self) -> None:
        """Take over a module that stood by while farmd restarted, so that `prestart` does not run again."""
        self.state, self.wanted = ModuleState.WAIT, True

    def allow(self, allowed: bool, *, at_once: bool = False) -> list[ModuleCommand]:
        """Set whether the application may run on this node, and return the commands that start or stop it.

        A stop for that reason does not count as a failure. `at_once` says that the application is killed, mostly
        because its files are gone. It may have failed for that reason, so the count of its failures is reset.
        """
        if allowed is self.allowed:
            return []
        if at_once:
            self.loops.reset()
        self.allowed, self._in_vain, self._is_retrying = allowed, 0, False
        if allowed or self._running_state is not ModuleState.ALONE:  # Mode light: the pause lets another node try.
            self.rests_for = ""
        return self._advance()

    def restrict(self, *, is_suspended: bool, may_start: bool) -> list[ModuleCommand]:
        """Set `is_suspended` and `may_start`, and return the commands that stop or start the application.

        Neither is a failure. A suspension forgets earlier failures, because other code starts after it.
        """
        if is_suspended:
            self._reset_failures()
        self.is_suspended, self.may_start = is_suspended, may_start
        return self._advance()

    def start(self) -> list[ModuleCommand]:
        """Make running the module's goal, forget earlier failures, and return the commands to carry out.

        This handles a start request from an operator or at boot.
        """
        self._reset_failures()
        self.wanted, self.failure = True, ""
        return self._advance()

    def stop(self) -> list[ModuleCommand]:
        """Make stopping the module's goal at an operator's request, forget earlier failures, and
        return the commands.
        """
        self._reset_failures()
        self.wanted, self.failure = False, ""
        self._due = ModuleAction.NONE
        return self._advance()

    def command(self, action: ModuleAction) -> list[ModuleCommand]:
        """Schedule an operator's `action` (`restart` or `stopstart`), forget earlier failures, and
        return the commands.
        """
        self._reset_failures()
        self._schedule_action(action)
        return self._advance()

    def mark_healthy(self, now_s: float) -> None:
        """Record that the application has passed every check, which ends its run of failures."""
        self.loops.record_recovery()
        self.streak.mark_well(now_s)
        self.left_ill, self._in_vain = False, 0

    def set_others_can_run(self, *, can: bool) -> list[ModuleCommand]:
        """Record whether another node `can` run the application now or, in mode farm, serves its clients.

        Return the commands that follow. If another node has become able, a pause between restarts ends. In mode farm, a
        module that was stopped for too many failures starts again when no other node serves.
        """
        before, self.others_can = self.others_can, can
        if can and not before:
            if self._is_farm:  # The fault may be over on all nodes, so the failures counted so far say little.
                self.loops.reset()
            self.rests_for = ""
            return self._advance()
        return self.start() if self._is_farm and not can and self.gave_up else []

    def rested(self) -> list[ModuleCommand]:
        """End the pause that a `Rest` command began, and return the commands that start the
        application again, if any.
        """
        if self.makes_way:
            self.loops.reset()
            self.wanted, self.failure, self._in_vain = True, "", 0
        self.rests_for, self.left_ill = "", self.left_ill and self._gives_up
        return self._advance()

    def fail(
        self,
        action: ModuleAction,
        cause: str,
        now_s: float,
        *,
        may_stay_ill: bool = False,
        starts: bool = False,
        has_turn: bool = False,
    ) -> list[ModuleCommand]:
        """Handle a failure with `cause` by the recovery `action`, and return the commands to carry out.

        After too many such actions the module is stopped, so that another node runs it, unless `others_can` is False.
        Only a machine that `gives_up` stays so. Repeated failures add a pause before the restart. Does nothing if the
        module is not wanted.

        `may_stay_ill`: the application runs and gives bad answers. Then too many actions leave it running: the cause
        may be a database, and the application recovers with it. `starts`: the application did not even start.
        `has_turn`: other nodes wait for the end of this restart, so it has no pause.
        """
        if action is ModuleAction.NONE or not self.wanted:
            return []
        if not self.allowed or self.is_suspended:
            return self._advance()  # The application is being stopped anyway.
        if action is ModuleAction.STOP:
            return [*self._give_up(ModuleEventType.STOPPED, f"stopped: {cause}", cause), *self._advance()]
        if action is ModuleAction.WAIT:
            # It is not counted: its cause passes by itself, and four broken cables in a day must not need a person.
            return self._recover(action, cause)
        self._count_failure(cause, now_s)
        is_too_often = not self.loops.allow(now_s)
        if is_too_often and may_stay_ill:
            return self._restart_or_leave_ill(action, cause, now_s)
        if is_too_often and self.others_can and (commands := self._stop_for_others(cause, now_s)):
            return commands
        # Pause first: memory or a late disk may be there soon. Other nodes serve the clients, or no node can.
        earlier = self._in_vain if not self.others_can or (self._is_farm and starts) else 0
        if is_too_often:
            earlier = max(earlier, self.streak.count - 1)
        self._in_vain = min(self._in_vain + 1, 10)
        return self._recover(action, cause, rest_s(earlier) if earlier and not has_turn else None)

    def _count_failure(self, cause: str, now_s: float) -> None:
        self.streak.add(cause, now_s)
        self.lacks_means = False
        if self.streak.count == 1:
            self._last_resorts.reset()
            self._is_retrying = False

    def _recover(self, action: ModuleAction, cause: str, pause_s: float | None = None) -> list[ModuleCommand]:
        """Return the commands that carry out `action` for `cause`, with `pause_s` before the application starts."""
        rest: list[ModuleCommand] = []
        if pause_s is not None:
            rest = [Rest(pause_s)]
            where = "" if self.others_can else "no other node can run it, so "
            self.rests_for = f"{where}it is tried again and again: {cause}"
            self._is_retrying = self.streak.count > _QUIET_TRIES
            if not (self._pauses_in_place and action is ModuleAction.RESTART):
                action = ModuleAction.STOPSTART
        self._schedule_action(action)
        kind = ModuleEventType.HANDS_OVER if action is ModuleAction.SWAP else f"module.{action}"
        return [Report(kind, f"{_VERBS[action]}: {cause}", cause), *rest, *self._advance()]

    def _restart_or_leave_ill(self, action: ModuleAction, cause: str, now_s: float) -> list[ModuleCommand]:
        """Return the commands for an application that runs and answers badly, when its restarts are used up.

        It mostly recovers by itself, so the pauses between further restarts are long.
        """
        if self.would_restart_ill(now_s):
            self._last_resorts.take(now_s)
            return self._recover(action, cause)
        self.left_ill = True
        report = Report(ModuleEventType.LEFT_ILL, f"is left running {self.loops.too_many}: {cause}", cause)
        if self._gives_up:
            return [report]
        self._is_retrying = True
        return [report, Rest(self._last_resorts.left_s(now_s))]

    def _stop_for_others(self, cause: str, now_s: float) -> list[ModuleCommand]:
        """Return the commands that stop a module whose restarts are used up; none if it should be tried here again.

        A module that fails on all its nodes thus moves more and more seldom, while its owner goes on trying.
        """
        if self._gives_up:
            text = f"stopped for good {self.loops.too_many}: {cause}"
            return [*self._give_up(ModuleEventType.GAVE_UP, text, cause), *self._advance()]
        if self._is_farm or self._last_resorts.left_s(now_s):
            return []
        self._last_resorts.take(now_s)
        self._is_retrying = False
        text = f"makes way for another node {self.loops.too_many}: {cause}"
        return [*self._give_up(ModuleEventType.GAVE_UP, text, cause), *self._advance()]

    def update_wait_cause(self, waits_for: str, now_s: float, *, unsure: bool) -> list[ModuleCommand]:
        """Record in `waits_for` why failover rules make the application wait ("" if they do not), and return the
        commands.

        A new cause stops a running application, and its end lets the application start. `unsure` is true while a check
        of such a rule has not answered yet, which also delays a start.
        """
        if (waits_for, unsure) == (self.waits_for, self.unsure):
            return []
        new = bool(waits_for) and not self.waits_for
        self.waits_for, self.unsure = waits_for, unsure
        if new and self.wanted and self.state in RUNNING:
            return self.fail(ModuleAction.WAIT, waits_for, now_s)
        return self._advance()

    def finished(self, failure: str, now_s: float, *, is_lack: bool = False) -> list[ModuleCommand]:
        """Complete the running transition after its scripts have ended, and return the commands for the next step.

        `failure` says what went wrong with a script that had to succeed, or is "". `is_lack` says that farmd had no
        process, descriptor or memory to run the script, which does not count against the application.
        """
        row = self.busy
        if row is None:
            return []
        self.busy = None
        self.state = row.target
        self.readiness = Readiness.READY if row.target in RUNNING else Readiness.NOT_READY
        if failure and row.target in RUNNING and self.wanted:
            self.readiness = Readiness.NOT_READY
            action = ModuleAction.RESTART if self._pauses_in_place else ModuleAction.STOPSTART
            if is_lack and self.allowed:
                self._count_failure(failure, now_s)
                self.lacks_means, self._in_vain = True, min(self._in_vain + 1, 10)
                return self._recover(action, failure, rest_s(self._in_vain))
            return self.fail(action, failure, now_s, starts=True)
        if row.target is ModuleState.STOP and self.makes_way:  # Only now can another node take the module.
            return [Rest(retries.MOST_REST_S), *self._advance()]
        return self._advance()

    def _reset_failures(self) -> None:
        """Forget the application's earlier failures and end any pause, as after an operator's command."""
        self.loops.reset()
        self._last_resorts.reset()
        self.streak, self._is_retrying = RetryStreak(), False
        self.left_ill, self.rests_for, self._in_vain = False, "", 0

    def _give_up(self, kind: str, text: str, cause: str) -> list[ModuleCommand]:
        """Mark the module as stopped by the failure `text`, and return the event of type `kind` that reports it.

        `cause` is the part of `text` that gives the reason.
        """
        self.wanted, self.failure = False, text
        self.has_failed_too_often = kind == ModuleEventType.GAVE_UP
        return [Report(kind, text, cause)]

    def _schedule_action(self, action: ModuleAction) -> None:
        """Make `action` the pending recovery action, unless a stronger action is already pending."""
        self._due = max(self._due, action, key=lambda candidate: candidate.strength)

    def _advance(self) -> list[ModuleCommand]:
        """Begin the next transition towards the module's goal. Return [] if scripts still run or nothing is due."""
        if self.busy is not None:
            return []
        if self.state is ModuleState.STOP:
            self._due = ModuleAction.NONE
            return self._begin_transition(ModuleState.WAIT, "start") if self.wanted else []
        if self.state is ModuleState.WAIT:
            self._due = ModuleAction.NONE
            if not self.wanted:
                return self._begin_transition(ModuleState.STOP, "stop")
            if not self.allowed or self.is_suspended:
                self.readiness = Readiness.NOT_READY
                return []
            if self.waits_for or self.rests_for or self.unsure or not self.may_start:
                self.readiness = Readiness.NOT_READY if self.waits_for or self.rests_for else Readiness.TRANSIENT
                return []
            return self._begin_transition(self._running_state, "start")
        if not self.wanted:
            return self._begin_transition(ModuleState.STOP, "stop")
        if self.waits_for or self._due is ModuleAction.WAIT or not self.allowed or self.is_suspended:
            return self._begin_transition(ModuleState.STOP, "stopwait")
        if self.rests_for and self._due is ModuleAction.RESTART and self._pauses_in_place:
            self.readiness = Readiness.NOT_READY
            return []
        due, self._due = self._due, ModuleAction.NONE
        if due is ModuleAction.RESTART and self.may_start:
            return self._begin_transition(self.state, "restart")
        return [] if due is ModuleAction.NONE else self._begin_transition(ModuleState.STOP, "stopstart")

    def _begin_transition(self, target: ModuleState, action: str) -> list[ModuleCommand]:
        self.busy = _TABLE[self.state, target, action]
        self.readiness = Readiness.TRANSIENT
        return [RunScripts(self.busy)]


_VERBS = {
    ModuleAction.RESTART: "restarts the application",
    ModuleAction.STOPSTART: "stops and starts again",
    ModuleAction.SWAP: "goes to its other node",
    ModuleAction.WAIT: "stops and waits",
}
