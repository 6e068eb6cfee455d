# SPDX-License-Identifier: Apache-2.0
"""Has this node's routing daemon announce the VIPs, and checks that it does. farmd speaks no BGP itself."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from time import monotonic

from farmd.base.errors import FarmError, KernelError, reason
from farmd.base.findings.catalogue.bgp import BGP_CANNOT_ANNOUNCE, BGP_DAEMON_DOWN
from farmd.base.phrases import some_of
from farmd.base.waiting import in_loose_thread
from farmd.cluster.engine.calls import Pulse
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.daemon.policy.bgp import routing_findings, to_announce
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.host.net import interfaces, link_state, sockets
from farmd.host.net.listeners import Listener
from farmd.host.net.netlink import talk
from farmd.host.routing_daemons import RoutingDaemonClient
from farmd.host.vips import announcing
from farmd.model.answers import BgpData
from farmd.model.cluster.nodes import NodeId
from farmd.model.network.rules import Address
from farmd.model.runtime.events import EventType

_CONVERGED_S = 5.0
"""Routers have stopped using a route this long after its withdrawal."""


class BgpAnnouncer(Controller):
    """Renews the announcements each second. While the engine does not answer, it lets them expire."""

    name = "bgp_announcer"
    every_s = 1.0
    wakes_on = (EventType.VIEW_STARTED, EventType.LEASE_LOST, EventType.LEASE_REGAINED)

    def __init__(
        self,
        config: FarmConfig,
        engine: EngineSupervisor,
        served: Callable[[], Collection[Listener]],
        emit: EmitEvent,
        lossy_nodes: Callable[[], frozenset[NodeId]] = frozenset,
    ) -> None:
        """Set up the announcements. `served` returns the ports that are served on this node, and may block.

        `lossy_nodes` returns the nodes that alone lose large frames.
        """
        super().__init__(emit)
        self._config, self._engine, self._served = config, engine, served
        self._lossy_nodes = lossy_nodes
        self._stranded_s: dict[Address, float] = {}
        """The VIPs that a drain has withdrawn, and when."""

    async def step(self) -> StepResult:
        """Announce the VIPs that this node serves, and withdraw the others.

        Then tell the engine, which goes on with that if farmd falls silent.
        """
        config = self._config
        served = await asyncio.to_thread(self._served) if config.delivery is Delivery.EXTERNAL else ()
        report = await self._engine.report()
        needs: dict[Address, list[str]] = {}
        if report.has_lease and report.view is not None and config.me.id in report.view.members:
            if not self._engine.goes_by_our_config(report):
                return StepResult()  # farmd is about to start again.
            needs = to_announce(config, report.view, served, self._lossy_nodes())
        try:
            before = await asyncio.to_thread(self._announce, needs)
        except (KernelError, OSError) as error:
            cause = error.cause if isinstance(error, KernelError) else reason(error)
            return StepResult([BGP_CANNOT_ANNOUNCE(me=config.me.name, cause=cause)])
        self._emit_vips("bgp.announced", "announces", needs.keys() - before)
        self._emit_vips("bgp.withdrawn", "withdraws", before - needs.keys())
        await self._engine.call(Pulse({str(vip): groups for vip, groups in needs.items()}))
        if config.delivery is Delivery.EXTERNAL and report.view is not None and config.me.id in report.view.drained:
            await self._end_stranded(before - needs.keys(), needs)
        else:
            self._stranded_s = {}
        return StepResult()

    async def _end_stranded(self, withdrawn: Collection[Address], announced: Collection[Address]) -> None:
        """Reset outside clients' connections to the VIPs that a drain has withdrawn, once routers have converged.

        `withdrawn` are the VIPs withdrawn just now; a call at least `_CONVERGED_S` later resets their connections,
        unless they are `announced` again. Without a filter nobody passes their packets on, so a drain would wait for
        them in vain.
        """
        now_s = monotonic()
        since_s = self._stranded_s | dict.fromkeys(withdrawn, now_s)
        due = [vip for vip, at_s in since_s.items() if now_s - at_s > _CONVERGED_S and vip not in announced]
        self._stranded_s = {vip: at_s for vip, at_s in since_s.items() if vip not in due and vip not in announced}

        def end() -> None:
            """Reset the connections of outside clients to the VIPs that are due."""
            is_outside = link_state.is_behind(interfaces.for_clients(self._config))
            sockets.end([connection for connection in sockets.connections(due) if is_outside(connection.client)])

        if due:
            await asyncio.to_thread(end)

    def _announce(self, vips: Collection[Address]) -> set[Address]:
        """Announce exactly `vips` through the routing daemon, and return those that were announced before."""
        if not announcing.has_interfaces():
            talk("interfaces for BGP", announcing.make_interfaces)
        before = announcing.announced()
        announcing.announce(vips, announcing.LIFETIME_S * self._config.timing.slack)
        return before

    def _emit_vips(self, kind: str, verb: str, vips: Collection[Address]) -> None:
        if names := sorted(map(str, vips)):
            self._emit(kind, f"{self._config.me.name} {verb} {some_of(names)} by BGP", {"vips": names})


class BgpMonitor(Controller):
    """Checks what the routing daemon exports. Separate from `BgpAnnouncer`, so that a hang delays no renewal."""

    name = "bgp"
    every_s = 2.0
    tolerates = (OSError, RuntimeError)  # Out of descriptors or threads.

    def __init__(self, config: FarmConfig, emit: EmitEvent) -> None:
        super().__init__(emit)
        self._config = config
        self._client = RoutingDaemonClient(config.routing_socket)

    async def step(self) -> StepResult:
        """Compare what the routing daemon exports with what it should."""
        config = self._config
        try:
            state = await in_loose_thread(lambda: self._client.state(config.host_vips))
        except FarmError as error:
            return StepResult([BGP_DAEMON_DOWN(me=config.me.name, cause=error.cause)])
        announced: set[Address] = set()
        with suppress(OSError):  # `BgpAnnouncer` reports a missing interface.
            announced = announcing.announced()
        data = [
            BgpData(vip=str(vip), announced=vip in announced, exported=vip in state.exported)
            for vip in config.host_vips
        ]
        return StepResult(list(routing_findings(config, announced, state)), data)
