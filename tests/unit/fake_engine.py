# SPDX-License-Identifier: Apache-2.0
"""The one stand-in for the engine: the shipped client, with mocks in place of its RPC connection."""

from unittest.mock import AsyncMock

from farmd.daemon.runtime.engine_client import EngineClient
from tests.unit import farms


class FakeEngine(EngineClient):
    """`ask` records the calls that would go to the engine. `report` returns `said`, by default a healthy cluster."""

    ask = report = None
    leaving = False

    def __init__(self, said=None, ask=None):
        self.ask = ask or AsyncMock()
        self.report = self.glance = AsyncMock(return_value=said or farms.report(farms.view()))

    def goes_by_our_config(self, _):
        return True
