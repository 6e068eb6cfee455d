# SPDX-License-Identifier: Apache-2.0
"""Decides for one node of a mirror when it may be primary and when its replica may be trusted. No files, no clocks.

**Words.** *Agent*: the process around this core (`farmd.mirror.node`); it carries out the core's commands. *Record*:
what the node must remember over a crash. *Generation*: a name for a state of the data. *Activity log*: names, on the
node's disk, the places where the peer's replica may differ. *Register*: the arbiter's value; it names the generation
that counts. *Claim*: a request to the arbiter to change the register by compare-and-swap. *Target*: the node whose
replica a resync overwrites. A node *follows* the primary while it is its target or its secondary. *Consistent*: the
replica holds the data as they were at one moment. Such a replica may still be older than the peer's. A primary
*acknowledges* a write when it returns the write to the application as done.

**Guarantees.** What an application has synced is in every replica that is promoted without `--accept` (modes `strict`
and `barrier`). What it has written is there too, if the promoted node has not lost its page cache since (mode
`strict`). At most one node acknowledges writes without its peer. After a resync both replicas are equal. When both
nodes and the arbiter run, one node can be promoted, if need be with `--accept`.

**Assumptions.** What the agent reports as durable is durable. There is one register, and its epoch only rises. Messages
keep their order, `Done` arrives after the data, and messages of an earlier connection are ignored. The network
may fail in any way, nodes may crash at any time, and each may wrongly believe that the other is dead. With
`--arbiter operator` there is no shared register: each node keeps its own. The guarantees then hold only
if the administrator who vouches for a silent peer is right (rule 12).

**Rules.**

1. *Record.* Each node keeps durably: the generation of its data, whether its replica is consistent, an open claim, the
   bases of its activity log (rule 9), its history, and its tally (rule 10).
2. *Start.* A node becomes primary only if its replica is consistent, the register names its generation, and the arbiter
   grants its claim of a new generation. Only a request with `--accept` overrules this.
3. *Alone.* A primary that loses its peer acknowledges nothing until the arbiter has granted a new claim. Before the
   node sends the claim, it records that the peer may be stale. If the claim is denied, the other node may have taken
   over: the primary steps down at once and keeps its activity log.
4. *Unsynced data.* Before a node becomes primary, its activity log covers what it has received and not synced.
5. *Follow.* A consistent replica may be overwritten only by a replica whose history contains its generation. Before the
   first change the target records that its replica is not to be trusted. The target may have been a primary that
   crashed while it wrote, so the resync also covers what the target's activity log names.
6. *End of a resync.* When nothing is left to send, the primary first stops acknowledging without the peer, and then
   says `Done`. The target flushes, records that it is consistent, clears its activity log, and then answers.
7. *Split brain.* If each replica has a generation that the other does not know, neither overwrites the other. Both
   histories are shown, and the administrator gives up one replica.
8. *Claims* are durable before they are sent. A primary that is not resigning, or a node that is being promoted, repeats
   an open claim unchanged. Any other node only reads the register (see `claims`).
9. *Bases.* A generation is a *base* if this node's activity log names everything in which its replica differs from a
   replica of that generation. A peer whose generation is a base can be resynced from the log. When this node begins a
   new generation, the old one becomes a base. Before a comparison of everything, the primary gives the target a
   temporary generation. The temporary generation is a base, too, because the log then says that everything may differ.
10. *Tally.* Before the activity log forgets changes, both nodes raise a number in their records (`tally`). A node whose
    tally is two or more behind is new, or *restored*: its server was set back to an earlier state, record included.
    Every resync to or from such a node compares everything. A restored node that has met a peer with a replica refuses
    a promotion without `--accept stale`. It can still become primary: with that option, or before it has met the peer.
    As primary it overwrites the peer's replica only if that replica is not consistent. If the peer's replica is
    consistent, the two nodes have a split brain (rule 7).
11. *Marks.* While applications write, each node raises its mark, which the peer and the register remember (`marks`). A
    node whose mark is lower than the peer remembers is restored, as in rule 10. If it is lower than the register
    remembers, its claim is denied. The last mark may not have left the node. So after a boot, farmd's own request to
    promote also needs the peer's word, unless a shared register exists, and this node had resigned or served alone.
12. *Silent peer.* Without a shared register, only the peer's `Hello` shows that it is not primary. Without that, a
    promotion needs `--accept second-primary`. farmd may restart a primary that has served alone.

**Why it is safe.** Say node A acknowledges alone in generation 5. The arbiter granted its claim from 4 to 5, so the
register is at 5 or later. Node B has 4, or an older or half-synced replica. So B cannot become primary (rule 2) until A
has brought it to 5 (rule 6), and before that A stopped acknowledging alone. If instead B was promoted from 4 first, A's
claim is denied (rule 3), and A has acknowledged none of the writes that it suspended. `tests/sim/mirror` checks all
this with crashes between any two commands.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from farmd.base.errors import FarmError
from farmd.base.phrases import counted
from farmd.mirror.protocol import claims, execution, marks, resigning, source, tally, target
from farmd.mirror.protocol.acks import AckGate
from farmd.mirror.protocol.commands import Connect, Disconnect, MirrorCommand, Recover, StopAgent
from farmd.mirror.protocol.events import (
    ChangedToOperator,
    CheckpointEnded,
    ClaimAnswered,
    DiskFailed,
    DiskHangs,
    DiskSpace,
    DisksSynced,
    Flushed,
    LocalFailure,
    MarksNoted,
    MarksStored,
    MirrorInput,
    PeerConnected,
    PeerLost,
    PeerSaid,
    PeerSlow,
    PeerUnwritable,
    Recovered,
    RegisterRead,
    ReplicaIsIntact,
    ReplicasDisputed,
    ReplicaTouched,
    Requested,
    ResyncSent,
    ServingEnded,
    VerifyEnded,
    Written,
)
from farmd.mirror.protocol.handshake import HandshakeResult, shake_hands
from farmd.mirror.protocol.messages import BecomeTarget, Consistent, Done, Hello, MirrorMessage, Resigned, TargetReady
from farmd.mirror.protocol.record import MirrorRecord, NodeMarks
from farmd.mirror.protocol.refusals import half_synced, listed, wrong_role
from farmd.mirror.protocol.requests import Accept, MirrorRequest
from farmd.mirror.protocol.state import FAR_NS, MirrorPhase, MirrorSettings, MirrorState, PeerSync
from farmd.mirror.protocol.status import MirrorStatus, status_of
from farmd.model.mirror.arbiter import Register
from farmd.model.mirror.generation import knows
from farmd.model.runtime.events import MirrorEventType

_FIRST = NodeMarks()


class MirrorCore:
    """One node's core. `handle` and `tick` take the time and return the commands for the agent, in order."""

    def __init__(
        self,
        settings: MirrorSettings,
        record: MirrorRecord | None,
        draw_tag: Callable[[], int],
        stored: NodeMarks = _FIRST,
    ) -> None:
        """Start from the `record` on the node's disk, which is None if this node was never part of the mirror.

        `draw_tag` returns a random number for each new generation. `stored` are the marks on the disk. Raises
        ValueError if `record` belongs to another mirror or node.
        """
        record = record or MirrorRecord(settings.mirror, settings.me)
        if (record.mirror, record.node) != (settings.mirror, settings.me):
            raise ValueError("the record on disk belongs to another mirror or to the other node")
        self._state = MirrorState(settings, record, draw_tag, stored, stored.shared)
        self._state.out.append(Recover())

    def handle(self, now_ns: int, event: MirrorInput) -> list[MirrorCommand]:
        """Apply `event` to the state machine, and return the commands that the agent must carry out, in order."""
        state = self._state
        if state.phase is MirrorPhase.STOPPED or self._is_late(event):
            return self._collect_commands(now_ns)
        match event:
            case Recovered():
                self._on_recovered(now_ns, event.log_usable)
            case Requested():
                execution.on_request(state, now_ns, event.request)
            case PeerConnected():
                self._on_connected(now_ns, event.session)
            case PeerSaid():
                self._on_message(now_ns, event.message)
            case PeerLost():
                self._on_lost(now_ns)
            case ClaimAnswered():
                claims.on_answer(state, now_ns, event.claim, event.answer)
                self._act_on_peer(now_ns)
            case RegisterRead():
                claims.on_register(state, now_ns, event.register)
                execution.on_register(state, event.register)
                self._act_on_peer(now_ns)
            case ChangedToOperator():
                claims.on_changed_to_operator(state, now_ns, event.generation)
            case ResyncSent():
                source.on_sent(state, now_ns)
            case CheckpointEnded():
                resigning.on_checkpoint_ended(state, now_ns)
            case DisksSynced():
                tally.on_disks_synced(state, event.number)
            case Flushed() if event.number == state.last_flush:
                target.on_flushed(state)
                resigning.on_flushed(state)
            case ServingEnded():
                resigning.on_serving_ended(state)
            case VerifyEnded():
                counts = {"differences": event.differences, "not_compared": event.not_compared}
                state.publish(MirrorEventType.VERIFIED, _describe_verify(event), **counts)
            case PeerSlow():
                state.publish(MirrorEventType.PEER_SLOW, event.cause)
            case PeerUnwritable():
                state.is_peer_unwritable = event.is_unwritable
            case _:
                self._on_replica_event(now_ns, event)
        return self._collect_commands(now_ns)

    def tick(self, now_ns: int) -> list[MirrorCommand]:
        """Fire the timers that are due at `now_ns`, and return the resulting commands. See `next_wakeup_ns`."""
        state = self._state
        if state.phase is MirrorPhase.STOPPED:
            return self._collect_commands(now_ns)
        if now_ns >= state.claim_at_ns:
            claims.ask_arbiter(state, now_ns)
        if now_ns >= state.step_down_at_ns and state.io_suspended:
            away = state.session is None
            late = f"the tiebreaker did not answer, and {state.peer_name} was not in sync again in time"
            claims.step_down(state, f"neither {state.peer_name} nor the tiebreaker answered" if away else late)
        if now_ns >= state.peer_due_ns and state.session is not None:
            state.peer_due_ns = FAR_NS
            state.out.append(Disconnect(state.session, "the peer did not answer in time"))
        return self._collect_commands(now_ns)

    def next_wakeup_ns(self) -> int:
        """Return the time of the next timer, at which the caller must call `tick`; `FAR_NS` if no timer is set."""
        state = self._state
        return min(state.claim_at_ns, state.step_down_at_ns, state.peer_due_ns)

    def arbiter_changed(self, by_operator: bool) -> None:
        """Record that the agent has switched arbiters, and refuse a promotion in progress.

        `by_operator` says that the new arbiter is `operator`.
        """
        state = self._state
        state.settings = replace(state.settings, by_operator=by_operator)
        if state.phase is MirrorPhase.CLAIMING:
            state.refuse_promotion(wrong_role("promote", "asking another arbiter", "Order it again."))

    def status(self, *, has_snapshot: bool = False) -> MirrorStatus:
        """Return the node's current status. `has_snapshot` says that a half-synced replica could be restored."""
        return status_of(self._state, has_snapshot=has_snapshot)

    def foreseen_refusal(self, request: MirrorRequest, register: Register | None = None) -> FarmError | None:
        """Return the error with which `request` would be refused, or None. `register` is a shared arbiter's value."""
        return execution.foreseen_refusal(self._state, request, register)

    @property
    def phase(self) -> MirrorPhase:
        """The node's role; costs less than a full `status`."""
        return self._state.phase

    @property
    def record(self) -> MirrorRecord:
        """The node's durable state, which is on disk once the agent has executed all commands returned so far."""
        return self._state.record

    # ---- events ----

    def _is_late(self, event: MirrorInput) -> bool:
        """Return whether `event` belongs to an earlier connection to the peer, so that it must be ignored."""
        session = self._state.session
        return not isinstance(event, PeerConnected) and getattr(event, "session", session) != session

    def _on_replica_event(self, now_ns: int, event: MirrorInput) -> None:
        match event:
            case LocalFailure():
                self._on_failure(event.cause)
            case ReplicaIsIntact():
                target.on_replica_intact(self._state, event)
            case ReplicasDisputed():
                source.on_disputed(self._state, is_disputed=event.is_disputed)
            case ReplicaTouched():
                target.on_touched(self._state, event.path)
            case Written():
                marks.raise_own(self._state)
            case MarksStored():
                marks.on_stored(self._state, event.marks)
                target.confirm_if_durable(self._state)
            case MarksNoted():
                claims.step_down_if_restored(self._state, event.register)
            case DiskSpace():
                self._on_disk_space(now_ns, is_full=event.is_full)
            case DiskFailed():
                self._on_disk_failed(event)
            case DiskHangs():
                resigning.on_disk_hangs(self._state, now_ns, event)

    def _on_recovered(self, now_ns: int, log_usable: bool) -> None:
        """Finish the start: ask the arbiter about an unsettled claim, connect to the peer, and wait for a role.

        `log_usable` says that the activity log is readable, and lists everything in which the replica may differ.
        """
        state = self._state
        state.phase, state.log_usable = MirrorPhase.WAITING, log_usable
        if state.record.claim is not None:
            claims.ask_arbiter(state, now_ns)
        state.out.append(Connect())
        state.publish(MirrorEventType.STARTED, "this node has started", generation=str(state.record.generation))

    def _on_connected(self, now_ns: int, session: int) -> None:
        """Adopt the connection numbered `session` to the peer, and send this node's `Hello`.

        An earlier connection that is still open counts as lost. A `session` that is not newer than the last is ignored.
        """
        state = self._state
        if session <= state.last_session:
            return
        if state.session is not None:
            self._on_lost(now_ns)
        state.session = state.last_session = session
        state.peer_hello = state.sent_hello = None
        state.peer_due_ns = now_ns + state.settings.answer_ns
        state.send_hello_if_changed()

    def _on_lost(self, now_ns: int) -> None:
        """Forget the lost connection to the peer, and let the current role react."""
        state = self._state
        state.session = state.peer_hello = state.sent_hello = state.tally_goal = None
        state.handed_over = False
        state.peer_due_ns = FAR_NS
        target.on_lost(state)
        if state.phase is MirrorPhase.PRIMARY:
            source.on_lost(state, now_ns)
        elif state.phase is MirrorPhase.RESIGNING:
            resigning.on_lost(state)

    def _on_message(self, now_ns: int, message: MirrorMessage) -> None:
        state = self._state
        match message:
            case Hello():
                resigning.on_hello(state, message)
                state.peer_hello = state.earlier_hello = message
                tally.on_hello(state, message)
                if message.generation == state.record.generation:
                    state.missed_no_writes = True
                elif message.primary and knows(message.history[:-1], state.record.generation):
                    # The peer goes on without this replica, whose disk may be full or have failed.
                    state.missed_no_writes = False
                if state.peer_sync is PeerSync.NONE:
                    # This node waited for the `Hello`, so clear the deadline. During a resync the node waits for
                    # `TargetReady` or `Consistent` instead, and keeps the deadline.
                    state.peer_due_ns = FAR_NS
                self._act_on_peer(now_ns)
                execution.on_hello(state, now_ns)
            case BecomeTarget():
                claims.drop_outdated_claim(state)
                if self._handshake() is HandshakeResult.TARGET:
                    target.on_become_target(state, message)
            case TargetReady():
                source.on_ready(state)
            case Done():
                target.on_done(state, message)
            case Consistent():
                source.on_consistent(state, now_ns, message)
            case Resigned():
                target.on_resigned(state, now_ns, message)

    def _on_failure(self, cause: str) -> None:
        """Handle a local failure with `cause`: a primary steps down, and any other node disconnects its peer."""
        state = self._state
        if state.is_primary:
            claims.step_down(state, cause)
        elif state.session is not None:
            state.out.append(Disconnect(state.session, cause))

    def _on_disk_space(self, now_ns: int, *, is_full: bool) -> None:
        """Record that the disk is full or has room again. With room, allow a halted resync to begin again."""
        target.on_disk_space(self._state, is_full=is_full)
        if not is_full:
            source.on_space_freed(self._state)
            self._act_on_peer(now_ns)

    def _on_disk_failed(self, event: DiskFailed) -> None:
        """Handle a failed disk: a primary hands over if it can; another node marks its replica inconsistent.

        That node also disconnects its peer, and refuses a running promotion that does not accept an inconsistent
        replica. The replica of a former primary stays consistent, because the peer may lack its writes.
        """
        state, cause = self._state, event.cause
        if state.is_primary:
            claims.on_disk_failed(state, cause, is_log=event.is_log)
            return
        state.disk_failed = True
        if state.record.was_primary or not state.record.consistent:
            # The replica of a primary that crashed or stepped down stays consistent: the peer may lack its writes.
            return
        state.persist(consistent=False)
        state.publish(
            MirrorEventType.DISK_FAILED,
            f"the disk of this replica failed: {cause}. All of it will be compared",
            cause=cause,
        )
        if state.promotion is not None and not state.accepts(Accept.INCONSISTENT):
            state.refuse_promotion(half_synced(state, state.promotion))
        target.on_lost(state)
        if state.session is not None:
            state.out.append(Disconnect(state.session, cause))

    # ---- the handshake ----

    def _handshake(self) -> HandshakeResult:
        """Compare both nodes' `Hello`, and return what this node should do, such as resync the peer or step down.

        The result is WAIT while this node is starting, or has no `Hello` from the peer.
        """
        state = self._state
        if state.peer_hello is None or state.phase is MirrorPhase.STARTING:
            return HandshakeResult.WAIT
        return shake_hands(state.hello(), state.peer_hello, alone=state.gate is AckGate.ALONE)

    def _act_on_peer(self, now_ns: int) -> None:
        """Act on the peer's last `Hello`: begin or finish a resync, step down, refuse the peer or note a split brain.

        Called after a `Hello`, an arbiter's answer, or when the disk has room again.
        """
        state = self._state
        claims.drop_outdated_claim(state)
        source.finish_resync(state, now_ns)
        result = self._handshake()
        if result is HandshakeResult.STEP_DOWN:
            state.persist(claim=None)
            state.claim_at_ns = FAR_NS
            claims.step_down(state, f"{state.peer_name} has taken over")
        elif result is HandshakeResult.SOURCE and state.phase is MirrorPhase.PRIMARY and state.peer_hello is not None:
            source.begin_resync(state, now_ns, state.peer_hello)
        elif result is HandshakeResult.FOREIGN and state.session is not None:
            state.publish(
                MirrorEventType.PEER_REFUSED, "the peer is a node of another mirror, or has this node's own number"
            )
            state.out.append(Disconnect(state.session, "foreign mirror"))
        self._note_split_brain(result is HandshakeResult.SPLIT_BRAIN)

    def _note_split_brain(self, split: bool) -> None:
        """Record whether the nodes have a split brain (`split`), and publish an event with both histories when one
        begins.

        Does nothing without a `Hello` from the peer.
        """
        state = self._state
        if split and not state.split_brain and state.peer_hello is not None:
            own_history, peer_history = listed(state.record.history), listed(state.peer_hello.history)
            text = (
                f"split brain: this node has {own_history}; {state.peer_name} has {peer_history}. "
                "Choose which to give up"
            )
            state.publish(MirrorEventType.SPLIT_BRAIN, text, mine=own_history, theirs=peer_history)
        if state.peer_hello is not None:
            state.split_brain = split

    def _collect_commands(self, now_ns: int) -> list[MirrorCommand]:
        """Finish an event or a tick, and return the collected commands. StopAgent comes last.

        Before that, go on with a request to resign that was waiting, and send this node's `Hello` if it has changed.
        """
        state = self._state
        if state.phase is not MirrorPhase.STOPPED:
            resigning.resign_if_due(state, now_ns)
        if state.phase not in {MirrorPhase.STARTING, MirrorPhase.STOPPED}:
            marks.update(state)
            state.send_hello_if_changed()
        elif state.phase is MirrorPhase.STOPPED and state.out and state.session is not None:
            state.out.append(Disconnect(state.session, "this node stops"))
            state.session = None
        out, state.out = state.out, []
        return sorted(out, key=lambda command: isinstance(command, StopAgent))


def _describe_verify(ended: VerifyEnded) -> str:
    differ = counted(ended.differences, "difference")
    if ended.not_compared:
        return f"{counted(ended.not_compared, 'name')} could not be compared; of the others, {differ}"
    return differ if ended.differences else "both replicas are equal"
