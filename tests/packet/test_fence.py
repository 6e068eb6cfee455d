# SPDX-License-Identifier: Apache-2.0
"""The fence: what a database may send while its node has no right to serve, and the clients that it leaves waiting."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import pytest

from farmd.config.module import ModuleConfig, ModuleMode, PairConfig
from farmd.host.cgroups import ControlGroup
from farmd.host.waking import wake
from farmd.model.rules import ClientConnection, RuleBook
from tests.packet.rig import CLIENT4, CLIENT_MAC, KEY, NODE4, RULES, VIP4, Rig

pytestmark = pytest.mark.root

FENCED, OPEN = 8080, 80
"""Ports of group 1, which is a mirror's, and of group 0."""
TCP_REPAIR = 19
PAIR = PairConfig(("node1", "node2"), ("/srv/db",))
MODULE = ModuleConfig("heavy", Path("/nowhere"), ModuleMode.MIRROR, pair=PAIR)


@pytest.fixture(autouse=True, scope="module")
def addresses(loaded: Rig) -> None:
    loaded.config = replace(loaded.config, modules=(MODULE,))
    loaded.node.ip(f"addr add {VIP4}/32 dev lo")
    loaded.node.ip(f"addr add {NODE4}/24 dev eth0")
    loaded.node.ip(f"neigh add {CLIENT4} lladdr {CLIENT_MAC} dev eth0")
    loaded.client.ip(f"addr add {CLIENT4}/24 dev eth0")


@contextmanager
def connection(rig: Rig, port: int) -> Iterator[tuple[socket.socket, socket.socket]]:
    """The server's end and the client's end, which has a short patience."""
    with (
        rig.run(socket.create_server, (VIP4, port)) as listening,
        rig.client.run(socket.create_connection, (VIP4, port), 20) as client,
        listening.accept()[0] as server,
    ):
        client.settimeout(0.5)
        yield server, client


def hears(client: socket.socket, text: bytes) -> bool:
    try:
        return client.recv(100) == text
    except TimeoutError:
        return False


@pytest.mark.parametrize("why", ["lease", "owner"])
def test_nothing_of_a_fenced_group_leaves_a_node_that_may_not_serve(rig: Rig, why: str) -> None:
    with connection(rig, FENCED) as (server, client), connection(rig, OPEN) as (other_server, other_client):
        server.sendall(b"in time")
        assert hears(client, b"in time")

        rig.hold_lease(-1) if why == "lease" else rig.state("none")
        server.sendall(b"late")
        other_server.sendall(b"not fenced")
        assert hears(other_client, b"not fenced")
        assert not hears(client, b"late")

        rig.hold_lease()
        rig.state("own")
        client.settimeout(20)
        assert hears(client, b"late"), "TCP sends again what the fence kept back"


@pytest.mark.parametrize("below", ["", "/container"])
def test_without_a_lease_an_application_sends_nothing_from_any_address(rig: Rig, below: str) -> None:
    group, other = ControlGroup(f"fence-{os.getpid()}"), ControlGroup(f"fence-{os.getpid()}-other")
    inner = ControlGroup(group.path.name + below)

    def is_heard(sender: ControlGroup) -> bool:
        send = f"import socket; socket.socket(type=socket.SOCK_DGRAM).sendto(b'mine', ('{CLIENT4}', 9999))"
        rig.run(subprocess.run, sender.command([sys.executable, "-S", "-c", send]), check=True)
        return hears(client, b"mine")

    with rig.client.run(socket.socket, type=socket.SOCK_DGRAM) as client:
        client.bind((CLIENT4, 9999))
        client.settimeout(1)
        try:
            inner.make()
            other.make()
            rig.filter.fence_applications([1 << 40, group.path.stat().st_ino])
            assert is_heard(inner)

            rig.hold_lease(-1)
            assert not is_heard(inner)
            assert is_heard(other)

            rig.filter.fence_applications([])
            assert is_heard(inner)
        finally:
            rig.filter.fence_applications([])
            group.remove()
            other.remove()


def test_options_of_ip_do_not_hide_an_answer(rig: Rig) -> None:
    with connection(rig, FENCED) as (server, client):
        server.setsockopt(socket.IPPROTO_IP, socket.IP_OPTIONS, b"\x01" * 4)
        rig.hold_lease(-1)
        server.sendall(b"late")
        assert not hears(client, b"late")


def test_a_node_that_hands_over_in_the_planned_way_goes_on_answering(rig: Rig) -> None:
    with connection(rig, FENCED) as (server, client):
        rig.state("held")
        server.sendall(b"bye")
        assert hears(client, b"bye")


def test_connections_of_other_nodes_are_known_until_they_end(rig: Rig) -> None:
    vip, rules = ip_address(VIP4), RuleBook(RULES)
    others = RuleBook([rule for rule in RULES if FENCED not in rule.ports])  # of a module with the same VIP
    with connection(rig, FENCED) as (_, client), connection(rig, OPEN) as (_, other_client):
        rig.filter.take_connections(rules)
        rig.state("none")
        client.sendall(b"question")
        other_client.sendall(b"question")
        port = client.getsockname()[1]
        expected = [ClientConnection(ip_address(CLIENT4), port, vip, FENCED)]

        assert rig.filter.take_connections(others) == []
        assert rig.filter.take_connections(rules) == expected
        client.sendall(b"another")
        client.close()
        assert rig.filter.take_connections(rules) == []


def test_a_client_that_waits_for_a_dead_server_is_woken(rig: Rig) -> None:
    with connection(rig, FENCED) as (server, client):
        client.sendall(b"question")
        address, port = client.getsockname()
        server.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
        server.close()  # without a word, as a server dies
        assert not hears(client, b"answer")

        rig.run(wake, ip_address(address), port, ip_address(VIP4), FENCED)

        client.settimeout(20)
        with pytest.raises(ConnectionResetError):
            client.recv(100)


def test_a_node_without_fenced_groups_lets_everything_out(rig: Rig) -> None:
    rig.run(rig.filter.configure, replace(rig.config, modules=()), KEY, [rig.facts])
    with connection(rig, FENCED) as (server, client):
        rig.state("none")
        server.sendall(b"late")
        assert hears(client, b"late")
