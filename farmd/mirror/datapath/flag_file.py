# SPDX-License-Identifier: Apache-2.0
"""A *flag* is a warning about a node's replica. It must outlast a restart, even if the disk is full when it is set.

The agent makes each flag file at its start, one block long. After that it is only overwritten, which needs
neither a new inode nor a new block. Exactly one content means that the flag is clear. So a flag counts as set if its
file is damaged, torn or unreadable, or is not a regular file. A flag without a file counts as clear.

Two flags are not warnings: `stopped-at` and `arbiters` (`absence` and `former_arbiters` in `farmd.mirror.node`).
"""

from __future__ import annotations

import errno
import os
import zlib
from dataclasses import dataclass
from pathlib import Path

from farmd.base.files.durable import write_all
from farmd.base.files.slots import reserve
from farmd.base.lack import is_lack
from farmd.files.copying.beneath import SuppressGone, regular_file

_FILE_BYTES = 4096
_CLEAR = b"no\n".ljust(_FILE_BYTES, b"\0")
_HEAD = b"yes %08x\n"
"""The first line of a set flag's file, with the CRC-32 of `FlagFile.detail`. The detail follows, and then zeros.

The receiver (`syncs.c`) writes only `yes`, without a CRC. Such a flag counts as set, and has no detail.
"""
_HEAD_BYTES = len(_HEAD % 0)


@dataclass(frozen=True, slots=True)
class FlagFile:
    """One flag. A symbolic link at `path` is never followed: a hostile receiver may have put the link there."""

    path: Path

    def reserve(self) -> None:
        """Make the file with the flag clear, unless it is there. Raises OSError."""
        if not os.path.lexists(self.path):
            reserve(self.path, _CLEAR)

    @property
    def is_set(self) -> bool:
        """Whether the flag is set. False only if the file says that the flag is clear, or the file does not exist."""
        return self._read() != _CLEAR

    @property
    def detail(self) -> bytes:
        """The bytes that were passed to `set`; empty if the flag is clear or its file is damaged."""
        content = self._read()
        detail = content[_HEAD_BYTES:].rstrip(b"\0")
        return detail if content.startswith(_HEAD % zlib.crc32(detail)) else b""

    def set(self, detail: bytes = b"") -> None:
        """Set the flag; durable on return. A detail is cut off where the block ends. Raises OSError."""
        detail = detail[: _FILE_BYTES - _HEAD_BYTES]
        self._write((_HEAD % zlib.crc32(detail) + detail).ljust(_FILE_BYTES, b"\0"))

    def clear(self) -> None:
        """Clear the flag; durable on return. Raises OSError."""
        if self.is_set:
            self._write(_CLEAR)

    def _read(self) -> bytes:
        """Return the flag file's content: that of a clear flag if it is missing, and b"" if it is unreadable.

        Raises OSError for lack of descriptors or memory, which must not pass for a fault of the replica.
        """
        try:
            with regular_file(self.path, os.O_RDONLY | os.O_NOATIME) as fd:  # An atime update may hang with the disk.
                return os.read(fd, _FILE_BYTES + 1)
        except FileNotFoundError:
            return _CLEAR
        except OSError as error:
            if is_lack(error):
                raise
            return b""

    def _write(self, content: bytes) -> None:
        """Durably overwrite the flag file with `content`: in place if possible, which works on a full disk."""
        with SuppressGone(errno.EINVAL), regular_file(self.path, os.O_WRONLY) as fd:
            if os.fstat(fd).st_size == _FILE_BYTES:
                write_all(fd, content, 0)
                os.fdatasync(fd)
                return
        reserve(self.path, content)  # The file is missing, or is not the one that was reserved.
