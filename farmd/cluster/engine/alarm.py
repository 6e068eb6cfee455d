# SPDX-License-Identifier: Apache-2.0
"""Wakes the engine when its core wants to be called next."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from farmd.base.clock import boot_ns


class Alarm:
    """Holds one pending call. Setting the same time again, as most heartbeats do, costs nothing."""

    def __init__(self, call: Callable[[], None]) -> None:
        self._call = call
        self._at_ns: int | None = None
        self._timer: asyncio.TimerHandle | None = None

    def set(self, at_ns: int) -> None:
        """Schedule the callback for `at_ns` (CLOCK_BOOTTIME), replacing the time that was set before."""
        if at_ns == self._at_ns:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._at_ns = at_ns
        delay_s = max(0, at_ns - boot_ns()) / 1e9
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._ring)

    def _ring(self) -> None:
        self._at_ns = None
        self._call()
