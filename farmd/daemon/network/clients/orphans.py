# SPDX-License-Identifier: Apache-2.0
"""Makes the clients of a lost node connect again, also those that only receive.

A reset needs a packet from the client, and in a download or an event stream the client sends none by itself. The filter
has seen its ACKs (`ebpf/fence.h`), so this node can wake it. A connection that lives takes no harm from that.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from farmd.base.errors import FarmError
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.filter.fence import take_shared_connections
from farmd.cluster.filter.hash import bucket_of
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.host.frames.waking import wake_each
from farmd.model.cluster.view import View
from farmd.model.network.rules import ClientConnection, Protocol, RuleBook
from farmd.model.runtime.events import EventType

_PAUSES_S = (0.2, 2.0, 6.0)
"""Before each round. The new owners open their buckets in the first, and the other rounds make up for lost packets."""
_AGAIN_S = 0.5


class OrphanedClients(Controller):
    """Wakes the clients of a node that has left the view, so that they reconnect. Runs on every node with a filter."""

    name = "orphans"
    wakes_on = (EventType.VIEW_STARTED, EventType.LEASE_REGAINED)

    def __init__(self, config: FarmConfig, hash_key: bytes, engine: EngineSupervisor) -> None:
        super().__init__()
        self._config = config
        self._hash_key = hash_key
        self._engine = engine
        self._book = RuleBook(rule for rule in config.rules if rule.group not in config.fenced)
        self._view: View | None = None
        self._rounds = asyncio.TaskGroup()

    async def run(self) -> None:
        """Take steps until cancelled, with a task group in which the clients of lost nodes are woken.

        The waking runs beside the steps, because another node may be lost meanwhile.
        """
        async with asyncio.TaskGroup() as self._rounds:
            await super().run()

    async def step(self) -> StepResult:
        """Start a task that wakes the clients of any node that has left the view since this node last served.

        A woken client sends a packet, gets a reset, and reconnects.
        """
        report = await self._engine.report()
        view, before = report.view, self._view
        if view is None or not (report.started and report.has_lease and self._engine.goes_by_our_config(report)):
            return StepResult(again_s=_AGAIN_S)
        if before is not None and before.members - view.members and self._config.me.id in view.members:
            is_ours = partial(self._is_ours_to_wake, before, view)
            if clients := await asyncio.to_thread(take_shared_connections, self._config.pin_dir, is_ours):
                self._rounds.create_task(self._wake_in_rounds(clients))
        self._view = view
        return StepResult()

    def _is_ours_to_wake(self, before: View, view: View, connection: ClientConnection) -> bool:
        """Return whether this node must wake the client of `connection` after the change from `before` to `view`.

        A bucket's owner wakes its clients, whichever node had them. In `directed` the owner may not have seen them, so
        every node wakes those of a lost node.
        """
        if (place := self._group_and_bucket(connection)) is None:
            return False
        group, bucket = place
        if view.owners[group][bucket] == self._config.me.id:
            return True
        return self._config.delivery is Delivery.DIRECTED and before.owners[group][bucket] not in view.members

    def _group_and_bucket(self, connection: ClientConnection) -> tuple[int, int] | None:
        rule = self._book.find(connection.vip, Protocol.TCP, connection.vip_port)
        if rule is None:
            return None
        return rule.group, bucket_of(self._hash_key, rule.affinity, connection.client, connection.client_port)

    async def _wake_in_rounds(self, clients: list[ClientConnection]) -> None:
        """Prompt `clients` to send a packet, so that they get a reset and reconnect: once after each of `_PAUSES_S`."""
        for pause_s in _PAUSES_S:
            await asyncio.sleep(pause_s)
            with suppress(FarmError):  # The engine restarts. The next round may find it.
                await asyncio.to_thread(self._wake, clients, await self._engine.report())

    def _wake(self, clients: list[ClientConnection], report: EngineReport) -> None:
        """Prompt `clients` to send a packet, so that those of a lost node get a reset and reconnect.

        Clients in a bucket that `report` shows as fresh (newly taken over) are skipped: the filter would take their
        answer as a sign that the old holder serves them.
        """
        due = []
        for client in clients:
            if (place := self._group_and_bucket(client)) and not report.bitmaps[place[0]].fresh >> place[1] & 1:
                due.append(client)
        wake_each(due)
