# SPDX-License-Identifier: Apache-2.0
"""Threads for `asyncio.to_thread` that exist before they are needed, so that it works on a server out of processes."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import ParamSpec, TypeVar

from farmd.base.lack import is_lack

_P = ParamSpec("_P")
_T = TypeVar("_T")
_RESERVED = 4
"""More than one, because work in a thread may wait for other such work, as a question to the voters does."""


class _ReservedThreads(ThreadPoolExecutor):
    """A pool that grows as usual. If it cannot, new work waits for one of its threads."""

    def __init__(self) -> None:
        super().__init__(thread_name_prefix="asyncio")
        have_started = threading.Event()
        try:
            for _ in range(_RESERVED):
                super().submit(have_started.wait)
        finally:
            have_started.set()

    def submit(self, work: Callable[_P, _T], /, *arguments: _P.args, **keywords: _P.kwargs) -> Future[_T]:
        """Queue `work`, and return the future of its result."""
        result: Future[_T] = Future()

        def run() -> None:
            if result.set_running_or_notify_cancel():
                try:
                    result.set_result(work(*arguments, **keywords))
                except BaseException as error:
                    result.set_exception(error)

        try:
            super().submit(run)
        except RuntimeError as error:  # The pool has queued the work before it tried to grow.
            if not is_lack(error):
                raise
        return result


def reserve_threads() -> None:
    """Start threads for the running event loop's `to_thread`. Raises RuntimeError if they cannot be had."""
    asyncio.get_running_loop().set_default_executor(_ReservedThreads())
