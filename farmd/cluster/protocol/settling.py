# SPDX-License-Identifier: Apache-2.0
"""How a move ends: the old owner lets go of `held` buckets, and the new owner of `fresh`.

A bucket is held until farmd finds no connection in it, which may take days. Only a drain has a deadline.
A bucket is fresh while a live peer may hold it. Heartbeats say only whether a node holds anything, so a holder repeats
its PROMISE now and then. Otherwise one long connection would keep all moved buckets fresh.
Under one ballot a node gains no bucket of another's share. So a PROMISE that is late or lost only delays the settling.
"""

from __future__ import annotations

from operator import and_, or_

from farmd.cluster.protocol.memory.peers import Peer
from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.serving import claims_of, write_bitmaps
from farmd.cluster.protocol.values.commands import Send
from farmd.cluster.protocol.values.messages import Promise
from farmd.cluster.protocol.values.settings import FAR_NS
from farmd.model.cluster.bitmaps import forget_held, settle

CLAIMS_EVERY_NS = 30_000_000_000


def drop_held(state: State, group: int, buckets: int) -> None:
    """Release the held `buckets` (a bitmap) of `group`, because no connection is left in them."""
    bitmaps = list(state.bitmaps)
    bitmaps[group] = forget_held(bitmaps[group], buckets)
    write_bitmaps(state, tuple(bitmaps))


def check_held(state: State, now_ns: int) -> None:
    """Give up the buckets that are held for old connections once a drain's deadline has passed.

    Otherwise tells the peers every `CLAIMS_EVERY_NS` in which buckets this node may still have connections.
    """
    if now_ns >= _deadline_ns(state):
        write_bitmaps(state, tuple(forget_held(bitmaps, bitmaps.held) for bitmaps in state.bitmaps))
    elif now_ns >= next_held_check_ns(state):
        state.claimed_ns = now_ns
        state.out.append(Send(None, Promise(state.view.ballot, state.voting, claims_of(state))))


def next_held_check_ns(state: State) -> int:
    """Return when `check_held` next has something to do; FAR_NS if no bucket is held."""
    if not state.holding:
        return FAR_NS
    return min(_deadline_ns(state), max(state.adopted_ns, state.claimed_ns) + CLAIMS_EVERY_NS)


def _deadline_ns(state: State) -> int:
    """Return when this node's drain must give up its held buckets; FAR_NS if it is not draining."""
    return state.draining_since_ns + state.settings.drain_deadline_ns if state.is_draining else FAR_NS


def record_claims(state: State, sender: Peer, promise: Promise) -> None:
    """Record in which buckets `sender` may still have connections, if its `promise` is for the adopted view."""
    if promise.ballot == state.view.ballot:
        state.claims[sender.id] = promise.claims


def check_settled(state: State, now_ns: int) -> None:
    """Clear the mark `fresh` of this node's buckets in which no live peer may have connections any more."""
    if not state.fresh:
        return
    claimed = (0,) * len(state.bitmaps)
    for peer in state.peers.values():
        if _may_hold(state, now_ns, peer):
            claims = state.claims.get(peer.id, ())
            if len(claims) != len(claimed):
                return
            claimed = tuple(map(or_, claimed, claims))
    state.contested = tuple(map(and_, state.contested, claimed))
    write_bitmaps(state, tuple(map(settle, state.bitmaps, claimed)))


def _may_hold(state: State, now_ns: int, peer: Peer) -> bool:
    """Return whether the live `peer` holds moved connections, or has not yet said so under this view.

    A member that only this node does not hear counts as alive. If no node hears it, the next view leaves it out.
    """
    is_lost = now_ns - peer.heard_ns > state.promise_ns and peer.id not in state.view.members
    if peer.last is None or peer.left or is_lost:
        return False
    return peer.last.holding or peer.ballot != state.view.ballot
