# SPDX-License-Identifier: Apache-2.0
"""The primary's part of a resync: it makes the peer its target, sends what the peer lacks, and ends with `Done`.

Before `Done` the primary stops acknowledging without the peer (rule 6 in `core`). If `Done` came first: 1. the target
is promoted; 2. the primary acknowledges one more write, which the target never gets.
"""

from __future__ import annotations

from farmd.mirror.protocol import claims, marks
from farmd.mirror.protocol.acks import AckGate
from farmd.mirror.protocol.commands import Disconnect, MarkEverything, StartResync
from farmd.mirror.protocol.messages import BecomeTarget, Consistent, Done, Hello, Plan
from farmd.mirror.protocol.record import MirrorRecord
from farmd.mirror.protocol.state import FAR_NS, MirrorPhase, MirrorState, PeerSync
from farmd.model.mirror.arbiter import ClaimReason
from farmd.model.mirror.generation import BLANK, Cause, Generation
from farmd.model.runtime.events import MirrorEventType


def why_no_resync(state: MirrorState) -> str:
    """Return why no resync to the peer may begin by itself, or "" if one may. `is_resync_forced` overrules it."""
    name, peer, theirs = state.settings.name, state.peer_name, state.peer_hello
    where = f"Run `farmctl status {name}` on {peer}: the line `replica at` says where its files are"
    if state.disk_failed:
        mixed = (
            f". The replica of {peer} is half-synced. If {peer} has a snapshot, "
            "`node promote --accept stale` restores it. "
            "If not, only --accept inconsistent promotes it, with a mixture of old and new files"
        )
        return (
            f"the disk of this replica failed, so no resync to {peer} begins by itself. If a file cannot be read here, "
            f"and has not changed since the replicas were in sync, replace it with the same file from {peer}. {where}. "
            f"When the files here are intact, run `farmctl mirror resync {name}` here, and then `switchover`. "
            f"Else save the newer files that can be read here, stop this node, and promote {peer} with --accept stale"
        ) + mixed * (theirs is not None and not theirs.consistent and theirs.generation != BLANK)
    if state.is_disputed and not (theirs is not None and _has_no_lasting_generation(theirs)):
        # This also stops a resync from the log, as after a swap. That resync may look harmless, because the logs name
        # only what programs have changed. But it sends whole blocks, and all of a renamed file. So it could overwrite
        # the peer's good data with damaged data from this replica.
        return (
            f"the last verify found that the replicas differ, so no resync to {peer} begins by itself: "
            "farmd cannot know "
            f"which replica is right. `farmctl mirror diff {name}` names the files that differ now, "
            "including those that "
            "programs have changed since the replicas were in sync. "
            f"If the files here are right, run `farmctl mirror resync {name}` here. "
            f"If a file of {peer} is right, first save it outside the mirror, and copy the saved file over the one "
            f"here. {where}. Those files lack what programs have written since the replicas were in sync"
        )
    if theirs is not None and theirs.hangs:
        return f"the disk of {peer} hangs. A resync begins by itself when that disk answers again"
    if theirs is not None and theirs.full and theirs.consistent:
        return (
            f"the disk of {peer} is full, so its replica is left as it was. Make room there. If you have removed files "
            f"here instead, run `farmctl mirror resync {name}` here. The peer keeps them until that resync ends, so "
            "the resync may wait for room there, or for `--give-up`"
        )
    return ""


def _has_no_lasting_generation(theirs: Hello) -> bool:
    """Return whether the peer's replica is blank, or the target of an unfinished resync that compares everything."""
    return theirs.generation.epoch == 0


def on_disputed(state: MirrorState, *, is_disputed: bool) -> None:
    """Record in `is_disputed` whether a verify has found differences, which stops automatic resyncs.

    If so, also cancel an earlier request to resync: the person who gave that request did not know of the differences.
    """
    state.is_disputed = is_disputed
    state.is_resync_forced &= not is_disputed


def is_resync_halted(state: MirrorState) -> bool:
    """Return whether this primary runs no resync, and begins none while the reason in `why_no_resync` lasts."""
    is_idle = state.phase is MirrorPhase.PRIMARY and state.peer_sync is PeerSync.NONE
    return is_idle and not state.is_resync_forced and bool(why_no_resync(state))


def begin_resync(state: MirrorState, now_ns: int, theirs: Hello) -> None:
    """Ask the peer, whose `Hello` is `theirs`, to become the target of a resync from this primary.

    The resync uses the activity logs if they cover the differences, and otherwise compares all files. For a blank peer
    this node may also claim a new generation by force. Does nothing if a resync is under way, or `why_no_resync` gives
    a reason that is not overruled.
    """
    if state.peer_sync is not PeerSync.NONE or (not state.is_resync_forced and why_no_resync(state)):
        return
    record = state.record
    state.is_disputed &= not _has_no_lasting_generation(theirs)
    if theirs.generation == BLANK and record.claim is None and not _is_first_resync(record):
        # The peer's replica was given up, or the peer is new. The register may still name the old replica's generation,
        # and would then deny this node's next claim to go on alone. Only this node has a replica, so it forces its
        # claim: the register need not hold its generation. The resync ends only when that is granted: see
        # `finish_resync`.
        claims.claim_by_force(state, now_ns, ClaimReason.ALONE)
    is_base = theirs.generation in record.bases or theirs.generation == record.generation
    own_hello = state.hello()
    restored = theirs.is_restored(own_hello) or own_hello.is_restored(theirs)
    by_log = is_base and state.log_usable and theirs.log_usable and not state.is_resync_forced and not restored
    base = theirs.generation
    if not by_log:
        # The activity log says "everything" from now on, which covers the differences to any replica. If this resync is
        # interrupted, the target has the generation `base`; if its replica is still unchanged, it keeps its old
        # generation. So both generations become bases.
        base = Generation(0, state.draw_tag())  # Epoch 0 makes it a temporary generation (rule 9 in `core`).
        state.out.append(MarkEverything())
        state.persist(bases=frozenset({base, theirs.generation} - {BLANK}))
        state.log_usable, state.is_resync_forced = True, False
    if theirs.tally > record.tally:
        # Take the peer's higher tally, because a target never lowers its own. While the tallies are unequal, the
        # activity log can forget nothing (`tally._next_step`).
        state.persist(tally=theirs.tally)
    plan = Plan.LOG if by_log else Plan.COMPARE
    state.peer_sync = PeerSync.ASKED
    state.send_hello_if_changed()  # before `BecomeTarget`: the peer obeys only a node that it knows to be primary
    state.peer_due_ns = now_ns + state.settings.answer_ns
    state.send(BecomeTarget(record.generation, plan, base))
    text = f"bringing {state.peer_name} up to date"
    if theirs.consistent and theirs.is_restored(own_hello):
        text += ": it was restored to an earlier moment, so everything is compared"
    elif theirs.touched:
        text += ": this discards what programs may have written there without the mirror"
    elif theirs.generation == BLANK:
        text += ": its replica is new or was given up, so this replaces any files that it has"
    state.publish(MirrorEventType.RESYNC_STARTED, text, plan=str(plan))


def _is_first_resync(record: MirrorRecord) -> bool:
    """Return whether the mirror is still in its first generation, and no resync is unfinished.

    After an interrupted resync, a person may have promoted the half-synced peer, and so changed the register.
    """
    return record.history[-1].cause is Cause.FIRST and not record.bases


def on_ready(state: MirrorState) -> None:
    """Start sending the resync, now that the target has recorded that its replica is not consistent."""
    if state.peer_sync is PeerSync.ASKED and state.session is not None:
        state.peer_sync = PeerSync.COPYING
        state.peer_due_ns = FAR_NS
        state.out.append(StartResync(state.session))


def on_sent(state: MirrorState, now_ns: int) -> None:
    """Go on to finish the resync, now that the peer has applied everything that it lacked."""
    if state.peer_sync is PeerSync.COPYING:
        state.peer_sync = PeerSync.SENT
        finish_resync(state, now_ns)


def finish_resync(state: MirrorState, now_ns: int) -> None:
    """Stop acknowledging writes without the peer, then send it `Done`. Does nothing until the peer has all data.

    It also does nothing until a forced claim of `begin_resync` is granted. Otherwise: 1. the register still names the
    generation that was given up; 2. the peer counts as in sync, but the arbiter denies its promotion.
    """
    claim = state.record.claim
    if state.peer_sync is PeerSync.SENT and not (claim is not None and claim.forced):
        state.step_down_at_ns = FAR_NS
        state.set_gate(AckGate.PEER)
        claims.send_done(state, now_ns)


def on_consistent(state: MirrorState, now_ns: int, message: Consistent) -> None:
    """Mark the peer as in sync after its confirmation `message`, and forget the older generations (rule 9 in `core`).

    If the arbiter's register was lost, claim it again now. If this node has begun a new generation meanwhile, only send
    `Done` again.
    """
    if state.peer_sync not in {PeerSync.CONFIRMING, PeerSync.SYNCED}:
        return
    if message.generation != state.record.generation:
        # A claim of this node was granted meanwhile, so its data has a new generation.
        state.send(Done(state.record.generation, state.record.history))
        return
    is_resynced = state.record.peer_stale  # else the peer was in sync already, and only confirms that
    state.peer_sync, state.peer_due_ns, state.step_down_at_ns = PeerSync.SYNCED, FAR_NS, FAR_NS
    state.persist(bases=frozenset(), peer_stale=False)
    if is_resynced:
        marks.raise_own(state)  # The register then knows every snapshot in which this node believes that it is alone.
        state.publish(
            MirrorEventType.RESYNC_DONE, f"{state.peer_name} is up to date", generation=str(message.generation)
        )
    if state.lost_register is not None and state.phase is MirrorPhase.PRIMARY:
        claims.rewrite_register(state, now_ns, state.lost_register)
        state.lost_register = None


def on_lost(state: MirrorState, now_ns: int) -> None:
    """Handle the primary's loss of its peer: suspend I/O, and ask the arbiter to go on alone (rule 3 in `core`).

    A primary that already acknowledges writes alone only forgets its unfinished resync.
    """
    if state.peer_sync is PeerSync.SYNCED:
        state.lost_when_full = state.is_full
    state.peer_sync, state.peer_due_ns = PeerSync.NONE, FAR_NS
    if state.gate is AckGate.PEER:
        if state.step_down_at_ns == FAR_NS:
            state.step_down_at_ns = now_ns + state.settings.step_down_ns
            state.publish(
                MirrorEventType.IO_SUSPENDED, f"{state.peer_name} is lost: operations wait for the tiebreaker"
            )
        claims.claim_register(state, now_ns, ClaimReason.ALONE)


def on_space_freed(state: MirrorState) -> None:
    """Allow a resync to the peer's full disk once this disk has room again, so that removed files go there, too.

    Do that only if this disk was full when the peer was lost, and the peer's disk is full now. If this disk still had
    room then, the peer's disk may simply be smaller, and the resync would never end.
    """
    if state.phase is MirrorPhase.PRIMARY and state.lost_when_full and not (state.disk_failed or state.is_disputed):
        state.is_resync_forced |= state.peer_hello is not None and state.peer_hello.full


def compare_everything(state: MirrorState, *, by_person: bool) -> None:
    """Carry out a request to resync: disconnect the peer, and compare all files when it is back.

    Only a request `by_person` overrules what stops automatic resyncs, such as a failed disk or a verify's differences.
    """
    if by_person:  # A person vouches for this replica. The agent's own request must not overrule `why_no_resync`.
        state.is_resync_forced, state.disk_failed, state.is_disputed = True, False, False
    else:
        state.log_usable = False
    if state.session is not None:
        state.out.append(Disconnect(state.session, "a full comparison was ordered"))
    state.out.append(MarkEverything())  # A restart forgets `is_resync_forced`, but not what the activity log says.
