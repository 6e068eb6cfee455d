# SPDX-License-Identifier: Apache-2.0
"""The format of the journal, the activity log's file: two halves of fixed size, written in blocks of 4 KiB.

The *bitmap* holds all marks of the log. A *line* is one binary entry of the journal (`JournalLine`). A *dump* is the
whole bitmap, written as lines.

A half holds one *edition*: a dump, then lines that change the bitmap. The next edition begins in the other half when
this one is three quarters full, or when the log needs a dump, as at each mount.

The reader takes the newest half whose dump is intact, and applies its blocks up to the first bad one. No block is
written twice in one edition, so a write that a crash interrupts spoils only its own block. No change relied on that
block: the changes were still waiting for it. But if lines that were appended after the dump follow a bad block, the
disk may have spoiled that block later, after changes had relied on it. Then the journal counts as damaged.

The writer must keep two promises. A change begins only when the block that names its extent is durable, *and all blocks
before it*. A line that clears bits of an extent is written only when both disks have the same contents there.
"""

from __future__ import annotations

import itertools
import struct
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from farmd.mirror.activitylog.extents import (
    MAX_EXTENT_HANDLE_BYTES,
    Bitmap,
    EverythingMark,
    Extent,
    ExtentKind,
    JournalLine,
    LastSeen,
    Mark,
)

JOURNAL_BLOCK_BYTES = 4096
_MAGIC = b"FZJ2"
_HEAD = struct.Struct("<4sI16sQIIH2x")
"""Magic, CRC-32 of what follows, the mirror's identity, edition, block number, blocks in the dump, bytes of lines."""
_CRC_END = 8
_LINE = struct.Struct("<BBHHI")
"""Kind (0: EverythingMark, 255: LastSeen, else ExtentKind), flags, bytes of handle, bytes of mask, extent's number.

The handle and the mask follow. A LastSeen has the file's directory and name in the place of the mask.
"""
_EVERYTHING, _LAST_SEEN = 0, 255
_COMPARE, _OFF = 1, 2
"""The flags of a line. `_COMPARE`: `Mark.compare` is true. `_OFF`: `EverythingMark.on` is false."""
_LINES_BYTES = JOURNAL_BLOCK_BYTES - _HEAD.size
"""How many bytes of lines fit into one block."""
_MOST_BAD_BLOCKS = 8
"""The reader looks past this many bad blocks in a row. To read on to the end of a half would delay each promotion."""


class JournalDamaged(Exception):
    """The journal is missing or its contents are invalid, so everything must be compared. The text says why."""


@dataclass(frozen=True, slots=True)
class BlockPosition:
    """Block `number` of half `edition % 2`."""

    edition: int
    number: int
    dump_blocks: int
    """How many blocks this edition's dump has. The reader needs this count to notice an incomplete dump."""


@dataclass(frozen=True, slots=True)
class Block:
    """One block of 4 KiB and where to write it."""

    position: BlockPosition
    data: bytes


def begin(mirror: bytes, edition: int, bitmap: Bitmap) -> tuple[list[Block], BlockPosition]:
    """Encode `bitmap` as the first blocks of the journal's new `edition`. Return them and the next position.

    `mirror` is the mirror's 16-byte identity, which each block carries.
    """
    chunks = list(_chunks(bitmap.lines())) or [b""]
    blocks = [
        _build_block(mirror, BlockPosition(edition, number, len(chunks)), chunk) for number, chunk in enumerate(chunks)
    ]
    return blocks, BlockPosition(edition, len(chunks), len(chunks))


def append(mirror: bytes, position: BlockPosition, lines: Sequence[JournalLine]) -> tuple[list[Block], BlockPosition]:
    """Encode `lines` as journal blocks that start at `position`. Return the blocks and the next position.

    `mirror` is the mirror's 16-byte identity, which each block carries.
    """
    blocks = []
    for chunk in _chunks(lines):
        blocks.append(_build_block(mirror, position, chunk))
        position = BlockPosition(position.edition, position.number + 1, position.dump_blocks)
    return blocks, position


Half = Callable[[], Iterator[bytes]]
"""A function that yields the blocks of one half of the journal. Each block is read only when it is needed."""


def read(mirror: bytes, halves: Sequence[Half]) -> tuple[Bitmap, BlockPosition]:
    """Parse the journal's two halves. Return the newest bitmap, and the position after its last good block.

    After a crash that position may hold a torn block, so the writer must begin a new edition instead of appending.
    Raises JournalDamaged if neither half has an intact dump of this mirror, or if appended lines follow a bad block.
    """
    editions = {_edition(mirror, half()): half for half in halves}
    for edition in sorted(editions, reverse=True):
        parsed = _read_half(mirror, edition, editions[edition]())
        if parsed is not None:
            return parsed
    raise JournalDamaged("no half of the journal has an intact dump of this mirror")


def blocks_of(half: bytes) -> Half:
    """Return a function that yields the bytes of `half` in journal blocks of 4 KiB."""
    return lambda: (
        half[offset : offset + JOURNAL_BLOCK_BYTES]
        for offset in range(0, len(half) - JOURNAL_BLOCK_BYTES + 1, JOURNAL_BLOCK_BYTES)
    )


def _build_block(mirror: bytes, position: BlockPosition, chunk: bytes) -> Block:
    """Build the journal block at `position` from the packed lines `chunk`, with header, padding and checksum.

    `mirror` is the mirror's identity, which goes into the header.
    """
    head = _HEAD.pack(_MAGIC, 0, mirror, position.edition, position.number, position.dump_blocks, len(chunk))
    data = (head + chunk).ljust(JOURNAL_BLOCK_BYTES, b"\0")
    crc = zlib.crc32(data[_CRC_END:])
    return Block(position, data[:4] + struct.pack("<I", crc) + data[_CRC_END:])


def _edition(mirror: bytes, half: Iterator[bytes]) -> int:
    """Return the edition number of the first good block in the journal's `half`; -1 if its first nine are all bad.

    A good block is intact, and carries the identity `mirror`.
    """
    for number, data in enumerate(itertools.islice(half, _MOST_BAD_BLOCKS + 1)):
        if block := _read_block(mirror, number, data):
            return block[0].edition
    return -1


def _read_half(mirror: bytes, edition: int, half: Iterator[bytes]) -> tuple[Bitmap, BlockPosition] | None:
    """Parse the blocks of `edition` in one `half` of the journal, and return their bitmap and the position after them.

    The result is None if the dump at the start of the edition is incomplete. `mirror` is the identity that each block
    must carry.

    Raises JournalDamaged if appended lines follow a bad block.
    """
    bitmap, end, bad_in_a_row = Bitmap(), BlockPosition(edition, 0, dump_blocks=1), 0
    for number, data in enumerate(half):
        block = _read_block(mirror, number, data)
        if block is None or block[0].edition != edition:
            bad_in_a_row += 1
            if bad_in_a_row > _MOST_BAD_BLOCKS:
                break
            continue
        bad_in_a_row = 0
        if number == end.number:
            end = block[0]
            bitmap.apply(_unpack_lines(block[1]))
        elif number >= block[0].dump_blocks:  # A dump's blocks may reach the disk in any order.
            raise JournalDamaged(f"block {end.number} of the journal is bad, and lines follow it")
    return (bitmap, end) if end.number >= end.dump_blocks else None


def _read_block(mirror: bytes, number: int, data: bytes) -> tuple[BlockPosition, bytes] | None:
    """Verify `data` as journal block `number`, and return the position after it and its packed lines.

    The result is None if it is short, has a wrong checksum or number, or carries another identity than `mirror`.
    """
    if len(data) < JOURNAL_BLOCK_BYTES:
        return None
    magic, crc, owner, edition, stored_number, dump_blocks, length = _HEAD.unpack_from(data)
    if magic != _MAGIC or owner != mirror or stored_number != number or zlib.crc32(data[_CRC_END:]) != crc:
        return None
    return BlockPosition(edition, number + 1, dump_blocks), data[_HEAD.size : _HEAD.size + length]


def _chunks(lines: Sequence[JournalLine]) -> Iterator[bytes]:
    chunk = b""
    for line in lines:
        packed = _pack(line)
        if len(chunk) + len(packed) > _LINES_BYTES:
            yield chunk
            chunk = b""
        chunk += packed
    if chunk:
        yield chunk


def _pack(line: JournalLine) -> bytes:
    """Serialize one journal line. The inverse of `_unpack_lines`."""
    if isinstance(line, EverythingMark):
        return _LINE.pack(_EVERYTHING, _OFF * (not line.on), 0, 0, 0)
    if isinstance(line, LastSeen):
        where = bytes((len(line.parent),)) + line.parent + line.name
        return _LINE.pack(_LAST_SEEN, 0, len(line.handle), len(where), 0) + line.handle + where
    extent, mask = line.extent, line.mask.to_bytes((line.mask.bit_length() + 7) // 8, "little")
    if len(extent.handle) > MAX_EXTENT_HANDLE_BYTES:
        raise ValueError(f"a handle of {len(extent.handle)} bytes, more than {MAX_EXTENT_HANDLE_BYTES}")
    return (
        _LINE.pack(extent.kind, _COMPARE * line.compare, len(extent.handle), len(mask), extent.number)
        + extent.handle
        + mask
    )


def _unpack_lines(chunk: bytes) -> Iterator[JournalLine]:
    offset = 0
    while offset < len(chunk):
        kind, flags, handle_bytes, mask_bytes, number = _LINE.unpack_from(chunk, offset)
        offset += _LINE.size
        handle = chunk[offset : offset + handle_bytes]
        rest = chunk[offset + handle_bytes : offset + handle_bytes + mask_bytes]
        offset += handle_bytes + mask_bytes
        if kind == _EVERYTHING:
            yield EverythingMark(not flags & _OFF)
        elif kind == _LAST_SEEN:
            yield LastSeen(handle, rest[1 : 1 + rest[0]], rest[1 + rest[0] :])
        else:
            yield Mark(Extent(ExtentKind(kind), handle, number), int.from_bytes(rest, "little"), bool(flags & _COMPARE))
