# SPDX-License-Identifier: Apache-2.0
"""Delivery `external`: keeps the kernel's fence on a node that has a database, and on no other."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress

from farmd.base.clock import refuse_time_namespace
from farmd.base.errors import FarmError
from farmd.base.waiting import to_next
from farmd.config.farm.values import FarmConfig
from farmd.daemon.runtime.controller import Part, PartStatus
from farmd.filter.control import purge
from farmd.filter.lone_fence import LoneFence
from farmd.findings.catalogue.network import NO_KERNEL_FENCE
from farmd.findings.finding import Finding

_LOOK_S = 2.0
"""Seconds between checks whether an interface was made again."""


class BalancerFence(Part):
    """A node whose kernel refuses the fence serves without it, and `status` says so."""

    def __init__(self, config: FarmConfig) -> None:
        """Loads the fence, or removes what an earlier farmd has left in the kernel."""
        self.name = "balancer fence"
        self._config = config
        self._ifindexes = self._present()
        self._findings: list[Finding] = []
        self.fence: LoneFence | None = None
        if not config.has_database:
            purge(config.pin_dir)
            return
        try:
            refuse_time_namespace()
            self.fence = LoneFence(config.pin_dir, self._ifindexes)
        except (FarmError, OSError) as error:
            why = f"{error.subject}: {error.cause}" if isinstance(error, FarmError) else str(error)
            self._findings.append(NO_KERNEL_FENCE(cause=why))
            with suppress(FarmError, OSError):
                purge(config.pin_dir)

    async def run(self) -> None:
        """Fence interfaces that are made again, until cancelled."""
        while self.fence is not None:
            if (now := self._present()) != self._ifindexes:
                self.fence.follow(now)
                self._ifindexes = now
            await asyncio.sleep(to_next(_LOOK_S))
        await super().run()

    async def show(self) -> PartStatus:
        """A warning if the fence could not be loaded."""
        return PartStatus(findings=self._findings)

    def _present(self) -> set[int]:
        return {index for index, name in socket.if_nameindex() if name in self._config.interfaces}
