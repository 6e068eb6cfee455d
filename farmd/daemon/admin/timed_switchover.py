# SPDX-License-Identifier: Apache-2.0
"""One handover of a drill: this node hands a module over, and asks it as a client meanwhile to measure the pause.

The node that gives the module up is the one that can ask as a client does. As soon as the application has ended here,
what this node sends to the VIP goes out to the network and through the other node's filter (`detours`). The node that
takes over would answer itself before any client gets through.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import Protocol

from starlette.requests import Request

from farmd.base.errors import FarmError
from farmd.base.tasks import Tasks
from farmd.client import module_path
from farmd.config.farm.values import FarmConfig
from farmd.config.module.values import ModuleCheck, ModuleConfig
from farmd.daemon.runtime.controller import ApiPath, Part
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.findings.catalogue.admin import DRILL_NOT_TIMED
from farmd.model.answers import Operation, TimedSwapData
from farmd.model.callers import AccessRole
from farmd.modules.as_client import clients_check, why_unanswered

_LONGEST_S = 210.0
"""Seconds after which this node stops asking."""
_AGAIN_S = 0.02
"""Seconds between two questions."""
_ENOUGH = 5
"""Answers in a row that end the timing. Few, because MySQL blocks an address after 100 connections without a login."""
_SERVES, _CHANGES = ("PRIM (Ready)", "ALONE (Ready)"), ("PRIM", "ALONE")


class ModulesHere(Protocol):
    """This node's modules."""

    def state_of(self, name: str) -> str:
        """The module's state on this node, such as `PRIM (Ready)`."""

    async def order(self, name: str, verb: str, cause: str) -> Operation:
        """Give the module an order. Raises FarmError."""


class TimedSwaps(Part):
    """Times swaps. The node that leads a drill asks the primary for a timed swap, and later for the result."""

    def __init__(self, config: FarmConfig, modules: ModulesHere, nodes: ClusterNodes) -> None:
        self.name = "timed swaps"
        path = "/v1/drills/{module}/swap"
        self.endpoints = (
            ApiPath(path, "Operation", self._begin, "POST", AccessRole.CONTROL),
            ApiPath(path, "TimedSwap", self._result),
        )
        self._config, self._modules, self._nodes = config, modules, nodes
        self._last: dict[str, TimedSwapData] = {}
        self._tasks = Tasks()

    async def run(self) -> None:
        """Wait until cancelled, then cancel the timings that still run."""
        try:
            await asyncio.Event().wait()
        finally:
            self._tasks.cancel()

    async def _begin(self, request: Request) -> Operation:
        name = str(request.path_params["module"])
        done = await self._modules.order(name, "swap", "")
        module = next(one for one in self._config.modules if one.name == name)
        # Behind a balancer this node may not be able to reach the VIP as a client does.
        check = clients_check(module) if self._config.filters else None
        asked = check.target if check else ""
        self._last[name] = TimedSwapData(
            asked=asked, running=True, pause_ms=0, trouble="the module has not left this node yet"
        )
        self._tasks.start(self._time(module, check, self._last[name]))
        return done

    async def _result(self, request: Request) -> TimedSwapData:
        name = str(request.path_params["module"])
        if name not in self._last:
            raise DRILL_NOT_TIMED.error(module=name)
        return self._last[name]

    async def _ask(self, module: ModuleConfig, check: ModuleCheck | None, *, is_here: bool) -> str:
        """Why there is no answer; "" if there is one. Without a `check`, the module's state decides."""
        if check is not None:
            return await why_unanswered(check, from_afar=not is_here)
        assert module.pair is not None
        peer = next(node for node in module.pair.nodes if node != self._config.me.name)
        try:
            is_well = is_here or (await self._nodes.call(peer, "GET", module_path(module.name))).data["serving"]
        except FarmError as error:
            return error.cause
        return "" if is_well else f"it is not healthy on {peer}"

    async def _time(self, module: ModuleConfig, check: ModuleCheck | None, result: TimedSwapData) -> None:
        """Ask until the other node answers. The longest time between two answers is the pause."""
        answered_s, in_a_row, has_left = time.monotonic(), 0, False
        with suppress(TimeoutError):
            async with asyncio.timeout(_LONGEST_S):
                while in_a_row < _ENOUGH:
                    await asyncio.sleep(_AGAIN_S)
                    state = self._modules.state_of(module.name)
                    is_here = state.startswith(_CHANGES)
                    if is_here and has_left:
                        result["trouble"] = "the module has come back to this node"
                        break
                    if is_here and state not in _SERVES:
                        continue  # The application may still answer this node, but no other client gets in.
                    has_left = not is_here
                    if trouble := await self._ask(module, check, is_here=is_here):
                        in_a_row, result["trouble"] = 0, trouble
                        continue
                    before_s, answered_s = answered_s, time.monotonic()
                    result["pause_ms"] = max(result["pause_ms"], round((answered_s - before_s) * 1000))
                    in_a_row += has_left
                else:
                    result["trouble"] = ""
        result["running"] = False
