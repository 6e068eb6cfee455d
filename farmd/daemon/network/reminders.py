# SPDX-License-Identifier: Apache-2.0
"""Announces VIPs that are at this node's own MAC address again and again, for neighbours that have missed a move.

These are its floating VIPs. In delivery `directed` a neighbour may know any living node. So one node announces the
shared VIPs, and only while another node is missing, or loses the large frames that it should forward.
"""

from __future__ import annotations

import itertools
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.base.net.packet_socket import PacketSocket
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.daemon.policy.health import owned_modules
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.host.frames import neighbour
from farmd.host.net.networks import links_of, own_networks
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.routes import next_after
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.rules import Address

_ROUND_S = 5
_MOST_EACH_SECOND = 5
"""Switches that inspect ARP shut a port that sends too much: Cisco's at 15 packets a second."""


class VipReminders(Controller):
    """Announces this node's VIPs periodically, each in its own second of a round. Many VIPs make the round longer."""

    name = "reminders"
    every_s = 1.0
    tolerates = (FarmError, OSError)

    def __init__(
        self,
        config: FarmConfig,
        engine: EngineSupervisor,
        links: Callable[[], Sequence[InterfaceFacts]],
        lossy_nodes: Callable[[], frozenset[NodeId]] = frozenset,
    ) -> None:
        super().__init__()
        self._config = config
        self._engine = engine
        self._links = links
        self._lossy_nodes = lossy_nodes
        self._shared = config.shared_vips if config.delivery is Delivery.DIRECTED else ()
        vips = (*config.floating_vips, *self._shared)
        seconds = range(max(_ROUND_S, -(-len(vips) // _MOST_EACH_SECOND)))
        self._turns = itertools.cycle(vips[second :: len(seconds)] for second in seconds)
        self._wire: socket.socket | None = None

    async def run(self) -> None:
        """Open a packet socket, and announce the VIPs until cancelled."""
        with PacketSocket() as self._wire:
            await super().run()

    async def step(self) -> StepResult:
        """Announce by ARP or Neighbour Discovery this second's share of the VIPs, as far as this node owns them.

        If a VIP is just moving, its new owner announces last.
        """
        if not (due := next(self._turns)) or self._wire is None:
            return StepResult()
        networks = own_networks(self._links())
        for vip in self._own_vips(await self._engine.report()).intersection(due):
            for link in links_of(vip, networks):
                with suppress(OSError):  # The interface is down or full.
                    self._wire.sendto(neighbour.announcement(link.mac, vip), (link.name, 0))
        return StepResult()

    def _own_vips(self, report: EngineReport) -> set[Address]:
        """Return the VIPs that this node must announce, according to `report`.

        These are the VIPs of the modules that it owns. In delivery `directed`, the shared VIPs are added while this
        node stands in for a missing or lossy node.
        """
        if report.view is None or not self._engine.goes_by_our_config(report):
            return set()
        vips = {vip for module in owned_modules(self._config, report) for vip in module.vips}.difference(self._shared)
        members = report.view.members - self._lossy_nodes() or report.view.members
        missing = frozenset(node.id for node in self._config.nodes) - members
        if report.has_lease and next_after(missing, members, report.view.drained) == self._config.me.id:
            vips.update(self._shared)
        return vips
