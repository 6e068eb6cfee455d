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
    """The descriptor, which is closed at the end of the context."""
    return OpenFd(fd)


def through(fd: int) -> str:
    """A path to the very inode behind `fd` (also O_PATH), even if that is a symlink or a mount hides it now."""
    return f"/proc/self/fd/{fd}"


def through_for_others(fd: int) -> str:
    """As `through`, but programs that this process starts can use the path, too."""
    return f"/proc/{os.getpid()}/fd/{fd}"


def path_of(fd: int) -> bytes:
    """The kernel's path of an open inode. It is always right for a directory; a file may have got another name."""
    return os.fsencode(os.readlink(through(fd)))


def open_files(pid: int) -> set[str]:
    """What the descriptors of a process lead to: paths, and names such as `socket:[INODE]`."""
    found = set()
    with suppress(OSError):  # The process has ended, or we may not look at it.
        for number in os.listdir(f"/proc/{pid}/fd"):
            with suppress(OSError):  # It was closed meanwhile.
                found.add(os.readlink(f"/proc/{pid}/fd/{number}"))
    return found
