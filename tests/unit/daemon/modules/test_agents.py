# SPDX-License-Identifier: Apache-2.0
"""When the keeper of a module's agents calls them, and what it makes of their answers. The agent is a stub."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

from farmd.config.module.ocf import AgentMetaData
from farmd.config.module.reader import parse_module
from farmd.daemon.modules.agents import OcfAgents
from farmd.model.unavailability import Unavailability
from farmd.modules.ocf.calls import AgentEnd
from tests.unit.hurried_loop import in_hurried_loop
from tests.unit.waiting import in_background

MODULE = 'mode = "light"\nfloating = true\n[[vip]]\naddress = "192.0.2.9"\n[[ocf]]\nagent = "a:ip"\nroutes_vip = true'


class Node:
    """node1 of three, which begins as the owner."""

    def __init__(self, **statuses: int) -> None:
        self.statuses, self.calls, self.events = statuses, [], []
        self.weights, self.unwell = {1: 100, 2: 0, 3: 0}, set()
        nodes = [SimpleNamespace(id=i, name=f"node{i}") for i in self.weights]
        self.report = Mock(has_lease=True, view=Mock(members={1, 2, 3}, weights=[self.weights]))
        self.report.unavailability = lambda node, _: (
            Unavailability.NOT_WELL if node in self.unwell else Unavailability.NONE
        )
        self.supervisor = Mock(config=parse_module(MODULE, Path("front/module.toml")), is_paused=False)
        self.supervisor.agent_calls = Mock(ask=self._ask, meta=lambda _: AgentMetaData())
        config = Mock(me=nodes[0], nodes=nodes, groups=[SimpleNamespace(name="front", index=0)])
        engine = Mock(glance=AsyncMock(return_value=self.report))
        peers = Mock(call=AsyncMock(return_value=Mock(data={"missing": "its token is wrong"})))
        self.keeper = OcfAgents(config, self.supervisor, engine, peers, lambda kind, *_: self.events.append(kind))

    async def _ask(self, agent, action, *, is_probe=False):
        self.calls.append("probe" if is_probe else action)
        return AgentEnd(agent, action, self.statuses.get(action, 0))

    def codes(self) -> list[str]:
        return [one.kind.code for one in self.keeper.findings]


@in_hurried_loop
async def test_an_owner_calls_nothing_without_a_lease_and_stops_once_when_it_is_replaced() -> None:
    node = Node()

    async with in_background(node.keeper.run()):
        await asyncio.sleep(30)
        assert node.calls == ["start"] + ["monitor"] * 5
        node.calls.clear()
        node.report.has_lease, node.statuses["monitor"] = False, 7
        await asyncio.sleep(30)
        assert node.calls == []
        node.report.has_lease, node.supervisor.machine.runs = True, False
        node.weights |= {1: 0, 2: 100}
        await asyncio.sleep(100)
        assert node.calls == ["stop", "probe", "probe"]
        assert node.keeper.have_passed


@in_hurried_loop
async def test_a_route_that_is_undone_again_and_again_is_a_finding_and_is_not_fought_for_at_full_speed() -> None:
    node = Node(monitor=7)

    async with in_background(node.keeper.run()):
        await asyncio.sleep(300)
        assert node.codes() == ["route-unconfirmed"]
        assert node.calls.count("start") < 40
        assert node.events.count("module.route_repaired") == 2
        node.statuses["monitor"] = 0
        await asyncio.sleep(11)
        assert node.codes() == []


@in_hurried_loop
async def test_a_standby_shows_an_unfit_peer_without_taking_itself_for_unfit() -> None:
    node = Node(monitor=7)
    node.weights |= {1: 0, 2: 100}
    node.supervisor.machine.runs, node.unwell = False, {3}

    async with in_background(node.keeper.run()):
        await asyncio.sleep(10)
        assert [one.values["standby"] for one in node.keeper.findings] == ["node3"]
        assert not node.keeper.unfit()
        node.statuses["monitor"] = 4
        await asyncio.sleep(60)
        assert "insufficient privilege" in node.keeper.unfit()
