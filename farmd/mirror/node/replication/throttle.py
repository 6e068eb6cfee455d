# SPDX-License-Identifier: Apache-2.0
"""Slows a resync, verify or diff down when applications' writes take too long.

Here *work* means any of these three. Work that has frozen changes is not slowed down (`Resync.may_be_throttled`).
The controller in `farmd.mirror.resync.pace` chooses the rate.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from farmd.base.net.rpc_format import Message
from farmd.config.mirror.reader import MirrorConfig
from farmd.mirror.node.replication.resync import Resync
from farmd.mirror.resync.pace import Pace, RateController

TICK_S = 0.25
IDLE_S = 1.0
_KINDS = ("changes", "syncs")


class Throttle:
    """Gives the data path's latencies to the controller, and the controller's rate to the resync."""

    def __init__(self, config: MirrorConfig, stats: Callable[[], Awaitable[Message]], resync: Resync) -> None:
        """Prepare to throttle `resync`. `stats` returns the data path's counters, from which latencies are computed."""
        self._slowdown, self._stats, self._resync = config.slowdown, stats, resync
        self._before: Message = {}
        self._usual: dict[str, float | None] = {}
        """The latencies of the last second before the work; None for a kind of operation that did not occur in it."""
        self._controller: RateController | None = None

    async def run(self) -> None:
        """Adjust the rate of a running resync or comparison four times a second, by the latency of applications'
        writes.

        Runs for ever, but returns at once if the setting `slowdown` is 0.
        """
        while self._slowdown:
            await asyncio.sleep(TICK_S if self._resync.may_be_throttled else IDLE_S)
            await self._adjust(self._new_latencies(await self._stats()))

    def shown(self) -> dict[str, Any] | None:
        """Return the present rate limit and its reason for the status, or None if nothing is being throttled."""
        if self._controller is None:
            return None
        return {"rate_bytes_s": self._controller.limit_bytes_s, "why": self._controller.why}

    async def _adjust(self, now: dict[str, float | None]) -> None:
        """Set the resync's rate from `now`, the latest mean latencies of "changes" and "syncs" in nanoseconds.

        While there is no resync or comparison to throttle, keep them as the baseline instead.
        """
        if not self._resync.may_be_throttled:
            self._usual, self._controller = now, None
            return
        if self._controller is None:
            usual = [self._usual.get(kind) for kind in _KINDS]
            self._controller = RateController.start(Pace(slowdown=self._slowdown), *usual)
        limited = self._controller.limited(self._resync.ceiling_bytes_s)
        self._controller = limited.sampled(*(now.get(kind) for kind in _KINDS))
        await self._resync.pace(self._controller.limit_bytes_s)

    def _new_latencies(self, stats: Message) -> dict[str, float | None]:
        """Return the mean latency in nanoseconds of "changes" and of "syncs" since the last call; None if there were
        none.

        `stats` are the data path's current counters, which are kept for the next call.
        """
        before, self._before = self._before, stats
        latencies: dict[str, float | None] = {}
        for kind in _KINDS:
            count, ns = (stats.get(key, 0) - before.get(key, 0) for key in (f"{kind}_answered", f"{kind}_ns"))
            latencies[kind] = ns / count if count > 0 and ns > 0 else None  # A new mount counts from 0 again.
        return latencies
