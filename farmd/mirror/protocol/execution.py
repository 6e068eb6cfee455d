# SPDX-License-Identifier: Apache-2.0
"""Carries out the `requests`, or refuses them with cause and next step.

A request that is refused at once changes nothing. A promotion can also be refused after it has begun, and so can an
request to resign (see `resigning`).
"""

from __future__ import annotations

from dataclasses import replace

from farmd.base.errors import FarmError
from farmd.mirror.protocol import claims, refusals, resigning, source
from farmd.mirror.protocol.commands import RequestRefused, Verify
from farmd.mirror.protocol.requests import (
    Accept,
    Demote,
    GiveUp,
    MirrorRequest,
    Promote,
    ResyncRequest,
    Stop,
    VerifyRequest,
)
from farmd.mirror.protocol.state import MirrorPhase, MirrorState, PeerSync
from farmd.model.mirror.arbiter import ClaimReason, Register, decide
from farmd.model.mirror.generation import BLANK


def on_request(state: MirrorState, now_ns: int, request: MirrorRequest) -> None:
    """Begin to carry out `request` (promote, demote, stop, resync, verify or give up), or refuse it."""
    match request:
        case Promote():
            _promote(state, now_ns, request)
        case Demote() | Stop():
            resigning.on_request(state, now_ns, request)
        case ResyncRequest():
            _resync(state, request)
        case VerifyRequest():
            _verify(state, request)
        case GiveUp():
            _give_up(state, request)


def foreseen_refusal(state: MirrorState, request: MirrorRequest, register: Register | None) -> FarmError | None:
    """Return the error with which `request` would be refused now, or None. `state` stays as it is.

    `register` is what a shared arbiter holds, if that is known.
    """
    trial = replace(state, out=[], draw_tag=lambda: 1)
    on_request(trial, 0, request)
    claim = trial.record.claim
    # A blank replica must really be denied before `--accept stale` may overrule the register.
    if trial.promotion is request and claim is not None and register is not None and state.record.generation != BLANK:
        claims.on_answer(trial, 0, claim, decide(register, claim, state.settings.me, state.marks.own))
    refused = (command for command in trial.out if isinstance(command, RequestRefused))
    return next((command.error for command in refused if command.request is request), None)


# ---- promote ----


def _promote(state: MirrorState, now_ns: int, request: Promote) -> None:
    """Begin the promotion `request` by asking the arbiter for a new generation, or refuse it.

    On a node that is primary already, the request succeeds at once.
    """
    error = _promotion_refusal(state, request) or _refusal_of_second_primary(state, request)
    if error is not None:
        state.refuse(request, error)
        return
    if state.is_primary:
        state.done(request)
        return
    state.promotion, state.phase = request, MirrorPhase.CLAIMING
    record = state.record
    if record.claim is None and (not record.consistent or request.accept is Accept.FIRST):
        # This replica does not fulfil rule 2 in `core`: only the administrator's word makes it the mirror's data.
        claims.claim_by_force(state, now_ns, ClaimReason.START)
    elif request.by_person or not state.needs_peer_to_start:
        claims.claim_register(state, now_ns, ClaimReason.START)
    elif record.claim is None and not state.settings.by_operator:
        claims.ask_arbiter(state, now_ns)  # It only reads: see `on_register`.
    else:
        state.refuse_promotion(refusals.unconfirmed(state))


def on_register(state: MirrorState, register: Register) -> None:
    """Refuse a promotion that needs the absent peer. If `register` would deny it anyway, give that reason."""
    if not state.is_reading_for_promotion:
        return
    would_deny = register.generation != state.record.generation or state.is_behind(register)
    state.refuse_promotion(refusals.denied(state, register) if would_deny else refusals.unconfirmed(state))


def on_hello(state: MirrorState, now_ns: int) -> None:
    """Refuse a promotion under way, if the peer's `Hello` shows only now that this server was set back in time.

    That happens when a VM snapshot is restored. A promotion with `--accept stale` goes on. A promotion that
    lacked only the peer's word begins anew.
    """
    request = state.promotion
    if request is None or state.phase is not MirrorPhase.CLAIMING:
        return
    if state.is_reading_for_promotion:
        state.phase, state.promotion = MirrorPhase.WAITING, None
        _promote(state, now_ns, request)
    elif request.accept < Accept.STALE and state.record.consistent and state.is_restored:
        state.refuse_promotion(refusals.restored(state))


def _promotion_refusal(state: MirrorState, request: Promote) -> FarmError | None:
    record, peer_hello = state.record, state.peer_hello
    if state.phase is MirrorPhase.STARTING:
        return refusals.wrong_role("promote", "still starting", "Try again in a moment.")
    if state.phase is MirrorPhase.CLAIMING:
        return refusals.wrong_role("promote", "being promoted already", "Wait for the tiebreaker's answer.")
    if state.resign_request is not None:
        return refusals.wrong_role("promote", "resigning", "Try again when it is no longer primary.")
    if state.is_primary:
        return None
    if state.disk_hangs:
        return refusals.disk_hangs(state)
    if peer_hello is not None and peer_hello.primary and not state.split_brain:
        return refusals.peer_serves(state)
    if state.handed_over and request.accept < Accept.STALE:
        return refusals.handed_over(state)
    if state.split_brain and request.accept < Accept.STALE:
        return refusals.split(state, "promote")
    if record.generation == BLANK:
        return _refusal_for_blank_replica(state, request)
    if request.accept is Accept.FIRST:
        return refusals.not_first(state)
    if record.half_synced and request.accept < Accept.INCONSISTENT:
        return refusals.half_synced(state, request)
    if state.is_restored and request.accept < Accept.STALE:
        return refusals.restored(state)
    if request.accept >= Accept.STALE:
        return None
    refusal = _refusal_by_own_register(state) if state.settings.by_operator else None
    return refusal or (refusals.differs(state) if request.differs else _refusal_for_peers_files(state, request))


def _refusal_of_second_primary(state: MirrorState, request: Promote) -> FarmError | None:
    """Return an error if the peer may be primary, and the promotion would not end that (rule 12 in `core`)."""
    if state.is_primary or request.is_peer_off or not state.settings.by_operator:
        return None
    if state.peer_hello is not None and not state.peer_hello.primary:
        return None
    # The peer is stale, so whoever has promoted it since has accepted the risk.
    is_restart = not request.by_person and state.served_last and state.record.peer_stale
    return None if is_restart else refusals.second_primary(state)


def _refusal_for_blank_replica(state: MirrorState, request: Promote) -> FarmError | None:
    """Return the error that forbids promoting a new or given-up replica, or None if `request` accepts enough."""
    peer_hello, accept = state.peer_hello, request.accept
    if peer_hello is not None and peer_hello.generation != BLANK:
        return refusals.peer_has_data(state) if peer_hello.consistent else refusals.beside_half_synced(state)
    if state.record.is_mixed:
        return None if accept is Accept.INCONSISTENT else refusals.given_up_mixed(state, request)
    # The register may still name a generation of a mirror that was removed. The administrator overrules the
    # register with `--accept stale`. Without a blank peer, that needs a replica that was given up (it has a tally), or
    # whose `--accept first` the arbiter has denied (`peer_stale`). A new disk must not pass for a stale replica.
    may_overrule = peer_hello is not None or state.record.tally or state.record.peer_stale
    may_begin = accept is Accept.FIRST or (accept is Accept.STALE and may_overrule)
    return None if may_begin else refusals.blank(state)


def _refusal_for_peers_files(state: MirrorState, request: Promote) -> FarmError | None:
    """Return an error if the promotion would discard unmirrored writes to the peer's replica; otherwise None.

    No arbiter knows of such writes.

    Also refuse a person's request if the peer is blank, but may have been the last primary: its files may be newer.
    farmd's own request for a module passes, because the peer's disk is usually empty.

    In two cases this function does not refuse, although programs may have written to the peer's replica:

    - farmd restarts a module by itself, and this node was the last primary. A stray write on the standby must not keep
      the module down.
    - This replica is stale. `refusals.denied` then gives the stronger reason: acknowledged writes would be lost.
    """
    if request.by_person and state.blank_peer_may_be_newer:
        return refusals.peer_may_have_served(state)
    if state.touched_peer is None or state.newer_peer is not None:
        return None
    is_restart = not request.by_person and state.served_last
    return None if is_restart else refusals.peer_touched(state)


def _refusal_by_own_register(state: MirrorState) -> FarmError | None:
    """Return an error if a promotion under the arbiter `operator` may lose data; otherwise None.

    Each node then has its own register, which does not show what the peer did. So this node judges by the peer's last
    `Hello`, and by what it knows of its own past.
    """
    record, peer_hello = state.record, state.peer_hello
    if (newer := state.newer_peer) is not None:
        return refusals.denied(state, Register(newer.generation, newer.node))
    peer_has_replica = peer_hello is not None and peer_hello.generation != BLANK
    if state.missed_no_writes or record.peer_stale or peer_has_replica:
        return None
    return refusals.peer_may_have_served(state)


# ---- resync, verify, giving up a replica ----


def _resync(state: MirrorState, request: ResyncRequest) -> None:
    """Carry out `request` for a resync that compares all files with the peer's.

    The request is refused unless this node is primary, and there is no split brain.
    """
    if state.phase is not MirrorPhase.PRIMARY:
        state.refuse(request, refusals.wrong_role("resync", str(state.phase), "Give the command to the primary."))
        return
    if state.split_brain:
        state.refuse(request, refusals.split(state, "resync"))
        return
    source.compare_everything(state, by_person=request.by_person)
    state.done(request)


def _verify(state: MirrorState, request: VerifyRequest) -> None:
    """Start a comparison of both replicas. Refuse unless this node is a primary whose peer is in sync."""
    if state.phase is MirrorPhase.PRIMARY and state.peer_sync is PeerSync.SYNCED and state.session is not None:
        state.out.append(Verify(state.session, request.repair))
        state.done(request)
        return
    if state.phase is MirrorPhase.PRIMARY:
        state.refuse(request, refusals.not_in_sync(state, "verify"))
    else:
        state.refuse(request, refusals.wrong_role("verify", str(state.phase), "Give the command to the primary."))


def _give_up(state: MirrorState, request: GiveUp) -> None:
    """Mark this replica as blank in the node's record, so that the peer may overwrite it. This ends a split brain.

    `request` is refused unless this node is WAITING. No file is deleted here.
    """
    if state.phase is not MirrorPhase.WAITING:
        follows = state.phase in {MirrorPhase.SECONDARY, MirrorPhase.TARGET}
        serves = (
            "This command would discard the replica that serves now. Only if you want that, demote this node first."
        )
        step = serves if state.phase is MirrorPhase.PRIMARY else "Try again in a few seconds."
        step = "It follows the primary already: nothing is to be done." if follows else step
        state.refuse(request, refusals.wrong_role("resync --give-up", str(state.phase), step))
        return
    state.persist(
        generation=BLANK,
        consistent=False,
        history=(),
        bases=frozenset(),
        claim=None,
        was_primary=False,
        gave_up_mixed=state.record.is_mixed,
    )
    state.split_brain = False
    state.done(request)
