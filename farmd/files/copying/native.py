# SPDX-License-Identifier: Apache-2.0
"""Calls small functions of `cext/mirror`, for example to match exclusions, hash blocks, or pause streams."""

from __future__ import annotations

import os
from functools import cache, lru_cache
from typing import Any

PIECE_BYTES, PIECES = 1 << 16, 1 << 24
"""The size and the number of the *pieces*: the ranges of a file that the receiver marks when it writes to them.

A trial (a test start of the application) copies the marked pieces of an image again: see `cext/mirror/pause.c`.
In a file above 1 TiB, pieces that are `PIECES` apart have the same number.
"""
MOST_PIECES = 8192
DIGEST_BYTES = 16
"""The size of one digest of `digest_blocks`."""


@cache
def library() -> tuple[Any, Any]:
    """Return cffi's `ffi` and `lib` for `cext/mirror`, loading the library at the first call."""
    from farmd._mirrorfs import ffi, lib

    return ffi, lib


def checked(result: int) -> int:
    """Return the `result` of a C function, or raise OSError if it is a negative errno."""
    if result < 0:
        raise OSError(-result, os.strerror(-result))
    return result


def excludes(patterns: tuple[str, ...], path: bytes) -> bool:
    """Return whether `patterns` exclude `path` or a directory above it. `path` begins below the
    replicated directory.
    """
    if not patterns:
        return False
    return bool(library()[1].mirror_excludes(pattern_lines(patterns), path))


@lru_cache(maxsize=4)
def pattern_lines(patterns: tuple[str, ...]) -> Any:
    """Return the exclusion `patterns` as a C string, one a line. Cached, because a resync asks for every name."""
    return library()[0].new("char[]", b"\n".join(map(os.fsencode, patterns)))


def digest_blocks(fd: int, offset: int, count: int, block_bytes: int) -> bytes:
    """Return the XXH3-128 digests of up to `count` blocks of `fd` from the byte `offset`, joined. Raises OSError."""
    ffi, lib = library()
    buffer = ffi.new("uint8_t[]", DIGEST_BYTES * count)
    done = checked(lib.mirror_digest_blocks(fd, offset, block_bytes, count, buffer))
    return bytes(ffi.buffer(buffer, DIGEST_BYTES * done))


def lost_a_write(fd: int) -> bool:
    """Return whether the disk has failed a write to this file that no fsync has reported yet. Linux reports that only
    once.
    """
    return bool(library()[1].mirror_lost_a_write(fd))


def punch(fd: int, offset: int, length: int) -> None:
    """Free a range of bytes, which then reads as zeros. The file's size stays. Raises OSError."""
    checked(library()[1].mirror_punch(fd, offset, length))


def write_keeping_holes(fd: int, data: bytes, offset: int) -> None:
    """Write all of `data` to the file `fd` at `offset`, except pages of zeros that fall into a hole. Raises OSError."""
    checked(library()[1].mirror_write_keeping_holes(fd, data, len(data), offset))


def make_directory(parent: int, name: bytes) -> None:
    """Make a directory with mode 0700, even if it has no room for the ACLs that it would inherit. Raises OSError."""
    checked(library()[1].mirror_make_directory(parent, name))


def pause_received(ms: int) -> None:
    """Pause every stream that this process receives, for `ms` milliseconds from now; 0: resume at once."""
    library()[1].receiver_pause(ms)


def written_pieces() -> list[int]:
    """Return the numbers of the 64 KiB pieces of files that this process's streams have written since the last call.

    Returns at most `MOST_PIECES` pieces. The next call returns the rest.
    """
    ffi, lib = library()
    buffer = ffi.new("uint32_t[]", MOST_PIECES)
    return list(buffer[0 : lib.receiver_written(buffer, MOST_PIECES)])
