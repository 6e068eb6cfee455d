# SPDX-License-Identifier: Apache-2.0
"""Which of its two nodes runs a module of mode `mirror`: one node's side of it as a pure machine.

This machine only puts three outside decisions in order. The *register* decides whose data count: a
promotion is refused on a node that lacks anything that was acknowledged. The *view* and its lease decide who has the
module's clients. A *person* decides about loss.

`poll` takes what is so now: the replica, the view, the application. It answers with one command to the mirror at most,
and whether the application may run. It is called after each change and each second. It decides by what it sees, not by
what happened before, so safety rests on no memory. A restart of farmd forgets timers, a commanded swap, and that a
handover was tried.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from farmd.model.runtime.events import ModuleEventType
from farmd.model.runtime.transitions import ANY, BEGIN, Transitions
from farmd.modules.machine import ModuleState, Readiness, WaitReason

BOOT_PATIENCE_S = 3.0
"""After a start the other node, which may have newer data, gets this long to appear."""
IDLE_PATIENCE_S = 0.3
"""Both replicas are connected and neither is primary: the last primary starts again after this long."""
OTHER_PATIENCE_S = 5.0
"""As `IDLE_PATIENCE_S`, for the node that was not the last primary."""
SILENT_PATIENCE_S = 10.0
"""The wait before a promotion if the other node is in the view with a silent replica, or if the module is stopped
here."""
RUN_OUT_PATIENCE_S = SILENT_PATIENCE_S + OTHER_PATIENCE_S
"""The wait of a last primary that has run out of processes or descriptors: longer than any wait of the other node."""
FENCED_S = 1.5
"""A primary that has been out of the view, or has not wanted the module, for this long is asked to hand over."""
UNFENCED_S = 1.0
"""Behind a balancer, clients' requests still reach a primary without a lease. After so long its application ends:
sooner than the other node can have clients, and later than a view needs to start."""
RETURN_S = 10.0
"""For this long both replicas have to be in sync before the module goes back to its default primary."""
RETRY_S = 2.0
"""The wait before a command that the mirror has refused is given again."""


class PairState(StrEnum):
    """What this node does for the module."""

    WAIT = "WAIT"
    SECOND = "SECOND"
    TAKING = "TAKING"
    ALONE = "ALONE"
    PRIM = "PRIM"
    FENCED = "FENCED"
    """Primary without a lease: the kernel lets no client in until the lease is back."""
    HANDING = "HANDING"


PAIR_TRANSITIONS: Transitions = {
    (BEGIN, PairState.WAIT): "farmd starts",
    (ANY, PairState.SECOND): "the other node is primary",
    (PairState.SECOND, PairState.WAIT): "nobody serves, and this node may not yet",
    (PairState.WAIT, PairState.TAKING): "nobody serves",
    (PairState.SECOND, PairState.TAKING): "nobody serves",
    (PairState.TAKING, PairState.WAIT): "promotion refused",
    (PairState.TAKING, PairState.ALONE): "promoted",
    (PairState.SECOND, PairState.ALONE): "the other node has handed over",
    (PairState.WAIT, PairState.ALONE): "the replica is primary already",
    (ANY, PairState.PRIM): "the replica is primary, and both replicas are in sync",
    (PairState.PRIM, PairState.ALONE): "the other replica is lost",
    (ANY, PairState.FENCED): "the replica is primary, and there is no lease",
    (PairState.FENCED, PairState.ALONE): "lease is back",
    (ANY, PairState.HANDING): "the replica is primary, and the module is swapped or stopped",
    (PairState.HANDING, PairState.ALONE): "the other replica is lost",
    (PairState.HANDING, PairState.WAIT): "handed over",
    (ANY, PairState.WAIT): "the replica is not primary any more, or its agent hangs",
}
"""The transitions that the simulated histories in `tests/sim/joint` take.

The machine decides by what it sees now. If much has changed between two polls, it takes several rows in one step.
"""


class ReplicaRole(StrEnum):
    """What this node's replica is, as far as this machine needs to know."""

    PRIMARY = "primary"
    SECONDARY = "secondary"
    """It follows a primary and has everything."""
    TARGET = "target"
    """It follows a primary and lacks something."""
    IDLE = "idle"
    """The replica is not primary, and follows no primary."""
    AWAY = "away"
    """Its process does not run, starts, or changes its role now."""
    SILENT = "silent"
    """Its process runs and has not answered: nobody knows."""


@dataclass(frozen=True, slots=True)
class ReplicaSeen:
    """The state of this node's replica, as the mirror's agent reports it."""

    role: ReplicaRole
    in_sync: bool = False
    wait_reason: WaitReason | None = None
    """Why this replica cannot serve before somebody does something; None if it can."""
    hangs: bool = False
    """The agent is silent, and farmd expects no answer from it any more."""
    connected: bool = False
    """The other node's replica answers."""
    peer_serves: bool = False
    """The other node's replica answers, and is primary."""
    served_last: bool = False
    """This node was the last primary that this replica knows of."""
    is_full: bool = False  # This replica's disk has no room left.
    needs_repair: bool = False  # A connection to the primary would not bring this replica up to date.
    peer_is_full: bool = False
    peer_cannot_serve: bool = False  # The other node cannot reach the arbiter, or cannot write.
    runs_there: bool = False
    """This replica is primary, and farmd on the other node has not said that the application has ended there."""
    is_split: bool = False  # Each replica may have writes that the other lacks: no primary brings this one up to date.
    is_newer: bool = False  # The other replica is known to lack something that this one has.


@dataclass(frozen=True, slots=True)
class PairSeen:
    """The inputs of `TakeoverMachine`: the replica, the view, and whether each node wants the module."""

    replica: ReplicaSeen
    in_view: bool
    """This node is in the started view, and its lease runs."""
    peer_in_view: bool
    wanted: bool
    """The module should run on this node: nobody stopped it here, and it did not fail too often."""
    runs: bool
    """The application runs here, or is being started or stopped here."""
    drained: bool = False
    peer_drained: bool = False
    peer_wanted: bool = True
    """The other node would run it: farmd is there, and nobody stopped the module. True if that is not known."""
    is_cut_off: bool = False
    """Clients cannot reach this node, and can reach the other."""
    follows: str = ""
    """The module that this one follows, while that is primary on the other node."""
    lacking: str = ""
    """What this node has run out of, such as "processes". It can then neither mount nor start anything."""
    fails_for_lack: bool = False
    """The shortage lasts, and the application does not serve."""
    has_job: bool = False
    """The job of one of the module's timers runs here."""


class MirrorVerb(StrEnum):
    """Commands that the mirror's agent knows."""

    PROMOTE = "promote"
    DEMOTE = "demote"
    SWAP = "swap"
    PEER_GONE = "peer-gone"


@dataclass(frozen=True, slots=True)
class DirectMirror:
    """Command: send `verb` to the mirror's agent, then call `TakeoverMachine.answered`."""

    verb: MirrorVerb


@dataclass(frozen=True, slots=True)
class AllowApplication:
    """Whether the application may run here. `at_once`: kill the application, and do not ask it to stop."""

    allowed: bool
    at_once: bool = False


@dataclass(frozen=True, slots=True)
class ReportPair:
    """An event to emit: its type, what happens, and why."""

    kind: str
    what: str
    cause: str = ""
    verb: MirrorVerb | None = None
    """The command that the mirror has refused."""

    @property
    def text(self) -> str:
        """The event's text: what happens, and its cause if there is one."""
        return f"{self.what}: {self.cause}" if self.cause else self.what


@dataclass(frozen=True, slots=True)
class AskForHandover:
    """Have the primary hand over. `if_idle`: only if no program uses its files, as farmd does not run there."""

    if_idle: bool = False


PairCommand = DirectMirror | AllowApplication | ReportPair | AskForHandover


class TakeoverMachine:
    """Decides when this node of a mirror's pair takes the module over, or hands it over.

    Times are seconds of any one clock. Methods return the commands to carry out, in order.
    """

    def __init__(
        self,
        peer: str,
        *,
        manual: WaitReason | None = None,
        peer_is_default: bool = False,
        only_person: WaitReason | None = None,
        is_fenced: bool = True,
    ) -> None:
        """Create the state machine of one node of a mirror module. `peer` is the other node's name.

        `manual` and `only_person` each say why an operator has to decide, or are None: `manual` if an operator decides
        each move, `only_person` if one decides when the other node is silent. `peer_is_default` says that the module
        should go back to the peer once that is in sync. `is_fenced` says that this node's kernel lets nobody reach the
        application without a lease.
        """
        self.state = PairState.WAIT
        self.why = "farmd has just begun to manage it, and does not know its role yet"
        """Why the module does not run here, or which change is under way."""
        self._remedy = ""
        self._peer = peer
        self._by_itself, self._manual, self._only_person = manual is None, manual, only_person
        self._is_fenced, self._peer_is_default = is_fenced, peer_is_default
        self._no_lease_since_s: float | None = None
        self._asked: MirrorVerb | None = None
        """The command that the mirror has not answered yet."""
        self._peer_was_there = False
        self._had_everything = False
        """This replica was in sync when this node last saw a primary on the other node."""
        self._nobody_since_s: float | None = None
        """Since when nobody serves, as far as this node sees."""
        self._in_sync_since_s: float | None = None
        self._gave_back = False
        self._was_standby = False
        """This node has followed a primary, and has not taken the module from it."""
        self._fenced_since_s: float | None = None
        """Since when the other node is primary but is out of the view, or does not want the module."""
        self._has_asked = False
        self._retry_at_s = 0.0
        self._refusal: WaitReason | None = None
        self._has_run_out = False
        """This node has had a shortage since it last saw a working primary."""
        self._handing = False
        self._went = False
        """A swap was carried out or refused. It is not repeated for the same reason: each try stops the application."""

    @property
    def wait_reason(self) -> WaitReason:
        """The reason why the module does not run on this node, with the remedy if there is one."""
        if self.state is PairState.TAKING:  # After a refusal the promotion is only tried again.
            return self._refusal or WaitReason(
                f"{self.why}, so this node asks the mirror's arbiter to let it take over"
            )
        return WaitReason(self.why, self._remedy if self.state is PairState.WAIT else "")

    def hand_over(self) -> None:
        """Request a switchover to the other node, for an operator or a failover rule. The next `poll` begins it."""
        self._handing = True

    def poll(self, now_s: float, seen: PairSeen) -> list[PairCommand]:
        """Update the state from what this node sees now, and return the commands that follow."""
        if seen.lacking:
            self._has_run_out = True
        elif seen.replica.role is ReplicaRole.PRIMARY or seen.replica.peer_serves:
            self._has_run_out = False
        if seen.replica.role is ReplicaRole.SILENT:
            if self.state is PairState.SECOND:
                self.why = "its mirror does not answer"  # Not ready: the primary may have gone on alone.
            if not (seen.replica.hangs and seen.runs and seen.peer_in_view):
                return []
            # The other node may serve soon, and the application would go on answering with old data beside it.
            self._wait(WaitReason("its mirror does not answer"))
            return [AllowApplication(False, at_once=True)]
        if self._asked is not None:
            return []
        if seen.in_view:
            has_left, self._peer_was_there = self._peer_was_there and not seen.peer_in_view, seen.peer_in_view
            if has_left and seen.replica.connected:
                # The mirror would wait for seconds until it takes the silence for a loss. Tell the mirror only once:
                # a replica that answers again is alive, even if its node is not in the view.
                return [self._command_mirror(MirrorVerb.PEER_GONE)]
        elif seen.replica.connected and seen.replica.peer_serves:
            self._peer_was_there = True  # The peer may die before this newly started node is in a view with it.
        if seen.replica.role is ReplicaRole.PRIMARY:
            is_handed, self._has_asked = self._has_asked and self.state is not PairState.TAKING, False
            reports = [
                ReportPair(ModuleEventType.TAKES_OVER, "takes over", f"{self._peer} was primary, but did not serve it")
            ]
            return [*reports * is_handed, *self._poll_as_primary(now_s, seen)]
        self._in_sync_since_s = self._no_lease_since_s = None
        self._handing = False
        if seen.runs:
            # End the application first: it could open files by name that the next promotion mounts.
            self._wait(WaitReason("its application ends: this node is not primary any more"))
            return [AllowApplication(False, at_once=True)]
        return self._poll_as_standby(now_s, seen)

    def answered(self, now_s: float, refusal: WaitReason | None = None) -> list[PairCommand]:
        """Record the mirror agent's answer to the last command: a `refusal`, or None for success.

        Return an event to emit if the refusal is new. A refused command is not repeated for `RETRY_S`.
        """
        verb, self._asked = self._asked, None
        if verb in (MirrorVerb.SWAP, MirrorVerb.DEMOTE):
            self._handing = False
            self._went = self._went or verb is MirrorVerb.SWAP
            self._nobody_since_s = now_s
        if refusal is None:
            self._refusal = None
            return []
        self._retry_at_s = now_s + RETRY_S
        if verb is MirrorVerb.PROMOTE:
            self._wait(refusal)
        if refusal == self._refusal:
            return []
        self._refusal = refusal
        return [ReportPair(ModuleEventType.REFUSED, f"cannot {_WORDS[verb] if verb else 'go on'}", refusal.why, verb)]

    def is_for_peer(self, seen: PairSeen) -> bool:
        """Return whether only the absent peer could run the module, because the peer may have the newest data.

        That is so if this node is in the cluster without its peer, its replica is idle, and it may not take over by
        itself.
        """
        is_alone = self.state is PairState.WAIT and seen.in_view and not (seen.peer_in_view or seen.replica.connected)
        # A refusal without a remedy says nothing about the data: the register did not answer, for example.
        may_not = self._refusal.remedy if self._refusal else self._reason_to_wait(seen)
        return is_alone and seen.replica.role is ReplicaRole.IDLE and bool(may_not)

    def displayed_state(self, state: ModuleState, readiness: Readiness) -> tuple[ModuleState, Readiness]:
        """Return the module's state and readiness for operators, given those of its local application.

        A primary is shown as PRIM only while its peer is in sync, and otherwise as ALONE. A standby is shown as SECOND.
        """
        is_primary = self.state in (PairState.ALONE, PairState.FENCED, PairState.HANDING)
        if state is ModuleState.PRIM and is_primary and self._in_sync_since_s is None:
            return ModuleState.ALONE, readiness
        if state is ModuleState.WAIT and self.state is PairState.SECOND:
            return ModuleState.SECOND, Readiness.TRANSIENT if self.why else Readiness.READY
        if state is ModuleState.WAIT and self.state in (PairState.TAKING, PairState.HANDING):
            return ModuleState.WAIT, Readiness.TRANSIENT
        return state, readiness

    # ---- the primary ----

    def _poll_as_primary(self, now_s: float, seen: PairSeen) -> list[PairCommand]:
        """Return the commands for a node whose replica is primary: serve, wait for a lease, or hand over."""
        self._nobody_since_s = None
        fails_back = self._begins_failback(now_s, seen)
        should_leave = seen.drained or seen.is_cut_off or seen.follows or seen.replica.is_full or not seen.wanted
        if not ((should_leave or seen.fails_for_lack) and seen.peer_in_view):
            self._went = False
        if seen.wanted and seen.replica.peer_cannot_serve:
            self._went = False  # The mirror has refused the swap. A drain goes on when the peer is fixed.
        why = "" if self._went else self._why_to_leave(seen)
        why = why or (f"{self._peer} is its default primary" if fails_back else "")
        if why and not self._handing:
            self._handing = True
            if self._refusal is None:
                return [
                    ReportPair(ModuleEventType.HANDS_OVER, f"goes to {self._peer}", why),
                    *self._continue_handover(now_s, seen),
                ]
        if seen.wanted and not seen.replica.in_sync:
            self._handing = False  # The other node was lost meanwhile, so the module stays here.
        if self._handing or not seen.wanted:
            return self._continue_handover(now_s, seen)
        if not seen.in_view:
            return self._without_lease(now_s)
        self._no_lease_since_s = None
        self.state, self.why = PairState.PRIM if seen.replica.in_sync else PairState.ALONE, ""
        return [AllowApplication(True)]

    def _without_lease(self, now_s: float) -> list[PairCommand]:
        """Enter the state FENCED for a primary without a lease, and return whether its application may go on, as a
        command.

        It goes on if the kernel keeps clients away from it. Otherwise it is killed after `UNFENCED_S`.
        """
        self.state, self.why = PairState.FENCED, "this node has no lease, so it has no clients"
        if self._no_lease_since_s is None:
            self._no_lease_since_s = now_s
        if self._is_fenced or now_s - self._no_lease_since_s < UNFENCED_S:
            return [AllowApplication(True)]
        return [AllowApplication(False, at_once=True)]

    def _why_to_leave(self, seen: PairSeen) -> str:
        """Return why the module should move to the other node; "" if it need not, or that node cannot take it."""
        if not (self._by_itself and can_hand_over(seen)):
            return ""
        if seen.fails_for_lack:
            return f"its node has run out of {seen.lacking}"
        if seen.drained:
            return "its node is drained"
        if seen.is_cut_off:
            return "clients cannot reach its node"
        if seen.follows:
            return f"it follows module {seen.follows}"
        return "its node's disk has no room left" if seen.replica.is_full else ""

    def _begins_failback(self, now_s: float, seen: PairSeen) -> bool:
        """Track how long the replicas have been in sync, and return True after `RETURN_S`.

        That happens once, and only if the peer is the module's default primary and is fit to run it.
        """
        if self._was_standby:  # A default primary that could have kept the module has given it away on purpose.
            self._was_standby, self._gave_back = False, self._gave_back or seen.peer_wanted or seen.replica.runs_there
        if not seen.peer_in_view or seen.peer_drained:
            self._gave_back = False  # The default primary is absent.
        if not seen.replica.in_sync:
            self._in_sync_since_s = None
        elif self._in_sync_since_s is None:
            self._in_sync_since_s = now_s
        elif _is_peer_unfit(seen) or seen.has_job:
            return False
        elif self._peer_is_default and not self._gave_back and seen.in_view and seen.peer_in_view:
            self._gave_back = now_s - self._in_sync_since_s >= RETURN_S  # Only once: the peer may not want it.
            return self._gave_back
        return False

    def _continue_handover(self, now_s: float, seen: PairSeen) -> list[PairCommand]:
        """Return the next commands of a handover: stop the application, then swap or demote the replica.

        The list is empty while the peer is not in sync, or a refused command waits for its retry.
        """
        self.state, self.why = PairState.HANDING, f"it is handed over to {self._peer}"
        if seen.runs:
            return [AllowApplication(False, at_once=seen.fails_for_lack)]  # An orderly stop needs processes.
        if not seen.replica.in_sync or now_s < self._retry_at_s:
            return []  # This replica stays primary until the other replica has all data: else that one could not serve.
        is_unwanted_there = not seen.wanted and (self._went or not seen.peer_wanted)  # Swaps would never end.
        return [self._command_mirror(MirrorVerb.DEMOTE if is_unwanted_there else MirrorVerb.SWAP)]

    # ---- the node that is not primary ----

    def _poll_as_standby(self, now_s: float, seen: PairSeen) -> list[PairCommand]:
        """Return the commands for a node whose replica is not primary: stand by, wait, or take over."""
        replica = seen.replica
        if replica.role is ReplicaRole.AWAY:
            self._wait(replica.wait_reason or WaitReason("its mirror does not run"))
            return []
        if replica.role is ReplicaRole.TARGET or (replica.connected and replica.peer_serves and not replica.is_split):
            self._nobody_since_s = self._refusal = None
            self._had_everything = replica.role is ReplicaRole.SECONDARY
            self._was_standby = True
            self.state, self.why = PairState.SECOND, "" if seen.in_view else "this node is not in the cluster yet"
            if not replica.in_sync:
                self.why = f"{self._peer} brings its replica up to date"
            return self._ask_a_fenced_primary(now_s, seen)
        if self._nobody_since_s is None:
            self._nobody_since_s = now_s
        if wait_reason := self._reason_to_wait(seen):
            self._wait(wait_reason)
            return []
        if now_s - self._nobody_since_s < self._patience_s(seen) or now_s < self._retry_at_s:
            self._wait(self._refusal or WaitReason(f"{self._peer} may serve it, or may have newer data"))
            return []
        reason = "nobody serves it" if replica.connected else f"the mirror on {self._peer} does not answer"
        reason = reason if seen.peer_in_view else f"{self._peer} is gone"
        reason = reason if seen.wanted else f"{self._peer} is chosen to run it, but lacks data that this replica has"
        reports: list[PairCommand] = (
            [] if self._refusal else [ReportPair(ModuleEventType.TAKES_OVER, "takes over", reason)]
        )
        self.state, self.why, self._was_standby = PairState.TAKING, reason, False
        self._gave_back &= replica.connected  # A default primary whose mirror has failed is absent, too.
        return [*reports, self._command_mirror(MirrorVerb.PROMOTE)]

    def _ask_a_fenced_primary(self, now_s: float, seen: PairSeen) -> list[PairCommand]:
        """Return the commands that ask the primary to hand over, if it has not served the module for `FENCED_S`; else
        [].

        That is when the primary is out of the view, as if its engine hangs, or no longer wants the module, as if its
        farmd was stopped. Only a standby in sync that may take over by itself asks.
        """
        is_left = not (seen.peer_in_view and seen.peer_wanted)
        is_fenced = seen.in_view and is_left and seen.replica.in_sync and seen.wanted and self._by_itself
        is_fenced = is_fenced and not seen.lacking
        if not is_fenced or self._fenced_since_s is None:
            self._fenced_since_s, self._has_asked = now_s if is_fenced else None, False
            return []
        if now_s - self._fenced_since_s < FENCED_S:
            return []
        why = "does not manage the module" if seen.peer_in_view else "has no clients"
        asks = ReportPair(
            ModuleEventType.ASKS, f"asks {self._peer} to hand over", f"{self._peer} is primary, but {why}"
        )
        reports: list[PairCommand] = [] if self._has_asked else [asks]
        self._fenced_since_s, self._has_asked = now_s + RETRY_S, True
        return [*reports, AskForHandover(if_idle=seen.peer_in_view)]

    def _reason_to_wait(self, seen: PairSeen) -> WaitReason | None:
        """Return why this node must not take over, however long nobody serves; None if it may."""
        if seen.replica.wait_reason:
            return seen.replica.wait_reason
        if seen.lacking:  # The promotion would make the other replica stale, and then fail to mount this one.
            return WaitReason(f"this node has run out of {seen.lacking}")
        if not (seen.wanted or self._is_needed(seen)):
            return WaitReason("it is stopped on this node")
        if not seen.in_view:
            return WaitReason(
                "this node is not in the cluster: it hears no majority", "`farmctl status` says what helps"
            )
        if not (self._by_itself or seen.replica.served_last):
            return self._manual
        if self._only_person and not (seen.replica.connected or seen.replica.served_last):
            return self._only_person  # The last primary may try: its mirror refuses if it may lack something.
        return None

    def _is_needed(self, seen: PairSeen) -> bool:
        """Return whether this replica has to become primary for the peer's sake, though the module is stopped here.

        The peer wants the module, and may be refused until it has this replica's data.
        """
        return self._by_itself and seen.replica.connected and seen.peer_in_view and seen.peer_wanted

    def _patience_s(self, seen: PairSeen) -> float:
        """Return how long nobody must have served the module before this node promotes its replica."""
        if not seen.wanted:
            return SILENT_PATIENCE_S
        may_peer_serve = self._by_itself and seen.peer_in_view and seen.peer_wanted and not seen.replica.is_newer
        if self._has_run_out and seen.replica.served_last and may_peer_serve:
            return RUN_OUT_PATIENCE_S
        if not seen.peer_in_view and not seen.replica.connected:
            return 0.0 if self._had_everything else BOOT_PATIENCE_S
        if seen.replica.connected:
            return IDLE_PATIENCE_S if seen.replica.served_last else OTHER_PATIENCE_S
        return SILENT_PATIENCE_S

    def _wait(self, wait_reason: WaitReason) -> None:
        self.state, self.why, self._remedy = PairState.WAIT, wait_reason.why, wait_reason.remedy

    def _command_mirror(self, verb: MirrorVerb) -> DirectMirror:
        """Return the command that sends `verb` to the mirror's agent, and record that its answer is pending."""
        self._asked = verb
        return DirectMirror(verb)


def can_hand_over(seen: PairSeen) -> bool:
    """Return whether the other node could take the module over from this primary now."""
    return seen.replica.in_sync and seen.in_view and seen.peer_in_view and not _is_peer_unfit(seen)


def _is_peer_unfit(seen: PairSeen) -> bool:
    """Return whether the other node is unfit to run the module: full, drained, unable or unwilling to serve."""
    return seen.replica.peer_is_full or seen.replica.peer_cannot_serve or seen.peer_drained or not seen.peer_wanted


_WORDS = {
    MirrorVerb.PROMOTE: "take over",
    MirrorVerb.DEMOTE: "stop being primary",
    MirrorVerb.SWAP: "hand over",
    MirrorVerb.PEER_GONE: "tell its mirror that the other node is gone",
}
