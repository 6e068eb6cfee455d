# SPDX-License-Identifier: Apache-2.0
"""Delivery `directed`: to which nodes a packet goes on if its bucket has moved, and which node announces VIPs. Pure.

If a bucket moved more than once, several members (*holders*) may have connections of it. Every node of a view lists
them in the order that START gives: layer 0 names the first holder of each bucket (or `NOBODY`), layer 1 the
second. A packet that the owner does not know goes to the first holder, and from each holder to the next.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from farmd.model.cluster.buckets import BUCKETS, NO_OWNERS, NOBODY
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import View

MAX_HOLDERS = 7
"""Layers at most: with the way to the owner it makes FARM_HOPS of `ebpf/farm_abi.h`."""

_FULL = bytes(255 * (digit == ord("1")) for digit in range(256))


def holders(owners: bytes, claims: Mapping[NodeId, int]) -> tuple[bytes, ...]:
    """Return, for one group, maps that name each bucket's first former owner, its second, and so on.

    Each map has one byte per bucket: a node's number, or `NOBODY`. `claims` are the bitmaps of buckets of which each
    node may have connections. A bucket's present owner in `owners` is left out. The nodes are in the order of `claims`,
    and those beyond `MAX_HOLDERS` are left out.

    Whole-map operations on integers instead of a loop over buckets: a takeover waits for this.
    """
    layers: list[int] = []
    nobody = int.from_bytes(NO_OWNERS, "little")
    for node, bitmap in claims.items():
        waiting = _spread(bitmap) & ~_marks(owners, node)
        node_map = int.from_bytes(bytes([node]) * BUCKETS, "little")
        for rank, layer in enumerate(layers):
            place = waiting & _marks(_bytes(layer), NOBODY)
            layers[rank] = layer & ~place | node_map & place
            waiting &= ~place
        if waiting and len(layers) < MAX_HOLDERS:
            layers.append(nobody & ~waiting | node_map & waiting)
    return tuple(_bytes(layer) for layer in layers)


def following(me: NodeId, owners: bytes, layers: Sequence[bytes]) -> bytes:
    """Return a map that names, for each bucket, the node to which `me` forwards packets of unknown connections.

    Such a packet goes from the bucket's owner in `owners` through its former owners in `layers`, the result of
    `holders`. The map has `NOBODY` where `me` is last in that chain, or not in it.
    """
    answer = int.from_bytes(NO_OWNERS, "little")
    for askers, asked in zip((owners, *layers), layers, strict=False):
        own_buckets = _marks(askers, me)
        answer = answer & ~own_buckets | int.from_bytes(asked, "little") & own_buckets
    return _bytes(answer)


def spokesman(view: View) -> NodeId | None:
    """Return the node that announces the VIPs for the whole cluster: the lowest member, if possible not drained.

    Return None if `view` has no members.
    """
    return min(view.members - view.drained or view.members, default=None)


def announcer(before: View, after: View) -> NodeId | None:
    """Return the node that announces the VIPs after a view change in delivery `directed`; None if no node is lost.

    One announcement corrects every neighbour, so one node makes it: among those that were members before, the next by
    number after the lowest lost one, if possible one that serves.
    """
    return next_after(before.members - after.members, before.members & after.members, after.drained)


def next_after(lost: frozenset[NodeId], stayed: frozenset[NodeId], drained: frozenset[NodeId]) -> NodeId | None:
    """Return the next of `stayed` by number after the lowest of `lost`, if possible not drained; None if either is
    empty.
    """
    candidates = stayed - drained or stayed
    if not lost or not candidates:
        return None
    first = min(lost)
    return min(candidates, key=lambda node: (node < first, node))


def _spread(bitmap: int) -> int:
    """Expand `bitmap` to one byte per bucket (255 if its bit is set, else 0), packed into one integer."""
    return int.from_bytes(f"{bitmap:0{BUCKETS}b}".encode().translate(_FULL), "big")


def _marks(owners: bytes, node: int) -> int:
    """Return one byte per bucket (255 where `owners` names `node`, else 0), packed into one integer."""
    return int.from_bytes(owners.translate(bytes(255 * (number == node) for number in range(256))), "little")


def _bytes(number: int) -> bytes:
    return number.to_bytes(BUCKETS, "little")
