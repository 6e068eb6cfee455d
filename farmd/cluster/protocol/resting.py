# SPDX-License-Identifier: Apache-2.0
"""A node is at *rest* while the passing of time gives it nothing to decide. Then a tick only repeats its heartbeat.

A whole tick has to find that first. The rest ends with any event but a `Repeat` of what a peer had said, and as soon as
a peer or an echo is late: long before that peer would be suspected. So a rest changes nothing of what a node does.
"""

from __future__ import annotations

from farmd.cluster.protocol.beating import hears_spared, send_again
from farmd.cluster.protocol.memory.pace import NodeRest
from farmd.cluster.protocol.memory.peers import Peer
from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.next_view import is_calm
from farmd.cluster.protocol.serving import echo
from farmd.cluster.protocol.settling import next_held_check_ns
from farmd.cluster.protocol.values.settings import FAR_NS
from farmd.model.cluster.view import NO_BALLOT


def find_rest(state: State, now_ns: int) -> NodeRest | None:
    """Return the heartbeat and peers that this node can repeat without a full tick; None if a decision may be near.

    Call this after a whole tick that has sent the regular heartbeat, and has left no request or election open.
    """
    pace, view = state.pace, state.view
    last_full = pace.last_full
    if (
        last_full is None
        or not pace.repeats
        or pace.astray
        or not _is_settled(state)
        or not _is_well_leased(state, now_ns)
    ):
        return None
    if (last_full.ballot, last_full.leased) != (view.ballot, state.opened):  # The tick has gone on after the heartbeat.
        return None
    heard = tuple(state.peers[entry.node] for entry in last_full.heard)
    named = {state.me, *(peer.id for peer in heard)}
    if not named >= view.members or not all(_is_steady(state, peer) for peer in heard):
        return None
    # The state that `status` shows of a silent peer changes for so long.
    if any(now_ns - peer.heard_ns <= 3 * state.promise_ns for node, peer in state.peers.items() if node not in named):
        return None
    if state.me in state.voters and not is_calm(state, now_ns):
        return None
    return NodeRest(last_full, heard, tuple(peer for peer in heard if peer.id not in pace.spared))


def rest_on(state: State, now_ns: int, rest: NodeRest) -> bool:
    """Repeat the heartbeat stored in `rest` and return True, if there is still nothing for this node to decide.

    Returns False, and sends nothing, if a full tick is needed: a peer or an echo is late, the lease runs low, or held
    buckets are due for a check.
    """
    if now_ns >= next_held_check_ns(state):
        return False
    late_ns, old_seq = now_ns - state.heartbeat_ns * 3 // 2, state.seq - 1
    for peer in rest.direct:
        if peer.mutual_ns < late_ns or peer.mine_seq < old_seq:
            return False
    if not _is_well_leased(state, now_ns) or (state.pace.spared and not hears_spared(state, now_ns)):
        return False
    send_again(state, now_ns, rest.heartbeat, rest.heard)
    echo(state, now_ns, state.me, state.seq, True)
    return True


def may_doze(state: State, next_beat_ns: int) -> bool:
    """Return whether routine heartbeats can wait for the next tick: no view is pending, and the lease lacks no echo.

    Without a loss, the heartbeat before the last one has been echoed when the last one is sent.
    """
    if state.view.ballot == NO_BALLOT:
        return True
    lacks_echo = state.lease.deadline_ns - state.view.lease_ns < next_beat_ns - state.heartbeat_ns * 5 // 2
    return state.started and state.clear and not (state.serves and (lacks_echo or not state.lease.proven))


def _is_well_leased(state: State, now_ns: int) -> bool:
    """Return whether this node's lease lasts for two more heartbeats. True for a witness, which needs none."""
    return state.lease.deadline_ns > now_ns + 2 * state.heartbeat_ns if state.opened else not state.is_node


def _is_settled(state: State) -> bool:
    """Return whether this node is in its normal state, with a started view and no change or timed work pending."""
    voter_set = state.view.voter_set
    is_changing = state.writing is not None or state.disk != voter_set or voter_set.lists != (state.settings.voters,)
    is_moving = min(state.replay_ns, state.fitness.next_ns(), state.pace.extra_ns) < FAR_NS
    is_special = state.leaving or state.unfit or state.alone or state.wants_vote or bool(state.vote_until_ns)
    return state.started and state.clear and not (is_changing or is_moving or is_special)


def _is_steady(state: State, peer: Peer) -> bool:
    """Return whether `peer` is in its normal state under this node's view: supported, serving or a witness, and fit."""
    last = peer.last
    if last is None or peer.mine is None or not last.ballot == peer.supported_ballot == state.view.ballot:
        return False
    has_its_part = (last.leased and peer.id in state.view.members) or peer.id in state.settings.witnesses
    return has_its_part and last.started and not (last.unfit or last.deaf or last.leaving or last.alone)
