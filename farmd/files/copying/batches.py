# SPDX-License-Identifier: Apache-2.0
"""Reads and makes the *plain* files of a directory in batches: small ones with one name and no extended attributes."""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from farmd._checksum import ffi, lib
from farmd.files.copying.native import checked

PlainFile = tuple[str, int, int, int, int, bytes]
"""Name, mode, owner, group, mtime in nanoseconds, and contents."""

_FILE = struct.Struct("=4I2q")
"""`struct checksum_file`."""
_PER_BATCH = 128
_SECOND_NS = 1_000_000_000
_uncleared = ffi.new_allocator(should_clear_after_alloc=False)


def read_plain(folder: int, names: Sequence[str], most_bytes: int) -> Iterator[PlainFile]:
    """Read those files `names` in the open directory `folder` that are plain, and have at most `most_bytes`.

    A plain file is a regular one with one name and no extended attributes. Each is yielded as (name, mode, uid, gid,
    mtime in nanoseconds, contents). Files that cannot be read, or that changed meanwhile, are left out.
    """
    for first in range(0, len(names), _PER_BATCH):
        batch = names[first : first + _PER_BATCH]
        files = ffi.new("struct checksum_file[]", len(batch))
        room = _uncleared("char[]", len(batch) * most_bytes)
        lib.checksum_read_files(folder, os.fsencode("\0".join(batch)), files, len(batch), room, most_bytes)
        contents = ffi.buffer(room)
        offset = 0
        for name, row in zip(batch, _FILE.iter_unpack(ffi.buffer(files)), strict=True):
            mode, uid, gid, size, mtime_s, mtime_ns = row
            if mode:
                yield name, mode, uid, gid, mtime_s * _SECOND_NS + mtime_ns, contents[offset : offset + size]
                offset += size


def make_plain(folder: int, files: Iterable[PlainFile]) -> None:
    """Create `files` in the open directory `folder`, which no other user may be able to reach. Raises OSError.

    Each is (name, mode, uid, gid, mtime in nanoseconds, contents).
    """
    left = iter(files)
    while batch := list(islice(left, _PER_BATCH)):
        rows = b"".join(
            _FILE.pack(mode, uid, gid, len(data), *divmod(mtime_ns, _SECOND_NS))
            for _, mode, uid, gid, mtime_ns, data in batch
        )
        names = os.fsencode("\0".join([file[0] for file in batch]))
        contents = b"".join([file[-1] for file in batch])
        described = ffi.from_buffer("struct checksum_file[]", rows)
        checked(lib.checksum_make_files(folder, names, described, len(batch), contents))
