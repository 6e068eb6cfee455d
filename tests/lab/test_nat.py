# SPDX-License-Identifier: Apache-2.0
"""Services behind NAT, as `docker run -p` makes them: no socket of the server has the VIP."""

from __future__ import annotations

import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from scapy.layers.inet import IP, TCP

from farmd.cluster.engine.unattended import DEPUTY_S
from farmd.config.farm.values import HEALTH_PORT
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.plan import PORT_BY_ADDRESS, VIP
from tests.lab.conftest import MakeFarm
from tests.lab.reloads import reload, replaced, rewrite, wait_in_force
from tests.support.lab.nat import (
    PORT,
    clients_of,
    connect,
)
from tests.unit.namespaces import Namespace

pytestmark = [pytest.mark.root, pytest.mark.lab]

NODES = ("node1", "node2", "node3")
ECHO = """
from socketserver import StreamRequestHandler, ThreadingTCPServer
class Echo(StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            self.wfile.write(line)
ThreadingTCPServer(("", 9080), Echo).serve_forever()
"""
REDIRECT = f"""table ip web {{
  chain in {{ type nat hook prerouting priority -100; tcp dport {PORT_BY_ADDRESS} redirect to :9080; }}
  chain out {{ type nat hook output priority -100; tcp dport {PORT_BY_ADDRESS} redirect to :9080; }}
}}"""
TO_CONTAINER = f"ip daddr {VIP} tcp dport {PORT_BY_ADDRESS} dnat to 172.17.0.2:9080"
PUBLISH = f"""table ip web {{
  chain in {{ type nat hook prerouting priority -100; {TO_CONTAINER}; }}
  chain out {{ type nat hook output priority -100; {TO_CONTAINER}; }}
}}"""
POWER_CUT = f"table ip cut {{ chain out {{ type filter hook output priority 0; tcp dport {PORT_BY_ADDRESS} drop; }}; }}"


@pytest.fixture
def farm(make_farm: MakeFarm) -> Farm:
    """Each node serves by way of NAT."""
    farm = make_farm(clients=1, client_addresses=50)
    for name in NODES:
        node = farm.lab.plan.host(name)
        netns.start_detached(node.namespace, [sys.executable, "-c", ECHO], log=farm.lab.plan.home(node) / "echo")
        farm.wait("it listens", lambda name=name: ":9080" in farm.lab.exec(name, ["ss", "-ltn"]).stdout)
        netns.nft(node.namespace, REDIRECT)
    return farm


@pytest.fixture
def containers(make_farm: MakeFarm) -> Iterator[Farm]:
    """Each node forwards to a network namespace behind a bridge, as `docker run -p` does."""
    farm = make_farm(clients=1, client_addresses=50)
    with ExitStack() as stack:
        for name in NODES:
            node, container = farm.lab.plan.host(name).namespace, stack.enter_context(Namespace())
            netns.ip_batch(
                node,
                f"""link add docker0 up type bridge
                address add 172.17.0.1/16 dev docker0
                link add veth0 up master docker0 type veth peer name eth0 netns {container.id}
                """.rstrip(" "),
            )
            for command in (
                "link set eth0 up",
                "address add 172.17.0.2/16 dev eth0",
                "route add default via 172.17.0.1",
            ):
                container.ip(command)
            echo = stack.enter_context(container.run(subprocess.Popen, [sys.executable, "-c", ECHO]))
            stack.callback(echo.kill)
            farm.wait("it listens", lambda there=container: ":9080" in there.shell("ss -ltn"))  # type: ignore[misc]
            netns.write_sysctls(node, {"net/ipv4/ip_forward": "1"})
            netns.nft(node, PUBLISH)
        yield farm


def answers(connection: socket.socket) -> bool:
    """Whether somebody does."""
    connection.sendall(b"hello\n")
    return connection.recv(10) == b"hello\n"


def drain(farm: Farm, node: str) -> None:
    """Give its clients away."""
    farm.lab.api("node2").drain(node)
    farm.wait(f"{node} is drained", lambda: farm.buckets("node2")[node] == 0)


@pytest.mark.rotates(2, group="variants")
def test_connections_are_counted_while_no_client_moves(farm: Farm) -> None:
    with connect(farm, clients_of(farm, "node1")[0]) as connection:
        assert answers(connection)
        farm.wait(
            "it is counted", lambda: farm.connections("node2") == {"node1": 1, "node2": 0, "node3": 0}, seconds=30
        )
    farm.wait("it has ended", lambda: farm.connections("node2")["node1"] == 0, seconds=30)


@pytest.mark.rotates(2, group="variants")
def test_the_health_url_counts_a_port_that_only_nat_serves(make_farm: MakeFarm) -> None:
    farm = make_farm()
    more = f'[[rule]]\nname = "nat"\nvip = "{VIP}"\nprotocol = "tcp"\nport = 8081\n'
    for name in NODES:
        node = farm.lab.plan.host(name)
        netns.nft(node.namespace, REDIRECT.replace(f"dport {PORT_BY_ADDRESS}", "dport 8081").replace(":9080", ":80"))
        file = farm.lab.plan.home(node) / "farm.toml"
        file.write_text(f'{file.read_text()}\n{more}\n[health]\nlisten = "0.0.0.0:{HEALTH_PORT}"\n')
        farm.lab.api(name).reload()
    ask = ["curl", "-s", f"http://127.0.0.1:{HEALTH_PORT}/health/rule/nat"]
    farm.wait("it is healthy", lambda: "takes new clients" in farm.lab.exec("node1", ask).stdout)
    for name in NODES:
        netns.nft(farm.lab.plan.host(name).namespace, "delete table ip web")
    farm.wait("it is not", lambda: "nothing on node1 listens" in farm.lab.exec("node1", ask).stdout)


def test_a_drain_keeps_and_counts_connections_to_a_container(containers: Farm) -> None:
    farm = containers
    old, new, *_ = clients_of(farm, "node1")
    with connect(farm, old) as connection:
        assert answers(connection)
        drain(farm, "node1")
        for _ in range(10):
            time.sleep(0.2)
            assert answers(connection)
        with connect(farm, new) as another:
            assert answers(another)
            farm.wait("both are counted", lambda: sum(farm.connections("node2").values()) == 2)
            assert farm.connections("node2")["node1"] == 1
        assert answers(connection)


@pytest.mark.rotates(2, group="variants")
def test_the_new_owner_does_not_count_connections_that_have_ended(farm: Farm) -> None:
    """If it were lost, the story would say that their clients had to connect again."""
    old, *others = clients_of(farm, "node1")
    with connect(farm, old) as kept:
        assert answers(kept)
        drain(farm, "node1")
        with ExitStack() as stack:  # The new owners learn from these that NAT serves the port.
            assert all(answers(stack.enter_context(connect(farm, other))) for other in others)
            farm.wait("all are counted", lambda: sum(farm.connections("node2").values()) == 1 + len(others))
            for port, other in enumerate(others, PORT + 1):
                with connect(farm, other, port) as short:
                    assert answers(short)
        farm.wait("one is left", lambda: farm.connections("node2") == {"node1": 1, "node2": 0, "node3": 0})


@pytest.mark.rotates(2, group="variants")
def test_connections_stay_while_farmd_is_down(farm: Farm) -> None:
    with connect(farm, clients_of(farm, "node1")[0]) as connection:
        assert answers(connection)
        farm.lab.kill_daemon("node1")
        drain(farm, "node1")
        # The client's segment is dropped until the deputy runs, and TCP doubles its pause each time.
        connection.settimeout(4 * DEPUTY_S)
        assert answers(connection)


@pytest.mark.parametrize(
    ("old", "new"),
    [('"client-ip"', '"client-ip-port"'), ('[[member]]\nname = "node1"', '[[member]]\nweight = 10\nname = "node1"')],
    ids=["affinity", "weight"],
)
@pytest.mark.rotates(2, group="variants")
@pytest.mark.real_time
def test_connections_do_not_wait_for_the_farmd_that_starts_after_a_change(farm: Farm, old: str, new: str) -> None:
    def change() -> None:
        before = farm.status("node1")["config_hash"]
        rewrite(farm, NODES, replaced(old, new))
        reload(farm, NODES)
        wait_in_force(farm, NODES, before)

    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        connections = [stack.enter_context(connect(farm, address)) for address in clients_of(farm, "node1")]
        changed, longest_s, ordered = pool.submit(change), 0.0, time.monotonic()
        while not changed.done():
            began = time.monotonic()
            assert all(map(answers, connections))
            longest_s = max(longest_s, time.monotonic() - began)
            time.sleep(0.02)
        changed.result()
        change_s = time.monotonic() - ordered
    print(f"the longest pause: {longest_s:.2f} s of {change_s:.2f} s")
    assert longest_s < change_s / 3, "farmd's start takes most of the time of a change"


@pytest.mark.rotates(2, group="variants")
def test_who_lost_its_power_may_connect_again_from_the_same_port(farm: Farm) -> None:
    """The node that had the first connection still tracks it, and must not meddle with the second."""
    address, namespace = clients_of(farm, "node1")[0], farm.lab.plan.host("client1").namespace
    first = connect(farm, address)
    assert answers(first)
    netns.nft(namespace, POWER_CUT)
    first.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    first.close()
    netns.nft(namespace, "delete table ip cut")
    drain(farm, "node1")
    farm.wait("it is counted", lambda: farm.connections("node2")["node1"] == 1)
    with connect(farm, address) as second:
        assert answers(second)
        farm.wait("the first one is over", lambda: farm.connections("node2")["node1"] == 0)
        assert answers(second)


@pytest.mark.rotates(2, group="variants")
def test_a_forged_syn_ends_no_connection(farm: Farm) -> None:
    address, *others = clients_of(farm, "node1")

    def forge() -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
            syn = IP(src=address, dst=str(VIP)) / TCP(sport=PORT, dport=PORT_BY_ADDRESS, flags="S", seq=7)
            raw.sendto(bytes(syn), (str(VIP), 0))

    with connect(farm, address) as connection, ExitStack() as stack:
        assert answers(connection)
        drain(farm, "node1")
        for other in others:  # The new owners learn from these that NAT serves the port.
            assert answers(stack.enter_context(connect(farm, other)))
        farm.wait("all are counted", lambda: sum(farm.connections("node2").values()) == 1 + len(others))
        for _ in range(3):
            assert answers(connection)
            netns.in_namespace(farm.lab.plan.host("client1").namespace, forge)
            time.sleep(0.7)
        assert answers(connection)
        assert farm.connections("node2")["node1"] == 1


@pytest.mark.rotates(2, group="variants")
def test_a_node_that_was_given_up_does_not_meddle_with_its_former_clients(farm: Farm) -> None:
    """They begin anew with other nodes, from the same ports, and then their buckets come back."""
    addresses = clients_of(farm, "node1")
    before = [connect(farm, address) for address in addresses]
    assert all(map(answers, before))
    farm.lab.freeze("node1")
    farm.wait_serving(["node2", "node3"])
    for each in before:
        with pytest.raises(ConnectionResetError):
            answers(each)
        each.close()
    since = [connect(farm, address) for address in addresses]
    assert all(map(answers, since))
    farm.lab.thaw("node1")
    farm.wait_serving(NODES)
    for _ in range(10):
        time.sleep(0.2)
        assert all(map(answers, since))
    for each in since:
        each.close()
