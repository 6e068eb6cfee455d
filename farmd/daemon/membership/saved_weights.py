# SPDX-License-Identifier: Apache-2.0
"""Keeps drains and weights on this disk: only the engines know them, and all servers may lose their power at once."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.base.waiting import is_set_within
from farmd.cluster.engine.config_store import ConfigStore
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.protocol.values.requests import Depart
from farmd.cluster.protocol.values.settings import Orders
from farmd.config.farm.values import FarmConfig
from farmd.daemon.runtime.controller import Part
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.model.view import View, weights_table

_AGAIN_S = 1.0


class OrderKeeper(Part):
    """Saves the drains and weights of each started view. The next engine begins with them.

    A departure is not saved: if the last servers shut down together, no view ends it. If a view still names a departure
    that this node no longer wants, as after a power cut, the keeper ends it.
    """

    def __init__(
        self, config: FarmConfig, engine: EngineSupervisor, store: ConfigStore, wants_to_leave: Callable[[], bool]
    ) -> None:
        self.name = "orders"
        self._config, self._engine, self._store = config, engine, store
        self._wants_to_leave = wants_to_leave
        self._kept: Orders | None = None
        self._news = asyncio.Event()

    def wake(self) -> None:
        """Another view has started."""
        self._news.set()

    async def run(self) -> None:
        """Save the orders whenever a view has started, until cancelled."""
        while True:
            self._news.clear()
            is_done = False
            # OSError: the disk is full. RuntimeError: no thread can be started.
            with suppress(FarmError, OSError, RuntimeError):
                is_done = await self._look(await self._engine.report())
            await is_set_within(self._news, None if is_done else _AGAIN_S)

    async def _look(self, report: EngineReport) -> bool:
        view, me = report.view, self._config.me.id
        if view is None or not report.started or not self._engine.goes_by_our_config(report):
            return False
        is_forgotten = me in view.departures.waiting and not self._wants_to_leave()
        if is_forgotten:
            await self._engine.request(Depart(me, is_wanted=False))
        if (orders := self._orders(view)) != self._kept:
            await asyncio.to_thread(self._store.write_orders, view.config_id, orders)
            self._kept = orders
        return not is_forgotten

    def _orders(self, view: View) -> Orders:
        """What to save of `view`. The owner of a module that runs on one node is not saved, but chosen again."""
        weights = (
            weights_table(self._config.weights[group.index]) if group.name in self._config.single else said
            for group, said in zip(self._config.groups, view.weights, strict=True)
        )
        return Orders(view.drained_by_order, tuple(weights))
