# SPDX-License-Identifier: Apache-2.0
"""Two nodes without a witness: a node that has lost its peer serves everything.

The node does so only while it has the tiebreaker's vote (`tiebreaker`), which only one node can have at a time. Profile
`available` only requires that the gateway answers. Both nodes reach the gateway when only the link between them is cut,
so `exclusive` is False then.
"""

from __future__ import annotations

from dataclasses import replace

from farmd.cluster.protocol.asking import Inbox
from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.news import emit_view
from farmd.cluster.protocol.next_view import recast
from farmd.cluster.protocol.serving import adopt, announce_vips, close, renew, write_routes
from farmd.cluster.protocol.values.commands import WantVote
from farmd.cluster.protocol.values.intent import ViewIntent
from farmd.cluster.protocol.values.messages import Propose
from farmd.cluster.protocol.values.settings import FAR_NS
from farmd.model.cluster.view import NO_BALLOT, Ballot, ConfigId, successor
from farmd.model.runtime.events import EventType

_SHUT_OUT_NS = 3_000_000_000
"""A node that serves alone keeps its vote if clients cannot reach it for less than this time."""
_AWAY_NS = 2_000_000_000
"""A node that has had no lease for this long was away: it has started, or its cable was out."""
_OLD_WORD_NS = 2_000_000_000
"""A node that has lost its peer waits this much longer for a new answer of the gateway. farmd asks, and may be away."""


def step(state: State, now_ns: int, inbox: Inbox) -> None:
    """Begin, continue or stop serving without the peer, by its silence and by the tiebreaker or gateway.

    A node that serves alone carries out the requests in `inbox`, and puts a new configuration in force, without its
    peer. Does nothing unless the configuration allows serving alone.
    """
    if not state.settings.may_be_alone or not state.is_node:
        return
    _want_vote(state, now_ns)
    if state.halted or state.decides_alone:  # A node that decides alone gets its views from `Election`.
        return
    allowed = _may_serve_alone(state, now_ns)
    if state.alone and not allowed:  # Also while it leaves: the other node may have the vote from now on.
        state.alone = False
        close(state)
        arbiter = "the tiebreaker" if state.settings.tiebreaker else "an answer from the gateway"
        state.emit(EventType.ALONE_ENDED, f"without {arbiter} this node serves nothing", exclusive=True)
        return
    if state.leaving:
        return
    if state.alone:
        if _is_peer_silent(state, now_ns):
            view_intent = inbox.view_intent(state, now_ns)
            if view_intent.differ(state.view) or _config_id(state) != state.view.config_id:
                _serve_all(state, now_ns, view_intent)
        return
    if allowed and now_ns >= lost_ns(state):
        _serve_all(state, now_ns, inbox.view_intent(state, now_ns))
        exclusive = state.settings.tiebreaker
        state.emit(EventType.ALONE_STARTED, "the other node is lost: this one serves everything", exclusive=exclusive)


def next_ns(state: State) -> int:
    """Return when `step` may next have to begin serving alone, if the peer stays silent; FAR_NS if never."""
    return lost_ns(state) if (state.gateway or state.vote_until_ns) and not state.leaving else FAR_NS


def record_gateway_answer(state: State, now_ns: int, reachable: bool, asked_ns: int, *, is_flooded: bool) -> None:
    """Record whether the gateway has answered (`reachable`) the probe that was sent at `asked_ns`.

    `is_flooded` says that forged datagrams make this node deaf to a peer that it has not heard lately. If this node has
    also been without a lease for a while, the gateway is recorded as unreachable: the peer's silence then proves
    nothing, and this node must not begin to serve alone.
    """
    if state.lease.deadline_ns > now_ns:
        state.seen_leased_ns = now_ns
    reachable = reachable and not (is_flooded and now_ns - state.seen_leased_ns > _AWAY_NS)
    if reachable and not state.gateway:
        state.gateway_since_ns = now_ns
    state.gateway, state.gateway_asked_ns = reachable, asked_ns


def _may_serve_alone(state: State, now_ns: int) -> bool:
    """Return whether this node may serve alone: it has the tiebreaker's vote or, without one, the gateway answers.

    Clears a vote that has expired.
    """
    if not state.settings.tiebreaker:
        return state.gateway
    if state.vote_until_ns <= now_ns:
        state.vote_until_ns = 0
    return state.vote_until_ns > 0


def _want_vote(state: State, now_ns: int) -> None:
    """Decide whether this node wants the tiebreaker's vote, and emit `WantVote` when that changes.

    The vote is asked for as soon as the peer falls silent, so that the store answers while promises run out.
    """
    # A node that cannot serve everything lets its peer ask first: the peer has the clients, and perhaps the data.
    patience_ns = state.contact_ns if state.fitness.unavailable else 0
    silent = _is_peer_silent(state, now_ns - patience_ns)
    # Our lease may still rest on the vote.
    rests = state.wants_vote and not state.lease.proven and state.lease.deadline_ns > now_ns
    # Clients cannot reach a node without its cable, so the vote is for the peer.
    keeps = state.alone and not (state.unfit and now_ns - state.unfit_since_ns > _SHUT_OUT_NS)
    is_due = keeps or rests or (silent and not _is_out(state) and not state.unfit)
    wanted = state.settings.tiebreaker and is_due and not state.leaving and not state.decides_alone
    if wanted != state.wants_vote:
        state.wants_vote = wanted
        state.out.append(WantVote(wanted))


def _is_peer_silent(state: State, now_ns: int) -> bool:
    """Return whether no peer is heard, although this engine has run long enough to hear one."""
    return now_ns - state.born_ns > state.contact_ns and not any(state.alive(now_ns, node) for node in state.peers)


def _is_out(state: State) -> bool:
    """Return whether the peer may go on without this node, which was removed or has not fully joined yet."""
    if state.view.ballot > NO_BALLOT and not state.has_config:
        return True
    if state.disk is None:  # The tiebreaker is safe only if the peer knows that it has to ask the store, too.
        return state.settings.tiebreaker
    return state.disk.since > NO_BALLOT and not state.disk.needs(state.me)


def _config_id(state: State) -> ConfigId:
    """Return the id of the configuration to use when serving alone.

    That is the newest farm.toml if it is ready and allows serving alone in the same way, else the view's.

    Another store is another way: the peer still asks the old store, and would get its vote.
    """
    newest, in_force = state.configs.get(state.newest), state.settings
    if (
        newest is None
        or not newest.may_be_alone
        or (newest.tiebreaker, newest.store) != (in_force.tiebreaker, in_force.store)
    ):
        return state.view.config_id
    return state.newest if state.ready(state.newest) else state.view.config_id


def lost_ns(state: State) -> int:
    """Return when the peer counts as lost: neither node's lease rests on the other's promise any more.

    Returns FAR_NS if this node cannot begin to serve alone.
    """
    settings = state.settings
    if not settings.may_be_alone or state.alone or not state.is_node or state.decides_alone or _is_out(state):
        return FAR_NS
    lost = max(state.silent_until_ns, state.lease.deadline_ns)
    if not settings.tiebreaker:
        # When our own link comes back, the gateway may answer before the peer is heard: silence counts only from then.
        lost = max(lost, state.gateway_since_ns + settings.timing.promise_ns)
    for node, peer in state.peers.items():
        if peer.left:
            continue
        lost = max(lost, state.promises.until(node), peer.mutual_ns + settings.timing.promise_ns)
        if not settings.tiebreaker and state.gateway_asked_ns < peer.mutual_ns + settings.timing.promise_ns // 2:
            # Otherwise: 1. Our own cable is cut, and we make a view by the gateway's answer from before the cut.
            # 2. The cable is back, and that view takes all clients from the peer, which has served them.
            lost = max(lost, peer.mutual_ns + settings.timing.promise_ns + _OLD_WORD_NS)
        if peer.last is not None and peer.last.alone:
            lost = max(lost, peer.heard_ns + settings.timing.promise_ns)
    return lost


def _serve_all(state: State, now_ns: int, view_intent: ViewIntent) -> None:
    """Make and start a view with this node as its only member, so that it serves all buckets.

    The view takes its weights, drains and departures from `view_intent`. Also announces the VIPs and renews the lease.
    """
    ballot = Ballot(max(state.top_counter, state.view.ballot.counter) + 1, state.me, state.boot)
    members = frozenset({state.me})
    config_id = _config_id(state)
    is_known = config_id in state.configs
    before = (
        recast(state, config_id, view_intent.weights) if is_known else replace(state.view, weights=view_intent.weights)
    )
    view = successor(replace(before, departures=view_intent.departures), ballot, members, drained=view_intent.drained)
    state.alone = False  # Otherwise `adopt` would report that serving alone has ended.
    adopt(state, now_ns, Propose(view, True, view_intent.answered))
    state.alone = True
    state.started, state.started_ns = True, now_ns
    write_routes(state, ())
    announce_vips(state)
    emit_view(state, now_ns)
    extend_lease(state, now_ns)


def extend_lease(state: State, now_ns: int) -> None:
    """Renew the lease if this node serves alone and still may; otherwise do nothing.

    Such a lease rests on no promise, and ends no later than the tiebreaker's vote.
    """
    if state.alone and _may_serve_alone(state, now_ns):
        until_ns = now_ns + state.settings.timing.lease_ns
        state.lease.self_made(min(until_ns, state.vote_until_ns) if state.settings.tiebreaker else until_ns)
        renew(state, now_ns)
