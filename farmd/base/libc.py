# SPDX-License-Identifier: Apache-2.0
"""The C library, for the calls of Linux that Python's `os` does not have (man 2)."""

from __future__ import annotations

import ctypes
import os
import struct
from pathlib import Path
from typing import Any

_library = ctypes.CDLL(None, use_errno=True)

buffer = ctypes.create_string_buffer
"""Room for what a call fills in: `buffer(size)`, or `buffer(begin, size)`."""


def call(name: str, *arguments: Any) -> int:
    """What the function `name` returns; bytes, numbers, buffers and None are passed as they are. Raises OSError."""
    result: int = getattr(_library, name)(*arguments)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result


def file_system_magic(place: Path | int) -> int:
    """The kind of file system that a path or a descriptor is on, as in <linux/magic.h>. Raises OSError."""
    answer = buffer(256)
    if isinstance(place, int):
        call("fstatfs", place, answer)
    else:
        call("statfs", os.fsencode(place), answer)
    return int(struct.unpack_from("=q", answer)[0])
