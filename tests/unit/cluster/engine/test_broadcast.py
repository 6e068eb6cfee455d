# SPDX-License-Identifier: Apache-2.0
"""Heartbeats for peers that seem not to hear us."""

from __future__ import annotations

import socket
import time
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address

import pytest
from scapy.layers.inet import IP, UDP
from scapy.layers.inet6 import IPv6
from scapy.packet import Packet

from farmd.cluster.engine.net import broadcast, transport
from farmd.cluster.protocol.memory.peers import Peer
from farmd.cluster.protocol.values.commands import PeerStatus, Send
from farmd.host.net.addresses import interface_of
from farmd.host.net.routes import local_interface
from farmd.model.cluster.nodes import MemberState, NodeId
from farmd.model.cluster.view import NO_BALLOT
from tests.unit.cluster.protocol.playbook import N0, N1, Playbook, ballot
from tests.unit.namespaces import Namespace

S = 1_000_000_000


@pytest.mark.parametrize("size", [0, 1, 1201])
@pytest.mark.parametrize(("source", "destination"), [("192.0.2.1", "192.0.2.2"), ("2001:db8::1", "2001:db8::2")])
def test_packets_are_as_the_kernel_would_make_them(source: str, destination: str, size: int) -> None:
    here, there, payload = ip_address(source), ip_address(destination), bytes(range(256)) * 40
    kind: type[Packet] = IP if here.version == 4 else IPv6
    packet = kind(broadcast.packet(here, there, 4804, 4805, payload[:size]))
    assert (packet.src, packet.dst, packet[UDP].sport, packet[UDP].dport) == (source, destination, 4804, 4805)
    assert bytes(packet[UDP].payload) == payload[:size]
    checksum = packet[UDP].chksum
    del packet[UDP].chksum
    assert kind(bytes(packet))[UDP].chksum == checksum


def test_the_interface_of_an_address() -> None:
    found = [interface_of(ip_address(one)) for one in ("127.0.0.1", "::1", "192.0.2.77", "2001:db8::77")]
    assert found == ["lo", "lo", "", ""]


@pytest.mark.root
@pytest.mark.parametrize(("own", "neighbour"), [("10.1.0.1/24", "10.1.0.2"), ("2001:db8::1/64", "2001:db8::2")])
def test_the_engine_finds_the_interface_of_its_address_by_the_routes(own: str, neighbour: str) -> None:
    with Namespace() as here, Namespace() as there:
        here.wire("eth7", there, "eth0")
        here.ip(f"addr add {own} dev eth7" + " nodad" * (":" in own))
        while own.split("/")[0] not in here.ip("route show table all type local"):  # IPv6 adds it a moment later.
            time.sleep(0.01)
        assert here.run(local_interface, ip_address(own.split("/")[0])) == "eth7"
        with pytest.raises(OSError, match="Cannot assign"):
            here.run(local_interface, ip_address(neighbour))


def test_a_peer_that_does_not_hear_us_is_tried_on_both_ways_for_a_while() -> None:
    peer = Peer(NodeId(1))

    def is_astray(now_s: float) -> bool:
        return peer.is_astray(int(now_s * S), S // 4, 0)

    assert not is_astray(0.2), "it may just have started, as we have"
    assert is_astray(0.3)
    peer.mutual_ns = S
    assert is_astray(1.1), "it hears us: perhaps because of that"
    peer.mutual_ns = 12 * S
    assert not is_astray(12.1)
    peer.mutual_ns = -100 * S
    assert not peer.is_astray(100 * S, S // 4, 0), "it is off"


def test_a_peer_that_names_only_an_old_heartbeat_gets_broadcast_frames_before_the_lease_ends() -> None:
    """N0 still says that it hears us, but gets nothing new. N1 is always one heartbeat behind, which is normal."""
    play = Playbook().serving().steady(11_000, ballot(1), N0, N1)
    last = play.wait(100).heartbeat().seq
    astray = []
    for behind in range(last - 1, last + 2):
        play.hear(N0, ballot(1), echo=last, clear=True, started=True, leased=True)
        play.hear(N1, ballot(1), echo=behind, clear=True, started=True, leased=True)
        astray += [one.astray for one in play.wait(100).did if isinstance(one, Send) and one.astray is not None]
    assert astray == [set(), set(), {N0}]


def detours(*spans_s: tuple[float, float], nodes: tuple[int, ...] = (1,)) -> broadcast.Thefts:
    """What the engine has noted by the end of the last span, if `nodes` got broadcast frames during each span."""
    thefts = broadcast.Thefts()
    for tenth in range(int(spans_s[-1][1] * 10)):
        is_on = any(began_s <= tenth / 10 < ended_s for began_s, ended_s in spans_s)
        thefts.record_detours(tenth * S // 10, frozenset(map(NodeId, nodes if is_on else ())))
    return thefts


def warned(thefts: broadcast.Thefts, now_s: int, heard_s: int, up_s: int = 0) -> bool:
    peer = PeerStatus(NodeId(1), MemberState.UP, up_s * S, heard_s * S, None, NO_BALLOT, True, 0, 0, (), b"")
    return any(one.values == {"peer": "node1"} for one in thefts.warnings(now_s * S, "node{}".format, [peer]))


def test_who_needs_one_detour_right_after_another_is_named() -> None:
    assert not warned(detours((0, 10)), 10, 10), "one detour may be due to a pause of that server"
    thefts = detours((0, 10), (10.3, 15))
    assert warned(thefts, 15, 15)
    assert not warned(thefts, 15, 3), "it is off"
    assert not warned(thefts, 15, 15, 12), "it was off, and is back"
    assert not warned(thefts, 22, 22), "it is over"
    assert not warned(detours((0, 10), (12, 15)), 15, 15), "two pauses"


def test_a_late_start_and_a_late_heartbeat_are_no_theft() -> None:
    """node1 joins at 3 s. Its heartbeat is late at 9 s, which prolongs the detour of its start until 19 s."""
    assert not warned(detours((0, 18)), 18, 18, 3)


def test_a_pulled_cable_is_no_theft() -> None:
    """node1 is heard by the second network only. That makes node2 ask for broadcast frames, too."""
    thefts = detours((0, 22), (22.3, 30), nodes=(1, 2))

    def warnings(state: MemberState, since_s: int) -> int:
        other = PeerStatus(NodeId(2), MemberState.UP, 0, 30 * S, None, NO_BALLOT, True, 0, 0, (), b"")
        peers = [replace(other, node=NodeId(1), state=state, since_ns=since_s * S), other]
        return len(thefts.warnings(30 * S, "node{}".format, peers))

    assert warnings(MemberState.UNFIT, 0) == 0
    assert warnings(MemberState.UP, 25) == 0, "the cable is back, and the broadcast frames go on for a while"
    assert warnings(MemberState.UP, 0) == 2


def test_the_engine_ignores_what_icmp_says_of_a_paths_mtu() -> None:
    with transport._open_socket("127.0.0.1", 0) as own:
        assert own.getsockopt(socket.IPPROTO_IP, 10) == 5, "IP_MTU_DISCOVER is IP_PMTUDISC_OMIT"


@pytest.mark.root
def test_datagrams_for_servers_that_are_off_leave_room_for_heartbeats_to_a_live_one() -> None:
    """Nobody answers ARP for 10.1.0.3 to 10.1.0.9, so their datagrams wait in the kernel."""
    with Namespace() as here, Namespace() as live:
        here.wire("eth0", live, "eth0")
        here.ip("addr add 10.1.0.1/24 dev eth0")
        live.ip("addr add 10.1.0.2/24 dev eth0")
        with (
            here.run(transport._open_socket, "10.1.0.1", 4804) as own,
            live.run(transport._open_socket, "10.1.0.2", 4804) as peer,
        ):
            for number in range(3, 10):
                for _ in range(1000):
                    with suppress(BlockingIOError):
                        own.sendto(bytes(62), (f"10.1.0.{number}", 4804))
            own.sendto(b"heartbeat", ("10.1.0.2", 4804))
            peer.settimeout(5)
            assert peer.recv(100) == b"heartbeat"
