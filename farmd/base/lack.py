# SPDX-License-Identifier: Apache-2.0
"""Tells a lack of descriptors, memory or processes from other errors. A lack says nothing about what was looked at."""

from __future__ import annotations

import _thread
import errno
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

_LACKS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EAGAIN})
_NO_THREAD = "can't start new thread"
"""Python has no error class and no number for this."""
_SPARE_DESCRIPTORS = 16
"""A single free one proves nothing: starting a program takes eight."""


def is_lack(error: BaseException | None) -> bool:
    """Return whether `error`, or an error that led to it, is a shortage of descriptors, memory or threads."""
    if isinstance(error, OSError) and error.errno in _LACKS:
        return True
    if isinstance(error, RuntimeError) and str(error) == _NO_THREAD:
        return True
    return error is not None and is_lack(error.__context__)


def has_descriptors() -> bool:
    """Return whether this process can open some more files now."""
    try:
        with ExitStack() as opened:
            for _ in range(_SPARE_DESCRIPTORS):
                opened.callback(os.close, os.eventfd(0))  # `dup` would not meet the limit of the whole system.
    except OSError as error:
        return not is_lack(error)
    return True


def has_threads() -> bool:
    """Return whether this process can start a thread now. The kernel counts threads and processes together."""
    try:
        _thread.start_new_thread(int, ())  # `threading` would wait until the thread has got a processor.
    except (RuntimeError, MemoryError):
        return False
    return True


@contextmanager
def may_be_gone() -> Iterator[None]:
    """Suppress OSError while reading something that may be missing, but not a shortage of descriptors or memory."""
    try:
        yield
    except OSError as error:
        if is_lack(error):
            raise
