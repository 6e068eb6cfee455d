# SPDX-License-Identifier: Apache-2.0
"""Rule 1: what a heartbeat says, in which form, and to whom.

A regular heartbeat that differs from the one before only in its numbers goes out as a `Repeat`, and is *routine*: the
receiver need not wake for it.

Two nodes that serve and do not vote *spare* each other: no lease or view needs their heartbeats. Both say `sparing`,
and each tells the other only its news, and a heartbeat now and then. That the other still lives they learn from the
voters. To the protocol a heartbeat that is not sent is a lost one, so none of this bears on safety.
"""

from __future__ import annotations

from dataclasses import replace

from farmd.cluster.protocol.memory.peers import Peer, boot_tag
from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.values.commands import Send
from farmd.cluster.protocol.values.messages import Heartbeat, Repeat
from farmd.cluster.protocol.values.settings import NEVER_NS
from farmd.model.cluster.nodes import NodeId

_NEWS_REPEATS = 3
"""How often a changed heartbeat is repeated to spared peers, because a datagram may be lost."""
_TURNS = 4
"""A peer is spared no more, and so looks silent, when it has missed so many of its turns to send here."""
_BROADCASTS = 64
"""Each broadcast frame reaches every node. So a node has at most this many astray peers, divided by all its peers."""


def send_now(state: State, now_ns: int, to: NodeId | None, *, is_for_voters: bool = False) -> None:
    """Send an unscheduled heartbeat to the node `to`, or to all if that is None.

    With `is_for_voters`, a node that does not vote sends it only to voters; the others get the next regular one.
    """
    _hear_by_voters(state, now_ns, _spared(state, now_ns))
    message, voters = _heartbeat(state, now_ns), state.voters
    without = frozenset(state.peers.keys() - voters if is_for_voters and state.me not in voters else ())
    state.out.append(Send(to, message, _update_astray(state, now_ns) if to is None else None, without))


def send_regular(state: State, now_ns: int, *, is_extra: bool = False) -> None:
    """Send the regular heartbeat, as a short `Repeat` if only its numbers have changed.

    `is_extra` marks an additional heartbeat that makes up for losses (see `hurrying`).
    """
    pace = state.pace
    pace.spared = _spared(state, now_ns)
    _hear_by_voters(state, now_ns, pace.spared)
    message, astray = _heartbeat(state, now_ns), _update_astray(state, now_ns)
    if pace.last_full is not None and _says_the_same(message, pace.last_full):
        _repeat(state, pace.last_full, tuple(echo.seq for echo in message.heard), is_extra=is_extra)
    else:
        pace.last_full, pace.repeats = message, 0
        is_routine = state.me not in state.voters and not message.starved
        state.out.append(Send(None, message, astray, is_routine=is_routine, is_extra=is_extra))


def send_again(state: State, now_ns: int, last_full: Heartbeat, heard: tuple[Peer, ...]) -> None:
    """Queue a `Repeat` of the heartbeat `last_full` with new sequence numbers: a fast path of `send_regular`.

    `heard` has the peers that `last_full` lists, in its order. The caller must know that nothing has changed, and that
    this node supports all of them.
    """
    _advance_seq(state, now_ns)
    _repeat(state, last_full, tuple([peer.supported_seq for peer in heard]))


def hears_spared(state: State, now_ns: int) -> bool:
    """Return whether every spared peer was heard lately, both by the voters and now and then directly.

    Two nodes that do not vote spare each other: they exchange only occasional heartbeats. First updates when each such
    peer was last heard, from the voters' heartbeats.
    """
    spared = state.pace.spared
    _hear_by_voters(state, now_ns, spared)
    heard_ns, direct_ns = now_ns - state.contact_ns, _turns_ago_ns(state, now_ns)
    peers = map(state.peers.__getitem__, spared)
    return all(peer.heard_ns >= heard_ns and peer.direct_ns >= direct_ns for peer in peers)


def overdue_ns(state: State) -> int:
    """Return the age in ns at which a heartbeat's echo is overdue. Without a loss, it takes at most two intervals.

    A lease of more than five heartbeats can wait longer. With a short heartbeat it has to: otherwise every timer that
    is late by a few milliseconds would begin a detour, and a node on a detour never rests.
    """
    beats_ns = state.heartbeat_ns * 5 // 2
    return max(beats_ns, min(state.view.lease_ns - beats_ns, state.contact_ns))


def _advance_seq(state: State, now_ns: int) -> None:
    """Take the next heartbeat sequence number, and record `now_ns` as its sending time.

    `now_ns` was read before the heartbeat is sent, so a lease may be counted from it.
    """
    state.seq += 1
    state.lease.record_sending(state.seq, now_ns)


def _heartbeat(state: State, now_ns: int) -> Heartbeat:
    """Build this node's next full heartbeat, which uses up a sequence number."""
    _advance_seq(state, now_ns)
    oldest = now_ns - state.contact_ns
    ballot = state.view.ballot
    heard = (peer.heard(ballot) for peer in state.peers.values() if peer.heard_ns >= oldest and not peer.left)
    return Heartbeat(
        boot=state.boot,
        seq=state.seq,
        ballot=ballot,
        started=state.started,
        clear=state.clear,
        proposes=state.proposes(now_ns),
        leased=state.opened and state.lease.deadline_ns > now_ns,
        holding=state.holding,
        alone=state.alone,
        leaving=state.leaving,
        unfit=state.unfit,
        deaf=state.deaf,
        writing=state.writing is not None,
        counted=state.counted,
        established=state.established,
        held=state.held,
        unavailable=state.fitness.unavailable,
        penalties=state.fitness.penalties,
        line=state.line,
        heard=tuple(echo for echo in heard if echo is not None),
        config_ids=state.offers(),
        reads_repeats=True,
        reads_gifts=True,
        sparing=_is_sparing(state, now_ns),
        starved=now_ns < state.pace.starved_until_ns,
    )


def _says_the_same(new: Heartbeat, old: Heartbeat) -> bool:
    """Return whether the heartbeats `new` and `old` differ only in their sequence numbers."""

    def heard_without_seqs(heartbeat: Heartbeat) -> list[tuple[NodeId, int, bool]]:
        return [(node, tag, supported) for node, tag, _, supported in heartbeat.heard]

    return heard_without_seqs(new) == heard_without_seqs(old) and replace(new, seq=old.seq, heard=old.heard) == old


def _repeat(state: State, last_full: Heartbeat, heard_seqs: tuple[int, ...], *, is_extra: bool = False) -> None:
    """Queue a short `Repeat` of the heartbeat `last_full`, with the sequence numbers `heard_seqs` of its heard peers.

    After a few repeats, only one at a time of the peers that need just occasional heartbeats gets it. `is_extra` marks
    an additional heartbeat that makes up for losses.
    """
    pace = state.pace
    pace.repeats += 1
    without = pace.spared if pace.repeats >= _NEWS_REPEATS else frozenset()
    if without:  # One of them by turns, so that none keeps old news, and a broken way between two nodes shows.
        without -= {sorted(without)[(pace.repeats + state.me) % len(without)]}
    repeat = Repeat(last_full, state.seq, heard_seqs)
    state.out.append(Send(None, repeat, pace.astray, without, is_routine=not last_full.starved, is_extra=is_extra))


# ---- sparing ----


def _is_sparing(state: State, now_ns: int) -> bool:
    """Return whether this node serves under a lease and does not vote, so that it may send such
    peers few heartbeats.
    """
    return state.opened and state.lease.deadline_ns > now_ns and state.me not in state.voters


def _turns_ago_ns(state: State, now_ns: int) -> int:
    """Return the time since which a non-voting peer must have been heard directly to keep getting few heartbeats."""
    return now_ns - _TURNS * len(state.peers) * state.heartbeat_ns


def _spared(state: State, now_ns: int) -> frozenset[NodeId]:
    """Return the peers that need only occasional heartbeats, because they and this node serve without voting."""
    if not _is_sparing(state, now_ns):
        return frozenset()
    ballot, direct_ns = state.view.ballot, _turns_ago_ns(state, now_ns)
    return frozenset(
        node
        for node, peer in state.peers.items()
        if peer.last is not None and peer.last.sparing and peer.last.ballot == ballot and peer.direct_ns >= direct_ns
    )


def _hear_by_voters(state: State, now_ns: int, spared: frozenset[NodeId]) -> None:
    """Count each non-voting peer in `spared` as heard if a voter reports a newer heartbeat of that peer.

    Such peers send this node only occasional heartbeats. Usually one voter names them all.
    """
    if not spared:
        return
    peers, unheard = state.peers, set(spared)
    voters = sorted((peers[node] for node in state.view.voter_set.voters), key=lambda voter: -voter.heard_ns)
    for voter in voters:
        if not unheard or voter.last is None or now_ns - voter.heard_ns > state.contact_ns:
            return
        seqs = voter.heard_seqs or [echo.seq for echo in voter.last.heard]
        for (node, tag, _, _), seq in zip(voter.last.heard, seqs, strict=True):
            if (
                node in unheard
                and seq > (peer := peers[node]).told_seq
                and peer.last
                and tag == boot_tag(peer.last.boot)
            ):
                peer.hear_of(voter.heard_ns, seq)
                unheard.remove(node)


# ---- broadcast frames ----


def _update_astray(state: State, now_ns: int) -> frozenset[NodeId]:
    """Choose, store and return the peers that get heartbeats in broadcast frames from now on.

    These are the peers that ordinary frames may not reach, up to a limit; those that were heard last come first.
    Such frames save leases, so two nodes that do not vote need none between them.
    """
    voters = state.voters
    peers = (peer for node, peer in state.peers.items() if state.me in voters or node in voters)
    astray = sorted((peer for peer in peers if _is_astray(state, now_ns, peer)), key=lambda peer: -peer.mutual_ns)
    state.pace.astray = frozenset(peer.id for peer in astray[: _BROADCASTS // max(1, len(state.peers))])
    return state.pace.astray


def _is_astray(state: State, now_ns: int, peer: Peer) -> bool:
    """Return whether `peer` needs broadcast frames, because ordinary frames may not reach it.

    A peer says for `contact_ns` after our last heartbeat that it hears us. Waiting that long could cost the lease. So
    we also check which heartbeat it names: without a loss, that one is at most two intervals old. Under another ballot
    the peer may name an old heartbeat although it gets the new ones (`Peer.heard`).
    """
    beat_ns = state.heartbeat_ns
    oldest_ns = overdue_ns(state)
    is_named = peer.mine is not None and peer.ballot == state.view.ballot
    sent_ns = state.lease.sent_ns(peer.mine_seq) if is_named else None
    has_lost_us = peer.mine is None and peer.mutual_ns != NEVER_NS
    misses_ours = has_lost_us or (sent_ns is not None and now_ns - sent_ns > oldest_ns)
    return peer.is_astray(now_ns, oldest_ns - beat_ns, state.born_ns, misses_ours=misses_ours)
