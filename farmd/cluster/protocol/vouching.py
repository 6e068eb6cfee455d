# SPDX-License-Identifier: Apache-2.0
"""A node opens the group of a database only while its farmd *vouches* that no other node has taken the database over.

Views are on no disk. Without this rule: 1. A primary is cut off, and the other node takes over. 2. A voter restarts,
and forgets the view that says so. 3. It meets the old primary, whose old view gets a lease again. 4. The old database
answers with old data.

farmd vouches by asking for this node's weight in the group, and reads the mirror's register before that.
"""

from __future__ import annotations

from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.values.requests import Request, SetWeight
from farmd.model.runtime.events import EventType


def record_vouching(state: State, now_ns: int, request: Request) -> bool:
    """Record farmd's confirmation that no other node has taken a database over, and return whether that is new.

    The confirmation is a `request` that sets this node's weight above 0 in the database's group. Returns False for any
    other request, and while this node has no lease: another node may be taking over then.
    """
    if not isinstance(request, SetWeight) or request.node != state.me or not request.weight:
        return False
    if request.group is None or request.group not in state.settings.fenced or state.lease.deadline_ns <= now_ns:
        return False
    before = state.vouched
    state.vouched |= {state.settings.groups[request.group]}
    return state.vouched != before


def record_lease_renewal(state: State) -> None:
    """Record a renewal of the lease, and after a gap forget farmd's confirmations that this node runs its databases.

    They are kept if neither the view nor any peer's engine has changed since the last lease. Then a majority has had
    this view all the time, so no other view has started. That needs no farmd.
    """
    if not state.written_deadline_ns:
        changed_ns = max((state.adopted_ns, *(peer.met_ns for peer in state.peers.values())))
        if changed_ns > state.renewed_ns:
            state.vouched = frozenset()
    state.renewed_ns = state.lease.deadline_ns - state.view.lease_ns


def shares_to_open(state: State) -> tuple[int, ...]:
    """Return, by group, the bitmap of the buckets that this node may open in the adopted view.

    A database's bitmap is 0 until farmd has confirmed that no other node has taken it over. Emits an event that tells
    farmd of each such database.
    """
    shares = list(state.shares)
    for group, name in enumerate(state.settings.groups):
        if group in state.settings.fenced and name not in state.vouched and shares[group]:
            shares[group] = 0
            text = f"the clients of {name} wait until farmd is sure that no other node has taken it over"
            state.emit(EventType.SHARE_DOUBTED, text, group=group)
    return tuple(shares)
