# SPDX-License-Identifier: Apache-2.0
"""Buckets in transition: what a real socket of the node claims, in every state that TCP knows."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import pytest
from scapy.layers.inet import IP, TCP
from scapy.layers.inet6 import IPv6
from scapy.layers.l2 import Ether

from farmd.base.clock import boot_ns
from farmd.cluster.filter.sessions import ANYBODY, record_nat_connections, sessions_since
from farmd.cluster.filter.syns import KernelSyns
from farmd.host.net import sockets
from farmd.model.network.rules import ClientConnection
from tests.packet.rig import CLIENT_MAC, NODE_MAC, VIRTUAL_MAC, Rig, expect
from tests.support.packet.sockets import (
    CLIENT,
    PORTS,
    RULE,
    VIP,
    connection,
    listener,
    segment,
    too_big,
)

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("local_addresses")]


def check(rig: Rig, version: int, frame: bytes, *, held: str, fresh: str) -> None:
    """The reasons in a bucket that moved away, and in one that came from a live node."""
    rig.state("held")
    expect(rig, frame, held, RULE[version])
    rig.state("own+fresh")
    expect(rig, frame, fresh, RULE[version])
    rig.state("none")
    expect(rig, frame, "drop-not-owner", RULE[version])


HERE = {"held": "accept-held-socket", "fresh": "accept-fresh-socket"}
AWAY = {"held": "drop-held-unknown", "fresh": "drop-fresh-unknown"}


@pytest.mark.parametrize("flags", ["A", "PA", "FA", "R", "RA", "SA"])
def test_an_established_connection_is_kept(rig: Rig, version: int, flags: str) -> None:
    with connection(rig, version) as (_, _, cport):
        check(rig, version, segment(version, cport, flags), **HERE)
        check(rig, version, segment(version, cport ^ 1, flags), **AWAY)


def test_icmp_errors_reach_the_connection(rig: Rig, version: int) -> None:
    with connection(rig, version) as (_, _, cport):
        check(rig, version, too_big(version, cport), **HERE)
        check(rig, version, too_big(version, cport ^ 1), **AWAY)


def test_a_new_connection_on_the_ports_of_a_stale_one(rig: Rig, version: int) -> None:
    """The owner takes the SYN; where the stale connection lives the stack challenges it, so that it ends."""
    with connection(rig, version) as (_, _, cport):
        check(rig, version, segment(version, cport, "S"), held="accept-held-socket", fresh="accept-fresh-new")


def test_closing_connections_are_kept(rig: Rig, version: int) -> None:
    with connection(rig, version) as (server, client, cport):
        client.shutdown(socket.SHUT_WR)  # the server is in CLOSE_WAIT
        check(rig, version, segment(version, cport, "A"), **HERE)
        server.shutdown(socket.SHUT_WR)  # LAST_ACK, and soon gone
        gone = time.monotonic() + 5
        rig.state("held")
        while rig.classify(segment(version, cport, "A")).verdict == "pass" and time.monotonic() < gone:
            time.sleep(0.02)
        check(rig, version, segment(version, cport, "A"), **AWAY)


def test_a_listener_is_no_connection(rig: Rig, version: int) -> None:
    with listener(rig, version):
        for flags in ("A", "PA", "FA", "R"):
            check(rig, version, segment(version, 41000, flags), **AWAY)
        check(rig, version, segment(version, 41000, "S"), held="drop-held-new", fresh="accept-fresh-new")
        check(rig, version, too_big(version, 41000), **AWAY)


@pytest.mark.parametrize(
    ("flags", "data", "kept"),
    [("A", b"", False), ("A", b"late", True), ("FA", b"", True), ("R", b"", True), ("RA", b"", True)],
)
def test_time_wait(rig: Rig, version: int, flags: str, data: bytes, kept: bool) -> None:
    with connection(rig, version) as (server, client, cport):
        server.close()
        assert client.recv(1) == b""
        client.close()
        check(rig, version, segment(version, cport, flags, data=data), **(HERE if kept else AWAY))


def test_time_wait_leaves_a_new_connection_to_the_owner(rig: Rig, version: int) -> None:
    with connection(rig, version) as (server, client, cport):
        server.close()
        assert client.recv(1) == b""
        client.close()
        check(rig, version, segment(version, cport, "S"), held="drop-held-new", fresh="accept-fresh-new")


class Stranger:
    """A client at the other end of the cable, whose stack knows nothing of what it sends."""

    def __init__(self, rig: Rig, version: int) -> None:
        self.version = version
        # Addresses of their own: those of the other tests live on the node itself.
        self.address = {4: "10.77.0.202", 6: "fd77::202"}[version]
        self.wire = rig.client.run(socket.socket, socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
        self.wire.bind(("eth0", 0))
        self.wire.settimeout(5)

    def send(self, cport: int, flags: str, *, seq: int = 100, ack: int = 0) -> bytes:
        """Put a segment on the cable; returns the frame."""
        ip = (IP if self.version == 4 else IPv6)(src=self.address, dst=VIP[self.version])
        tcp = TCP(sport=cport, dport=PORTS[self.version], flags=flags, seq=seq, ack=ack)
        frame = bytes(Ether(dst=NODE_MAC, src=CLIENT_MAC) / ip / tcp)
        self.wire.send(frame)
        return frame

    def frame(self, cport: int, flags: str, *, seq: int = 101, ack: int = 0) -> bytes:
        """A segment that stays off the cable."""
        ip = (IP if self.version == 4 else IPv6)(src=self.address, dst=VIP[self.version])
        tcp = TCP(sport=cport, dport=PORTS[self.version], flags=flags, seq=seq, ack=ack)
        return bytes(Ether(dst=VIRTUAL_MAC, src=CLIENT_MAC) / ip / tcp)

    def syn_ack(self, cport: int) -> int:
        """The sequence number of the SYN-ACK that the node sends us."""
        while True:
            packet = Ether(self.wire.recv(2048))
            if TCP in packet and packet[TCP].dport == cport and packet[TCP].flags == "SA":
                return int(packet[TCP].seq)


@contextmanager
def half_open(rig: Rig, version: int, cport: int) -> Iterator[tuple[Stranger, int]]:
    """A listener that has answered a stranger's SYN; the number of its SYN-ACK."""
    stranger = Stranger(rig, version)
    node = {4: "10.77.0.11/24", 6: "fd77::11/64"}[version]
    rig.node.ip(f"addr replace {node} dev eth0{' nodad' if version == 6 else ''}")
    rig.node.ip(f"neigh replace {stranger.address} lladdr {CLIENT_MAC} dev eth0")
    with stranger.wire, listener(rig, version):
        stranger.send(cport, "S")
        yield stranger, stranger.syn_ack(cport)


def test_a_half_open_connection_takes_the_answer_to_its_own_syn_ack(rig: Rig, version: int) -> None:
    with half_open(rig, version, 42001) as (stranger, number):
        check(rig, version, stranger.frame(42001, "A", ack=number + 1), **HERE)
        check(rig, version, stranger.frame(42001, "PA", ack=number + 1), **HERE)
        check(rig, version, stranger.frame(42001, "R"), **HERE)


def test_a_half_open_connection_leaves_what_another_node_opened(rig: Rig, version: int) -> None:
    """The SYN was sent again while the bucket moved, and the client took the other node's SYN-ACK. If this node's stack
    saw the ACK it would reset the connection."""
    with half_open(rig, version, 42002) as (stranger, number):
        for other in (number, number + 2, number + 1_000_000):
            check(rig, version, stranger.frame(42002, "A", ack=other & 0xFFFFFFFF), **AWAY)


def test_a_syn_sent_again_has_one_answer(rig: Rig, version: int) -> None:
    with half_open(rig, version, 42003) as (stranger, _):
        again = stranger.frame(42003, "S", seq=100)
        check(rig, version, again, held="drop-held-new", fresh="accept-fresh-new")


def test_a_syn_that_the_old_owner_has_answered_is_left_to_it_for_a_while(rig: Rig, version: int) -> None:
    with half_open(rig, version, 42005) as (stranger, _), closing(KernelSyns(rig.pin_dir)) as syns:
        (found,) = (one for one in rig.run(sockets.half_open, [ip_address(VIP[version])], 99) if one.cport == 42005)
        # This node now stands for the new owner, which has no socket.
        told = [ClientConnection(found.client, 42006, found.vip, found.vport)]
        again = stranger.frame(42006, "S")

        syns.mark_answered_elsewhere(told, boot_ns())
        check(rig, version, again, held="drop-held-new", fresh="drop-fresh-unknown")
        check(rig, version, stranger.frame(42007, "S"), held="drop-held-new", fresh="accept-fresh-new")

        check(rig, version, stranger.frame(42006, "A", ack=1), **AWAY)
        check(rig, version, again, held="drop-held-new", fresh="accept-fresh-new")

        syns.mark_answered_elsewhere(told, boot_ns() - 4 * 10**9)
        check(rig, version, again, held="drop-held-new", fresh="accept-fresh-new")


@pytest.fixture
def cookies(rig: Rig) -> Iterator[None]:
    """Every SYN is answered with a cookie, as during a flood."""
    knob = Path("/proc/sys/net/ipv4/tcp_syncookies")
    rig.run(knob.write_text, "2")
    yield
    rig.run(knob.write_text, "1")


@pytest.mark.usefixtures("cookies")
def test_the_node_that_made_a_cookie_takes_it_back(rig: Rig, version: int) -> None:
    taken = {"held": "accept-cookie", "fresh": "accept-cookie"}
    with half_open(rig, version, 42004) as (stranger, number):
        check(rig, version, stranger.frame(42004, "A", ack=number + 1), **taken)
        check(rig, version, stranger.frame(42004, "PA", ack=number + 1), **taken)
        check(rig, version, stranger.frame(42004, "A", ack=number + 77), **AWAY)
        check(rig, version, stranger.frame(42004, "RA", ack=number + 1), **AWAY)


@pytest.mark.parametrize("proxy", [False, True], ids=["nobody listens", "a proxy listens"])
def test_what_nat_passes_on_is_known_by_being_told(rig: Rig, version: int, proxy: bool) -> None:
    now_ns, cport = boot_ns(), 43001 + 2 * proxy
    client, vip = ip_address(CLIENT[version]), ip_address(VIP[version])
    one = {ClientConnection(client, cport, vip, PORTS[version]): (0, 77)}
    with listener(rig, version) if proxy else nullcontext():
        check(rig, version, segment(version, cport, "A"), **AWAY)
        assert record_nat_connections(rig.pin_dir, one, {}, now_ns) == []
        for flags in ("A", "PA", "FA", "R"):
            check(rig, version, segment(version, cport, flags), **HERE)
            check(rig, version, segment(version, cport + 1, flags), **AWAY)
        check(rig, version, too_big(version, cport), **HERE)
        assert sessions_since(rig.pin_dir, now_ns) == [(0, 77)]
        record_nat_connections(rig.pin_dir, {}, one, now_ns)
        check(rig, version, segment(version, cport, "A"), **AWAY)
        assert sessions_since(rig.pin_dir, now_ns) == []


def begin_at_the_owner(
    rig: Rig, version: int, ends: ClientConnection, here: dict[ClientConnection, tuple[int, int]]
) -> int:
    """A SYN comes to a holder. NAT passes on what lives there of its port. Returns when that was noted."""
    now_ns, syn = boot_ns(), segment(version, ends.client_port, "S")
    record_nat_connections(rig.pin_dir, {replace(ends, client=ANYBODY, client_port=0): (0, 0), **here}, {}, now_ns)
    rig.state("held")
    expect(rig, syn, "drop-held-new", RULE[version])
    return now_ns


def test_a_client_that_begins_anew_at_the_owner_has_no_connection_here(rig: Rig, version: int) -> None:
    """NAT still knows its dead one. If our stack saw segments of the new one, it would reset it."""
    ends = ClientConnection(ip_address(CLIENT[version]), 43011, ip_address(VIP[version]), PORTS[version])
    now_ns = begin_at_the_owner(rig, version, ends, {ends: (0, 77)})
    check(rig, version, segment(version, 43011, "PA", data=b"hello"), **AWAY)
    assert record_nat_connections(rig.pin_dir, {ends: (0, 77)}, {}, now_ns, known={ends}) == [ends]
    check(rig, version, segment(version, 43011, "A"), **AWAY)


def ends_of(rig: Rig, version: int, cport: int) -> ClientConnection:
    vip = ip_address(VIP[version])
    return ClientConnection(ip_address(CLIENT[version]), cport, vip, PORTS[version])


@pytest.mark.parametrize("is_forged", [True, False])
def test_the_segment_after_a_syn_tells_a_holder_whether_its_connection_lives(
    rig: Rig, version: int, is_forged: bool
) -> None:
    ends = ends_of(rig, version, cport := 43021 + is_forged)
    one = {ends: (0, 77)}
    now_ns = begin_at_the_owner(rig, version, ends, one)
    assert record_nat_connections(rig.pin_dir, one, {}, now_ns, known=one) == []
    assert (0, 77) in sessions_since(rig.pin_dir, now_ns)
    for seq in (10**9, 2) if is_forged else (2, 10**9):  # Only the first one decides.
        check(rig, version, segment(version, cport, "A", seq=seq), **(HERE if is_forged else AWAY))
    assert record_nat_connections(rig.pin_dir, one, {}, now_ns, known=one) == ([] if is_forged else [ends])


@pytest.mark.parametrize("is_forged", [True, False])
def test_the_segment_after_a_syn_tells_the_owner_whether_a_connection_begins(
    rig: Rig, version: int, is_forged: bool
) -> None:
    """If our stack saw segments of a connection that lives at a holder, it would reset it."""
    ends = ends_of(rig, version, cport := 43031 + is_forged)
    one, now_ns = {ends: (0, 77)}, boot_ns()
    record_nat_connections(rig.pin_dir, {replace(ends, client=ANYBODY, client_port=0): (0, 0)}, {}, now_ns)
    rig.state("own+fresh")
    syn = segment(version, cport, "S", seq=2**32 - 1)
    expect(rig, syn, "accept-fresh-new", RULE[version])
    record_nat_connections(rig.pin_dir, {}, one, now_ns)  # An earlier one has ended.
    assert record_nat_connections(rig.pin_dir, one, {}, now_ns, half_open=one) == []
    for seq in (10**9, 0) if is_forged else (0, 10**9):
        check(rig, version, segment(version, cport, "A", seq=seq), **(AWAY if is_forged else HERE))
    assert record_nat_connections(rig.pin_dir, one, {}, now_ns, half_open=one) == ([ends] if is_forged else [])


def test_who_is_served_here_after_all_is_kept(rig: Rig, version: int) -> None:
    """The owner died before it answered, and our stack got the SYN from the engine."""
    ends = ClientConnection(ip_address(CLIENT[version]), 43013, ip_address(VIP[version]), PORTS[version])
    now_ns = begin_at_the_owner(rig, version, ends, {})
    assert record_nat_connections(rig.pin_dir, {ends: (0, 77)}, {}, now_ns) == []
    check(rig, version, segment(version, 43013, "A"), **HERE)


def test_who_says_the_same_again_and_again_is_reset(rig: Rig, version: int) -> None:
    """A client whom nobody has answered for two seconds; for six if no node is known to be dead.

    A bare ACK shows that somebody did. Keepalives are no sign.
    """
    says, more, hears = (
        segment(version, 44001, flags, seq=seq, data=data)
        for flags, seq, data in (("PA", 7, b"hello"), ("PA", 12, b"again"), ("A", 17, b""))
    )
    keepalive = segment(version, 44002, "A", seq=6, data=b"\0")

    def insist(last: str, *between: bytes) -> None:
        for frame in (more, says, *between, says, keepalive, keepalive):
            expect(rig, frame, "drop-fresh-unknown", RULE[version])
        time.sleep(2.05)
        expect(rig, says, last, RULE[version])
        expect(rig, keepalive, "drop-fresh-unknown", RULE[version])

    rig.state("own+fresh+bereft")
    insist("drop-fresh-unknown", hears)
    insist("accept-fresh-new")
    rig.state("own+fresh")
    insist("drop-fresh-unknown")
    time.sleep(4)
    expect(rig, says, "accept-fresh-new", RULE[version])


def test_the_time_in_which_a_client_was_idle_does_not_count_as_unanswered(rig: Rig, version: int) -> None:
    """The bare ACK after an answer has the sequence number of the client's next request."""
    first, hears, second = (
        segment(version, 44003, flags, seq=seq, data=data)
        for flags, seq, data in (("PA", 7, b"hello"), ("A", 12, b""), ("PA", 12, b"again"))
    )
    rig.state("own+fresh+bereft")
    for frame in (first, hears):
        expect(rig, frame, "drop-fresh-unknown", RULE[version])
    time.sleep(2.05)
    for _ in range(3):
        expect(rig, second, "drop-fresh-unknown", RULE[version])


def test_sockets_are_asked_only_in_transition(rig: Rig, version: int) -> None:
    with connection(rig, version) as (_, _, cport):
        frame = segment(version, cport, "A")
        rig.state("own")
        expect(rig, frame, "accept-own", RULE[version])
        rig.state("none")
        expect(rig, frame, "drop-not-owner", RULE[version])
