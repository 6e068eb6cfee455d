# SPDX-License-Identifier: Apache-2.0
"""A node's simulated disk: what the page cache shows, what a power loss leaves, and the mirror's two small files."""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence

from farmd.mirror.activitylog import journal
from farmd.mirror.activitylog.extents import Bitmap, Extent, ExtentKind, JournalLine, extent_of_name
from farmd.mirror.protocol.record import SLOT_BYTES, MirrorRecord, decode_slots, encode_slot

Cell = tuple[Extent, int]
"""One block: its extent, and its bit in that extent."""
DIRECTORY, SMALL, FILES = b"d0", b"e0", (b"f0", b"f1")
CELLS: tuple[Cell, ...] = (
    (extent_of_name(DIRECTORY, b"name"), 1),
    (Extent(ExtentKind.DATA, SMALL), 1),
    *((Extent(ExtentKind.DATA, handle, number), bit) for handle in FILES for number in (0, 1) for bit in (1, 2)),
)
"""A name and a small file in one directory, and two large files of two extents with two blocks in use each."""
NAME = CELLS[0]
"""A change of this cell removes the file of that name, and makes a new one. The version decides what kind it is."""
HANDLES = tuple(dict.fromkeys(extent.handle for extent, _ in CELLS))
MIRROR = bytes(range(16))
HALF_BLOCKS = 24


def is_large(version: int) -> bool:
    """Whether this version of `NAME` is a file above 1 MiB."""
    return version > 0 and version % 3 == 2


def handle_of_version(version: int) -> bytes:
    """The handle of the file that is this version of `NAME`."""
    return b"n%d" % version


def coarse(extent: Extent) -> Extent:
    """The extent that the data path reports before a change here: a directory's covers its names and small files."""
    return extent if extent.handle in FILES else Extent(ExtentKind.NAMES, DIRECTORY)


class Disk:
    """Contents are version numbers. After a power loss a cell has its synced content, or any that was written later."""

    def __init__(self, version: int) -> None:
        self.content = dict.fromkeys(CELLS, version)
        self._durable = dict(self.content)
        self._since: dict[Cell, list[int]] = {}
        self.lost: dict[Cell, list[int]] = {}
        """Versions that a power loss took."""

    def write(self, cell: Cell, version: int) -> None:
        self.content[cell] = version
        self._since.setdefault(cell, []).append(version)

    def sync(self, cells: Iterable[Cell] = CELLS) -> None:
        for cell in cells:
            if self._since.pop(cell, None):
                self._durable[cell] = self.content[cell]

    def begin_sync(self) -> dict[Cell, int]:
        """What will be durable when a sync that begins now has ended."""
        return {cell: versions[-1] for cell, versions in self._since.items() if versions}

    def end_sync(self, begun: dict[Cell, int]) -> None:
        """End a sync. What was written after it began is not durable yet."""
        for cell, version in begun.items():
            versions = self._since.get(cell, [])
            if version in versions:
                self._durable[cell] = version
                self._since[cell] = versions[versions.index(version) + 1 :]

    def rot(self, cell: Cell) -> None:
        """A block changes by itself."""
        self._since.pop(cell, None)
        self.content[cell] = self._durable[cell] = 0

    def power_loss(self, rng: random.Random) -> None:
        for cell, versions in self._since.items():
            kept = rng.randint(0, len(versions))
            self.lost.setdefault(cell, []).extend(versions[kept:])
            self.content[cell] = self._durable[cell] = versions[kept - 1] if kept else self._durable[cell]
        self._since.clear()


class RecordFile:
    """The record's file. `real` keeps it as bytes, and a crash may cut the write of a slot."""

    def __init__(self, real: bool) -> None:
        self._real = real
        self._record: MirrorRecord | None = None
        self._slots = bytearray(2 * SLOT_BYTES)
        self._counter = 0

    def write(self, record: MirrorRecord) -> None:
        self._record = record
        if self._real:
            self._put(encode_slot(record, self._counter + 1))
            self._counter += 1

    @property
    def content(self) -> MirrorRecord | None:
        """What is durable, for checks by the model."""
        return self._record

    def tear(self, record: MirrorRecord, rng: random.Random) -> None:
        """A crash cuts a write."""
        if self._real:
            slot = encode_slot(record, self._counter + 1)
            self._put(slot[: rng.randrange(len(slot.rstrip(b"\0")))])

    def read(self) -> MirrorRecord | None:
        if not self._real:
            return self._record
        found = decode_slots(bytes(self._slots))
        if found is None:
            return None
        record, self._counter = found
        assert record == self._record, "the record that was read is not the one that was written last"
        return record

    def _put(self, data: bytes) -> None:
        start = (self._counter + 1) % 2 * SLOT_BYTES
        self._slots[start : start + len(data)] = data


class JournalFile:
    """The journal's file. `real` keeps it as bytes in two halves, and a crash may cut the write of a block."""

    def __init__(self, real: bool) -> None:
        self._real = real
        self._bitmap = self._torn = Bitmap()
        self._halves = [bytearray(HALF_BLOCKS * journal.JOURNAL_BLOCK_BYTES) for _ in range(2)]
        self._position: journal.BlockPosition | None = None
        self._edition = 0

    @property
    def wants_dump(self) -> bool:
        """As the shipped file's."""
        return self._position is not None and self._position.number > HALF_BLOCKS * 3 // 4

    def begin(self, bitmap: Bitmap) -> bool:
        self._bitmap = Bitmap()
        self._bitmap.apply(bitmap.lines())
        if self._real:
            self._edition += 1
            blocks, self._position = journal.begin(MIRROR, self._edition, bitmap)
            for block in blocks:
                self._put(block)
        return True

    def append(self, lines: Sequence[JournalLine]) -> bool:
        self._bitmap.apply(lines)
        if self._real:
            assert self._position is not None
            blocks, self._position = journal.append(MIRROR, self._position, lines)
            for block in blocks:
                self._put(block)
        return True

    def tear(self, lines: list[JournalLine], rng: random.Random) -> None:
        """A crash cuts an append."""
        if lines and self._real and self._position is not None:
            block = journal.append(MIRROR, self._position, lines)[0][0]
            self._put(block, rng.randrange(len(block.data.rstrip(b"\0"))))
            # The rest of the block may already hold the right bytes, from an older edition. Then the append counts.
            self._torn = Bitmap()
            self._torn.apply([*self._bitmap.lines(), *lines])

    def read(self) -> Bitmap | None:
        """What the file says after a crash; None if the node never had a journal."""
        if not self._real:
            copy = Bitmap()
            copy.apply(self._bitmap.lines())
            return copy
        if not self._edition:
            return None
        bitmap, position = journal.read(MIRROR, [journal.blocks_of(bytes(half)) for half in self._halves])
        self._edition = position.edition
        assert bitmap in (self._bitmap, self._torn), "the journal that was read is not the one that was written"
        return bitmap

    def _put(self, block: journal.Block, length: int = journal.JOURNAL_BLOCK_BYTES) -> None:
        start = block.position.number * journal.JOURNAL_BLOCK_BYTES
        self._halves[block.position.edition % 2][start : start + length] = block.data[:length]
