# SPDX-License-Identifier: Apache-2.0
"""Builds a node's status: its own state, and that of the other members as it sees them."""

from __future__ import annotations

from farmd.cluster.protocol.memory.peers import Peer
from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.values.commands import NodeStatus, PeerStatus, Phase, VoterSetStatus
from farmd.cluster.protocol.values.settings import NEVER_NS
from farmd.model.cluster.nodes import MemberState, NodeId
from farmd.model.cluster.view import NO_VOTER_SET

_SETTLED = (MemberState.UP, MemberState.DRAINING, MemberState.DRAINED)
_WRITE_NS = 5_000_000_000
"""A node may take so long for a voter set, because its farmd starts again before it writes one."""


class MemberStates:
    """The state of every member and since when it lasts."""

    def __init__(self) -> None:
        self._since: dict[NodeId, tuple[MemberState, int]] = {}
        self._differs_since_ns: int | None = None
        self._writing_since_ns: dict[NodeId, int] = {}
        self._voter_set = NO_VOTER_SET

    def update_states(self, state: State, now_ns: int) -> None:
        """Recompute the state of every member and of the voter set, and record when each has changed."""
        if state.view.voter_set.lists == (state.settings.voters,):
            self._differs_since_ns = None
        elif self._differs_since_ns is None:
            self._differs_since_ns = now_ns
        # A write of the next voter set may follow without a gap that heartbeats show.
        if state.view.voter_set != self._voter_set:
            self._voter_set, self._writing_since_ns = state.view.voter_set, {}
        self._writing_since_ns = {node: self._writing_since_ns.get(node, now_ns) for node in _writing(state, now_ns)}
        is_between_views = not state.started and state.lease.deadline_ns > now_ns
        for node in sorted(state.settings.everyone):
            was = self._since.get(node, (None, 0))[0]
            current = _member_state(state, now_ns, node)
            # A member that stays in the next view does not join anew.
            stays = is_between_views and node in state.view.members and was in _SETTLED
            if was is not current and not (stays and current in (MemberState.UP, MemberState.JOINING)):
                self._since[node] = (current, now_ns)

    def status(self, state: State, now_ns: int, *, is_asking: bool) -> NodeStatus:
        """Update the members' states, and return an immutable snapshot of this node and of all members as it sees them.

        `is_asking` says whether a request of this node is still pending, and is copied into the snapshot.
        """
        self.update_states(state, now_ns)
        late = frozenset(node for node, since_ns in self._writing_since_ns.items() if now_ns - since_ns >= _WRITE_NS)
        return NodeStatus(
            view=state.view,
            started=state.started,
            started_ns=state.started_ns,
            phase=_phase(state, now_ns),
            deadline_ns=state.lease.deadline_ns,
            exclusive=not state.alone or state.settings.tiebreaker,
            bitmaps=state.bitmaps,
            peers=tuple(self._peer(state, now_ns, node) for node in sorted(state.settings.everyone)),
            founded=state.disk is not None,
            voters=VoterSetStatus(state.view.voter_set, self._differs_since_ns, late),
            is_asking=is_asking,
            losses=_losses(state, now_ns),
        )

    def _peer(self, state: State, now_ns: int, node: NodeId) -> PeerStatus:
        kind, since_ns = self._since[node]
        if node == state.me:
            leased = state.opened and state.lease.deadline_ns > now_ns
            own_details = (state.established, state.held, state.offers(), state.fitness.unavailable)
            return PeerStatus(node, kind, since_ns, None, state.boot, state.view.ballot, leased, *own_details)
        peer = state.peers[node]
        last = peer.last
        return PeerStatus(
            node=node,
            state=kind,
            since_ns=since_ns,
            last_heard_ns=None if peer.heard_ns == NEVER_NS else peer.heard_ns,
            boot=peer.boot,
            ballot=peer.ballot,
            leased=last is not None and last.leased,
            established=last.established if last else 0,
            held=last.held if last else 0,
            config_ids=last.config_ids if last else (),
            unavailable=last.unavailable if last else b"",
        )


def _losses(state: State, now_ns: int) -> tuple[float, ...]:
    """Return the heartbeat loss rate of each peer that is heard and sends every heartbeat to this node."""
    heard = (peer for peer in state.peers.values() if _present(state, now_ns, peer))
    return tuple(round(peer.loss, 2) for peer in heard if peer.id not in state.pace.spared)


def _writing(state: State, now_ns: int) -> frozenset[NodeId]:
    """Return the nodes, this one included, that are waiting for their disk to take a voter set."""
    heard = (peer for peer in state.peers.values() if _present(state, now_ns, peer))
    peers = frozenset(peer.id for peer in heard if peer.last is not None and peer.last.writing)
    return peers if state.writing is None else peers | {state.me}


def _phase(state: State, now_ns: int) -> Phase:
    """Return this node's phase: serving, waiting, joining, leaving or closed."""
    if state.halted:
        return Phase.CLOSED
    if state.leaving:
        return Phase.LEAVING
    if state.serves and state.started:
        return Phase.SERVING if state.lease.deadline_ns > now_ns or not state.is_node else Phase.WAITING
    if state.is_node and state.started:
        return Phase.JOINING
    return Phase.SERVING if state.started else Phase.WAITING


def _member_state(state: State, now_ns: int, node: NodeId) -> MemberState:
    peer = state.peers.get(node)
    if peer is not None and not _present(state, now_ns, peer):
        if peer.left:
            return MemberState.LEFT
        is_early = now_ns - state.adopted_ns <= state.promise_ns  # A healthy peer's first heartbeat may be on its way.
        if peer.heard_ns == NEVER_NS and (is_early or node not in state.view.members):
            return MemberState.UNSEEN
        if _is_kept(state, now_ns, peer):
            return MemberState.UNHEARD
        failed = peer.failed or node in state.view.members or node in state.settings.witnesses
        return MemberState.FAILED if failed else MemberState.UNSEEN
    if node in state.settings.witnesses:
        return MemberState.UP
    if state.unfit if peer is None else peer.last is not None and peer.last.unfit:
        return MemberState.UNFIT
    if node not in state.view.members or not state.started or state.waits_outside(now_ns):
        # The peer serves: this node is the one that joins.
        serves = peer is not None and peer.last is not None and peer.last.leased
        return MemberState.UP if serves else MemberState.JOINING
    if node not in state.view.drained:
        return MemberState.UP
    counts = state if peer is None else peer.last
    drained = counts is not None and counts.counted and not counts.established
    return MemberState.DRAINED if drained else MemberState.DRAINING


def _present(state: State, now_ns: int, peer: Peer) -> bool:
    """Return whether `peer` has not left, and was heard within a promise's length. A shorter silence is no failure."""
    return not peer.left and now_ns - peer.heard_ns <= state.promise_ns


def _is_kept(state: State, now_ns: int, peer: Peer) -> bool:
    """Return whether the long-silent `peer` is still a member of a working view, so that a majority must hear it."""
    leased = state.opened and state.lease.deadline_ns > now_ns
    return leased and peer.id in state.view.members and now_ns - peer.heard_ns > 3 * state.promise_ns
