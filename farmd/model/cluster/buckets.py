# SPDX-License-Identifier: Apache-2.0
"""Who owns which bucket: exact shares by weight, and as few moves as those shares allow.

An owner map is `bytes` of length `BUCKETS`: byte b is the `NodeId` that owns bucket b, or `NOBODY`. A bitmap is an
`int` used as a bit set: bit b stands for bucket b. Both are cheap to copy, compare and send, and a bitmap's
little-endian bytes are the kernel's 64-bit words.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import compress, cycle

from farmd.model.cluster.nodes import MAX_NODES, NodeId

BUCKETS = 4096
NOBODY = 255
NO_OWNERS = bytes([NOBODY]) * BUCKETS
ALL_BUCKETS = (1 << BUCKETS) - 1
BITMAP_BYTES = BUCKETS // 8
_DIGITS = tuple(bytes(48 + (owner == node) for owner in range(256)) for node in range(MAX_NODES))
"""For each node a translation of an owner map into binary digits: 1 where it is the owner."""


def seats(weights: Mapping[NodeId, int], owned: Mapping[NodeId, int]) -> dict[NodeId, int]:
    """Return how many buckets each node gets for its weight. `owned` has the numbers that the nodes own now.

    Every node gets the floor or the ceiling of its exact share `BUCKETS * weight / total` (so equal weights differ by
    at most one bucket), and weight 0 gets none. The odd buckets go first to nodes that already hold more than their
    floor in `owned`, because that moves fewest, then by the largest remainder, then by number, so that every node
    computes the same answer.
    """
    total = sum(weights.values())
    if total == 0:
        return dict.fromkeys(weights, 0)
    result = {node: BUCKETS * weight // total for node, weight in weights.items()}
    rest = BUCKETS - sum(result.values())
    remainder = {node: BUCKETS * weight % total for node, weight in weights.items()}
    odd = sorted(
        (node for node in weights if remainder[node]),
        key=lambda node: (owned.get(node, 0) <= result[node], -remainder[node], node),
    )
    for node in odd[:rest]:
        result[node] += 1
    return result


def assign(previous: bytes, weights: Mapping[NodeId, int]) -> bytes:
    """Return the owner map for `weights` that moves the fewest buckets away from the map `previous`.

    Invariants: counts equal `seats(...)`; a bucket changes hands only if its owner is gone or holds more than its
    seats; so a dead node's buckets are the only ones that move when it dies, and a joiner takes just its share. With no
    weight above 0, nobody owns anything.
    """
    if len(previous) != BUCKETS:
        raise ValueError(f"an owner map has {BUCKETS} bytes, not {len(previous)}")
    if any(not 0 <= node < MAX_NODES or weight < 0 for node, weight in weights.items()):
        raise ValueError(f"node numbers are 0..{MAX_NODES - 1} and weights are not negative: {dict(weights)}")
    owned = {node: previous.count(node) for node in weights}
    room = seats(weights, owned)
    # Whole-map operations of bytes instead of a loop over buckets: a takeover waits for this.
    owners = bytearray(previous.translate(bytes(node if room.get(NodeId(node), 0) else NOBODY for node in range(256))))
    for node, count in owned.items():
        kept = min(count, room[node])
        if kept:
            _disown_last(owners, node, count - kept)
            room[node] -= kept
    homeless = positions(bytes(owners), NOBODY)
    # Deal the rest out in turn, so that a dead node's neighbours in bucket space don't all land on one survivor.
    while homeless and (takers := [node for node in sorted(room) if room[node] > 0]):
        rounds = max(1, min(len(homeless) // len(takers), *(room[node] for node in takers)))
        dealt = homeless[-rounds * len(takers) :]
        del homeless[-rounds * len(takers) :]
        for bucket, node in zip(reversed(dealt), cycle(takers)):
            owners[bucket] = node
            room[node] -= 1
    return bytes(owners)


def exchange(previous: bytes, bucket: int, node: NodeId) -> bytes:
    """Return the owner map in which `node` has `bucket`, and the former owner has the highest bucket of `node`.

    The counts stay, so `assign` keeps the result. A node without buckets gets none.
    """
    owners = bytearray(previous)
    if (highest := owners.rfind(node)) >= 0:
        owners[highest], owners[bucket] = owners[bucket], node
    return bytes(owners)


def _disown_last(owners: bytearray, node: NodeId, count: int) -> None:
    """Give the `count` highest buckets of `node` to `NOBODY`, changing the owner map `owners` in place."""
    at = len(owners)
    for _ in range(count):
        at = owners.rfind(node, 0, at)
        owners[at] = NOBODY


def positions(owners: bytes, owner: int) -> list[int]:
    """Return the numbers of the buckets that `owner` has in the map `owners`, ascending."""
    marks = bytes(number == owner for number in range(256))
    return list(compress(range(len(owners)), owners.translate(marks)))


BitmapOf = Callable[[bytes, NodeId], int]
"""The type of `bitmap_of`. The engine uses a faster one, written in C."""


def bitmap_of(owners: bytes, node: NodeId) -> int:
    """Return the bitmap of the buckets that `node` has in the map `owners`."""
    digits = owners.translate(_DIGITS[node])
    return int(digits[::-1], 2)


def bitmap_from_bits(bits: Iterable[bool]) -> int:
    """Return the bitmap whose bit b is the b-th truth value of `bits`."""
    digits = "".join("1" if bit else "0" for bit in bits)
    return int(digits[::-1] or "0", 2)


def bitmap_bytes(bitmap: int) -> bytes:
    """Return `bitmap` as the kernel's 512 bytes (64-bit words of a little-endian machine)."""
    return bitmap.to_bytes(BITMAP_BYTES, "little")
