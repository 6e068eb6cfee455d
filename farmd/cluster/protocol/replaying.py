# SPDX-License-Identifier: Apache-2.0
"""The new owner of a bucket answers the SYNs that clients sent while the bucket had no owner.

Every filter keeps the SYNs of other nodes' buckets and marks those that a node answered. When our share opens, the
unanswered SYNs are given to our stack:

- *At once*, if nobody else can have answered: the old owner is lost, its clients could not reach it, its application
  is gone, or it was this node.
- *Later*, if the old owner lives: it may have answered just before it let go, and the client's next segment, which
  would show that, is on its way. The SYNs that came after the old owner let go are replayed first. Older SYNs wait
  until distant clients have had time to send their next segment, too.

A second answer can make a client behind a stateful firewall hang. So an old owner that still serves its connections
also names the SYNs that it has answered, and the filters leave those alone. That message may be lost or incomplete.
"""

from __future__ import annotations

from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.values.commands import ReplaySyns, TellHalfOpen
from farmd.cluster.protocol.values.settings import FAR_NS
from farmd.model.cluster.bitmaps import Bitmaps
from farmd.model.cluster.buckets import bitmap_from_bits
from farmd.model.cluster.unavailability import Unavailability

LOOK_BACK_NS = 4_000_000_000
"""Clients send a SYN again 1, 3 and 7 s after the first, so every waiting client has sent one within this time."""
ROUND_TRIP_NS = 150_000_000
"""By then most answered clients have sent their next segment. An unanswered client waits this long, not a second."""
LONG_TRIP_NS = 1_000_000_000
"""By then all answered clients have sent their next segment."""
SPREAD_NS = 20_000_000
"""The old owner lets go at most so long before this node adopts the view."""


def tell_half_open(state: State, before: tuple[Bitmaps, ...]) -> None:
    """Queue the command to tell peers this node's half-open connections in the buckets that it has just released.

    `before` are the bitmaps before the release. Nothing is told where this node cannot serve, since those clients must
    move.
    """
    causes = dict(enumerate(state.fitness.unavailable))
    groups = set()
    for group, (old, new) in enumerate(zip(before, state.bitmaps, strict=False)):
        if old.own & new.held and causes.get(group) != Unavailability.NO_LISTENER:
            groups.add(group)
    if groups and not state.unfit:
        state.out.append(TellHalfOpen(frozenset(groups)))


def replay(state: State, now_ns: int, before: tuple[int, ...]) -> None:
    """Replay the unanswered SYNs of the buckets that this node has just opened.

    `before` has, by group, the buckets that were open here already.
    """
    _replay_moved(
        state, now_ns, tuple(new.own ^ (new.own & old) for new, old in zip(state.bitmaps, before, strict=True))
    )


def replay_elsewhere(state: State, now_ns: int) -> None:
    """Replay the SYNs of buckets that a new view gave to other nodes, so that the filter forwards them there.

    Only with delivery `directed`, where no other node has seen those SYNs.
    """
    if state.settings.directed and state.is_node and state.replaced is not None:
        if state.replaced.config_id != state.view.config_id or not state.has_config:
            return  # Buckets mean other clients now.
        moved = []
        for old, new in zip(state.replaced.owners, state.view.owners, strict=False):
            own_share = state.bitmap_of(new, state.me)
            moved.append(bitmap_from_bits(was != now for was, now in zip(old, new, strict=True)) & ~own_share)
        _replay_moved(state, now_ns, tuple(moved))


def _replay_moved(state: State, now_ns: int, moved: tuple[int, ...]) -> None:
    """Queue the replay of the unanswered SYNs in `moved`, which has a bitmap of buckets for each group.

    They are replayed now if the old owner cannot have answered them, and put off for `replay_later` if it may have.
    """
    replaced, unavailable = state.replaced, state.view.unavailable
    unfit = state.unfit_nodes()
    free, later = [], []
    for group, (gained, contested) in enumerate(zip(moved, state.contested, strict=True)):
        wait = gained & contested
        if replaced is not None and wait and replaced.config_id == state.view.config_id:
            for node in unfit | unavailable[group] if unavailable else unfit:
                wait ^= wait & replaced.share(group, node, state.bitmap_of)
        free.append(gained ^ wait)
        later.append(wait)
    if any(free):
        state.out.append(ReplaySyns(tuple(free), _since_ns(state, now_ns)))
    if any(later):
        state.unanswered = tuple(old | new for old, new in zip(state.unanswered, later, strict=True))
        state.replay_ns = now_ns + ROUND_TRIP_NS
        state.gap_ns = 0 if state.misses_somebody else state.gap_ns or state.adopted_ns - SPREAD_NS


def replay_later(state: State, now_ns: int) -> None:
    """Replay the SYNs that `replay` has put off, once their time has come.

    The filter leaves out buckets that have moved on since.
    """
    if now_ns < state.replay_ns:
        return
    state.out.append(ReplaySyns(state.unanswered, max(_since_ns(state, now_ns), state.gap_ns)))
    if state.gap_ns:
        state.gap_ns, state.replay_ns = 0, now_ns + LONG_TRIP_NS
    else:
        state.unanswered, state.replay_ns = (0,) * len(state.bitmaps), FAR_NS


def _since_ns(state: State, now_ns: int) -> int:
    """Return the arrival time of the oldest SYNs to replay: `LOOK_BACK_NS` ago, but not before the tables changed.

    Under earlier tables a bucket meant other clients.
    """
    return max(now_ns - LOOK_BACK_NS, state.tables_ns)
