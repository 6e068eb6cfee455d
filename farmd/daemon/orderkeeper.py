# SPDX-License-Identifier: Apache-2.0
"""Keeps drains and weights on this disk: only the engines know them, and all servers may lose their power at once."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from math import inf
from time import monotonic

from farmd.base.errors import FarmError
from farmd.base.waiting import is_set_within
from farmd.cluster.engine.configstore import ConfigStore
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.protocol.settings import Orders
from farmd.config.farmconfig import FarmConfig
from farmd.daemon.departure import has_left_a_drain, mark_of
from farmd.daemon.part import Part
from farmd.daemon.supervisor import EngineSupervisor
from farmd.model.view import NO_CONFIG, View, weights_table

_AGAIN_S = 1.0
_WAY_OUT_S = 60.0
"""A drain is saved only after this long. A server that shuts down is drained for less, and that drain must not survive:
if the last servers shut down together, no view ends it.
"""


class OrderKeeper(Part):
    """Saves the drains and weights of each started view. The next engine begins with them."""

    def __init__(self, config: FarmConfig, engine: EngineSupervisor, store: ConfigStore) -> None:
        self.name = "orders"
        self._config, self._engine, self._store = config, engine, store
        self._was_leaving = has_left_a_drain(config)
        self._kept: Orders | None = None
        self._news = asyncio.Event()
        self._since_s = dict.fromkeys(store.orders(NO_CONFIG).drained, -inf)
        """When each drained node was first seen drained."""

    def wake(self) -> None:
        """Another view has started."""
        self._news.set()

    async def run(self) -> None:
        """Until cancelled."""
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
        if self._was_leaving and me in view.members:
            if me in view.drained:
                await self._engine.ask("request", kind="ready", member=me)
                return False
            mark_of(self._config).unlink(missing_ok=True)
            self._was_leaving = False
        if (orders := self._orders(view)) != self._kept:
            await asyncio.to_thread(self._store.write_orders, view.config_id, orders)
            self._kept = orders
        return orders.drained == view.drained

    def _orders(self, view: View) -> Orders:
        """What to save of `view`. The owner of a module that runs on one node is not saved, but chosen anew."""
        weights = (
            weights_table(self._config.weights[group.index]) if group.name in self._config.single else said
            for group, said in zip(self._config.groups, view.weights, strict=True)
        )
        now_s = monotonic()
        self._since_s = {node: self._since_s.get(node, now_s) for node in view.drained}
        drained = frozenset(node for node, at_s in self._since_s.items() if now_s - at_s >= _WAY_OUT_S)
        return Orders(drained, tuple(weights))
