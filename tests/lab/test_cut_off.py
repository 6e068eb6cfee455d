# SPDX-License-Identifier: Apache-2.0
"""A floating VIP under faults that keep the carrier. It is in the second network, and the switch is its client."""

from __future__ import annotations

import socket
import subprocess
from contextlib import contextmanager

import pytest

from farmd.config.farm.values import Profile
from farmd.lab import netns
from tests.lab.floating import described_on_failure, owner, shell
from tests.lab.reloads import file_of, reload, replaced, rewrite
from tests.support.lab.probes import codes, firewall

pytestmark = [pytest.mark.root, pytest.mark.lab]

NODES = ["node1", "node2"]
VIP = "10.78.0.150"
ROUTE = "10.99.0.0/16 via 10.78.0.254"
ROUTE6 = "fd99::/64 via fd77::254"
RULE = f"from {VIP} lookup 5"
MODULE = f"""
mode = "light"
floating = true
priorities = {{ node1 = 150 }}
failback = true
vip = [{{ address = "{VIP}" }}]
route = [{{ ip = "{ROUTE}" }}, {{ ip = "{ROUTE6}" }}]
routing_rule = [{{ ip = "{RULE}" }}]
check = [{{ command = "test ! -e FOLDER/broken", interval = "1s", weight = 60 }}]
"""


@pytest.fixture(scope="module")
def farm(module_farm):
    made = module_farm(nodes=2, clients=1, networks=2, profile=Profile.AVAILABLE)
    switch(made, "ip address replace 10.78.0.254/24 dev br1")
    rewrite(made, NODES, replaced('["eth0"]', '["eth0", "eth1"]'))
    for node in NODES:
        path = file_of(made, node, "modules/gate/module.toml")
        path.parent.mkdir(parents=True)
        path.write_text(MODULE.replace("FOLDER", str(made.lab.plan.directory)))
    reload(made, NODES)
    return made


@pytest.fixture
def healthy(farm):
    """Runs a test on a farm whose node1 has the VIP, and whose ports have been probed."""

    def is_healthy():
        probed = all(any(one.get("port") == 81 for one in farm.status(node)["probes"]) for node in NODES)
        return probed and served_by(farm) == "node1" and not any(codes(farm, node) for node in NODES)

    with described_on_failure(farm):
        farm.wait("all is well", is_healthy, seconds=90)
    return described_on_failure(farm)


def switch(farm, command):
    return subprocess.run(
        netns.enter(farm.lab.plan.switch, ["sh", "-c", command]), capture_output=True, text=True
    ).stdout


def served_by(farm):
    page = switch(farm, f"curl --noproxy '*' -s -m 0.5 http://{VIP}/")
    return next((node for node in NODES if node in page), "")


def routing(farm, node):
    said = shell(farm, node, "ip route; ip -6 route; ip rule")
    return [said.count(one) for one in (ROUTE, ROUTE6, RULE)]


def moves(farm, after):
    return [one["text"] for one in farm.events("node2", after=after) if one["type"] == "module.takes_over"]


@contextmanager
def without_vlan(farm, *nodes):
    ports = [farm.lab.plan.host(node).links[1].port for node in nodes]
    switch(farm, "; ".join(f"ip link set {port} nomaster" for port in ports))
    try:
        yield
    finally:
        switch(farm, "; ".join(f"ip link set {port} master br1" for port in ports))


def test_the_vip_and_its_routes_leave_a_dead_network_and_stay_away_over_a_restart(farm, healthy):
    with healthy, without_vlan(farm, "node1"):
        print("moved after", farm.wait("node2 serves", lambda: served_by(farm) == "node2"))
        farm.wait("the routes follow", lambda: [routing(farm, node) for node in NODES] == [[0, 0, 0], [1, 1, 1]])
        farm.wait("both name the one cause", lambda: all(codes(farm, node) == {"node-cut-off"} for node in NODES))
        assert farm.problems("node2")["node-cut-off"]["values"] == {
            "peer": "node1",
            "group": "gate",
            "interfaces": ["eth1"],
        }
        before = farm.last_event("node1")
        reload(farm, ["node1"])
        farm.wait("it knows again", lambda: bool(farm.first_event("node1", "host.trouble", after=before)))
        assert served_by(farm) == "node2"


@pytest.mark.rotates(3, group="faults")
def test_nothing_moves_if_the_network_dies_for_both(farm, healthy):
    with healthy:
        before = farm.last_event("node2")
        with without_vlan(farm, *NODES):
            farm.wait("it says so", lambda: "vip-network-split" in codes(farm, "node1"))
        farm.wait("it is over", lambda: not any(codes(farm, node) for node in NODES))
        assert (served_by(farm), moves(farm, before)) == ("node1", [])


@pytest.mark.rotates(3, group="faults")
def test_a_node_with_a_closed_port_has_the_vip_only_as_the_last_one(farm, healthy):
    with healthy, firewall(farm, ["node1"], f"ip daddr {VIP} tcp dport 81 drop"):
        print("moved after", farm.wait("node2 serves", lambda: served_by(farm) == "node2"))
        farm.wait("it names the port", lambda: "node-cut-off" in codes(farm, "node1"))
        assert farm.problems("node1")["node-cut-off"]["values"]["port"] == 81
        farm.lab.kill("node2")
        farm.wait("node1 serves its other port", lambda: served_by(farm) == "node1")
        farm.lab.start("node2")


@pytest.mark.rotates(3, group="faults")
def test_routes_and_a_neighbour_that_went_wrong_are_put_right(farm, healthy):
    with healthy:
        farm.wait("the owner has the routes", lambda: routing(farm, "node1") == [1, 1, 1])
        shell(farm, "node1", f"ip route del {ROUTE} && ip -6 route del {ROUTE6} && ip rule del {RULE}")
        switch(farm, f"ip neighbour replace {VIP} dev br1 lladdr 02:00:00:00:00:99 nud stale")
        mac = farm.lab.plan.host("node1").links[1].mac_text
        farm.wait("the neighbour is told, unasked", lambda: mac in switch(farm, f"ip neighbour show {VIP}"))
        farm.wait("the routes are back", lambda: routing(farm, "node1") == [1, 1, 1])


@pytest.mark.rotates(3, group="faults")
def test_a_weighted_check_that_fails_everywhere_is_an_error(farm, healthy):
    with healthy:
        (broken := farm.lab.plan.directory / "broken").touch()
        farm.wait("the owner says so", lambda: "check-fails" in codes(farm, owner(farm, "gate", "node1") or "node1"))
        broken.unlink()


@pytest.mark.rotates(3, group="faults")
def test_the_node_that_loses_packets_is_named_and_keeps_the_vip(farm, healthy):
    chain = 'type filter hook ingress device "eth1" priority 0; numgen random mod 10 0 drop'
    with healthy:
        before = farm.last_event("node2")
        shell(farm, "node1", f"nft 'table netdev loss {{ chain in {{ {chain}; }}; }}'")
        print("said after", farm.wait("it says so", lambda: "packets-lost" in farm.problems("node1"), seconds=150))
        shell(farm, "node1", "nft delete table netdev loss")
        assert "packets-lost" not in farm.problems("node2")
        assert moves(farm, before) == []


def test_an_idle_client_is_reset_when_the_vip_moves(farm, healthy):
    with healthy, netns.in_namespace(farm.lab.plan.switch, lambda: socket.create_connection((VIP, 80), 20)) as idle:
        farm.lab.api("node1").drain("node1", force=True)
        with pytest.raises(ConnectionResetError):
            idle.recv(1)
        farm.wait("node2 serves", lambda: served_by(farm) == "node2")
        farm.lab.api("node1").ready("node1")


def test_a_route_goes_with_its_line_and_a_wrong_one_is_reported(farm, healthy):
    with healthy:
        rewrite(farm, NODES, replaced(ROUTE, "10.98.0.0/16 dev nonesuch"), "modules/gate/module.toml")
        reload(farm, NODES)
        farm.wait("it says so", lambda: "route-not-set" in codes(farm, "node1"))
        assert routing(farm, "node1") == [0, 1, 1]
