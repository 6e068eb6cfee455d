# SPDX-License-Identifier: Apache-2.0
"""A node that clients cannot use gives them to a node that they can. One farm of two serves all cases, in order."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from farmd.config.farm.values import Profile
from farmd.lab.farm import Farm
from farmd.lab.plan import GATEWAY, VIP, VIP6
from tests.lab.conftest import MakeFarm
from tests.lab.reloads import file_of, reload, rewrite, wait_in_force
from tests.lab.traffic import curl, traffic
from tests.support.lab.probes import (
    codes,
    firewall,
    sh,
)
from tests.support.lab.rules import running

pytestmark = [pytest.mark.root, pytest.mark.lab]

NODES = ["node1", "node2"]
RULES = {"dns": ("udp", 53), "log": ("udp", 514), "ftp": ("tcp", 21), "ftp-data": ("tcp", '"30000-30099"')}
SERVER = """
import os, select, socket, sys
vip, folder = sys.argv[1:]
def udp(address, port):
    made = socket.socket(type=socket.SOCK_DGRAM)
    made.bind((address, port))
    return made
dns, log, ftp = udp(vip, 53), udp(vip, 514), socket.create_server((vip, 21))
other = udp(open(f"{folder}/own").read(), 53)
while True:
    for ready in select.select([dns, log, ftp], [], [])[0]:
        if ready is dns:
            question, client = dns.recvfrom(512)
            (other if os.path.exists(f"{folder}/wrong") else dns).sendto(question, client)
        else:
            print("disturbed by", log.recv(512) if ready is log else ftp.accept(), file=open(f"{folder}/seen", "a"))
"""
PASSIVE = "import socket, sys; port = socket.create_server(('', 30007)); port.accept()"


@pytest.fixture(scope="module")
def farm(module_farm: MakeFarm) -> Iterator[Farm]:
    made = module_farm(nodes=2, clients=1, client_addresses=20, profile=Profile.AVAILABLE)
    rules = "".join(
        f'[[rule]]\nname = "{name}"\nvip = "{VIP}"\nprotocol = "{protocol}"\nport = {port}\naffinity = "client-ip"\n'
        for name, (protocol, port) in RULES.items()
    )
    with ExitStack() as servers:
        for node in NODES:
            sh(made, node, f"ip route add default via {GATEWAY}; echo 1 > /proc/sys/net/ipv4/conf/all/log_martians")
            (own := file_of(made, node, "own")).write_text(str(made.lab.plan.host(node).addresses[0].ip))
            servers.enter_context(running(made, node, [sys.executable, "-c", SERVER, str(VIP), str(own.parent)]))
        before = made.status("node1")["config_hash"]
        rewrite(made, NODES, lambda text: text + rules)
        reload(made, NODES)
        wait_in_force(made, NODES, before)
        yield made


@pytest.fixture(autouse=True)
def healthy(farm: Farm) -> Iterator[None]:
    def is_healthy() -> bool:
        passed = [[one["outcome"] for one in farm.status(node)["probes"]] for node in NODES]
        return passed == [["answered"] * 7] * 2 and not codes(farm, "node1") | codes(farm, "node2")

    try:
        farm.wait("all probes pass", is_healthy, seconds=90)
        farm.wait_serving(NODES, seconds=70)
        yield
    finally:
        for node in NODES:
            print(node, farm.status(node)["probes"], farm.status(node)["problems"])
            print(*(f"{one['at']} {one['text']}" for one in farm.events(node)[-15:]), sep="\n")


def answering(farm: Farm) -> set[str]:
    """Who answers the clients; "" for one that gets no answer."""
    sources = [str(one.ip) for one in farm.lab.plan.host("client1").addresses if one.version == 4]
    return {curl(farm, "client1", f"http://{VIP}/", "--interface", source, "-m", "2")[1] for source in sources}


def wait_given_away(farm: Farm, node: str, code: str) -> None:
    farm.wait(f"{node} has no clients", lambda: farm.buckets(node)[node] == 0)
    farm.wait(f"it says {code}", lambda: code in codes(farm, node))
    assert answering(farm) == set(NODES) - {node}


@pytest.mark.parametrize(
    ("node", "rule"),
    [
        ("node1", "tcp dport 80 drop"),
        ("node2", f"ip6 daddr {VIP6} tcp dport 81 reject"),
        ("node1", "udp dport 514 drop"),
    ],
)
@pytest.mark.rotates(1)
def test_a_node_behind_a_firewall_gives_its_clients_away(farm: Farm, node: str, rule: str) -> None:
    with firewall(farm, [node], rule):
        wait_given_away(farm, node, "port-closed")


@pytest.mark.rotates(2, group="faults")
def test_nat_that_leads_to_a_dead_service_is_noticed_though_a_proxy_holds_the_port(farm: Farm) -> None:
    with firewall(farm, ["node2"], "tcp dport 80 redirect to 8099", "nat hook prerouting priority -100"):
        wait_given_away(farm, "node2", "port-closed")


@pytest.mark.rotates(2, group="faults")
def test_a_node_whose_router_is_gone_gives_its_clients_away(farm: Farm) -> None:
    farm.lab.cut("node2", "gateway")
    try:
        wait_given_away(farm, "node2", "router-unreachable")
    finally:
        farm.lab.heal()


@pytest.mark.rotates(2, group="faults")
def test_no_client_moves_if_all_name_servers_answer_from_the_wrong_address(farm: Farm) -> None:
    before = farm.status("node1")["view"]["ballot"]
    marks = [file_of(farm, node, "wrong") for node in NODES]
    for mark in marks:
        mark.touch()

    def found() -> list[str]:
        return [one["code"] for one in farm.status("node1")["problems"]]

    try:
        farm.wait("both are named", lambda: found() == ["answers-from-wrong-address"] * 2)
    finally:
        for mark in marks:
            mark.unlink()
    farm.wait("both are repaired", lambda: not found())
    assert farm.status("node1")["view"]["ballot"] == before


@pytest.mark.rotates(2, group="faults")
def test_ports_that_are_opened_on_demand_move_nobody(farm: Farm) -> None:
    before = farm.status("node1")["view"]["ballot"]
    client = next(one.ip for one in farm.lab.plan.host("client1").addresses if one.version == 4)
    owner = farm.lab.api("node1").explain(str(client), 4711, str(VIP), 30007, "tcp").data["owner"]
    knock = ["curl", "-sm", "1", "--interface", str(client), f"http://{VIP}:30007/"]
    with running(farm, owner, [sys.executable, "-c", PASSIVE]):
        farm.wait("the transfer is accepted", lambda: farm.lab.exec("client1", knock).returncode != 7)
    assert farm.lab.exec("client1", knock).returncode == 7  # Refused at once, not held back.
    assert answering(farm) == set(NODES)
    assert farm.status("node1")["view"]["ballot"] == before


@pytest.mark.parametrize("closed", [NODES, ["node2"]])
@pytest.mark.rotates(2, group="faults")
def test_two_nodes_stay_one_cluster_behind_a_closed_heartbeat_port(farm: Farm, closed: list[str]) -> None:
    def warned() -> list[str]:
        problems = {node: farm.status(node)["problems"] for node in NODES}
        return [node for node in NODES if any(one["code"] == "heartbeat-port-closed" for one in problems[node])]

    with traffic(farm, connections=10), firewall(farm, closed, "udp dport 4804 drop"):  # No SYN is answered twice.
        farm.wait("it is reported", lambda: warned() == closed)
        assert answering(farm) == set(NODES)
        assert all(farm.status(node)["exclusive"] for node in NODES)
    farm.wait("the warning ends", lambda: not warned())


def test_no_application_has_seen_a_probe(farm: Farm) -> None:
    assert not any(file_of(farm, node, "seen").exists() for node in NODES)


def test_vips_are_answered_for_while_nobody_serves_the_first_group(farm: Farm) -> None:
    """The last case: it kills node2."""
    farm.lab.api("node1").set_weight("node1", 0)
    farm.lab.kill("node2")
    farm.wait(
        "node1 is alone", lambda: not any(farm.buckets("node1").values()) and farm.status("node1")["lease"]["valid"]
    )
    sh(farm, "client1", "ip neighbour flush all")
    curl(farm, "client1", f"http://{VIP}/", "-m", "1")
    assert "lladdr" in farm.lab.exec("client1", ["ip", "neighbour", "show", str(VIP)]).stdout
    farm.lab.start("node2")
    farm.wait("node2 is back", lambda: farm.serves("node2"))
