# SPDX-License-Identifier: Apache-2.0
"""Keeps the kernel's fence on the interfaces of a node that has a database."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress

from farmd.base.clock import refuse_time_namespace
from farmd.base.errors import FarmError, KernelError
from farmd.base.waiting import to_next
from farmd.config.farm.values import FarmConfig
from farmd.daemon.runtime.controller import Controller, ControllerStatus, EmitEvent
from farmd.filter import fence, waiting
from farmd.filter.control import purge
from farmd.filter.kernel import Program, open_pin
from farmd.filter.lone_fence import LoneFence
from farmd.findings.catalogue.attaching import FENCE_BLOCKED
from farmd.findings.catalogue.network import NO_KERNEL_FENCE
from farmd.findings.finding import Finding

_POLL_S = 2.0
"""Seconds between checks whether an interface was made again."""


class BalancerFence(Controller):
    """Delivery `external` has no filter: loads the fence on a node that has a database, and on no other.

    A node whose kernel refuses the fence serves without it, and `status` says so.
    """

    def __init__(self, config: FarmConfig) -> None:
        """Loads the fence, or removes what an earlier farmd has left in the kernel."""
        super().__init__()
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
            await asyncio.sleep(to_next(_POLL_S))
        await super().run()

    async def show(self) -> ControllerStatus:
        """A warning if the fence could not be loaded."""
        return ControllerStatus(findings=self._findings)

    def _present(self) -> set[int]:
        return {index for index, name in socket.if_nameindex() if name in self._config.interfaces}


class FenceMonitor(Controller):
    """Puts the fence back: a traffic shaper that deletes or replaces an interface's qdisc takes it away."""

    name = "fence watch"

    def __init__(self, config: FarmConfig, emit: EmitEvent) -> None:
        super().__init__(emit)
        self._pin_dir, self._me = config.pin_dir, config.me.name
        self._blocked: list[str] = []

    async def run(self) -> None:
        """Look until cancelled."""
        while True:
            with suppress(KernelError, OSError):  # Lost pins are `HostController`'s to mend.
                self.look()
            await asyncio.sleep(to_next(_POLL_S))

    def look(self) -> None:
        """Put the fence back where it is absent, and note where that does not help. Raises KernelError, OSError."""
        if waiting.newest(self._pin_dir) != self._pin_dir:
            return  # The next engine attaches a new fence.
        lost = fence.absent(self._pin_dir)
        for ifindex in lost:
            with suppress(KernelError), open_pin(Program, self._pin_dir / "fence") as program:
                fence.put(program, ifindex, self._pin_dir)
        self._blocked = list(fence.absent(self._pin_dir).values()) if lost else []
        if repaired := [f"{name} had lost its fence" for name in lost.values() if name not in self._blocked]:
            self._emit("host.mended", f"something else had changed this host: {'; '.join(repaired)}")

    async def show(self) -> ControllerStatus:
        """An error for each interface without the fence."""
        return ControllerStatus(findings=[FENCE_BLOCKED(me=self._me, interface=name) for name in self._blocked])
