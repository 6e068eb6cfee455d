# SPDX-License-Identifier: Apache-2.0
"""The C library, for the calls of Linux that Python's `os` does not have (man 2).

A Python that was built to run on old systems, such as conda's, also lacks those for pidfds and memfds.
"""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

_library = ctypes.CDLL(None, use_errno=True)
_NO_NEW_PRIVILEGES = 38
_CLOSE_ON_EXEC = 1
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434
"""The same on x86-64 and arm64. RHEL 9's C library has no functions for them."""
_CAPABILITY_VERSION_3 = 0x20080522
_CAPABILITY_SETS = struct.Struct("=6I")
"""Effective, permitted and inheritable: first their low words, then their high words."""

buffer = ctypes.create_string_buffer
"""Room for what a call fills in: `buffer(size)`, or `buffer(begin, size)`."""


def call(name: str, *arguments: Any) -> int:
    """Call the C library's function `name`, and return its result. Raises OSError if that is negative.

    Bytes, numbers, buffers and None are passed as they are.
    """
    result: int = getattr(_library, name)(*arguments)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file in memory. Programs that are started do not inherit it. Raises OSError."""
    return call("memfd_create", name.encode(), _CLOSE_ON_EXEC)


def pidfd_open(pid: int) -> int:
    """Return a descriptor that pins the process `pid`, and becomes readable when it has ended. Raises OSError."""
    return call("syscall", _PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send the signal `number` to the process that `pidfd` pins. Raises OSError."""
    call("syscall", _PIDFD_SEND_SIGNAL, pidfd, number, None, 0)


def file_system_magic(place: Path | int) -> int:
    """Return the type of the file system that a path or descriptor is on, as in <linux/magic.h>. Raises OSError."""
    answer = buffer(256)
    if isinstance(place, int):
        call("fstatfs", place, answer)
    else:
        call("statfs", os.fsencode(place), answer)
    return int(struct.unpack_from("=q", answer)[0])


def drop_capabilities() -> None:
    """Give up all capabilities of this thread for good, also for the programs that it starts. Raises OSError."""
    call("prctl", _NO_NEW_PRIVILEGES, 1, 0, 0, 0)
    call("capset", buffer(struct.pack("=Ii", _CAPABILITY_VERSION_3, 0)), bytes(_CAPABILITY_SETS.size))


@contextmanager
def only_capabilities(numbers: Iterable[int]) -> Iterator[None]:
    """Switch off all of this thread's effective capabilities but `numbers` until the block ends. Raises OSError."""
    mask = sum(1 << number for number in numbers)
    header = buffer(struct.pack("=Ii", _CAPABILITY_VERSION_3, 0))
    before = buffer(_CAPABILITY_SETS.size)
    call("capget", header, before)
    words = list(_CAPABILITY_SETS.unpack(before))
    words[0] &= mask
    words[3] &= mask >> 32
    call("capset", header, _CAPABILITY_SETS.pack(*words))
    try:
        yield
    finally:
        call("capset", header, before)
