# SPDX-License-Identifier: Apache-2.0
"""A primary resigns in the planned way: the requests `demote`, `swap` and `stop`.

The primary first stops serving applications. Then it makes its replica durable, and the peer's replica if that is in
sync. Then it resigns. If the peer is lost during a swap, the request is refused, and nobody is primary afterwards. A
`stop` does not resign if I/O is suspended, or if the node is resigning already. The primary then steps down.

A primary whose disk hangs cannot sync it, but the disk may answer again. So the agent refuses `demote`, `swap` and
`stop` without `force`. Two kinds of requests get past that check: a request given before the agent noticed the hang,
and the `Stop` that the agent gives itself on a signal. Such a request waits in `resign_request` until the disk answers.
The primary steps down instead of waiting if a request has `force`, or once the hang has lasted for
`MirrorConfig.handover_s`.

Unlike a primary that resigns, a primary that *steps down* (`claims.step_down`) stops serving at once, and syncs no
disk. The replicas are then as after a crash.
"""

from __future__ import annotations

from farmd.mirror.protocol import claims, refusals
from farmd.mirror.protocol.acks import AckGate
from farmd.mirror.protocol.commands import Checkpoint, Disconnect, StopAgent, StopReceiving, StopServing
from farmd.mirror.protocol.events import DiskHangs
from farmd.mirror.protocol.messages import Hello, Resigned
from farmd.mirror.protocol.requests import Demote, Stop
from farmd.mirror.protocol.state import FAR_NS, MirrorPhase, MirrorState, PeerSync
from farmd.model.runtime.events import MirrorEventType


def on_request(state: MirrorState, now_ns: int, request: Demote | Stop) -> None:
    """Begin to carry out `request` to demote, switch over or stop, or refuse it.

    While the disk hangs, a request with `force` replaces an earlier one that still waits, and the primary steps down at
    once.
    """
    if request.force and state.disk_hangs and (waiting := state.resign_request) is not None and waiting is not request:
        doing = "stepping down without waiting for its disk: a later command had --force"
        state.refuse(waiting, refusals.wrong_role("the earlier command", doing, "See `status` on this node."))
        state.resign_request = request
        _step_down_for_hanging_disk(state, now_ns)
    elif isinstance(request, Stop):
        _stop(state, now_ns, request)
    else:
        _demote(state, now_ns, request)


def _demote(state: MirrorState, now_ns: int, request: Demote) -> None:
    """Begin to resign for a demotion or switchover, or refuse `request` if this node's state forbids it."""
    verb = "swap" if request.handover else "demote"
    if state.resign_request is not None and state.resign_request is not request:
        state.refuse(
            request, refusals.wrong_role(verb, "resigning already", "Wait until this node is no longer primary.")
        )
    elif state.phase is MirrorPhase.CLAIMING:
        step = "To take the promotion back, stop and start the mirror here."
        state.refuse(request, refusals.wrong_role(verb, "waiting for the tiebreaker to let it become primary", step))
    elif state.phase is not MirrorPhase.PRIMARY:
        state.refuse(request, refusals.wrong_role(verb, str(state.phase), "Give the command to the primary."))
    elif state.io_suspended or state.record.claim is not None:
        cause = "waiting for the tiebreaker's answer"
        state.refuse(request, refusals.wrong_role(verb, cause, "Bring the tiebreaker back, or use `stop`."))
    elif request.handover and state.peer_sync is not PeerSync.SYNCED:
        state.refuse(request, refusals.not_in_sync(state, verb))
    else:
        _resign(state, now_ns, request)


def _stop(state: MirrorState, now_ns: int, request: Stop) -> None:
    """Stop this node: a primary first resigns or steps down, and a waiting demotion is refused."""
    if isinstance(waiting := state.resign_request, Demote):
        verb = "swap" if waiting.handover else "demote"
        state.refuse(waiting, refusals.wrong_role(verb, "being stopped", f"See `status` on {state.peer_name}."))
    if state.phase is MirrorPhase.PRIMARY and not state.io_suspended:
        _resign(state, now_ns, request)
        return
    if state.is_primary:
        claims.step_down(state, "it is stopped")
    elif state.session is not None:  # Disconnect first, so that the primary does not wait for this node's last sync.
        state.out.append(Disconnect(state.session, "this node stops"))
        state.session = None
    state.out.append(StopReceiving())
    _halt(state, request)


def _halt(state: MirrorState, request: Stop) -> None:
    """Enter the phase STOPPED, confirm `request`, and command the agent to end."""
    state.phase = MirrorPhase.STOPPED
    state.claim_at_ns = state.peer_due_ns = state.step_down_at_ns = FAR_NS
    state.done(request)
    state.publish(MirrorEventType.STOPPED, "this node is stopped")
    state.out.append(StopAgent())


def _resign(state: MirrorState, now_ns: int, request: Demote | Stop) -> None:
    """Stop serving applications in order to carry out `request`, or keep it in `resign_request` until that is safe.

    While the peer's confirmation of a resync or the arbiter's answer is outstanding, the request waits for up to
    `answer_ns`. Without that wait: 1. the primary resigns; 2. the peer has all data, but has not recorded the current
    generation, and cannot be promoted.

    While the disk hangs, the request waits longer than `answer_ns`; with `force` the primary steps down at once.
    """
    if state.resign_request is not request:
        state.resign_request, state.resign_at_ns = request, now_ns + state.settings.answer_ns
    waits = state.peer_sync is PeerSync.CONFIRMING or state.record.claim is not None
    if state.disk_hangs and request.force:
        _step_down_for_hanging_disk(state, now_ns)
    elif not state.disk_hangs and (not waits or now_ns >= state.resign_at_ns):
        state.phase = MirrorPhase.RESIGNING
        state.out.append(StopServing(when_idle=True))


def on_disk_hangs(state: MirrorState, now_ns: int, event: DiskHangs) -> None:
    """Report that the disk hangs, or that it answers again. If the hang lasts, hand over to a peer in sync.

    Without such a peer the node stays primary, because only its replica may have the newest data. If a request to
    resign waits, the node steps down with or without such a peer.
    """
    hung, state.disk_hangs = state.disk_hangs, bool(event.cause)
    if state.disk_hangs and not hung:
        state.publish(MirrorEventType.DISK_HANGS, event.cause)
    elif hung and not state.disk_hangs:
        state.publish(MirrorEventType.DISK_ANSWERS, "this node's disk answers again")
    if state.resign_request is None:
        is_due = event.is_overdue and state.can_peer_take_over and state.record.claim is None
    else:
        is_due = event.is_overdue or state.resign_request.force
    if state.disk_hangs and is_due:
        _step_down_for_hanging_disk(state, now_ns)


def _step_down_for_hanging_disk(state: MirrorState, now_ns: int) -> None:
    """Stop being primary without touching the hanging disk, and answer any request to resign that waits.

    A peer in sync is notified, and told to take over unless the request was a plain demotion or a stop. The node's
    record stays as it is: it may be on the disk that hangs.
    """
    request, state.resign_request = state.resign_request, None
    wants_handover = request is None or (isinstance(request, Demote) and request.handover)
    is_synced = state.peer_sync is PeerSync.SYNCED
    why = "its disk hung" + f", so {state.peer_name} was told to take over" * (is_synced and wants_handover)
    claims.step_down(state, why, Resigned(state.record.generation, wants_handover) if is_synced else None)
    if is_synced and wants_handover:
        _await_takeover(state, now_ns)
    _answer(state, request, has_notified_peer=is_synced)


def resign_if_due(state: MirrorState, now_ns: int) -> None:
    """Retry a request to resign that waits for the peer, the arbiter or the disk. Called after each event and tick."""
    if state.resign_request is not None and state.phase is not MirrorPhase.RESIGNING:
        on_request(state, now_ns, state.resign_request)


def on_serving_ended(state: MirrorState) -> None:
    """Sync this replica, and the peer's if it is in sync, once a resigning primary has stopped serving."""
    if state.phase is MirrorPhase.RESIGNING:
        _make_durable(state)


def _make_durable(state: MirrorState) -> None:
    """Command a checkpoint of both disks if the peer is in sync, or else a flush of this disk alone."""
    if state.peer_sync is PeerSync.SYNCED and state.session is not None:
        state.out.append(Checkpoint(state.session))
    else:
        state.flush()


def on_checkpoint_ended(state: MirrorState, now_ns: int) -> None:
    """Finish resigning now that both replicas are equal and durable, and hand over if that was requested."""
    if (
        state.phase is not MirrorPhase.RESIGNING
        or state.peer_sync is not PeerSync.SYNCED
        or state.resign_request is None
    ):
        return
    handover = isinstance(state.resign_request, Demote) and state.resign_request.handover
    generation = state.record.generation
    _finish_resigning(state, Resigned(generation, handover))
    if handover:
        _await_takeover(state, now_ns)


def _await_takeover(state: MirrorState, now_ns: int) -> None:
    """Refuse a promotion of this node until the peer has answered the handover.

    Otherwise both nodes could become primary with the arbiter `operator`, where each node has its own register.
    """
    if state.session is not None:
        state.handed_over = True
        state.peer_due_ns = now_ns + state.settings.answer_ns


def on_hello(state: MirrorState, hello: Hello) -> None:
    """Allow this node's promotion again after a handover, if the peer's `hello` shows how the handover has ended.

    It has ended if the peer is primary, or has stopped asking the arbiter.
    """
    gave_up = state.peer_hello is not None and state.peer_hello.claiming and not hello.claiming
    if hello.primary or gave_up:
        state.handed_over = False


def on_flushed(state: MirrorState) -> None:
    """Finish resigning without the peer, now that this replica is durable. Does nothing unless this node resigns.

    If the peer has got in sync meanwhile, first flush both replicas instead.

    If the primary had gone on alone, only this node may be promoted next. If the primary lost a peer in sync while it
    resigned, either node may be promoted.
    """
    if state.phase is not MirrorPhase.RESIGNING or state.resign_request is None:
        return
    if state.peer_sync is PeerSync.SYNCED:
        # The peer has got in sync meanwhile: make both replicas durable first.
        _make_durable(state)
    else:
        _finish_resigning(state, None)


def on_lost(state: MirrorState) -> None:
    """Handle the loss of the peer while resigning: let suspended I/O fail, and flush this replica alone."""
    state.peer_sync = PeerSync.NONE
    if state.gate is AckGate.PEER:
        state.set_gate(AckGate.CLOSED)
    state.out.append(StopServing(when_idle=False))
    state.flush()


def _finish_resigning(state: MirrorState, message: Resigned | None) -> None:
    """Give up the primary role, send the peer `message` (None: disconnect instead), and answer the request."""
    request, state.resign_request = state.resign_request, None
    state.persist(was_primary=False)
    if message is not None:
        # Send the message first: closing the gate ends the stream, and may take long. Otherwise: 1. the peer sees the
        # stream end, and disconnects after `peer_timeout_s`; 2. it never gets this message, and nobody takes over.
        state.send(message)
    state.set_gate(AckGate.CLOSED)
    if message is None and state.session is not None:
        state.out.append(Disconnect(state.session, "this node stopped being primary before the resync was done"))
    state.phase, state.peer_sync = MirrorPhase.WAITING, PeerSync.NONE
    state.publish(MirrorEventType.RESIGNED, "this node has stopped being primary in the planned way")
    _answer(state, request, has_notified_peer=message is not None)


def _answer(state: MirrorState, request: Demote | Stop | None, *, has_notified_peer: bool) -> None:
    """Answer the `request` that made this node resign, if there is one. A `Stop` also ends the agent.

    A switchover is refused unless `has_notified_peer` says that the peer was told to take over.
    """
    if isinstance(request, Stop):
        _halt(state, request)
    elif isinstance(request, Demote) and request.handover and not has_notified_peer:
        state.refuse(request, refusals.not_handed_over(state))
    elif request is not None:
        state.done(request)
