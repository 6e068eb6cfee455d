# SPDX-License-Identifier: Apache-2.0
"""Sends systemd the notifications of a unit's main process: see sd_notify(3)."""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import suppress
from functools import cache

from farmd.base.waiting import to_next

HANG_S = 30.0
"""systemd ends a farmd that says nothing for this long, and starts another: before the engine leaves the farm."""


async def feed_watchdog(slack: int = 1) -> None:
    """Feed systemd's watchdog until cancelled. systemd ends a process that is silent for `slack` times `HANG_S`."""
    notify_systemd(f"WATCHDOG_USEC={slack * HANG_S * 1e6:.0f}")
    while True:
        notify_systemd("WATCHDOG=1")
        await asyncio.sleep(to_next(HANG_S / 10))


def notify_systemd(text: str) -> None:
    """Send systemd the sd_notify message `text`, without blocking. Does nothing outside a systemd unit."""
    if place := os.environ.get("NOTIFY_SOCKET"):
        with suppress(OSError):
            _sender().sendto(text.encode(), place.replace("@", "\0", 1))


@cache
def _sender() -> socket.socket:
    """Return a socket that stays open. Otherwise systemd would kill a process that is out of descriptors as hung."""
    return socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
