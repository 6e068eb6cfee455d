# SPDX-License-Identifier: Apache-2.0
"""Bare servers become a cluster behind a switch that floods nothing and drops foreign MACs."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from farmd.lab.connections import Connections
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, PORT_BY_ADDRESS, VIP
from tests.servers.bytecode import install
from tests.servers.conftest import MakeServers
from tests.support.servers.cluster import NODES, ctl

pytestmark = pytest.mark.lab

CONNECTIONS = 1000


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path) -> Iterator[Lab]:
    lab = module_servers(len(NODES), clients=1, client_addresses=40, strict_switch=True)
    for node in NODES:
        lab.server(node).run(["ip", "route", "add", "default", "via", str(GATEWAY)])
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: install(lab, node, package), NODES))
    yield lab
    assert lab.foreign_frames() == {}


def join(lab: Lab, node: str) -> None:
    invitation = json.loads(ctl(lab, "node1", "--json", "invite"))["data"]
    ctl(lab, node, "join", invitation["address"], invitation["token"])


def answers(lab: Lab) -> set[str]:
    """Who answers the client's addresses; an empty name if nobody does."""
    command = ["curl", "-s", "--max-time", "5", f"http://{VIP}/", "--interface"]
    clients = [one.ip for one in lab.plan.client_hosts[0].addresses if one.version == 4]
    return {lab.exec("client1", [*command, str(client)]).stdout.strip() for client in clients}


def test_init_and_join_find_the_way_by_themselves(lab: Lab) -> None:
    ctl(lab, "node1", "init", "--vip", str(VIP), "--port", str(PORT_BY_ADDRESS))
    assert answers(lab) == {"node1"}

    join(lab, "node2")

    Farm(lab).wait_serving(NODES[:2], seconds=60)
    assert Farm(lab).status("node2")["delivery"] == "directed"
    assert answers(lab) == {"node1", "node2"}


def test_a_join_and_drains_reset_no_connection(lab: Lab) -> None:
    farm = Farm(lab)
    with Connections(lab.plan, CONNECTIONS, period_s=2, ports=(PORT_BY_ADDRESS,)) as connections:
        before = connections.tally()
        assert before.open == CONNECTIONS
        join(lab, "node3")
        farm.wait_serving(NODES, seconds=60)
        assert answers(lab) == set(NODES)
        for node in NODES[:2]:
            ctl(lab, node, "drain", "--no-wait", node)
            farm.wait(f"{node} is drained", lambda node=node: farm.buckets("node3")[node] == 0)
        drained_s = time.monotonic()
        assert answers(lab) == {"node3"}
        farm.wait("every connection is answered", lambda: connections.unanswered_since(drained_s) == 0)
        for node in NODES[:2]:
            ctl(lab, node, "undrain", node)
        farm.wait_serving(NODES)
        ready_s = time.monotonic()
        farm.wait("every connection is answered", lambda: connections.unanswered_since(ready_s) == 0)
        tally = connections.tally().since(before)
    assert (tally.lost, tally.strays, tally.open) == (0, 0, CONNECTIONS), tally


@pytest.mark.parametrize("node", NODES[:2])
def test_the_others_serve_while_a_cable_is_pulled(lab: Lab, node: str) -> None:
    """The client knows that very node."""
    others, mac = {*NODES} - {node}, lab.plan.host(node).links[0].mac_text
    lab.exec("client1", ["ip", "neigh", "replace", str(VIP), "lladdr", mac, "dev", "eth0", "nud", "reachable"])
    lab.link_down(node)
    Farm(lab).wait_serving(others)
    assert answers(lab) == others

    lab.link_up(node)

    Farm(lab).wait_serving(NODES, seconds=60)
    assert answers(lab) == set(NODES)
