# SPDX-License-Identifier: Apache-2.0
"""The fence: what a database may send while its node has no right to serve, and the clients that it leaves waiting."""

from __future__ import annotations

import asyncio
import itertools
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from ipaddress import ip_address

import pytest
from scapy.layers.inet import IP, TCP
from scapy.layers.l2 import Ether

from farmd.base.clock import boot_ns
from farmd.cluster.filter import waiting
from farmd.cluster.filter.control import Filter, purge
from farmd.cluster.filter.fence import LocalPrograms, take_shared_connections
from farmd.cluster.filter.sessions import PROBE_PORTS, admitting
from farmd.host import cgroups
from farmd.host.cgroups import ControlGroup
from farmd.host.frames import waking
from farmd.host.frames.client_probe import ClientProbe, Outcome, ask
from farmd.host.frames.waking import wake_each
from farmd.host.net import conntrack
from farmd.model.cluster.view import ConfigId
from farmd.model.network.rules import ClientConnection, Protocol, RuleBook
from tests.packet.rig import CLIENT4, CLIENT_MAC, KEY, NODE4, RULES, VIP4, VIP6, VIRTUAL_MAC, Rig
from tests.support.host.cgroups import remove_group
from tests.support.packet.fence import (
    FENCED,
    MODULE,
    OPEN,
    connection,
    hears,
)

pytestmark = pytest.mark.root

TCP_REPAIR = 19
_receiver_ports = itertools.count(2000)


@pytest.fixture(autouse=True, scope="module")
def addresses(loaded: Rig) -> None:
    loaded.config = replace(loaded.config, modules=(MODULE,))
    loaded.attach().close()  # A farmd that starts with such a module fences lo, too.
    loaded.node.ip(f"addr add {VIP4}/32 dev lo")
    loaded.node.ip(f"addr add {VIP6}/128 dev lo nodad")
    loaded.node.ip(f"addr add {NODE4}/24 dev eth0")
    loaded.node.ip(f"neigh add {CLIENT4} lladdr {CLIENT_MAC} dev eth0")
    loaded.client.ip(f"addr add {CLIENT4}/24 dev eth0")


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


@pytest.mark.parametrize(("listens", "outcome"), [(False, Outcome.RESET), (True, Outcome.SILENT)])
def test_a_standby_answers_a_probe_only_with_a_reset(rig: Rig, listens: bool, outcome: Outcome) -> None:
    ends = ClientConnection(ip_address(CLIENT4), PROBE_PORTS[listens], ip_address(VIP4), FENCED)
    rig.state("none")
    with ExitStack() as stack:
        stack.enter_context(admitting(rig.config.pin_dir, [(Protocol.TCP, ends)], boot_ns()))
        if listens:
            stack.enter_context(rig.run(socket.create_server, (VIP4, FENCED)))
        asking = ask([ClientProbe(Protocol.TCP, ends)], "eth0", rig.config.virtual_mac, 0.5)
        assert rig.client.run(asyncio.run, asking) == [outcome]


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
            rig.filter.fence_applications(LocalPrograms(frozenset({1 << 40, group.path.stat().st_ino})))
            assert is_heard(inner)

            rig.hold_lease(-1)
            assert not is_heard(inner)
            assert is_heard(other)

            rig.filter.fence_applications(LocalPrograms())
            assert is_heard(inner)
        finally:
            rig.filter.fence_applications(LocalPrograms())
            remove_group(group)
            remove_group(other)


@pytest.fixture
def local(rig: Rig) -> Iterator[Rig]:
    """A node on which this process is an ordinary program: farmd is in another control group."""
    rig.filter.fence_applications(LocalPrograms(daemon=1 << 40))
    yield rig
    rig.filter.fence_applications(LocalPrograms())


def reaches(rig: Rig, address: str = VIP4, port: int = FENCED, sender: ControlGroup | None = None) -> bool:
    """Whether a program on the node can connect to a service there."""
    connect = [sys.executable, "-S", "-c", f"import socket; socket.create_connection(('{address}', {port}), 0.5)"]
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with rig.run(socket.create_server, (address, port), family=family):
        done = rig.run(subprocess.run, sender.command(connect) if sender else connect, capture_output=True, check=False)
    assert not done.returncode or "timed out" in str(done.stderr), done.stderr
    return not done.returncode


@pytest.mark.parametrize("why", ["lease", "owner"])
def test_a_client_on_the_node_itself_is_fenced_too(local: Rig, why: str) -> None:
    with (
        local.run(socket.create_server, (VIP4, FENCED)) as listening,
        local.run(socket.create_connection, (VIP4, FENCED), 20) as client,
        listening.accept()[0] as server,
    ):
        server.settimeout(0.5)
        client.sendall(b"in time")
        assert hears(server, b"in time")

        local.hold_lease(-1) if why == "lease" else local.state("none")
        client.sendall(b"late")
        assert not hears(server, b"late")

        local.reset()
        server.settimeout(20)
        assert hears(server, b"late"), "TCP sends again what the fence kept back"


def test_only_the_fenced_service_is_closed_to_the_nodes_own_programs(local: Rig) -> None:
    assert reaches(local, VIP6)
    local.hold_lease(-1)
    assert not reaches(local, VIP4)
    assert not reaches(local, VIP6)
    assert reaches(local, VIP4, OPEN)
    assert reaches(local, "127.0.0.1")


def test_an_application_that_starts_is_reached_under_the_lease_alone(local: Rig) -> None:
    local.state("none")
    local.filter.fence_applications(LocalPrograms(daemon=1 << 40, starting=frozenset({0})))
    assert not reaches(local)
    local.filter.fence_applications(LocalPrograms(daemon=1 << 40, starting=frozenset({1})))
    assert reaches(local)
    local.hold_lease(-1)
    assert not reaches(local)


def test_farmd_its_checks_and_the_module_itself_reach_it_always(local: Rig) -> None:
    top = ControlGroup(f"fence-{os.getpid()}")
    check, script, other = (ControlGroup(f"{top.path.name}/{name}") for name in ("checks/one", "scripts", "other"))
    try:
        for each in (check, script, other):
            each.make()
        mine = (cgroups.mount() / cgroups.group_of("self").lstrip("/")).stat().st_ino
        scripts, checks = script.path.stat().st_ino, check.path.parent.stat().st_ino
        local.filter.fence_applications(LocalPrograms(frozenset({scripts}), mine, {1: checks}))
        local.hold_lease(-1)
        local.state("none")
        assert [reaches(local, sender=each) for each in (None, check, script, other)] == [True, True, True, False]

        local.filter.fence_applications(LocalPrograms())
        assert reaches(local, sender=other), "nobody is fenced before farmd has said who it is"
    finally:
        remove_group(check)
        remove_group(top)


def test_lo_has_the_fence_of_the_filter_that_serves_and_only_for_a_database() -> None:
    def on_lo() -> str:
        return rig.node.shell("tc filter show dev lo egress")

    with Rig("lo") as rig:
        assert not on_lo()
        with_data = replace(rig.config, modules=(MODULE,))
        rig.attach(with_data).close()
        assert "farm_fence" in (first := on_lo())

        (rig.pin_dir / "fenced").unlink()  # As after an upgrade, the next filter needs maps of its own.
        rig.run(Filter.attach, with_data, KEY, [rig.facts], in_force=ConfigId(1)).close()
        assert on_lo() == first, "the new filter has no lease yet"
        rig.run(waiting.put_in_place, rig.pin_dir, waiting.bitmaps_map_id(waiting.folder(rig.pin_dir)))
        assert on_lo() not in ("", first)

        rig.attach().close()
        assert not on_lo()
        rig.attach(with_data).close()
        rig.run(purge, rig.pin_dir)
        assert not on_lo()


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


@pytest.mark.parametrize("state", ["none", "held", "own+fresh"])
def test_a_receiver_of_a_shared_group_is_known_from_its_first_ack_to_its_fin(rig: Rig, state: str) -> None:
    def is_known_after(*flags: str) -> bool:
        port = next(_receiver_ports)
        sequence = 0
        for each in flags:
            sequence += 1_000_000 if each == "S" else 1
            frame = (
                Ether(src=CLIENT_MAC, dst=VIRTUAL_MAC)
                / IP(src=CLIENT4, dst=VIP4)
                / TCP(sport=port, dport=OPEN, flags=each, seq=sequence)
            )
            rig.classify(bytes(frame))
        return bool(take_shared_connections(rig.pin_dir, lambda connection: connection.client_port == port))

    rig.state(state)
    assert is_known_after("S", "A")
    assert not is_known_after("S")
    assert not is_known_after("S", "A", "FA", "A")
    assert not is_known_after("S", "A", "R")
    assert is_known_after("S", "A", "FA", "A", "S", "A")
    rig.state("own")
    assert not is_known_after("S", "A")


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
        assert rig.filter.take_connections(rules, keep=True) == expected
        assert rig.filter.take_connections(rules) == expected
        client.sendall(b"another")
        client.close()
        assert rig.filter.take_connections(rules) == []


NAT = f"type nat hook prerouting priority -100; tcp dport {FENCED} dnat to {VIP4}:9080;"
STRICT = "type filter hook input priority 0; ct state invalid drop; ct state new tcp flags != syn drop;"


@contextmanager
def nft_chain(rig: Rig, chain: str, *, at_client: bool = False) -> Iterator[None]:
    host = rig.client if at_client else rig.node
    host.run(subprocess.run, ["nft", f"table ip t {{ chain c {{ {chain} }}; }}"], check=True)
    try:
        yield
    finally:
        host.run(subprocess.run, ["nft", "delete table ip t"], check=True)


def from_port(port: int) -> ClientConnection:
    return ClientConnection(ip_address(CLIENT4), port, ip_address(VIP4), FENCED)


@pytest.mark.parametrize(
    ("chain", "port"), [("", FENCED), (NAT, 9080), (STRICT, FENCED)], ids=["plain", "nat", "strict"]
)
def test_a_client_that_waits_for_a_dead_server_is_woken_and_may_reuse_its_port(rig: Rig, chain: str, port: int) -> None:
    with ExitStack() as stack:
        with connection(rig, FENCED) as (server, client):
            client.sendall(b"question")
            source = client.getsockname()
            woken = from_port(source[1])
            server.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
            server.close()  # without a word, as a server dies
            assert not hears(client, b"answer")
            stack.enter_context(nft_chain(rig, chain))
            with rig.run(socket.create_server, (VIP4, 9080)):  # Like farmd's check, this reveals the NAT.
                rig.client.run(socket.create_connection, (VIP4, FENCED), 20).close()

            rig.run(wake_each, [woken])

            client.settimeout(20)
            with pytest.raises(ConnectionResetError):
                client.recv(100)

        listening = stack.enter_context(rig.run(socket.create_server, (VIP4, port)))
        # The kernel itself would keep the entry in its connection tracking for 10 s.
        client = stack.enter_context(rig.client.run(socket.create_connection, (VIP4, FENCED), 9, source))
        server = stack.enter_context(listening.accept()[0])
        rig.run(wake_each, [woken])
        rig.run(conntrack.forget_if_begun_here, woken)
        client.sendall(b"alive")
        server.settimeout(20)
        assert hears(server, b"alive"), "a living connection keeps its entry"


def test_behind_nat_a_client_is_woken_although_a_strict_firewall_drops_its_first_answer(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Here an answer is back before farmd can delete the entry. So the first ACK is left out, to the same effect."""
    seen: list[object] = []
    wake = waking.wake
    monkeypatch.setattr(waking, "wake", lambda *who: wake(*who) if who in seen else seen.append(who))
    with connection(rig, FENCED) as (server, client):
        server.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
        server.close()
        with nft_chain(rig, f"{NAT} }}; chain d {{ {STRICT}"), rig.run(socket.create_server, (VIP4, 9080)):
            rig.client.run(socket.create_connection, (VIP4, FENCED), 20).close()
            rig.run(wake_each, [from_port(client.getsockname()[1])])
            client.settimeout(20)
            with pytest.raises(ConnectionResetError):
                client.recv(100)


def test_a_client_is_woken_through_its_own_stateful_firewall(rig: Rig) -> None:
    with nft_chain(rig, STRICT, at_client=True):
        for _ in range(12):  # A single ACK gets through by chance, one time in four.
            with connection(rig, FENCED) as (server, client):
                server.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
                server.close()
                rig.run(wake_each, [from_port(client.getsockname()[1])])
                client.settimeout(20)
                with pytest.raises(ConnectionResetError):
                    client.recv(100)


def test_a_client_that_gets_past_nat_after_the_second_ack_is_reset(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    woken, wake = from_port(1023), waking.wake
    clients: list[socket.socket] = []

    def wake_and_connect(one: ClientConnection) -> None:
        wake(one)
        if one == woken:
            clients.append(rig.client.run(socket.create_connection, (VIP4, FENCED), 20, (CLIENT4, one.client_port)))

    monkeypatch.setattr(waking, "wake", wake_and_connect)
    with (
        nft_chain(rig, STRICT, at_client=True),
        nft_chain(rig, NAT),
        rig.run(socket.create_server, (VIP4, 9080)),
        rig.run(socket.create_server, (VIP4, FENCED)),  # Podman reserves the port in this way, and never accepts.
    ):
        rig.run(waking._follow_up, [woken], [woken])

        with clients[0] as client, pytest.raises(ConnectionResetError):
            client.recv(100)


def test_a_node_without_fenced_groups_lets_everything_out(rig: Rig) -> None:
    rig.configure(modules=())
    with connection(rig, FENCED) as (server, client):
        rig.state("none")
        server.sendall(b"late")
        assert hears(client, b"late")
