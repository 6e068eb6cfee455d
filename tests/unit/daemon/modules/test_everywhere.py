# SPDX-License-Identifier: Apache-2.0
"""A stop on all nodes. The other nodes' API is made up."""

from types import SimpleNamespace

import pytest

from farmd.base.errors import PeerError
from farmd.daemon.modules.everywhere import ModuleEverywhere

REQUEST = SimpleNamespace(state=SimpleNamespace(caller=None))


class Nodes:
    def __init__(self, **states):
        self.states, self.told, self.failing = states, [], ""

    async def call_all(self, *_, **__):
        away = PeerError("node", "it is away", "Wait")
        return {node: SimpleNamespace(data={"state": word}) if word else away for node, word in self.states.items()}

    async def call(self, node, _method, path, *_, **__):
        if node == self.failing:
            raise PeerError(node, "it is away", "Wait")
        self.told.append((node, path))

    async def prepare_stop(self):
        config = SimpleNamespace(modules=[SimpleNamespace(name="db")], nodes=[])
        return await ModuleEverywhere(config, self).routes[0].answer(REQUEST, "db")


async def test_the_primary_stops_last_and_not_at_all_if_its_standby_would_take_over():
    nodes = Nodes(node1="PRIM", node2="SECOND")
    prepared = await nodes.prepare_stop()
    assert nodes.told == []

    nodes.failing = "node2"
    with pytest.raises(PeerError):
        await prepared.run()
    assert nodes.told == []

    nodes.failing = ""
    await prepared.run()
    assert nodes.told == [("node2", "/v1/modules/db/stop"), ("node1", "/v1/modules/db/stop")]


async def test_a_node_that_cannot_be_told_is_in_the_plan_and_in_the_answer():
    prepared = await Nodes(node1="", node2="SECOND").prepare_stop()
    assert "node-away" in [risk.code for risk in prepared.plan.risks]
    assert (await prepared.run())["away"] == ["node1"]
