# SPDX-License-Identifier: Apache-2.0
"""Clients leave a node whose switch port loses large frames, in each delivery, and return."""

import json
from contextlib import contextmanager

import pytest

from farmd.config.farm.values import Delivery
from farmd.lab import netns
from farmd.lab.plan import PORT_BY_CONNECTION, VIP, VIP6
from tests.lab.traffic import curl
from tests.support.lab.probes import codes, sh

pytestmark = [pytest.mark.root, pytest.mark.lab]

NODES = {"node1", "node2", "node3"}
LOST = "large-frames-lost"


@contextmanager
def small_mtu(farm, node, way):
    rule = f'{way} "{farm.lab.plan.host(node).links[0].port}" meta length > 1400 drop'
    switch = farm.lab.plan.switch
    netns.nft(switch, f"table bridge mtu {{ chain big {{ type filter hook forward priority -9; {rule}; }}; }}")
    try:
        yield
    finally:
        netns.nft(switch, "delete table bridge mtu")


def large_requests(farm):
    """The nodes that answer requests of several frames, by IPv4 and IPv6. It ends at the first that hangs, with ""."""
    answers = set()
    for host in [VIP, f"[{VIP6}]"] * 12:
        answers.add(curl(farm, "client1", f"http://{host}:{PORT_BY_CONNECTION}/", "-m1", "-H", f"X: {'x' * 6000}")[1])
        if "" in answers:
            break
    return answers


def lead_clients_through(farm, node):
    """In `directed`, a neighbour sends all packets to the node whose MAC address it knows."""
    device, clients_device = (farm.lab.plan.host(host).links[0].device for host in (node, "client1"))
    (link,) = json.loads(farm.lab.exec(node, ["ip", "-j", "link", "show", device]).stdout)
    for vip in (VIP, VIP6):
        sh(farm, "client1", f"ip neighbour replace {vip} lladdr {link['address']} dev {clients_device} nud reachable")


@pytest.mark.parametrize(
    ("delivery", "way"), [(Delivery.FLOOD, "iifname"), (Delivery.DIRECTED, "oifname"), (Delivery.EXTERNAL, "oifname")]
)
def test_clients_leave_a_node_that_loses_large_frames_in_one_direction(make_farm, delivery, way):
    farm = make_farm(delivery=delivery, clients=1)
    sh(farm, "node1", f"ip link set {farm.lab.plan.host('node1').links[0].device} mtu 3000")  # That is no fault.
    farm.wait("all nodes answer", lambda: large_requests(farm) == NODES)
    if delivery is Delivery.DIRECTED:
        lead_clients_through(farm, "node3")
    with small_mtu(farm, "node3", way):
        farm.wait_serving(NODES - {"node3"}, seconds=60)
        farm.wait("the others answer", lambda: large_requests(farm) == NODES - {"node3"})
        farm.wait("all name it", lambda: all(codes(farm, node) == {LOST} for node in NODES))
        problems = [problem for node in NODES for problem in farm.status(node)["problems"] if problem["code"] == LOST]
        assert [problem["subject"]["nodes"] for problem in problems] == [["node3"]] * 3
    farm.wait_serving(NODES, seconds=60)
    farm.wait("no problem is left", lambda: not any(codes(farm, node) for node in NODES))


def test_two_nodes_tell_of_the_loss_and_move_nobody(make_farm):
    farm = make_farm(nodes=2, clients=1)
    with small_mtu(farm, "node2", "oifname"):
        farm.wait("both tell", lambda: codes(farm, "node1") == codes(farm, "node2") == {LOST}, seconds=60)
        assert all(share["buckets"] for member in farm.status("node1")["members"] for share in member["groups"][:1])
