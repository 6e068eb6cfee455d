# SPDX-License-Identifier: Apache-2.0
"""File descriptors: closes one at the end of a context, and gives the path behind one."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Generic, TypeVar

Fd = TypeVar("Fd", bound=int | None)


class OpenFd(Generic[Fd]):
    """Gives a descriptor, or None, to one context, and closes the descriptor at its end.

    A class, because a resync opens four files for each small one that it sends: `contextmanager` costs twice as much.
    """

    __slots__ = ("_fd",)

    def __init__(self, fd: Fd) -> None:
        self._fd = fd

    def __enter__(self) -> Fd:
        return self._fd

    def __exit__(self, *_: object) -> None:
        if self._fd is not None:
            os.close(self._fd)


def scoped(fd: int) -> OpenFd[int]:
    """Return a context manager that gives the descriptor `fd`, and closes it at the end."""
    return OpenFd(fd)


def through(fd: int) -> str:
    """Return a /proc path to the very inode behind `fd` (also O_PATH), even if it is a symlink or a mount hides it."""
    return f"/proc/self/fd/{fd}"


def through_for_others(fd: int) -> str:
    """Return a /proc path to the inode behind `fd` that programs started by this process can use too."""
    return f"/proc/{os.getpid()}/fd/{fd}"


def path_of(fd: int) -> bytes:
    """Return the kernel's path of the open `fd`. It is always right for a directory; a file may have another name."""
    return os.fsencode(os.readlink(through(fd)))


def open_files(pid: int) -> set[str]:
    """Return what the descriptors of the process `pid` point to: paths, and names such as `socket:[INODE]`.

    Empty if the process has ended or may not be inspected.
    """
    targets = set()
    with suppress(OSError):  # The process has ended, or we may not look at it.
        for number in os.listdir(f"/proc/{pid}/fd"):
            with suppress(OSError):  # It was closed meanwhile.
                targets.add(os.readlink(f"/proc/{pid}/fd/{number}"))
    return targets
