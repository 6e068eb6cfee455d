# SPDX-License-Identifier: Apache-2.0
"""Announces this node's floating VIPs again and again, for neighbours that have missed a move."""

from __future__ import annotations

import itertools
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.base.net.packet_socket import PacketSocket
from farmd.config.farm.values import FarmConfig
from farmd.daemon.policy.health import owned_modules
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.host.frames import neighbour
from farmd.host.net.networks import links_of, own_networks
from farmd.model.interfaces import InterfaceFacts

_ROUND_S = 5
_MOST_EACH_SECOND = 5
"""Switches that inspect ARP shut a port that sends too much: Cisco's at 15 packets a second."""


class VipReminders(Controller):
    """Gives each floating VIP one second of a round. With many VIPs the round takes longer."""

    name = "reminders"
    every_s = 1.0
    tolerates = (FarmError, OSError)

    def __init__(
        self, config: FarmConfig, engine: EngineSupervisor, links: Callable[[], Sequence[InterfaceFacts]]
    ) -> None:
        super().__init__()
        self._config = config
        self._engine = engine
        self._links = links
        vips = config.floating_vips
        seconds = range(max(_ROUND_S, -(-len(vips) // _MOST_EACH_SECOND)))
        self._turns = itertools.cycle(vips[second :: len(seconds)] for second in seconds)
        self._wire: socket.socket | None = None

    async def run(self) -> None:
        """Announce until cancelled."""
        with PacketSocket() as self._wire:
            await super().run()

    async def step(self) -> StepResult:
        """Announce those VIPs of this second that this node owns. If one is just moving, its new owner speaks last."""
        if not (due := next(self._turns)) or self._wire is None:
            return StepResult()
        networks = own_networks(self._links())
        report = await self._engine.report()
        modules = owned_modules(self._config, report) if self._engine.goes_by_our_config(report) else ()
        for vip in (vip for vip in due if any(vip in module.vips for module in modules)):
            for link in links_of(vip, networks):
                with suppress(OSError):  # The interface is down or full.
                    self._wire.sendto(neighbour.announcement(link.mac, vip), (link.name, 0))
        return StepResult()
