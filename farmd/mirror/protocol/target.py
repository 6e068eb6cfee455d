# SPDX-License-Identifier: Apache-2.0
"""The secondary's part: it receives a resync as its target, and takes over when the primary hands over."""

from __future__ import annotations

from farmd.mirror.protocol import claims
from farmd.mirror.protocol.commands import ClearActivityLog, Disconnect, MarkEverything, StartReceiving, StopReceiving
from farmd.mirror.protocol.events import ReplicaIsIntact
from farmd.mirror.protocol.messages import BecomeTarget, Consistent, Done, Plan, Resigned, TargetReady
from farmd.mirror.protocol.requests import Promote
from farmd.mirror.protocol.state import FAR_NS, MirrorPhase, MirrorState
from farmd.model.mirror.arbiter import ClaimReason
from farmd.model.runtime.events import MirrorEventType

_MAY_FOLLOW = {MirrorPhase.WAITING, MirrorPhase.CLAIMING, MirrorPhase.SECONDARY, MirrorPhase.TARGET}
"""The phases in which a node obeys `BecomeTarget`. The simulator sees only WAITING; the others are a precaution."""


def on_become_target(state: MirrorState, message: BecomeTarget) -> None:
    """Accept the resync that the primary announces in `message`: record the replica as inconsistent, then receive.

    The message is ignored if this node is primary, starts or stops, has an unsettled claim at the arbiter, or its disk
    hangs.
    """
    if state.phase not in _MAY_FOLLOW or state.session is None or state.record.claim is not None or state.disk_hangs:
        return
    state.phase, state.done_to_confirm = MirrorPhase.TARGET, None
    before = state.record if state.record.consistent else None
    # If the peer's generation differs from this node's, the peer has served without this node.
    state.missed_no_writes &= message.generation == state.record.generation
    # A comparison of everything gives the target a temporary generation (rule 9 in `core`).
    compared = {"generation": message.base, "history": ()} if message.plan is Plan.COMPARE else {}
    tally = state.peer_hello.tally if state.peer_hello else 0
    state.persist(consistent=False, tally=max(state.record.tally, tally), **compared)
    state.out.append(StartReceiving(state.session, before))
    state.send(TargetReady())
    state.publish(
        MirrorEventType.RESYNC_STARTED, f"{state.peer_name} brings this replica up to date", plan=str(message.plan)
    )


def on_done(state: MirrorState, message: Done) -> None:
    """Flush this replica after the primary's `Done`: it counts as consistent only when it is durable."""
    if state.phase in {MirrorPhase.TARGET, MirrorPhase.SECONDARY}:
        state.done_to_confirm, state.is_done_flushed = message, False
        state.flush()


def on_flushed(state: MirrorState) -> None:
    """Note that the replica is durable, and complete the resync if nothing else is missing."""
    state.is_done_flushed = True
    confirm_if_durable(state)


def confirm_if_durable(state: MirrorState) -> None:
    """Complete a resync after its flush: record the replica as consistent, clear the activity log, and tell the peer.

    Does nothing unless a `Done` of the primary waits for its confirmation. A node that was restored also waits until
    its mark has caught up: after a crash it would else look restored again.
    """
    done = state.done_to_confirm
    if done is None or state.phase not in {MirrorPhase.TARGET, MirrorPhase.SECONDARY}:
        return
    if not state.is_done_flushed or (state.peer_hello is not None and state.shown_mark < state.peer_hello.seen):
        return
    state.done_to_confirm = None
    state.persist(
        generation=done.generation,
        history=done.history,
        consistent=True,
        was_primary=False,
        peer_stale=False,
        claim=None,
        bases=frozenset(),
    )
    state.out.append(ClearActivityLog())
    state.log_usable, state.missed_no_writes, state.disk_failed = True, True, False
    state.is_touched = False
    state.send(Consistent(done.generation))
    if state.phase is MirrorPhase.TARGET:
        state.phase = MirrorPhase.SECONDARY
        state.publish(MirrorEventType.SECONDARY, "this replica is up to date", generation=str(done.generation))


def on_lost(state: MirrorState) -> None:
    """Stop following the primary: the connection is lost, or this replica can no longer be trusted.

    The record does not change here. So a secondary whose replica is still consistent may be promoted; a target may not.
    """
    if state.phase in {MirrorPhase.TARGET, MirrorPhase.SECONDARY}:
        state.phase, state.done_to_confirm = MirrorPhase.WAITING, None
        state.out.append(StopReceiving())


def on_resigned(state: MirrorState, now_ns: int, message: Resigned) -> None:
    """Stop receiving from the primary that has resigned, and begin this node's promotion if `message` hands over.

    Does nothing unless this node is a standby in sync with the generation in `message`.
    """
    if state.phase is not MirrorPhase.SECONDARY or message.generation != state.record.generation:
        return
    state.phase, state.peer_due_ns = MirrorPhase.WAITING, FAR_NS
    state.out.append(StopReceiving())
    if message.handover:
        state.phase, state.promotion = MirrorPhase.CLAIMING, Promote()
        claims.claim_register(state, now_ns, ClaimReason.START)


def on_replica_intact(state: MirrorState, event: ReplicaIsIntact) -> None:
    """Mark the replica as consistent again, because a resync had not changed it yet or its snapshot was restored.

    The peer's replica is a later state of this replica, so `peer_stale` is cleared. The activity log does not describe
    a replica that comes from the snapshot, so the next resync of such a replica compares everything.

    The node also gets its old tally back. As a target it took the primary's tally. If it kept that tally, nobody could
    see any more that the node is behind (rule 10 in `core`).
    """
    needs_it = state.record.is_mixed if event.from_snapshot else state.record.half_synced
    if state.phase is not MirrorPhase.WAITING or not needs_it:
        return
    old = event.record
    state.persist(generation=old.generation, history=old.history, tally=old.tally, consistent=True, peer_stale=False)
    if event.from_snapshot:
        state.persist(bases=frozenset())
        state.log_usable = False


def on_touched(state: MirrorState, path: str) -> None:
    """React to `path` having been unguarded, so that programs may have changed this replica without the mirror.

    If this node is secondary, its replica now counts as half-synced, until a resync has compared it.

    If this node follows no primary, it stays promotable, because it may hold the only copy of the data.

    If this node is primary, it steps down. The kernel caches the mount's names, sizes and contents forever, so
    programs would read what the disk no longer has. Also, a resync would overwrite the peer's untouched replica before
    a person has chosen which replica counts.
    """
    text = f"{path} was unguarded, so programs could write to the replica. The next resync compares everything"
    state.publish(MirrorEventType.UNGUARDED, text, path=path)
    state.is_touched = True
    if state.is_primary:
        claims.step_down(state, f"{path} was unguarded, so programs could change this replica without the mirror")
    elif state.phase is MirrorPhase.SECONDARY:
        # The agent has made the log say "everything" already, but a resync that has ended since may have cleared it.
        state.out.append(MarkEverything())
        state.persist(consistent=False)
    on_lost(state)  # A target stops at once, too: the end of its last flush would make it consistent.
    if state.session is not None:
        state.out.append(Disconnect(state.session, text))


def on_disk_space(state: MirrorState, *, is_full: bool) -> None:
    """Record whether this replica's disk is full, and publish an event if it is. The next `Hello` tells the peer."""
    state.is_full = is_full
    if is_full:
        state.publish(MirrorEventType.DISK_FULL, "the disk of this replica has no room left")
