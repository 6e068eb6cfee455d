# SPDX-License-Identifier: Apache-2.0
"""Keeps *blobs*, each once and named by its checksum, in a few large files. Everything here may raise OSError.

A *pack* is written once: its blobs, then the digest and length of each, then their count and `_MAGIC`. New blobs go to
the pack `new`, which counts only after `commit` has renamed it.
"""

from __future__ import annotations

import errno
import os
import struct
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import BinaryIO

from farmd.base.files.durable import sync_folder
from farmd.files.copying.checksum import hasher
from farmd.files.shared_paths.trees import WRITE_BEHIND_BYTES, begin_flush

Digest = str
DIGEST_LETTERS = 32
BATCH_BYTES = 1 << 20

_MAGIC = b"farmpak1"
_ROW = struct.Struct("<16sI")
_END = struct.Struct("<Q8s")
_PLACE = struct.Struct(">IQI")
"""A blob's pack, offset and length. As bytes they take little memory, and sort in the order of the disk."""
_MOST_PACKS = 64


class Packs:
    """The blob store of one shared path. One thread may write; after `drain`, any number may read."""

    def __init__(self, folder: Path, seed: str) -> None:
        """Prepare a blob store in `folder`; `load` reads it. `seed` is the seed of the blobs' checksums."""
        self._folder = folder
        self.digest_of = hasher(seed.encode())
        self._places: dict[Digest, bytes] = {}
        self._files: dict[int, BinaryIO] = {}
        self._new: BinaryIO | None = None
        self._number = 1
        self._rows = bytearray()
        self._written_bytes = 0
        self._flushed_bytes = 0
        self._is_finished = False

    def load(self) -> None:
        """Open all pack files and index their blobs. The blobs of a damaged pack count as missing."""
        self.close()
        numbers = sorted(int(file.stem) for file in self._folder.glob("*.pack") if file.stem.isdecimal())
        for number in numbers:
            self._files[number] = self._path(number).open("rb", buffering=0)
            offset = 0
            for digest, length in _ROW.iter_unpack(_read_index(self._files[number].fileno())):
                self._places[digest.hex()] = _PLACE.pack(number, offset, length)
                offset += length
        self._number = max(numbers, default=0) + 1

    def close(self) -> None:
        """Close all pack files, and drop the blobs that are not committed."""
        self.discard()
        for file in self._files.values():
            file.close()
        self._files = {}
        self._places = {}

    def _path(self, number: int) -> Path:
        return self._folder / f"{number}.pack"

    # -- reading ----------------------------------------------------------------------------------------------------

    def __contains__(self, digest: Digest) -> bool:
        """Return whether the blob `digest` is stored, committed or not."""
        return digest in self._places

    def get(self, digest: Digest) -> bytes:
        """Return the blob `digest`. Raises OSError if it is missing or does not match its checksum."""
        if (place := self._places.get(digest)) is not None:
            number, offset, length = _PLACE.unpack(place)
            if number == self._number:
                self.drain()
            data = os.pread(self._files[number].fileno(), length, offset)
            if self.digest_of(data) == digest:
                return data
        raise self._damage_error()

    def read_many(self, digests: Iterable[Digest]) -> tuple[list[int], Iterator[bytes]]:
        """Return the lengths of the blobs `digests`, and an iterator over their bytes in large pieces.

        Both are in the order of the disk, not of `digests`, and checksums are not verified. Raises OSError if a blob is
        missing.
        """
        try:
            places = [_PLACE.unpack(place) for place in sorted(self._places[digest] for digest in digests)]
        except KeyError:
            raise self._damage_error() from None
        runs: list[list[int]] = []
        end = None
        for number, offset, length in places:
            if (number, offset) == end and runs[-1][2] < BATCH_BYTES:
                runs[-1][2] += length
            else:
                runs.append([number, offset, length])
            end = number, offset + length
        return [length for _, _, length in places], (self._read(*run) for run in runs)

    def _read(self, number: int, offset: int, length: int) -> bytes:
        """Read `length` bytes at `offset` of the pack `number`. Raises OSError if the pack lacks them."""
        file = self._files.get(number)
        if file is None or len(data := os.pread(file.fileno(), length, offset)) < length:
            raise self._damage_error()
        return data

    def _damage_error(self) -> OSError:
        cause = "it is damaged. Remove this folder, and the node fetches the current version again"
        return OSError(errno.EBADMSG, cause, str(self._folder))

    # -- writing ----------------------------------------------------------------------------------------------------

    def put(self, data: bytes) -> Digest:
        """Store `data` as a blob unless it is stored already, and return its digest."""
        digest = self.digest_of(data)
        if digest not in self._places:
            new = self._new or self._open_new_pack()
            new.write(data)
            self._places[digest] = _PLACE.pack(self._number, self._written_bytes, len(data))
            self._rows += _ROW.pack(bytes.fromhex(digest), len(data))
            self._written_bytes += len(data)
            if self._written_bytes - self._flushed_bytes >= WRITE_BEHIND_BYTES:
                begin_flush(new.fileno())
                self._flushed_bytes = self._written_bytes
        return digest

    def _open_new_pack(self) -> BinaryIO:
        file = self._folder / "new"
        self._new = file.open("xb", buffering=BATCH_BYTES)
        self._files[self._number] = file.open("rb", buffering=0)
        return self._new

    def drain(self) -> None:
        """Flush the buffered new blobs to the kernel, so that they can be read."""
        if self._new is not None:
            self._new.flush()

    def finish(self) -> None:
        """Write the new pack's index, and sync the pack to disk. Only `commit` or `discard` may follow."""
        if self._new is not None and not self._is_finished:
            self._new.write(self._rows + _END.pack(len(self._rows) // _ROW.size, _MAGIC))
            self._new.flush()
            os.fsync(self._new.fileno())
            self._is_finished = True

    def commit(self) -> None:
        """Finish the new pack and give it its number, which makes its blobs permanent."""
        if self._new is not None:
            self.finish()
            (self._folder / "new").rename(self._path(self._number))
            self._number += 1
            self._close_new_pack()
            sync_folder(self._folder)

    def discard(self) -> None:
        """Drop the blobs that were added since the last `commit`."""
        for digest, _ in _ROW.iter_unpack(self._rows):
            del self._places[digest.hex()]
        self._close_new_pack()
        if file := self._files.pop(self._number, None):
            file.close()
        (self._folder / "new").unlink(missing_ok=True)

    def _close_new_pack(self) -> None:
        if self._new is not None:
            with suppress(OSError):  # After a full disk, it tries to write once more.
                self._new.close()
        self._new = None
        self._rows = bytearray()
        self._written_bytes = 0
        self._flushed_bytes = 0
        self._is_finished = False

    def retain(self, needed: Collection[Digest]) -> None:
        """Free the room of all blobs except the `needed` ones.

        Packs that are half unused are rewritten, and so are the smallest ones if there are too many.
        """
        self._places = {digest: place for digest, place in self._places.items() if digest in needed}
        used_bytes: Counter[int] = Counter()
        for number, _, length in map(_PLACE.unpack, self._places.values()):
            used_bytes[number] += length + _ROW.size
        self._remove(self._files.keys() - used_bytes.keys())  # First, since this works on a full disk.
        old = {
            number for number, file in self._files.items() if 2 * used_bytes[number] < os.fstat(file.fileno()).st_size
        }
        if len(self._files) > _MOST_PACKS:
            old.update(number for number, _ in islice(used_bytes.most_common(), _MOST_PACKS // 2, None))
        moved = {digest: place for digest, place in self._places.items() if _PLACE.unpack(place)[0] in old}
        try:
            for digest in moved:
                data = self.get(digest)
                del self._places[digest]
                self.put(data)
            self.commit()
        except OSError:
            try:
                self.discard()
            finally:
                self._places |= moved
            raise
        self._remove(old)

    def _remove(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            self._files.pop(number).close()
            self._path(number).unlink()


def _read_index(fd: int) -> bytes:
    """Return the index of the open pack file `fd`, as packed rows of digest and length; b"" if it is damaged."""
    end = os.fstat(fd).st_size - _END.size
    if end < 0:
        return b""
    count, magic = _END.unpack(os.pread(fd, _END.size, end))
    length = count * _ROW.size
    return os.pread(fd, length, end - length) if magic == _MAGIC and length <= end else b""
