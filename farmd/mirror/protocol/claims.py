# SPDX-License-Identifier: Apache-2.0
"""Claims the arbiter's register: to become primary, or to go on without the peer.

A node writes a claim into its record before it sends the claim. While the claim is in the record, it is *open*: the
register may have changed or not. The node makes no other claim then. A node *wants the register* while it is being
promoted, or is primary and has not begun to resign. Such a node repeats its open claim unchanged. Any other node, as
after a restart, only reads the register.

A denial closes the claim. A grant closes it when the node begins the claimed generation. If the node does not want the
register when the grant arrives, it begins no generation, and the claim stays open until its next promotion.
A forced claim is the exception: when it is granted, the node begins the generation whatever its role is
(`_on_granted`).

A node also drops its claim without an answer: when the peer's `Hello` shows that the claim is outdated or that the peer
has taken over, when a resync of this replica ends, and when this replica is given up.
"""

from __future__ import annotations

from farmd.mirror.protocol.acks import AckGate
from farmd.mirror.protocol.commands import (
    ClaimRegister,
    Disconnect,
    MarkUnsyncedData,
    ReadRegister,
    StartServing,
    StopReceiving,
    StopServing,
)
from farmd.mirror.protocol.messages import Done, Resigned
from farmd.mirror.protocol.refusals import denied
from farmd.mirror.protocol.requests import Accept
from farmd.mirror.protocol.state import FAR_NS, MirrorPhase, MirrorState, PeerSync
from farmd.model.mirror.arbiter import Claim, ClaimReason, Register, RegisterAnswer
from farmd.model.mirror.generation import BLANK, Cause, Generation, knows
from farmd.model.runtime.events import MirrorEventType

_RESTORED = "the tiebreaker remembers later writes of this node, so its server was restored to an earlier moment"


def claim_register(state: MirrorState, now_ns: int, reason: ClaimReason) -> None:
    """Ask the arbiter to grant this node a new generation, for `reason`, or repeat a claim that is still unsettled.

    A new claim is first written to the node's record, with a note that the peer may be stale (rule 3 in `core`).
    """
    record = state.record
    if record.claim is None:
        generation = record.generation
        new = Generation(generation.epoch + 1, state.draw_tag())
        state.persist(claim=Claim(generation, new, reason), peer_stale=True)
    ask_arbiter(state, now_ns)


def ask_arbiter(state: MirrorState, now_ns: int) -> None:
    """Send the arbiter this node's unsettled claim of a new generation, and schedule a retry after `claim_retry_ns`.

    If this node no longer wants to be primary, only read the arbiter's register instead. Without an unsettled claim,
    only cancel the retry, unless a promotion waits for a reading.
    """
    if state.record.claim is None and not state.is_reading_for_promotion:
        state.claim_at_ns = FAR_NS
        return
    state.claim_at_ns = now_ns + state.settings.claim_retry_ns
    if state.record.claim is not None and _wants_register(state):
        state.out.append(ClaimRegister(state.record.claim, state.promotion is not None, state.marks.own))
    else:
        # Sending the old claim again could succeed and lock out the peer, whose replica may be newer.
        state.out.append(ReadRegister())


def _wants_register(state: MirrorState) -> bool:
    """Return whether this node is being promoted, or is primary and has not begun to resign."""
    return state.phase in {MirrorPhase.CLAIMING, MirrorPhase.PRIMARY}


def on_answer(state: MirrorState, now_ns: int, answered: Claim, answer: RegisterAnswer) -> None:
    """Act on the arbiter's `answer` to the claim `answered`, unless that claim is already settled.

    A grant begins the new generation. A denial usually makes a primary step down, and refuses a promotion; a promotion
    with `--accept stale` claims again by force.
    """
    if answered != state.record.claim:
        return
    state.claim_at_ns = FAR_NS
    if answer.granted:
        _on_granted(state, now_ns, answered)
    elif state.phase is MirrorPhase.PRIMARY:
        _denied_to_primary(state, now_ns, answered, answer.register)
    elif state.phase is MirrorPhase.CLAIMING and state.accepts(Accept.STALE):
        # The register names another generation, and the administrator accepts losing it.
        claim_by_force(state, now_ns, ClaimReason.START, answer.register)
    else:
        _on_denied(state, answer.register)


def _denied_to_primary(state: MirrorState, now_ns: int, claim: Claim, register: Register) -> None:
    """Handle a denial of the primary's `claim`: step down, unless the peer cannot have taken over.

    `register` is the value that the arbiter holds. A primary that stays claims again if it needs a grant to go on
    alone.
    """
    if claim.forced and state.gate is AckGate.ALONE:
        # The peer has no consistent replica. Only the claim's epoch was too low, so claim again with a higher epoch.
        claim_by_force(state, now_ns, ClaimReason.ALONE, register)
        return
    state.persist(claim=None)
    if state.is_behind(register):
        step_down(state, _RESTORED)
    elif register.generation.epoch < state.record.generation.epoch:
        # Beside a peer in sync this node acknowledges nothing alone. It rewrites the register after its next reading.
        if state.peer_sync is not PeerSync.SYNCED:
            lost = "the tiebreaker has lost the primary record"
            step_down(state, f"{lost}, so nobody knows whether {state.peer_name} has taken over")
    elif register.generation != state.record.generation:
        step_down(state, f"the tiebreaker says that {state.peer_name} has taken over")
    elif state.io_suspended:
        # The register still names this node's generation: the denied claim rested on an old reading, which said that
        # the register was lost. Meanwhile this node has lost its peer, so it now claims to go on alone.
        claim_register(state, now_ns, ClaimReason.ALONE)


def on_register(state: MirrorState, now_ns: int, register: Register) -> None:
    """Act on the value `register` that was read from the arbiter.

    Without an unsettled claim, a primary steps down if the peer has taken over, and claims the register again if it has
    lost its value. With an unsettled claim, a changed value counts as the claim's grant or denial.

    A node that is primary or being promoted waits for the answer to its claim instead. If it did not wait: 1. the node
    reads the register, then claims it, and the claim is granted; 2. the older reading arrives before the grant, and the
    node takes that reading for a denial.
    """
    claim = state.record.claim
    if state.is_primary and state.is_behind(register):
        step_down_if_restored(state, register)
    elif claim is None and _is_overruled(state, register):
        step_down(state, f"the tiebreaker says that {state.peer_name} has taken over")
    elif claim is None:
        _claim_if_register_is_lost(state, now_ns, register)
    elif register.generation != claim.expected and not _wants_register(state):
        on_answer(state, now_ns, claim, RegisterAnswer(register.generation == claim.new, register))


def step_down_if_restored(state: MirrorState, register: Register) -> None:
    """End a primary that was restored together with its memory, and so has made no claim since."""
    if state.is_primary and state.is_behind(register):
        step_down(state, _RESTORED)


def _is_overruled(state: MirrorState, register: Register) -> bool:
    """Return whether this primary goes on alone although the peer was promoted, as with `--accept stale`.

    Such a primary makes no claim, so no denial shows it that the peer has taken over.
    """
    own_generation, registered = state.record.generation, register.generation
    is_alone = state.phase is MirrorPhase.PRIMARY and state.peer_sync is PeerSync.NONE and state.gate is AckGate.ALONE
    return (
        is_alone
        and register.holder != state.settings.me
        and registered != own_generation
        and registered.epoch >= own_generation.epoch
    )


def on_changed_to_operator(state: MirrorState, now_ns: int, generation: Generation) -> None:
    """Begin a new generation after a change to the arbiter `operator`, as the old register still names `generation`.

    A primary that still has `generation` begins a new one, so that the old register names neither replica.
    Otherwise: 1. the primary goes on alone, which only its own register notes; 2. the nodes return to the old arbiter,
    which grants the claim of the stale peer.
    """
    if state.phase is MirrorPhase.PRIMARY and state.record.claim is None and state.record.generation == generation:
        _rewrite_when_safe(state, now_ns, Register(generation))


def _claim_if_register_is_lost(state: MirrorState, now_ns: int, register: Register) -> None:
    """Claim the `register` again if this node is primary, and the register is blank or names an older generation.

    Such a register has lost its value, or belongs to a new arbiter. It would deny every claim of both nodes.
    """
    record = state.record
    is_old = register.generation == BLANK or knows(record.history[:-1], register.generation)
    if state.phase is MirrorPhase.PRIMARY and is_old and register.generation != record.generation:
        _rewrite_when_safe(state, now_ns, register)


def _rewrite_when_safe(state: MirrorState, now_ns: int, register: Register) -> None:
    """Claim the arbiter's outdated `register` for a new generation, once the peer cannot have taken over.

    A primary that serves alone claims at once. One with a peer in sync first waits until the peer confirms that it is
    still secondary: this register would not show a takeover. During a resync do nothing: `AddressMonitor` repeats its
    event.
    """
    if state.peer_sync is PeerSync.SYNCED:
        send_done(state, now_ns, lost=register)
    elif state.peer_sync is PeerSync.NONE and state.gate is AckGate.ALONE:
        rewrite_register(state, now_ns, register)


def rewrite_register(state: MirrorState, now_ns: int, register: Register) -> None:
    """Claim a new generation in an arbiter's `register` that has lost this primary's generation, or is new.

    The arbiter denies the claim if the register has changed since this node read it.
    """
    new = Generation(state.record.generation.epoch + 1, state.draw_tag())
    state.persist(claim=Claim(register.generation, new, ClaimReason.ALONE), peer_stale=True)
    ask_arbiter(state, now_ns)


def send_done(state: MirrorState, now_ns: int, lost: Register | None = None) -> None:
    """Tell the peer with `Done` that it has all data of this generation, and set a deadline for its confirmation.

    `lost` is the value of an arbiter's register that has lost this node's generation. If given, this node claims that
    register again after the peer's `Consistent`.
    """
    state.peer_sync, state.lost_register = PeerSync.CONFIRMING, lost
    state.peer_due_ns = now_ns + state.settings.answer_ns
    state.send(Done(state.record.generation, state.record.history))


def drop_outdated_claim(state: MirrorState) -> None:
    """Drop this node's unsettled claim if the peer's `Hello` shows that the arbiter can never grant it.

    The peer has then moved the register past the generation that the claim expects. A promotion that waits for the
    claim is refused. A forced claim stays, and so does that of a promotion with `--accept stale` while the peer is not
    primary.

    A claim whose generation the peer knows is dropped, too: this node has begun it once, and was restored since.
    """
    claim, peer_hello = state.record.claim, state.peer_hello
    if claim is None or peer_hello is None or peer_hello.generation == claim.expected:
        return
    if state.accepts(Accept.STALE) and not peer_hello.primary:
        return  # The administrator accepts that loss. After the arbiter's denial this node claims by force.
    is_used_up = knows(peer_hello.history, claim.new)
    if is_used_up or (knows(peer_hello.history, claim.expected) and not claim.forced):
        state.persist(claim=None)
        state.claim_at_ns = FAR_NS
        if state.phase is MirrorPhase.CLAIMING:
            _on_denied(state, Register(peer_hello.generation, peer_hello.node))


def step_down(state: MirrorState, why: str, message: Resigned | None = None) -> None:
    """Stop being primary at once, and publish an event with the reason `why`.

    Operations without an answer fail; the activity log keeps what they touched.

    This node stops serving first, and then sends `message` to the peer. If `message` is None, this node disconnects a
    peer that is its target or its secondary.
    """
    state.set_gate(AckGate.CLOSED)
    state.out.append(StopServing(when_idle=False))
    if message is not None:
        state.send(message)
    elif state.peer_sync is not PeerSync.NONE and state.session is not None:
        state.out.append(Disconnect(state.session, why))
    state.phase, state.peer_sync = MirrorPhase.WAITING, PeerSync.NONE
    state.step_down_at_ns = state.peer_due_ns = FAR_NS
    state.publish(MirrorEventType.STEPPED_DOWN, f"this node no longer serves: {why}", cause=why)


def on_disk_failed(state: MirrorState, cause: str, *, is_log: bool) -> None:
    """Handle a failure of the primary's disk with `cause`: hand over to the peer if it is in sync and can write.

    This replica then stops counting as consistent. Without such a peer the primary goes on serving. But it steps down
    if the activity log cannot be written (`is_log`).
    """
    text = f"the disk of this replica failed: {cause}"
    if state.phase is MirrorPhase.PRIMARY and state.can_peer_take_over:
        state.set_gate(AckGate.CLOSED)
        state.out.append(StopServing(when_idle=False))
        # Notify the peer first: the record may be on the disk that failed.
        state.send(Resigned(state.record.generation, handover=True))
        state.phase, state.peer_sync = MirrorPhase.WAITING, PeerSync.NONE
        state.persist(consistent=False, was_primary=False)
        state.publish(MirrorEventType.DISK_FAILED, f"{text}. {state.peer_name} is told to take over", cause=text)
    elif is_log:
        step_down(state, text)
    elif not state.disk_failed:
        unfit = "cannot write" if state.peer_sync is PeerSync.SYNCED else "is not in sync"
        stays = f". This node stays primary: {state.peer_name} {unfit}" * (state.phase is MirrorPhase.PRIMARY)
        state.publish(MirrorEventType.DISK_FAILED, text + stays, cause=cause)
    # A request to resync from before the failure must not overwrite the peer's good replica.
    state.disk_failed, state.is_resync_forced = True, False


def _on_granted(state: MirrorState, now_ns: int, claim: Claim) -> None:
    """Begin the generation of the granted `claim`: a primary goes on, and a node being promoted becomes primary.

    In any other phase only a forced claim begins its generation; other claims stay unsettled.
    """
    if state.phase is MirrorPhase.PRIMARY:
        state.begin_generation(now_ns, claim, Cause.ALONE)
        _go_on(state, now_ns)
    elif state.phase is MirrorPhase.CLAIMING:
        _become_primary(state, now_ns, claim)
    elif claim.forced and claim.expected == BLANK:
        # The administrator has named this node's files as the first content, whatever they are.
        state.begin_generation(now_ns, claim, Cause.FIRST, consistent=True)
    elif claim.forced:
        # This replica counts, whatever this node's role is now: the administrator said so, or the peer has no replica.
        state.begin_generation(now_ns, claim, Cause.FORCED)
    # Otherwise this node restarted, or the answer came too late. Nothing was written under the new generation, so the
    # claim stays open until this node is promoted. Beginning the generation now would be unsafe: 1. the administrator
    # has meanwhile promoted the peer from the same old generation; 2. each replica has a generation that the other does
    # not know: split brain.


def _go_on(state: MirrorState, now_ns: int) -> None:
    """Continue after the primary's claim was granted: send the new generation to a peer in sync, or go on alone."""
    state.step_down_at_ns = FAR_NS
    if state.peer_sync is PeerSync.SYNCED:
        send_done(state, now_ns)  # The peer cannot be promoted before it has noted the new generation.
    elif state.peer_sync is not PeerSync.CONFIRMING and state.gate is not AckGate.ALONE:
        state.set_gate(AckGate.ALONE)
        state.publish(
            MirrorEventType.ALONE, f"going on without {state.peer_name}: what changes is noted for its return"
        )


def _become_primary(state: MirrorState, now_ns: int, claim: Claim) -> None:
    cause = Cause.PROMOTED
    if claim.forced:
        cause = Cause.FIRST if claim.expected == BLANK else Cause.FORCED
    state.out += [StopReceiving(), MarkUnsyncedData()]
    # A forced claim may skip generations that the activity log does not cover. So the node drops its bases (rule 9 in
    # `core`), and the next resync compares everything.
    bases = {"bases": frozenset[Generation]()} if claim.forced else {}
    state.begin_generation(now_ns, claim, cause, consistent=True, was_primary=True, **bases)
    state.phase, state.peer_sync, state.missed_no_writes = MirrorPhase.PRIMARY, PeerSync.NONE, True
    state.tally_goal = None  # Drop the goal of an earlier mount: the new mount counts DisksSynced from 1 again.
    state.earlier_hello, state.is_touched = None, False
    state.set_gate(AckGate.ALONE)
    state.out.append(StartServing())
    state.publish(MirrorEventType.PRIMARY, "this node is primary", generation=str(claim.new), cause=str(cause))
    if state.promotion is not None:
        state.done(state.promotion)
        state.promotion = None


def claim_by_force(state: MirrorState, now_ns: int, reason: ClaimReason, register: Register | None = None) -> None:
    """Ask the arbiter for a new generation, for `reason`, whichever generation its register names.

    This is for when the administrator accepts the loss, or the peer has no consistent replica. The arbiter denies even
    this claim if the register's epoch is not lower. A primary, or a promotion that accepts a loss, then calls this
    again with the `register` of that denial, and the new claim has a higher epoch. A promotion with `--accept first` is
    refused instead.
    """
    own_generation = state.record.generation
    seen = register.generation.epoch if register else 0
    new = Generation(max(seen, own_generation.epoch) + 1, state.draw_tag())
    state.persist(claim=Claim(own_generation, new, reason, forced=True), peer_stale=True)
    ask_arbiter(state, now_ns)


def _on_denied(state: MirrorState, register: Register) -> None:
    """Drop the claim that the arbiter has denied, and refuse any promotion that waited for it.

    `register` is the value that the arbiter holds, for the refusal's text.
    """
    if state.record.claim is not None:
        state.persist(claim=None)
    if state.phase is MirrorPhase.CLAIMING:
        state.refuse_promotion(denied(state, register))
