# SPDX-License-Identifier: Apache-2.0
"""Extra heartbeats, so that leases outlast a link that loses most packets.

A node is *starved* while its lease runs low, or it loses many heartbeats of a peer, and for one lease after that. It
says so in its heartbeats. Then it and its peers send extra ones between the regular ones. They are spread out, because
a full queue drops a burst as a whole. They are heartbeats like any other, so none of this bears on safety.

A peer that is silent starves nobody, as long as a quorum is left. An engine that is short of processor time takes
no part: more heartbeats would make it later still.
"""

from __future__ import annotations

from farmd.cluster.protocol.beating import overdue_ns
from farmd.cluster.protocol.memory.peers import Peer
from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.values.settings import FAR_NS, NEVER_NS

_HEAVY_LOSS = 0.25
_BEATS_PER_LEASE = 100
"""Two fifths of the lease are left at the start: enough for a round trip if three of four datagrams are lost."""
_LEAST_PAUSE_NS = 5_000_000
_PAUSE_PER_PEER_NS = 1_000_000
"""These two bound the processor time, also in a large cluster."""


def hurry_if_starved(state: State, now_ns: int, peer: Peer) -> None:
    """Start sending extra heartbeats if many heartbeats of `peer` are lost, or if `peer` asks for extra ones.

    Does nothing while this engine is short of processor time.
    """
    pace = state.pace
    if pace.is_overloaded:
        return
    if peer.loss >= _HEAVY_LOSS:
        pace.starved_until_ns = now_ns + state.view.lease_ns
    elif peer.last is None or not peer.last.starved:
        return
    pace.rest = None
    if pace.extra_ns == FAR_NS:
        pace.extra_ns = now_ns


def plan_extra_beat(state: State, now_ns: int) -> None:
    """Schedule the next extra heartbeat if this node's lease runs low or heartbeats get lost; else cancel it.

    A peer that reports the same counts, too. An engine that is short of processor time sends none. Call this before
    each regular or extra heartbeat.
    """
    pace, lease_ns = state.pace, state.view.lease_ns
    if pace.is_overloaded:
        pace.starved_until_ns, pace.extra_ns = NEVER_NS, FAR_NS
        return
    renewed_ns = state.lease.deadline_ns - lease_ns
    if state.opened and not state.alone and now_ns - renewed_ns > overdue_ns(state):
        pace.starved_until_ns = now_ns + lease_ns
    pace.extra_ns = FAR_NS
    if now_ns < pace.starved_until_ns or _hears_starved_peer(state, now_ns):
        pause_ns = max(lease_ns // _BEATS_PER_LEASE, _LEAST_PAUSE_NS, _PAUSE_PER_PEER_NS * len(state.peers))
        pace.extra_ns = now_ns + pause_ns


def _hears_starved_peer(state: State, now_ns: int) -> bool:
    """Return whether a peer that this node hears is asking for extra heartbeats."""
    return any(peer.last and peer.last.starved and state.hears(now_ns, node) for node, peer in state.peers.items())
