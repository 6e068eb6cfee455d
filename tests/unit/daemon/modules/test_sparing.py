# SPDX-License-Identifier: Apache-2.0
"""When an application behind the proxy is restarted, after slow pages have made its checks time out."""

import asyncio
from dataclasses import replace
from math import inf
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.config.module.values import AllFail
from farmd.daemon.modules import all_nodes
from farmd.model.cluster.view import weights_table
from tests.unit import farms
from tests.unit.fake_engine import FakeEngine
from tests.unit.hurried_loop import in_hurried_loop

PROXY_TIMEOUT_S = 60


@in_hurried_loop
async def restart_time_s(*, due_s, busy_until_s):
    """Return when a node that answers nothing, and has lost its clients, gets its turn to restart."""
    now_s = asyncio.get_running_loop().time
    config = farms.config()
    supervisor = Mock(serving=False, still_answers=False)
    supervisor.config.configure_mock(name=config.groups[0].name, proxied_ports=(8080,), when_all_fail=AllFail.KEEP)
    supervisor.checks.lowest_percentage.return_value = (100, "")
    proxies = Mock(busy_limit_s=AsyncMock(side_effect=lambda *_: PROXY_TIMEOUT_S * (now_s() < busy_until_s)))
    weights = weights_table(dict(zip(farms.NODES, (0, 100, 100), strict=True)))
    engine = FakeEngine(farms.report(replace(farms.view(), weights=(weights, weights))))
    placement = all_nodes.AllNodes(config, supervisor, engine, Mock(), Mock(), proxies)

    while now_s() < 2 * PROXY_TIMEOUT_S:
        supervisor.awaits_turn = now_s() >= due_s
        await placement.step()
        if supervisor.reconsider.call_args.kwargs["has_turn"]:
            return now_s()
        await asyncio.sleep(0.5)
    return inf


@pytest.mark.parametrize(
    ("busy_until_s", "expected_s"),
    [(0, 11), (10.5, 20.5), (30, 40), (inf, PROXY_TIMEOUT_S)],
    ids=["no request", "a request ends just before the restart is due", "it ends later", "it never ends"],
)
def test_a_restart_waits_until_the_application_had_time_to_recover(monkeypatch, busy_until_s, expected_s):
    monkeypatch.setattr(all_nodes, "is_listening", AsyncMock(return_value=True))

    assert restart_time_s(due_s=11, busy_until_s=busy_until_s) == pytest.approx(expected_s, abs=1)
