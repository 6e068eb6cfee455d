# SPDX-License-Identifier: Apache-2.0
"""The file of an undo log: a header, and entries that are only ever appended.

After each sync the header gets the file's length. That number reaches the disk with the next sync, so it is a lower
bound. A bad entry below it is damage. A bad entry above it was torn by a crash, and nothing has relied on it.
"""

from __future__ import annotations

import ctypes
import errno
import os
import secrets
import struct
import zlib
from collections.abc import Iterator
from enum import IntEnum
from typing import NamedTuple

from farmd.base import libc
from farmd.base.files.durable import write_all
from farmd.files.copying.beneath import handle_of
from farmd.files.copying.checksum import hasher

LOG_NAME = "undo-log"
_MAGIC = b"FARMUND1"
_HEADER = struct.Struct("<8sQq32s16s")
"""Magic, synced bytes, time of the old state, digest of the tree's file handle, a random tag."""
_SYNCED = struct.Struct("<Q")
_FIRST_ENTRY = 4096
"""The header has a block of its own, because it is overwritten."""
_HEAD = struct.Struct("<BQQI32s")
"""Kind, inode, offset, bytes of the payload, its digest. A CRC-32 of these follows, and then the payload."""
_HEAD_BYTES = _HEAD.size + 4
_WRITE_BEHIND_BYTES = 1 << 20
_SYNC_FILE_RANGE_WRITE = 2
_RESERVE_BYTES = 128 << 20
"""A log leaves this much of its disk to others, or 5 % of a small disk."""
_digest = hasher(_MAGIC)


class Kept(IntEnum):
    """The kinds of entries in an undo log, each of which keeps a part of an inode's old state."""

    INODE = 1
    """JSON: its `type`, `size` and `attributes`, and `rdev` or `target`. Precedes all other kinds but NEW."""
    DATA = 2
    """The contents at the entry's offset."""
    ZEROS = 3
    """The file had as many zeros there as the payload says, in decimal digits."""
    NAMES = 4
    """JSON: the inode that each of these names in the directory led to; 0: none. Names are hexadecimal."""
    ALL_NAMES = 5
    """As NAMES, and the directory had no others than those that the log has by now."""
    GONE = 6
    """The inode is being deleted, and the log has all of it. Its number may belong to another inode from now on."""
    NEW = 7
    """The inode with this number was made after the log began."""


class UndoEntry(NamedTuple):
    """An entry without its payload, which is at `position` in the log."""

    kind: Kept
    inode: int
    offset: int
    size: int
    digest: bytes
    position: int


def damaged(what: str) -> OSError:
    """Return the OSError (EUCLEAN) with the text `what`, for an undo log that cannot restore the old state."""
    return OSError(errno.EUCLEAN, what)


def reserve_bytes(disk: os.statvfs_result) -> int:
    """Return how much of the file system `disk` an undo log leaves to others."""
    return min(_RESERVE_BYTES, disk.f_blocks * disk.f_frsize // 20)


def room_bytes(fd: int) -> int:
    """Return how many more bytes an undo log may take on the file system of `fd`. Raises OSError."""
    disk = os.fstatvfs(fd)
    return max(0, disk.f_bavail * disk.f_frsize - reserve_bytes(disk))


class UndoFile:
    """An open log file. The descriptor stays the caller's. Every method may raise OSError."""

    def __init__(self, fd: int) -> None:
        """Read and check the header of the undo log `fd`. Raises OSError (EUCLEAN) if it is damaged."""
        self.fd = fd
        header = os.pread(fd, _HEADER.size, 0).ljust(_HEADER.size, b"\0")
        magic, synced, at_s, self._tree, tag = _HEADER.unpack(header)
        self.end = os.fstat(fd).st_size
        if magic != _MAGIC or not tag.isalnum() or not _FIRST_ENTRY <= synced <= self.end or not 0 <= at_s < 1 << 36:
            raise damaged("the undo log is cut short or overwritten")
        self.synced: int = synced
        """This many bytes are durable."""
        self.at_s: int = at_s
        self.spare_name: bytes = b".farmd-rollback-" + tag
        """A name that the top directory did not have."""
        self._written_behind = self.end
        self._room_until = 0

    @classmethod
    def create(cls, fd: int, root: int, at_s: int) -> UndoFile:
        """Write the header of a new undo log for the tree `root` into the empty file `fd`, and return the log.

        `at_s` is the Unix time of the state that the log preserves.
        """
        header = _HEADER.pack(_MAGIC, _FIRST_ENTRY, at_s, _identity(root), secrets.token_hex(8).encode())
        write_all(fd, header.ljust(_FIRST_ENTRY, b"\0"), 0)
        return cls(fd)

    def belongs_to(self, root: int) -> bool:
        """Return whether the undo log was begun for the directory `root`. A copy of that has other inode numbers."""
        return bool(self._tree == _identity(root))

    def entries(self) -> Iterator[UndoEntry]:
        """Yield all entries, oldest first, and set `end` behind the last. Raises OSError if a
        synced entry is damaged.
        """
        position = _FIRST_ENTRY
        while entry := self._entry_at(position):
            yield entry
            position = entry.position + entry.size
        if position < self.synced:
            raise damaged(f"the undo log is damaged at byte {position}")
        self.end = position

    def _entry_at(self, position: int) -> UndoEntry | None:
        """Return the entry at the byte `position`, or None if it is incomplete or fails its checksum."""
        head = os.pread(self.fd, _HEAD_BYTES, position)
        if len(head) < _HEAD_BYTES or head != _with_crc(head[: _HEAD.size]):
            return None
        kind, inode, offset, size, digest = _HEAD.unpack_from(head)
        entry = UndoEntry(Kept(kind), inode, offset, size, digest, position + _HEAD_BYTES)
        if entry.position + size > self.end or (position >= self.synced and self._read(entry) is None):
            return None
        return entry

    def _read(self, entry: UndoEntry) -> bytes | None:
        """Return the payload of `entry`, or None if it does not match its digest."""
        data = os.pread(self.fd, entry.size, entry.position)
        return data if _digest(data).encode() == entry.digest else None

    def payload(self, entry: UndoEntry) -> bytes:
        """Return the payload of `entry`. Raises OSError (EUCLEAN) if it does not match its digest."""
        if (data := self._read(entry)) is None:
            raise damaged(f"the undo log is damaged at byte {entry.position}")
        return data

    def settle(self) -> None:
        """Cut off an entry that a crash has torn, and sync what a killed process left in memory.
        Call after `entries`.
        """
        if os.fstat(self.fd).st_size > self.synced:
            os.ftruncate(self.fd, self.end)
            self._sync()

    def append(self, kind: Kept, inode: int, payload: bytes = b"", offset: int = 0) -> None:
        """Append an entry of `kind` for the inode number `inode`, which is durable after the next `sync`.

        `offset` is the place in the inode's file that `payload` describes. Raises ENOSPC rather than use up the disk's
        reserve. After an error, append no more.
        """
        end = self.end + _HEAD_BYTES + len(payload)
        if end > self._room_until:
            room = room_bytes(self.fd)
            if end > self.end + room:
                raise OSError(errno.ENOSPC, "too little room is left on its disk")
            self._room_until = self.end + min(room, _WRITE_BEHIND_BYTES)
        head = _HEAD.pack(kind, inode, offset, len(payload), _digest(payload).encode())
        write_all(self.fd, _with_crc(head) + payload, self.end)
        self.end = end
        if end - self._written_behind >= _WRITE_BEHIND_BYTES:
            self._written_behind = end
            start_writeback(self.fd)

    def sync(self) -> None:
        """Make all entries durable."""
        if self.synced < self.end:
            self._sync()

    def _sync(self) -> None:
        """Sync the file, then note its durable length in the header."""
        os.fdatasync(self.fd)
        self.synced = self.end
        write_all(self.fd, _SYNCED.pack(self.end), len(_MAGIC))


def start_writeback(fd: int) -> None:
    """Let the disk begin to write the file's changes, so that a later sync waits less. Raises OSError."""
    whole = ctypes.c_int64(0)
    libc.call("sync_file_range", fd, whole, whole, _SYNC_FILE_RANGE_WRITE)


def _with_crc(head: bytes) -> bytes:
    return head + zlib.crc32(head).to_bytes(4, "little")


def _identity(root: int) -> bytes:
    """Return the digest of the file handle of `root`, which ties an undo log to that directory."""
    return _digest(handle_of(root)).encode()
