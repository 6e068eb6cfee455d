# SPDX-License-Identifier: Apache-2.0
"""An engine that is told to stop leaves when its node is drained and its last connection has ended."""

import asyncio
import socket
from dataclasses import replace
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from farmd.cluster.engine.settings.engine_config import EngineConfig
from farmd.cluster.engine.stopping import GentleStop
from farmd.cluster.protocol.values.requests import Depart, Leave
from tests.support.cluster.process import until
from tests.unit import farms

VIP = ip_address("127.0.0.77")


def stop_of(members):
    farm = farms.config()
    config = replace(EngineConfig.of(farm, bytes(16)), rules=(replace(farm.rules[0], vip=VIP),))
    node, asked = SimpleNamespace(view=replace(farms.view(members), config_id=config.settings.config_id)), []

    def request(what):
        asked.append(what)
        node.view = replace(node.view, drained=frozenset({farm.me.id}))

    return GentleStop(node, farm.me.id, {node.view.config_id: config}, request, lambda: False), asked


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_it_waits_for_a_connection() -> None:
    stop, asked = stop_of(frozenset(farms.NODES))

    async def scene() -> None:
        with socket.create_server((str(VIP), 0)) as server, socket.create_connection(server.getsockname()):
            stop.begin()
            assert not await until(lambda: Leave() in asked, 0.5)
        assert await until(lambda: Leave() in asked)

    asyncio.run(scene())
    assert asked == [Depart(farms.config().me.id), Leave()]


def test_the_only_member_leaves_at_once() -> None:
    stop, asked = stop_of(frozenset({farms.config().me.id}))
    stop.begin()

    assert asked == [Leave()]
