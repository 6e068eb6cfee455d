# SPDX-License-Identifier: Apache-2.0
"""Tells a lack of descriptors, memory or processes from other errors. A lack says nothing about what was looked at."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager

_LACKS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EAGAIN})
_NO_THREAD = "can't start new thread"
"""Python has no error class and no number for this."""


def is_lack(error: BaseException | None) -> bool:
    """Return whether `error`, or an error that led to it, is a shortage of descriptors, memory or threads."""
    if isinstance(error, OSError) and error.errno in _LACKS:
        return True
    if isinstance(error, RuntimeError) and str(error) == _NO_THREAD:
        return True
    return error is not None and is_lack(error.__context__)


@contextmanager
def may_be_gone() -> Iterator[None]:
    """Suppress OSError while reading something that may be missing, but not a shortage of descriptors or memory."""
    try:
        yield
    except OSError as error:
        if is_lack(error):
            raise
