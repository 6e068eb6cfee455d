# SPDX-License-Identifier: Apache-2.0
"""Keeps the fence on the interfaces. A traffic shaper that deletes or replaces their qdisc takes it away."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from farmd.base.errors import KernelError
from farmd.base.waiting import to_next
from farmd.config.farm.values import FarmConfig
from farmd.daemon.runtime.controller import Part, PartStatus, TellEvent
from farmd.filter import fence, waiting
from farmd.filter.kernel import Program, open_pin
from farmd.findings.catalogue.attaching import FENCE_BLOCKED

_LOOK_S = 2.0


class FenceWatch(Part):
    """Runs on a node that has a database and a fence."""

    name = "fence watch"

    def __init__(self, config: FarmConfig, tell: TellEvent) -> None:
        self._pin_dir, self._me, self._tell = config.pin_dir, config.me.name, tell
        self._blocked: list[str] = []

    async def run(self) -> None:
        """Look until cancelled."""
        while True:
            with suppress(KernelError, OSError):  # Lost pins are `HostKeeper`'s to mend.
                self.look()
            await asyncio.sleep(to_next(_LOOK_S))

    def look(self) -> None:
        """Put the fence back where it is absent, and note where that does not help. Raises KernelError, OSError."""
        if waiting.newest(self._pin_dir) != self._pin_dir:
            return  # The next engine attaches a new fence.
        lost = fence.absent(self._pin_dir)
        for ifindex in lost:
            with suppress(KernelError), open_pin(Program, self._pin_dir / "fence") as program:
                fence.put(program, ifindex, self._pin_dir)
        self._blocked = list(fence.absent(self._pin_dir).values()) if lost else []
        if mended := [f"{name} had lost its fence" for name in lost.values() if name not in self._blocked]:
            self._tell("host.mended", f"something else had changed this host: {'; '.join(mended)}")

    async def show(self) -> PartStatus:
        """An error for each interface without the fence."""
        return PartStatus(findings=[FENCE_BLOCKED(me=self._me, interface=name) for name in self._blocked])
