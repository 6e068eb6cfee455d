# SPDX-License-Identifier: Apache-2.0
"""Reads and writes the file of the journal. Every write is durable when it returns. `journal` has the format."""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

from farmd.base.files.durable import write_all
from farmd.base.files.slots import reserve
from farmd.mirror.activitylog import journal
from farmd.mirror.activitylog.extents import Bitmap, JournalLine
from farmd.mirror.activitylog.journal import JOURNAL_BLOCK_BYTES, Block, BlockPosition, JournalDamaged

HALF_BYTES = 16 << 20
_HALF_BLOCKS = HALF_BYTES // JOURNAL_BLOCK_BYTES
_READ_BYTES = 16 * JOURNAL_BLOCK_BYTES
_STEP_BITS = 28
"""Each new edition's number rises by a step with this many random bits: `JournalFile.begin` says why.
The number has 64 bits, so at least 2**35 editions fit."""


class JournalFile:
    """One node's journal. Call `read` first (unless the file is new), then `begin`, then `append`. One writer only."""

    def __init__(self, path: Path, mirror: bytes) -> None:
        """Open the file, or make it. `mirror` is the mirror's identity, which each block carries. Raises OSError."""
        self._mirror = mirror
        self._position = BlockPosition(0, 0, 0)
        self.is_new = not path.exists()
        if self.is_new:
            reserve(path, bytes(_READ_BYTES), 2 * HALF_BYTES // _READ_BYTES)
        self._fd = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_DSYNC)

    def read(self) -> Bitmap:
        """Return the bitmap that an earlier run left in the journal. Raises JournalDamaged or OSError."""
        bitmap, self._position = journal.read(self._mirror, [partial(self._blocks, half) for half in (0, 1)])
        return bitmap

    def _blocks(self, half: int) -> Iterator[bytes]:
        """Yield the blocks of half 0 or 1 of the journal. Reads 64 KiB at a time, as most of a half
        is usually unused.
        """
        for start in range(0, HALF_BYTES, _READ_BYTES):
            data = os.pread(self._fd, _READ_BYTES, half * HALF_BYTES + start)
            yield from journal.blocks_of(data)()

    @property
    def wants_dump(self) -> bool:
        """Whether the journal should be rewritten, because the half in use is more than three quarters full."""
        return self._position.number > _HALF_BLOCKS * 3 // 4

    def begin(self, bitmap: Bitmap) -> bool:
        """Rewrite the journal as `bitmap`, in the file's other half. Return False, having written nothing, if it is too
        large.
        """
        # The other half may hold blocks of a dump that a crash has torn. If this edition got that dump's number, a
        # reader would take those blocks for part of this edition. That number may be unreadable, so the new number
        # rises by a random step. The step is odd, because the edition must go into the other half.
        edition = self._position.edition + 1 + 2 * secrets.randbits(_STEP_BITS)
        return self._write(*journal.begin(self._mirror, edition, bitmap), _HALF_BLOCKS // 2)

    def append(self, lines: Sequence[JournalLine]) -> bool:
        """Append `lines` to the journal. Return False, having written nothing, if it is full; call `begin` then."""
        return self._write(*journal.append(self._mirror, self._position, lines), _HALF_BLOCKS)

    def close(self) -> None:
        """Close the file."""
        os.close(self._fd)

    def _write(self, blocks: Sequence[Block], end: BlockPosition, most: int) -> bool:
        """Write `blocks`, which end at `end`. Return False, having written nothing, if the half would exceed `most`
        blocks.
        """
        if end.number > most:
            return False
        if blocks:
            first = blocks[0].position
            offset = (first.edition % 2) * HALF_BYTES + first.number * JOURNAL_BLOCK_BYTES
            write_all(self._fd, b"".join(block.data for block in blocks), offset)
        self._position = end
        return True


def open_for_writing(path: Path, mirror: bytes) -> tuple[JournalFile, Bitmap | None]:
    """Open the journal at `path` of the mirror with the identity `mirror`, and return it with its bitmap.

    The bitmap is None for a new or damaged file. Raises OSError.

    A damaged file is replaced, because the writer then counts editions from 0 again. If the file were kept, a reader
    could take one of its old editions for the newest.
    """
    with ExitStack() as opened:
        file = opened.enter_context(closing(JournalFile(path, mirror)))
        with suppress(JournalDamaged):
            bitmap = None if file.is_new else file.read()
            opened.pop_all()
            return file, bitmap
    os.unlink(path)
    return JournalFile(path, mirror), None


def clear(path: Path, mirror: bytes, bitmap: Bitmap | None = None) -> bool:
    """Reset the journal at `path` to `bitmap`, or to no marks at all, and return whether `bitmap` has fitted.

    If it is too large, the journal says only "everything". `mirror` is the mirror's identity. Raises OSError.
    """
    with closing(open_for_writing(path, mirror)[0]) as file:
        if not (fits := file.begin(bitmap or Bitmap())):
            file.begin(Bitmap(everything=True))
        return fits


def load(path: Path, mirror: bytes) -> Bitmap:
    """Read the journal at `path` of the mirror with the identity `mirror`, and return its bitmap.

    Raises OSError, or JournalDamaged if it is damaged, missing or another mirror's.
    """
    if not path.exists():
        raise JournalDamaged("there is no journal")
    with closing(JournalFile(path, mirror)) as file:
        return file.read()
