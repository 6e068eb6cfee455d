# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/host/test_watch.py` shares with other tests."""

from __future__ import annotations

import os
import resource
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress


@contextmanager
def descriptors(free: int) -> Iterator[None]:
    """Only so many more files can be opened."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as undo:
        undo.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(map(int, os.listdir("/proc/self/fd"))) + 16, limits[1]))
        taken = []
        with suppress(OSError):
            while True:
                taken.append(os.open(os.devnull, os.O_RDONLY))
        for one in taken[:free]:
            os.close(one)
        for one in taken[free:]:
            undo.callback(os.close, one)
        yield
