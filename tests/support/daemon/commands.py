# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/daemon/membership/test_commands.py` shares with other tests."""

from __future__ import annotations

from unittest.mock import AsyncMock, MagicMock

from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig
from farmd.daemon.farm_backend import DaemonBackend
from farmd.daemon.membership.leave import Departure
from tests.support.daemon.preflight import FARM
from tests.unit.fake_engine import FakeEngine


def backend_of(report: EngineReport, call: AsyncMock, config: FarmConfig = FARM) -> tuple[DaemonBackend, AsyncMock]:
    """node1's backend, whose calls to other nodes go to `call`; and what gets its orders to the engine."""
    engine = FakeEngine(report)
    nodes = MagicMock(call=call)
    departure = Departure(engine, config, MagicMock(), nodes=nodes)
    return DaemonBackend(MagicMock(), MagicMock(), config, engine, None, departure, nodes, AsyncMock()), engine.ask


async def carried_out(planning):
    """The answer of the change that the coroutine `planning` prepares."""
    return await (await planning).run()
