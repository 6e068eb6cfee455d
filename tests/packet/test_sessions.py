# SPDX-License-Identifier: Apache-2.0
"""UDP sessions while their bucket moves: those that are open stay, new ones begin at the owner."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import pytest
from scapy.layers.inet import ICMP, IP, TCP, UDP
from scapy.layers.inet6 import ICMPv6PacketTooBig, IPv6
from scapy.layers.l2 import Ether
from scapy.packet import Raw

from farmd.base.clock import boot_ns
from farmd.cluster.filter.sessions import ANYBODY, record_nat_connections, sessions_since
from farmd.model.cluster.buckets import ALL_BUCKETS
from farmd.model.network.rules import Affinity, ClientConnection, Protocol, Rule
from tests.packet.rig import CLIENT4, CLIENT6, CLIENT_MAC, RULES, VIP4, VIP6, VIRTUAL_MAC, Rig, bucket_bit, expect
from tests.support.packet.decision import to_vip
from tests.support.packet.sessions import (
    OTHER,
    PROTOCOLS,
    QUIC,
)
from tests.unit import farms

pytestmark = pytest.mark.root

RULE = {(QUIC, 4): 7, (QUIC, 6): 8, (OTHER, 4): 9, (OTHER, 6): 10}
RULES_OF_SESSIONS = tuple(
    Rule(number, f"udp{number}", farms.VIP4 if version == 4 else farms.VIP6, Protocol.UDP, port, Affinity.CLIENT_IP, 0)
    for (port, version), number in RULE.items()
)
FIRST_PORTS = itertools.count(20000, 10)


@pytest.fixture(autouse=True)
def rules(rig: Rig) -> Iterator[None]:
    rig.configure(rules=(*RULES, *RULES_OF_SESSIONS))
    yield
    rig.reset()


@pytest.fixture
def port() -> int:
    """The first of ten client ports that no other test has had. The filter remembers sessions from test to test."""
    return next(FIRST_PORTS)


def datagram(version: int, cport: int, vport: int, payload: bytes) -> bytes:
    return bytes(to_vip(version, UDP(sport=cport, dport=vport) / Raw(payload)))


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_move(rig: Rig, version: int, port: int, protocol: str) -> None:
    """First as the node that the bucket leaves, then as the one that gets it."""
    vport, first, later = PROTOCOLS[protocol]
    rule = RULE[vport, version]
    older = datagram(version, port, vport, later)
    begin, follow = (datagram(version, port + 1, vport, payload) for payload in (first, later))

    rig.state("held")
    expect(rig, older, "accept-held-socket", rule)
    expect(rig, begin, "drop-held-new", rule)
    expect(rig, follow, "drop-held-unknown", rule)

    rig.state("none")
    rig.state("own+fresh")
    begin, follow, older = (datagram(version, port + n, vport, one) for n, one in ((2, first), (2, later), (3, later)))
    expect(rig, older, "drop-fresh-unknown", rule)
    expect(rig, begin, "accept-fresh-new", rule)
    expect(rig, follow, "accept-fresh-socket", rule)
    expect(rig, older, "drop-fresh-unknown", rule)


def test_a_session_stays_when_its_vip_gets_another_place_in_the_file(rig: Rig, version: int, port: int) -> None:
    vport, first, later = PROTOCOLS["wireguard"]
    begin, follow = (datagram(version, port, vport, payload) for payload in (first, later))
    rig.state("none")  # A node that had the bucket before takes all unknown sessions for its own.
    rig.state("own+fresh")
    expect(rig, begin, "accept-fresh-new", RULE[vport, version])

    rig.configure(vips=(farms.VIP4 + 1, *rig.config.vips), rules=(*RULES, *RULES_OF_SESSIONS))

    expect(rig, follow, "accept-fresh-socket", RULE[vport, version])


@pytest.mark.parametrize("state", ["held", "own+fresh"])
def test_a_quic_handshake_ends_where_it_began(rig: Rig, version: int, port: int, state: str) -> None:
    """A client calls the server by a name of its own until it is answered. Its answers may look like a beginning."""
    rule = RULE[QUIC, version]
    made_up, answers, follows = (
        b"\xc3\0\0\0\1\x08made up." + bytes(1186),
        b"\xc3\0\0\0\1\x08server's" + bytes(1186),
        b"\xe3\0\0\0\1\x08server's" + bytes(60),
    )
    if state == "held":
        older, newer = "accept-held-socket", "drop-held-unknown"
    else:
        older, newer = "drop-fresh-unknown", "accept-fresh-socket"
        rig.state("none")
    rig.state(state)
    rig.classify(datagram(version, port, QUIC, answers))
    rig.classify(datagram(version, port + 1, QUIC, made_up))
    for number, reason in enumerate((older, newer)):
        for payload in (answers,) * number + (follows, follows):
            expect(rig, datagram(version, port + number, QUIC, payload), reason, rule)


def test_a_bucket_that_comes_back(rig: Rig, version: int, port: int) -> None:
    vport, first, later = PROTOCOLS["quic"]
    rule = RULE[vport, version]
    older, elsewhere, idle = (datagram(version, port + number, vport, later) for number in range(3))
    rig.state("held")
    rig.classify(older)
    rig.classify(datagram(version, port + 1, vport, first))
    rig.state("own+fresh")
    expect(rig, older, "accept-fresh-socket", rule)
    expect(rig, idle, "accept-fresh-socket", rule)
    expect(rig, elsewhere, "drop-fresh-unknown", rule)


def test_a_session_that_began_here_stays_when_the_bucket_moves_on(rig: Rig, version: int, port: int) -> None:
    """This node got the bucket while another one still had sessions of it: what is older than both moves is there."""
    vport, first, later = PROTOCOLS["quic"]
    rule = RULE[vport, version]
    ours, older = (datagram(version, port + number, vport, later) for number in range(2))
    rig.state("none")
    rig.state("own+fresh")
    rig.classify(datagram(version, port, vport, first))
    rig.state("held")
    expect(rig, ours, "accept-held-socket", rule)
    expect(rig, older, "drop-held-unknown", rule)


@pytest.mark.parametrize(
    "payload",
    [b"", bytes.fromhex("04000100000100000000000003777777"), b"\x43" + bytes(40), b"\4" + bytes(32), b"\x17\xfe" * 20],
    ids=["empty", "a question to a name server", "as QUIC, but elsewhere", "as WireGuard, but too long", "random"],
)
def test_other_datagrams_go_to_the_owner(rig: Rig, version: int, port: int, payload: bytes) -> None:
    frame = datagram(version, port, OTHER, payload)
    rig.state("held")
    expect(rig, frame, "drop-held-new", RULE[OTHER, version])
    rig.state("own+fresh")
    expect(rig, frame, "accept-fresh-new", RULE[OTHER, version])


def test_an_icmp_error_goes_where_the_session_is(rig: Rig, version: int, port: int) -> None:
    quoted = (IP(src=VIP4, dst=CLIENT4) if version == 4 else IPv6(src=VIP6, dst=CLIENT6)) / UDP(sport=QUIC, dport=port)
    head = IP(src="192.0.2.1", dst=VIP4) / ICMP(type=3, code=4) if version == 4 else IPv6(src="2001:db8::1", dst=VIP6)
    error = head / ICMPv6PacketTooBig() / quoted if version == 6 else head / quoted
    frame = bytes(Ether(dst=VIRTUAL_MAC, src=CLIENT_MAC) / error)
    rig.state("held")
    expect(rig, frame, "accept-held-socket", RULE[QUIC, version])
    rig.state("none")
    rig.state("own+fresh")
    rig.classify(datagram(version, port + 1, QUIC, PROTOCOLS["quic"][1]))
    expect(rig, frame, "accept-fresh-socket", RULE[QUIC, version])  # noted above


def test_sessions_are_counted_only_in_transition(rig: Rig, port: int) -> None:
    began = boot_ns()
    _, first, later = PROTOCOLS["quic"]
    rig.state("own")
    for number in range(3):
        rig.classify(datagram(4, port + number, QUIC, later))
    assert sessions_since(rig.pin_dir, began) == []
    rig.state("held")
    for number in range(3):
        rig.classify(datagram(4, port + number, QUIC, later))
    rig.classify(datagram(4, port + 3, QUIC, first))  # of the new owner
    assert sessions_since(rig.pin_dir, began) == [(0, bucket_bit(CLIENT4).bit_length() - 1)] * 3
    assert sessions_since(rig.pin_dir, boot_ns()) == []
    assert rig.control.read(0).held == ALL_BUCKETS


def test_a_connection_that_nat_passes_on_and_that_begins_in_transition_needs_nobody_to_look(
    rig: Rig, version: int, port: int
) -> None:
    ip = IP(src=CLIENT4, dst=VIP4) if version == 4 else IPv6(src=CLIENT6, dst=VIP6)
    head = Ether(dst=VIRTUAL_MAC, src=CLIENT_MAC) / ip
    begins, follows = (bytes(head / TCP(sport=port, dport=80, flags=flags)) for flags in ("S", "A"))
    rule, place = (
        (1 if version == 4 else 2),
        {ClientConnection(ANYBODY, 0, farms.VIP4 if version == 4 else farms.VIP6, 80): (0, 0)},
    )
    rig.state("own+fresh")
    expect(rig, begins, "accept-fresh-new", rule)
    expect(rig, follows, "drop-fresh-unknown", rule)

    since_ns = boot_ns()
    record_nat_connections(rig.pin_dir, place, {}, since_ns)
    assert sessions_since(rig.pin_dir, since_ns) == [], "a port is not a connection"
    expect(rig, begins, "accept-fresh-new", rule)
    expect(rig, follows, "accept-fresh-socket", rule)
