# SPDX-License-Identifier: Apache-2.0
"""One node's bitmaps of one group, and the two steps of a move: release first, acquire when the view starts."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from farmd.model.cluster.buckets import ALL_BUCKETS
from farmd.model.runtime.transitions import BEGIN, Transitions


class BucketState(Enum):
    """What the bitmaps say of one bucket. `FRESH` includes `own`, and `BEREFT` includes both."""

    NONE = auto()
    OWN = auto()
    FRESH = auto()
    BEREFT = auto()
    HELD = auto()


BUCKET_TRANSITIONS: Transitions = {
    (BEGIN, BucketState.NONE): "the engine starts",
    (BucketState.NONE, BucketState.OWN): "acquired",
    (BucketState.NONE, BucketState.FRESH): "acquired from a live node",
    (BucketState.NONE, BucketState.BEREFT): "the same, and a node has died",
    (BucketState.HELD, BucketState.OWN): "acquired again",
    (BucketState.HELD, BucketState.FRESH): "acquired again from a live node",
    (BucketState.HELD, BucketState.BEREFT): "the same, and a node has died",
    (BucketState.OWN, BucketState.FRESH): "another node claims connections",
    (BucketState.OWN, BucketState.BEREFT): "the same, and a node has died",
    (BucketState.FRESH, BucketState.BEREFT): "a node has died",
    (BucketState.FRESH, BucketState.OWN): "no other node has connections",
    (BucketState.BEREFT, BucketState.OWN): "no other node has connections",
    (BucketState.OWN, BucketState.HELD): "released",
    (BucketState.FRESH, BucketState.HELD): "released",
    (BucketState.BEREFT, BucketState.HELD): "released",
    (BucketState.HELD, BucketState.NONE): "its last connection has ended",
}
"""The moves of a bucket. `CLOSED` and `closed_anew` replace all bitmaps of a group, whatever they were."""


@dataclass(frozen=True, slots=True)
class Bitmaps:
    """The bitmaps that the filter reads (see `farmd.model.cluster.buckets` for the bit set form).

    `own`: this node accepts the bucket's packets. `held`: the bucket moved to another node, but connections may still
    live here. `fresh`: this node owns the bucket, and another live node may have connections of it. `bereft`: besides,
    a dead node may have had some, so what belongs to no live node is to be reset.
    Invariant: `own & held == 0`, `fresh & ~own == 0` and `bereft & ~fresh == 0`.
    """

    own: int = 0
    held: int = 0
    fresh: int = 0
    bereft: int = 0

    @property
    def claims(self) -> int:
        """The bitmap of all buckets of which this node may have connections: those it owns or still holds."""
        return self.own | self.held


CLOSED = Bitmaps()
"""Accepts nothing."""


def release(bitmaps: Bitmaps, share: int) -> Bitmaps:
    """Return `bitmaps` with the owned buckets that are not in the bitmap `share` moved from `own` to `held`.

    Those buckets then take no new clients, but keep their connections. A node does this before it promises a new view.
    """
    own = bitmaps.own & share
    lost = bitmaps.own ^ own  # as `& ~share`, without a negative number, which takes Python far longer
    return Bitmaps(own=own, held=bitmaps.held | lost, fresh=bitmaps.fresh & own, bereft=bitmaps.bereft & own)


def acquire(bitmaps: Bitmaps, share: int, claimed_elsewhere: int, *, bereft: bool = False) -> Bitmaps:
    """Return `bitmaps` with the bitmap `share` as the buckets that this node owns, now that a new view has started.

    `claimed_elsewhere` is the bitmap of buckets in which other live nodes may still have connections; the owned ones
    among them are marked `fresh`. `bereft` says that a dead node may have had connections in them, too.
    """
    held, fresh = bitmaps.held ^ (bitmaps.held & share), share & claimed_elsewhere
    return Bitmaps(own=share, held=held, fresh=fresh, bereft=fresh if bereft else bitmaps.bereft & fresh)


def closed_anew(used: bool) -> Bitmaps:
    """Return the bitmaps that refuse all new clients, for a group that a new configuration hashes differently.

    `used` says that this node may have connections of this group, or of one whose clients come to it. All buckets are
    then marked `held`, so that connections with a socket here go on.
    """
    return Bitmaps(held=ALL_BUCKETS if used else 0)


def forget_held(bitmaps: Bitmaps, buckets: int) -> Bitmaps:
    """Return `bitmaps` without the bitmap `buckets` in `held`: none of their connections is left on this node."""
    return Bitmaps(own=bitmaps.own, held=bitmaps.held & ~buckets, fresh=bitmaps.fresh, bereft=bitmaps.bereft)


def settle(bitmaps: Bitmaps, claimed_elsewhere: int = 0) -> Bitmaps:
    """Return `bitmaps` with the marks `fresh` and `bereft` kept only for the bitmap `claimed_elsewhere`.

    Only in those buckets may other live nodes still have connections.

    In the node's other buckets, the kernel may then reset segments of connections that it does not know.
    """
    fresh = bitmaps.fresh & claimed_elsewhere
    return Bitmaps(own=bitmaps.own, held=bitmaps.held, fresh=fresh, bereft=bitmaps.bereft & fresh)
