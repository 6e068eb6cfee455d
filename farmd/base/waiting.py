# SPDX-License-Identifier: Apache-2.0
"""Waits that end in time, and that end together."""

from __future__ import annotations

import asyncio
import random
import select
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import TypeVar

_T = TypeVar("_T")
_PHASE_S = random.random()
"""Nodes of one farm should not all wake in the same moment."""


async def is_set_within(event: asyncio.Event, within_s: float | None) -> bool:
    """Wait up to `within_s` for `event`; None: without a limit. Returns whether it is set."""
    if not event.is_set():
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await event.wait()
    return event.is_set()


def to_next(every_s: float, after_s: float = 0.0) -> float:
    """Return the seconds until the next tick of a timer with the period `every_s`; at least `after_s`.

    Choose a period of a second, or a fraction or multiple of it. Then the ticks of all such timers fall together, and
    the process wakes once for them. A wake costs more processor time than most of the timers' work, because the caches
    are cold.
    """
    return after_s + every_s - (time.monotonic() + after_s + _PHASE_S) % every_s


async def in_loose_thread(work: Callable[[], _T]) -> _T:
    """Run `work` in a daemon thread, and return its result. The process can exit even if `work` hangs forever."""
    result: Future[_T] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(work())
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(result)


async def readable(news: socket.socket | select.epoll) -> None:
    """Wait until the socket or epoll object `news` has something to read."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(news, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(news)
