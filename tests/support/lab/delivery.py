# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/lab/test_delivery.py` shares with other tests."""

from __future__ import annotations

import time
from ipaddress import IPv6Address

from farmd.config.farm.values import Delivery
from farmd.lab.farm import Farm
from farmd.model.cluster.buckets import BUCKETS
from farmd.model.network.rules import Address
from tests.lab.traffic import traffic
from tests.support.lab.faults import NODES


def counted(farm: Farm, node: str, reason: str) -> int:
    counters = farm.lab.api(node).counters().data["counters"]
    return sum(one["packets"] for one in counters if one["reason"] == reason)


def url_of(vip: Address, port: int) -> str:
    return f"http://{f'[{vip}]' if isinstance(vip, IPv6Address) else vip}:{port}/"


def make_neighbour(farm: Farm, client: str, vip: Address, node: str) -> None:
    """Let a client's kernel believe that `vip` is at `node`, until it finds out."""
    mac = farm.lab.plan.host(node).links[0].mac_text
    done = farm.lab.exec(client, ["ip", "neigh", "replace", str(vip), "lladdr", mac, "dev", "eth0", "nud", "reachable"])
    assert done.returncode == 0, done


def change_in_order(farm: Farm) -> None:
    """One after another, so that some buckets have moved twice while connections of every owner live on."""
    with traffic(farm, connections=120) as running:
        before = running.tally()
        farm.lab.api("node1").drain("node2")
        farm.wait_serving(["node1", "node3"])
        drained = time.time_ns()
        time.sleep(1)
        assert running.answered_by(drained) == {"node1", "node3"}
        assert running.tally().open_by_node["node2"] == before.open_by_node["node2"] > 0
        farm.lab.api("node2").set_weight("node1", 20)
        farm.wait("node1 has a sixth", lambda: farm.buckets("node3")["node1"] <= BUCKETS // 6 + 1)
        time.sleep(1)
        farm.lab.api("node3").ready("node2")
        farm.lab.api("node2").set_weight("node1", 100)
        farm.wait("all share alike", lambda: min(farm.buckets("node3").values()) >= BUCKETS // 3)
        farm.lab.api("node1").drain("node3")
        farm.wait("node3 is drained", lambda: farm.buckets("node1")["node3"] == 0)
        running.wait_requests(500)
        after = running.tally().since(before)
        assert after.whole, after
        if farm.lab.plan.delivery is Delivery.DIRECTED:
            assert sum(counted(farm, node, "sent-to-previous") for node in NODES) > 0
        farm.lab.api("node1").ready("node3")
        farm.wait_serving(NODES)
        time.sleep(1)
        assert running.tally().since(before).whole
