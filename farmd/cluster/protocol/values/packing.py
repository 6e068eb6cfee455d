# SPDX-License-Identifier: Apache-2.0
"""Bucket maps and bitmaps in messages: deflated, and bounded before they are unpacked."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence

from farmd.cluster.protocol.values.binary import WireError
from farmd.model.cluster.buckets import BITMAP_BYTES, BUCKETS, NOBODY
from farmd.model.cluster.nodes import MAX_NODES
from farmd.model.cluster.routes import MAX_HOLDERS
from farmd.model.network.rules import MAX_GROUPS

_LARGEST = 60_000
"""The most bytes of deflated bitmaps and holders in one START. All of its pieces must arrive, or none counts."""
_GROUPS = struct.Struct(">B")

Holders = tuple[tuple[bytes, ...], ...]
"""Layers by group (`farmd.model.cluster.routes`)."""


def inflate(data: bytes, record: int, most: int = MAX_GROUPS) -> list[bytes]:
    """Decompress `data` into 1 to `most` records of `record` bytes each. Raises WireError otherwise.

    Bytes behind the compressed part are ignored; later releases may use them.
    """
    decompressor = zlib.decompressobj()
    try:
        plain = decompressor.decompress(data, record * most + 1)
    except zlib.error as error:
        raise WireError(f"cannot be unpacked: {error}") from error
    if not decompressor.eof or not plain or len(plain) % record or len(plain) > record * most:
        raise WireError(f"{len(plain)} bytes are not a whole number of groups")
    return [plain[start : start + record] for start in range(0, len(plain), record)]


def pack_bitmaps(bitmaps: Sequence[int]) -> bytes:
    """Serialize and compress the bucket `bitmaps`, one for each group."""
    return zlib.compress(b"".join(bitmap.to_bytes(BITMAP_BYTES, "little") for bitmap in bitmaps), 1)


def unpack_bitmaps(data: bytes) -> tuple[int, ...]:
    """Decompress `data` to one bucket bitmap for each group. The inverse of `pack_bitmaps`."""
    return tuple(int.from_bytes(bitmap, "little") for bitmap in inflate(data, BITMAP_BYTES))


def pack_holders(contested: Sequence[int], holders: Holders) -> bytes:
    """Serialize and compress the `contested` bitmaps and the layers of `holders` for a START message.

    Layers that do not fit into `_LARGEST` are left out, last holders first: without a START nobody would serve.
    """
    bitmaps = b"".join(bitmap.to_bytes(BITMAP_BYTES, "little") for bitmap in contested)
    bitmaps = bitmaps.ljust(_bitmaps_maps(len(contested)) * BUCKETS, b"\0")
    for most in range(max(map(len, holders)), -1, -1):
        kept = [layers[:most] for layers in holders]
        body = zlib.compress(bitmaps + b"".join(layer for layers in kept for layer in layers), 1)
        if len(body) <= _LARGEST:
            break
    return b"".join((_GROUPS.pack(len(kept)), bytes(map(len, kept)), body))


def unpack_holders(data: bytes) -> tuple[tuple[int, ...], Holders]:
    """Parse a START's contested bitmaps and layers of holders. The inverse of `pack_holders`. Raises WireError."""
    groups = data[0] if data else 0
    depths = data[1 : 1 + groups]
    if not 0 < groups <= MAX_GROUPS or len(depths) != groups or max(depths) > MAX_HOLDERS:
        raise WireError(f"a START of {groups} groups with up to {max(depths, default=0)} holders of a bucket")
    bitmap_maps = _bitmaps_maps(groups)
    maps = inflate(data[1 + groups :], BUCKETS, bitmap_maps + sum(depths))
    if len(maps) != bitmap_maps + sum(depths):
        raise WireError(f"{len(maps)} maps where {bitmap_maps + sum(depths)} are told")
    if any(set(layer) - _HOLDERS for layer in maps[bitmap_maps:]):
        raise WireError("buckets held by nodes that cannot be")
    bitmaps, layers = b"".join(maps[:bitmap_maps]), iter(maps[bitmap_maps:])
    cut = (bitmaps[start : start + BITMAP_BYTES] for start in range(0, groups * BITMAP_BYTES, BITMAP_BYTES))
    contested = tuple(int.from_bytes(bitmap, "little") for bitmap in cut)
    return contested, tuple(tuple(next(layers) for _ in range(depth)) for depth in depths)


_HOLDERS = frozenset((*range(MAX_NODES), NOBODY))


def _bitmaps_maps(groups: int) -> int:
    """Return how many blocks of an owner map's size the bitmaps of that many `groups` fill, rounded up."""
    return -(-groups * BITMAP_BYTES // BUCKETS)
