# SPDX-License-Identifier: Apache-2.0
"""Tells the engine how many connections live here, and which held buckets nobody needs any more."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from operator import and_

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.base.phrases import counted
from farmd.base.waiting import is_set_within, to_next
from farmd.cluster.engine.nat import NatWatch
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.daemon.network.connections import Census, choose_sessions, count_behind_balancer, take_census
from farmd.daemon.network.old_connections import OldConnections
from farmd.daemon.runtime.controller import Part, TellEvent
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.filter.hash import bucket_of
from farmd.filter.sessions import sessions_since
from farmd.host.net import sockets
from farmd.model.nodes import CONNECTIONS_CUT

_EVERY_S = 5.0
"""Seconds between counts. For each, the kernel walks its whole table of TCP sockets, which takes milliseconds."""
_HOLDING_EVERY_S = 0.25
"""The same while buckets are held: a drain should end as soon as its last connection does."""
_RECOUNTS = 2
"""A bucket is given up only if so many further counts find it empty, too. One count may skip a living socket."""
_SESSION_NS = 30_000_000_000
"""A UDP session that is silent for longer is over: QUIC's time-out is about this, and WireGuard's keep-alive 25 s."""


class SocketCensus(Part):
    """Counts this node's connections. Runs on every node that serves."""

    def __init__(self, config: FarmConfig, hash_key: bytes, engine: EngineSupervisor, tell: TellEvent) -> None:
        self.name = "census"
        self._config = config
        self._rules = config.placing_rules()
        self._hash_key = hash_key
        self._engine, self._tell = engine, tell
        self._nat = NatWatch(config, hash_key)
        self._old = OldConnections(config)
        self._moved = asyncio.Event()
        self._looking = asyncio.Lock()

    def wake(self) -> None:
        """Buckets have moved: time to count again."""
        self._moved.set()

    def lease_lost(self, epoch: int) -> None:
        """The lease is lost: other nodes may take this node's clients and reset their connections."""
        self._old.begin(epoch)
        self._moved.set()

    def lease_regained(self, epoch: int) -> None:
        """The lease is back."""
        self._old.regained(epoch)

    async def run(self) -> None:
        """Count until cancelled."""
        while True:
            holding, report = False, None
            with suppress(FarmError, OSError, RuntimeError):  # Out of descriptors or threads: try again later.
                holding = await self._count(report := await self._engine.report())
            if not holding and report is not None and _is_fresh(report) and self._engine.goes_by_our_config(report):
                await self._await_nat(report)
            else:
                await is_set_within(self._moved, to_next(_HOLDING_EVERY_S if holding else _EVERY_S))
            self._moved.clear()

    async def _await_nat(self, report: EngineReport) -> None:
        """Until the next count, look only for a first client that NAT passes on: it waits until the filter is told."""
        for _ in range(round(_EVERY_S / _HOLDING_EVERY_S)):
            if await is_set_within(self._moved, to_next(_HOLDING_EVERY_S)):
                return
            if report.view is not None and self._config.delivery is not Delivery.EXTERNAL:
                with suppress(FarmError, OSError, RuntimeError):
                    async with self._looking:
                        await asyncio.to_thread(self._nat.look, report.view.ballot, boot_ns())

    async def take(self, report: EngineReport) -> Census:
        """Count now. `report` must be under our configuration. Raises FarmError, OSError, RuntimeError."""
        async with self._looking:
            return await asyncio.to_thread(self._look, report)

    async def tell_filter(self, config: FarmConfig, hash_key: bytes) -> None:
        """`config` has come into force, and buckets may move: tell the filter which connections NAT passes on here.

        Otherwise they would stall until the next farmd has started and counted.
        """
        with suppress(FarmError, OSError, RuntimeError):
            async with self._looking:
                watch = self._nat.under(config, hash_key)
                await asyncio.to_thread(watch.look, None, boot_ns())
                if watch.finds:  # The filter now notes new connections itself, but some began during the first look.
                    await asyncio.to_thread(watch.under(config, hash_key).look, None, boot_ns())

    async def _count(self, report: EngineReport) -> bool:
        await asyncio.to_thread(self._old.look, report)
        if not self._engine.goes_by_our_config(report):
            return False
        census = await self.take(report)
        await self._end_overdue(report, census)  # First: `farmctl drain` looks for the event when the count is 0.
        # With the ballot, the engine can ignore a count if buckets have moved meanwhile.
        ballot = str(report.view and report.view.ballot)
        if census.established or census.is_complete:  # Report zero connections only when that is certain.
            await self._engine.set_connections(census.established, census.held, ballot)
        empty = census.forgettable
        for _ in range(_RECOUNTS):
            if any(empty):
                empty = tuple(map(and_, empty, (await self.take(report)).forgettable))
        if any(empty):  # No SYN passes in a held bucket, so an empty one stays empty.
            await self._engine.forget_held(empty, ballot)
        is_new = report.at_ns - report.view_since_ns < _SESSION_NS
        # While buckets are fresh, look often: new clients may wait until `NatWatch` has told the filter of them.
        return any(plane.held for plane in report.planes) or (_is_fresh(report) and (is_new or self._nat.finds))

    async def _end_overdue(self, report: EngineReport, census: Census) -> None:
        with suppress(FarmError, OSError):  # The next census tries again.
            if count := await asyncio.to_thread(self._old.end_overdue, report, census):
                name, deadline_s = self._config.me.name, self._config.drain_deadline_s
                why = f"their clients had moved to other nodes, and drain_deadline_s = {deadline_s:g} is over"
                self._tell(CONNECTIONS_CUT, f"{name} has cut {counted(count, 'connection')}: {why}", {"count": count})

    def _look(self, report: EngineReport) -> Census:
        config = self._config
        if config.delivery is Delivery.EXTERNAL:
            places = (*config.vips, *config.me.addresses)
            return count_behind_balancer(sockets.connections(places), config.rules, report.planes)
        found = sockets.connections(config.vips)
        if report.view is not None and any(plane.held | plane.fresh for plane in report.planes):
            self._nat.look(report.view.ballot, report.at_ns)
            noted = sessions_since(config.pin_dir, report.at_ns - _SESSION_NS)
            heard = choose_sessions(noted, self._nat.found, self._rules, report.planes)
        else:
            heard = self._nat.count()
        heard_all = report.at_ns - report.view_since_ns > _SESSION_NS
        return take_census(found, self._rules, report.planes, self._hash_key, bucket_of, heard, heard_all=heard_all)


def _is_fresh(report: EngineReport) -> bool:
    return any(plane.fresh for plane in report.planes)
