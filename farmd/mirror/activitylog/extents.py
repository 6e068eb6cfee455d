# SPDX-License-Identifier: Apache-2.0
"""Extents: the parts of a directory tree in which the two replicas of a mirror may differ.

The activity log keeps one entry for each extent, as DRBD's does. But DRBD's extents are parts of a disk, and these are
parts of files, or names in a directory: see `ExtentKind`.

An extent names its file or directory by file handle, so it stays valid after a rename. A `DATA` extent is 16 MiB of a
file: 256 blocks of 64 KiB, one bit each. Every other extent has one bit. The *bitmap* has the bits of all extents. If
there are too many, it says "everything" instead: a resync then compares more than it must, but misses nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

BLOCK_BYTES = 65_536
BLOCKS_PER_EXTENT = 256
EXTENT_BYTES = BLOCK_BYTES * BLOCKS_PER_EXTENT
MAX_HANDLE_BYTES = 132
"""4 bytes of type, then at most MAX_HANDLE_SZ (128) bytes; see open_by_handle_at(2)."""
MAX_EXTENT_HANDLE_BYTES = 1 + MAX_HANDLE_BYTES + 255
"""A NAME extent has the longest handle: a byte of length, the directory's handle, and the name."""


class ExtentKind(IntEnum):
    """What an extent covers. The journal stores these numbers."""

    NAMES = 1
    """The names in a directory, and its files up to 1 MiB."""
    INODE = 2
    """Mode, owner, times and extended attributes of a file or directory."""
    WHOLE = 3
    """All of a file: contents and attributes."""
    DATA = 4
    """16 MiB of a file's contents, one bit for each block."""
    NAME = 5
    """One name in a directory, and everything below it. The function `extent_of_name` makes the extent's handle."""


class Extent(NamedTuple):
    """One extent. `number` counts the DATA extents of a file from 0; it is 0 for all other kinds."""

    kind: ExtentKind
    handle: bytes
    number: int = 0

    @property
    def full_mask(self) -> int:
        """The mask with the bits of all blocks set."""
        return (1 << BLOCKS_PER_EXTENT) - 1 if self.kind is ExtentKind.DATA else 1

    @property
    def parent_and_name(self) -> tuple[bytes, bytes]:
        """The directory's handle and the name in that directory. Valid only for a NAME extent."""
        end = 1 + self.handle[0]
        return self.handle[1:end], self.handle[end:]


NameInFolder = tuple[bytes, bytes]
"""Where a file was last seen: the handle of its directory, and its name there."""


class Mark(NamedTuple):
    """A line of the journal: the replicas may differ in the blocks `mask` of `extent`.

    It replaces the extent's earlier mark. With `compare` it is a *coarse* mark: which blocks differ is not known, so a
    resync compares them all. Without, it is a *fine* mark. A fine mark with an empty `mask` removes the extent.
    """

    extent: Extent
    mask: int
    compare: bool


class EverythingMark(NamedTuple):
    """A line of the journal. `on`: everything may differ. Not `on`: from here on only the marked extents may differ."""

    on: bool


class LastSeen(NamedTuple):
    """A line of the journal: the file `handle` was last seen as `name` in the directory `parent`."""

    handle: bytes
    parent: bytes
    name: bytes


JournalLine = Mark | EverythingMark | LastSeen


def extent_of_name(parent: bytes, name: bytes) -> Extent:
    """Return the NAME extent of `name` in the directory with the handle `parent`."""
    return Extent(ExtentKind.NAME, bytes((len(parent),)) + parent + name)


def extents_of_write(handle: bytes, offset: int, length: int) -> dict[Extent, int]:
    """Return the DATA extents that a write of `length` bytes at `offset` touches, each with its mask of blocks."""
    masks: dict[Extent, int] = {}
    if length <= 0:
        return masks
    first, last = offset // BLOCK_BYTES, (offset + length - 1) // BLOCK_BYTES
    for number in range(first // BLOCKS_PER_EXTENT, last // BLOCKS_PER_EXTENT + 1):
        start = max(first - number * BLOCKS_PER_EXTENT, 0)
        end = min(last - number * BLOCKS_PER_EXTENT, BLOCKS_PER_EXTENT - 1)
        masks[Extent(ExtentKind.DATA, handle, number)] = (1 << (end + 1)) - (1 << start)
    return masks


@dataclass(slots=True)
class Bitmap:
    """Where the replicas may differ: the result of all lines of the journal, applied in order."""

    marks: dict[Extent, Mark] = field(default_factory=dict)
    everything: bool = False
    """All files may differ, whatever `marks` says."""
    last_seen: dict[bytes, NameInFolder] = field(default_factory=dict)
    """For each file's handle: the directory and name under which the file was last seen."""

    def apply(self, lines: Iterable[JournalLine]) -> None:
        """Apply lines of the journal in their order."""
        for line in lines:
            if isinstance(line, EverythingMark):
                self.everything = line.on
            elif isinstance(line, LastSeen):
                self.last_seen[line.handle] = (line.parent, line.name)
            elif line.mask or line.compare:
                self.marks[line.extent] = line
            else:
                self.marks.pop(line.extent, None)

    def lines(self) -> list[JournalLine]:
        """Return the fewest journal lines that rebuild this bitmap."""
        first: list[JournalLine] = [EverythingMark(True)] if self.everything else []
        used = {extent.handle for extent in self.marks}
        named = [LastSeen(handle, *self.last_seen[handle]) for handle in sorted(used & self.last_seen.keys())]
        return [*first, *named, *(self.marks[extent] for extent in sorted(self.marks))]
