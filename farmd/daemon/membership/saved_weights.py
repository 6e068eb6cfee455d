# SPDX-License-Identifier: Apache-2.0
"""Keeps drains and weights on this disk: only the engines know them, and all servers may lose their power at once."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from farmd.base.errors import FarmError
from farmd.cluster.engine.config_store import ConfigStore
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.protocol.values.requests import Depart
from farmd.cluster.protocol.values.settings import Overrides
from farmd.config.farm.values import FarmConfig
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.model.cluster.view import View, weights_table
from farmd.model.runtime.events import EventType


class SavedWeights(Controller):
    """Saves the drains and weights of each started view. The next engine begins with them.

    A departure is not saved: if the last servers shut down together, no view ends it. If a view still names a departure
    that this node no longer wants, as after a power cut, this controller ends it.
    """

    name = "orders"
    every_s = 1.0
    wakes_on = (EventType.VIEW_STARTED,)
    tolerates = (FarmError, OSError, RuntimeError)  # The disk is full, or no thread can be started.

    def __init__(
        self, config: FarmConfig, engine: EngineSupervisor, store: ConfigStore, wants_to_leave: Callable[[], bool]
    ) -> None:
        """Prepare to save drains and weights in `store`. `wants_to_leave` returns whether this node is departing."""
        super().__init__()
        self._config, self._engine, self._store = config, engine, store
        self._wants_to_leave = wants_to_leave
        self._kept: Overrides | None = None

    async def step(self) -> StepResult:
        """Save the drains and weights of the present view. Until that has worked, try again each second."""
        return StepResult(again_s=UNTIL_WOKEN if await self._save(await self._engine.report()) else None)

    async def _save(self, report: EngineReport) -> bool:
        """Write the drains and weights of the view in `report` to the disk, if they have changed.

        Also ends a departure that this node no longer wants. Returns False if the work must be repeated later.
        """
        view, me = report.view, self._config.me.id
        if view is None or not report.started or not self._engine.goes_by_our_config(report):
            return False
        is_forgotten = me in view.departures.waiting and not self._wants_to_leave() and not report.is_stopping
        if is_forgotten:
            await self._engine.request(Depart(me, is_wanted=False))
        if (overrides := self._overrides(view)) != self._kept:
            await asyncio.to_thread(self._store.write_overrides, view.config_id, overrides)
            self._kept = overrides
        return not is_forgotten

    def _overrides(self, view: View) -> Overrides:
        """Return the drains and weights of `view` that are to be saved.

        The owner of a module that runs on one node is not saved, but chosen again.
        """
        weights = (
            weights_table(self._config.weights[group.index]) if group.name in self._config.single else view_weights
            for group, view_weights in zip(self._config.groups, view.weights, strict=True)
        )
        return Overrides(view.drained_by_command, tuple(weights))
