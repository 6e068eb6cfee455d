# SPDX-License-Identifier: Apache-2.0
"""When the keeper of a module's agents calls them, and what it makes of their answers. The agent is a stub."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.config.module.ocf import AgentMetaData
from farmd.config.module.reader import parse_module
from farmd.daemon.modules.agents import OcfAgents
from farmd.model.cluster.unavailability import Unavailability
from farmd.modules.ocf.calls import AgentEnd
from tests.unit.hurried_loop import in_hurried_loop
from tests.unit.waiting import in_background

MODULE = 'mode = "light"\nfloating = true\n[[vip]]\naddress = "192.0.2.9"\n[[ocf]]\nagent = "a:ip"\nroutes_vip = true'


class Node:
    """node1 of three, which begins as the owner."""

    def __init__(self, state_dir=Path("/dev/null"), **statuses: int) -> None:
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
        config.state_dir = state_dir
        engine = Mock(glance=AsyncMock(return_value=self.report))
        peers = Mock(call=AsyncMock(return_value=Mock(data={"missing": "its token is wrong"})))
        self.keeper = OcfAgents(config, self.supervisor, engine, peers, lambda kind, *_: self.events.append(kind))

    async def _ask(self, agent, action, *, is_probe=False):
        self.calls.append("probe" if is_probe else action)
        return AgentEnd(agent, action, self.statuses.get(action, 0))

    def move_to(self, owner: int) -> None:
        self.weights |= {node: 100 * (node == owner) for node in self.weights}
        self.supervisor.machine.runs = owner == 1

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
        assert node.calls == ["probe", "stop", "probe", "probe"]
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
        assert [one.values["standby"] for one in node.keeper.findings if "standby" in one.values] == ["node3"]
        assert not node.keeper.why_unfit()
        node.statuses["monitor"] = 4
        await asyncio.sleep(60)
        assert "insufficient privilege" in node.keeper.why_unfit()


@pytest.mark.parametrize("is_wanted", [True, False], ids=["standby", "stopped"])
@pytest.mark.parametrize(("monitor", "within_s"), [(7, 3), (0, 20)], ids=["moves", "stays"])
@in_hurried_loop
async def test_a_former_owner_does_not_stop_while_the_next_one_starts(is_wanted, monitor, within_s) -> None:
    node = Node()

    async with in_background(node.keeper.run()):
        await asyncio.sleep(5)
        node.supervisor.machine.wanted = is_wanted
        node.move_to(2 if is_wanted else 0)
        await asyncio.sleep(6)
        assert "stop" not in node.calls
        node.statuses["monitor"] = monitor
        await asyncio.sleep(within_s)
        assert node.calls.count("stop") == 1


@in_hurried_loop
async def test_a_standby_is_untried_until_it_has_fetched_the_route_once(tmp_path) -> None:
    (tmp_path / "modules/front").mkdir(parents=True)
    node = Node(tmp_path, monitor=7)

    async with in_background(node.keeper.run()):
        for start, expected in ((0, ["route-untried"]), (1, ["route-untried"]), (0, [])):
            node.statuses["start"] = start  # The first start may have found the route here.
            for owner in (1, 2):
                node.move_to(owner)
                await asyncio.sleep(20)
            assert node.codes() == expected
            assert not node.keeper.why_unfit()
    node.keeper._proofs._disk.finish(10)

    restarted = Node(tmp_path, monitor=7)
    restarted.move_to(2)
    async with in_background(restarted.keeper.run()):
        await asyncio.sleep(20)
        assert restarted.codes() == []
