# SPDX-License-Identifier: Apache-2.0
"""Slows a resync, verify or diff down when applications' writes take too long.

The controller in `farmd.mirror.resync.pace` chooses the rate.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from farmd.base.lineformat import Message
from farmd.config.mirrorfile import MirrorConfig
from farmd.mirror.node.resync import Resync
from farmd.mirror.resync.pace import Controller, Pace

TICK_S = 0.25
IDLE_S = 1.0
_KINDS = ("write_us", "sync_us")


class Throttle:
    """Gives the data path's latencies to the controller, and the controller's rate to the resync."""

    def __init__(self, config: MirrorConfig, stats: Callable[[], Awaitable[Message]], resync: Resync) -> None:
        self._slowdown, self._stats, self._resync = config.slowdown, stats, resync
        self._before: dict[str, float] = {}
        self._usual: dict[str, float | None] = {}
        """The latencies of the last second before the resync; None for a kind of operation that did not occur in it."""
        self._controller: Controller | None = None

    async def run(self) -> None:
        """Adjust the rate four times a second while there is work. Returns only if `slowdown` is 0."""
        while self._slowdown:
            await asyncio.sleep(TICK_S if self._resync.may_be_throttled else IDLE_S)
            await self._adjust(self._new_latencies(await self._stats()))

    def shown(self) -> dict[str, Any] | None:
        """The present rate and the reason for it; None if there is no work to slow down."""
        if self._controller is None:
            return None
        return {"rate_bytes_s": self._controller.limit_bytes_s, "why": self._controller.why}

    async def _adjust(self, now: dict[str, float | None]) -> None:
        if not self._resync.may_be_throttled:
            self._usual, self._controller = now or self._usual, None
            return
        if self._controller is None:
            usual = [self._usual.get(kind) for kind in _KINDS]
            self._controller = Controller.start(Pace(slowdown=self._slowdown), *usual)
        limited = self._controller.limited(self._resync.ceiling_bytes_s)
        self._controller = limited.sampled(*(now.get(kind) for kind in _KINDS))
        await self._resync.pace(self._controller.limit_bytes_s)

    def _new_latencies(self, stats: Message) -> dict[str, float | None]:
        """Average nanoseconds of writes and syncs; None for a kind that seems not to have occurred.

        A kind seems not to have occurred if its average, in whole microseconds, is 0 or has not changed. A steady load
        can repeat its average by chance. The rate then rises for one tick too many.
        """
        fresh = {kind: stats[kind] * 1000.0 for kind in _KINDS if kind in stats}
        before, self._before = self._before, fresh
        return {kind: ns if ns and ns != before.get(kind) else None for kind, ns in fresh.items()}
