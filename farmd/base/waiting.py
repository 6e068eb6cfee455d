# SPDX-License-Identifier: Apache-2.0
"""Waits that end in time, and that end together."""

from __future__ import annotations

import asyncio
import random
import select
import socket
import time
from contextlib import suppress

_PHASE_S = random.random()
"""Nodes of one farm should not all wake in the same moment."""


async def is_set_within(event: asyncio.Event, within_s: float | None) -> bool:
    """Wait up to `within_s` for `event`; None: without a limit. Returns whether it is set."""
    with suppress(TimeoutError):
        async with asyncio.timeout(within_s):
            await event.wait()
    return event.is_set()


def to_next(every_s: float, after_s: float = 0.0) -> float:
    """Seconds until the next turn of work that is done every `every_s`; at least `after_s`.

    Choose a second, or a fraction or multiple of it. Then the turns of all such work fall together, and the process
    wakes once for them. A wake costs more processor time than most of this work, because the caches are cold.
    """
    return after_s + every_s - (time.monotonic() + after_s + _PHASE_S) % every_s


async def readable(news: socket.socket | select.epoll) -> None:
    """Wait until something is there to be read."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(news, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(news)
