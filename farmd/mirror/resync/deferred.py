# SPDX-License-Identifier: Apache-2.0
"""Lets a target's changes of contents and attributes wait for the undo log, so that many share one sync of it."""

from __future__ import annotations

import fcntl
import math
import os
import time
from collections.abc import Callable
from contextlib import suppress

from farmd.base.files.handles import path_of
from farmd.files.copying.undo.keeper import Keeper

_MOST_BYTES = 16 << 20
_CHANGE_BYTES = 500
"""About the memory that a change holds besides its contents."""
_MOST_INODES = 900
"""Each holds a descriptor, and a process may be limited to 1024."""
_LONGEST_S = 0.25
"""A slow resync has time for more syncs."""

InodeChange = Callable[[int], object]
"""Changes the inode whose descriptor it gets."""


class DeferredChangeFailed(OSError):
    """The error is about its own `filename`, not about the file that the caller deals with now."""


class DeferredChanges:
    """The changes that wait. Those of one inode keep their order. Every method may raise OSError."""

    def __init__(self, keeper: Keeper) -> None:
        self._keeper = keeper
        self._waiting: dict[tuple[int, int], tuple[int, list[InodeChange]]] = {}
        """By device and inode: a descriptor, and the changes."""
        self._bytes = 0
        self._due_s = math.inf

    def make(self, fd: int, change: InodeChange, *, is_kept: bool, size: int = 0) -> None:
        """Call `change` on the open file `fd` now, or queue it until the undo log is synced.

        It runs now if the undo log durably has the file's old state (`is_kept`), and no earlier change of the file
        waits. `size` is the memory in bytes that a queued change holds. A queue that is large or old is flushed here.
        The descriptor of a regular file must be writable, because later changes use it, too.
        """
        if is_kept and not self.has(fd):
            change(fd)
            return
        inode = _inode(fd)
        if inode not in self._waiting:
            self._waiting[inode] = (os.dup(fd), [])
        self._waiting[inode][1].append(change)
        self._bytes += size + _CHANGE_BYTES
        now_s = time.monotonic()
        self._due_s = min(self._due_s, now_s + _LONGEST_S)
        if self._bytes >= _MOST_BYTES or len(self._waiting) >= _MOST_INODES or now_s >= self._due_s:
            self.flush()

    def has(self, fd: int) -> bool:
        """Return whether a change of the inode `fd` is still queued, so that reading it would give old data."""
        return bool(self._waiting) and _inode(fd) in self._waiting

    def flush(self) -> None:
        """Sync the undo log, then apply all queued changes."""
        if not self._waiting:
            return
        self._keeper.sync()
        for fd, changes in self._waiting.values():
            for change in changes:
                try:
                    change(fd)
                except OSError as error:
                    raise DeferredChangeFailed(error.errno, error.strerror, os.fsdecode(path_of(fd))) from error
        self.drop()

    def drop(self) -> None:
        """Discard the queued changes without applying them. The next resync sends them again."""
        for fd, _ in self._waiting.values():
            os.close(fd)
        self._waiting.clear()
        self._bytes = 0
        self._due_s = math.inf


def reserve_descriptors(any_fd: int) -> None:
    """Grow this process's table of file descriptors in advance, by briefly duplicating the open descriptor `any_fd`.

    Call this while the process has one thread. Later each doubling of the table waits many ms for RCU.
    """
    with suppress(OSError):
        os.close(fcntl.fcntl(any_fd, fcntl.F_DUPFD_CLOEXEC, _MOST_INODES))


def _inode(fd: int) -> tuple[int, int]:
    status = os.fstat(fd)
    return status.st_dev, status.st_ino
