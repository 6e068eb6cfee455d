# SPDX-License-Identifier: Apache-2.0
"""Only a drain has a deadline."""

from __future__ import annotations

import socket
import time
from contextlib import ExitStack

import pytest

from farmd.lab import netns
from farmd.lab.plan import PORT_BY_CONNECTION, VIP
from tests.lab.conftest import MakeFarm
from tests.lab.reloads import DELIVERIES, reload, replaced, rewrite, wait_in_force
from tests.lab.traffic import PATIENCE_S
from tests.support.lab.faults import NODES

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.long]

DEADLINE_S = 2


def is_served(connection: socket.socket) -> bool:
    connection.sendall(b"HEAD / HTTP/1.1\r\nHost: x\r\n\r\n")
    return b" 200 " in connection.recv(4096)


@pytest.mark.parametrize("delivery", ["flood", "directed"])
def test_connections_of_serving_nodes_outlive_the_drain_deadline(make_farm: MakeFarm, delivery: str) -> None:
    farm = make_farm()
    before = farm.status("node1")["config_hash"]
    rewrite(farm, NODES, replaced(DELIVERIES["flood"], f"{DELIVERIES[delivery]}drain_deadline_s = {DEADLINE_S}\n"))
    reload(farm, NODES)
    wait_in_force(farm, NODES, before)
    api = farm.lab.api("node1")
    api.drain("node3")
    farm.wait_serving(("node1", "node2"), seconds=PATIENCE_S)
    with ExitStack() as stack:
        place = (str(VIP), PORT_BY_CONNECTION)
        connections = netns.in_namespace(
            farm.lab.plan.host("client1").namespace,
            lambda: [stack.enter_context(socket.create_connection(place, PATIENCE_S)) for _ in range(300)],
        )
        assert all(map(is_served, connections))
        api.ready("node3")
        farm.wait_serving(NODES, seconds=PATIENCE_S)
        api.set_weight("node1", 25)
        time.sleep(3 * DEADLINE_S)
        assert all(map(is_served, connections))
        farm.wait("some have moved", lambda: any(one["held_connections"] for one in farm.status("node1")["members"]))
