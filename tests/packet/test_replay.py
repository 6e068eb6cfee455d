# SPDX-License-Identifier: Apache-2.0
"""SYNs of another node's bucket, answered after the bucket has become ours."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest
from scapy.layers.inet import IP, TCP, UDP
from scapy.layers.inet6 import IPv6
from scapy.layers.l2 import Dot1AD, Dot1Q, Ether
from scapy.packet import Raw

from farmd.base.clock import boot_ns
from farmd.cluster.filter.guard import KernelGuard
from farmd.cluster.filter.kernel import Map
from farmd.cluster.filter.syns import KernelSyns
from farmd.model.cluster.buckets import ALL_BUCKETS
from farmd.model.network.rules import Affinity
from tests.native.buckets import bucket_of
from tests.packet.rig import CLIENT4, CLIENT6, CLIENT_MAC, KEY, TICK_S, VIP4, VIP6, VIRTUAL_MAC, Rig
from tests.support.packet.decision import to_vip
from tests.support.readable import readable

pytestmark = pytest.mark.root

ALL = (ALL_BUCKETS, ALL_BUCKETS)
OPTIONS = [("MSS", 1460), ("SAckOK", b""), ("Timestamp", (1000, 0)), ("NOP", None), ("WScale", 7)]
SOL_PACKET, PACKET_AUXDATA = 263, 8  # linux/if_packet.h
COOKIES = Path("/proc/sys/net/ipv4/tcp_syncookies")


@pytest.fixture(scope="module")
def rig() -> Iterator[Rig]:
    with Rig("replay") as made:
        for address in (VIP4, VIP6):
            made.node.ip(f"addr replace {address}/{128 if ':' in address else 32} dev lo")
        made.node.ip("addr add 10.77.0.11/24 dev eth0")
        made.node.ip("addr add fd77::11/64 dev eth0 nodad")
        made.node.ip(f"neigh replace {CLIENT4} lladdr {CLIENT_MAC} dev eth0")
        made.node.ip(f"neigh replace {CLIENT6} lladdr {CLIENT_MAC} dev eth0")
        yield made


def listen() -> socket.socket:
    made = socket.socket(socket.AF_INET6)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    made.bind(("::", 80))
    made.listen(64)
    made.settimeout(5)
    return made


def udp_server(address: str = "::") -> socket.socket:
    made = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    made.bind((address, 53))
    made.settimeout(5)
    return made


@pytest.fixture
def listener(rig: Rig) -> Iterator[socket.socket]:
    with rig.run(listen) as made:
        yield made


class Client:
    """Sends frames to the node, sees what its port 80 answers, and lets the node replay what came since this began."""

    def __init__(self, rig: Rig) -> None:
        self.rig = rig
        self.syns = KernelSyns(rig.pin_dir)
        self.wire = rig.client.run(socket.socket, socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
        self.wire.bind(("eth0", 3))
        self.wire.settimeout(0.3)
        time.sleep(TICK_S)
        self.since_ns = boot_ns()

    def send(self, frame: bytes) -> None:
        self.wire.send(frame)
        time.sleep(0.002)

    def answers(self, wait_s: float = 0.25) -> list[TCP]:
        """Answers to SYNs, until none has come for `wait_s`. What connections of earlier tests still send is none."""
        found, end = [], time.monotonic() + wait_s
        while time.monotonic() < end:
            try:
                frame, address = self.wire.recvfrom(2000)
            except TimeoutError:
                break
            packet = Ether(frame)
            if address[2] == socket.PACKET_OUTGOING or TCP not in packet or packet[TCP].sport != 80:
                continue
            accepted, refused = packet[TCP].flags == "SA", packet[TCP].flags == "RA" and packet[TCP].seq == 0
            if accepted or refused:
                found.append(packet[TCP])
                end = time.monotonic() + wait_s
        return found

    def replay(self, bitmaps: tuple[int, ...] = ALL) -> int:
        """How many SYNs the stack took."""
        count, at = self.rig.run(self.syns.replay, bitmaps, self.syns.first(self.since_ns), 100_000)
        assert at == 0
        return count


@pytest.fixture
def client(rig: Rig) -> Iterator[Client]:
    rig.reset()
    made = Client(rig)
    yield made
    made.wire.close()
    made.syns.close()


def syn(version: int, port: int, *, seq: int = 100, payload: bytes = b"", flags: str = "S", **more: Any) -> bytes:
    tcp = TCP(sport=port, dport=80, flags=flags, seq=seq, options=OPTIONS if flags == "S" else [], **more)
    return bytes(to_vip(version, tcp / Raw(payload)))


def datagram(version: int, port: int) -> bytes:
    return bytes(to_vip(version, UDP(sport=port, dport=53) / Raw(b"what is the time?")))


def test_it_is_answered_once_the_bucket_is_ours(
    rig: Rig, client: Client, listener: socket.socket, version: int
) -> None:
    rig.state("none")
    client.send(syn(version, 5000 + version))
    assert client.answers() == []
    assert client.replay() == 0, "the bucket is not ours yet"
    rig.state("own")
    assert client.replay((0, ALL_BUCKETS)) == 0, "another group"
    assert client.replay() == 1
    assert [(a.flags, a.ack) for a in client.answers()] == [("SA", 101)]
    assert client.replay() == 0, "not a second time"


def test_a_bucket_that_moved_away_and_came_back(rig: Rig, client: Client, listener: socket.socket) -> None:
    rig.state("held")
    client.send(syn(4, 5010))
    rig.state("own+fresh")
    assert client.replay() == 1
    assert len(client.answers()) == 1


def test_not_without_a_lease(rig: Rig, client: Client, listener: socket.socket) -> None:
    rig.state("none")
    client.send(syn(4, 5020))
    rig.state("own")
    rig.control.renew(0)
    assert client.replay() == 0
    assert client.answers() == []


def test_what_came_while_the_lease_was_over(rig: Rig, client: Client, listener: socket.socket, version: int) -> None:
    rig.control.renew(0)
    client.send(syn(version, 5030))
    rig.hold_lease()
    assert client.replay() == 1
    assert len(client.answers()) == 1


def test_who_was_answered_is_left_alone(rig: Rig, client: Client, listener: socket.socket) -> None:
    rig.state("none")
    for port in (5040, 5041, 5042, 5043):
        client.send(syn(4, port))
        client.send(syn(6, port))
    client.send(syn(4, 5041, seq=101, flags="A", ack=7))
    client.send(syn(6, 5042, seq=101, flags="A", ack=7))
    rig.state("own+fresh")
    client.send(syn(4, 5043, seq=101, flags="A", ack=7))
    assert client.replay() == 5
    assert sorted(a.dport for a in client.answers()) == [5040, 5040, 5041, 5042, 5043]


@pytest.mark.parametrize(("port", "answered"), [(5046, (4,)), (5047, (6,)), (5048, (4, 6)), (5049, (6, 4))])
def test_of_two_clients_whose_syns_share_a_note_each_is_left_alone_after_its_own_answer(
    rig: Rig, client: Client, listener: socket.socket, port: int, answered: tuple[int, ...]
) -> None:
    first, second = (bucket_of(KEY, Affinity.CLIENT_IP, ip_address(address), 0) for address in (CLIENT4, CLIENT6))
    ports = {4: port, 6: port ^ socket.ntohs((first ^ second) << 4)}  # As `note_of` in ebpf/replay.h.
    rig.state("none")
    for version in (4, 6):
        client.send(syn(version, ports[version]))
    for version in answered:
        client.send(syn(version, ports[version], seq=101, flags="A", ack=7))
    rig.state("own")
    assert client.replay() == 2 - len(answered)
    assert {answer.dport for answer in client.answers()} == {ports[version] for version in {4, 6} - set(answered)}


def test_a_client_that_had_to_ask_twice_is_left_alone_after_its_answer(rig: Rig, client: Client) -> None:
    """What it sends next belongs to both SYNs."""
    rig.state("none")
    for version in (4, 6):
        client.send(syn(version, 5044))
        client.send(syn(version, 5044))
        client.send(syn(version, 5044, seq=101, flags="A", ack=7))
    rig.state("own")
    assert client.replay() == 0


def test_a_question_to_the_filter_is_no_syn(rig: Rig, client: Client, listener: socket.socket) -> None:
    rig.state("none")
    rig.run(rig.filter.probe, syn(4, 5045))
    rig.state("held")
    rig.run(rig.filter.probe, syn(4, 5046))
    rig.state("own")
    assert client.replay() == 0


@pytest.mark.parametrize("cookies", ["1", "2"])
def test_the_clients_own_repetition(rig: Rig, client: Client, listener: socket.socket, cookies: str) -> None:
    """Before, with and after the replay: every answer is the same SYN-ACK, and the connection opens."""
    rig.run(COOKIES.write_text, cookies)
    port = 5050 + int(cookies)
    rig.state("none")
    client.send(syn(4, port))
    client.send(syn(4, port))
    rig.state("own")
    client.send(syn(4, port))
    assert client.replay() >= 1
    client.send(syn(4, port))
    answers = client.answers()
    assert answers
    assert len({a.seq for a in answers}) == 1, "two answers with different numbers"
    client.send(syn(4, port, seq=101, flags="A", ack=answers[0].seq + 1))
    client.send(syn(4, port))  # and once more, into the open connection
    with rig.run(listener.accept)[0] as connection:
        client.send(syn(4, port, seq=101, flags="PA", ack=answers[0].seq + 1, payload=b"hello"))
        assert connection.recv(9) == b"hello"
    rig.run(COOKIES.write_text, "1")


def test_checksums(rig: Rig, client: Client, listener: socket.socket) -> None:
    """One that the sender left to its network card is completed (the sum of the pseudo header); a wrong one is not."""
    rig.state("none")
    client.send(syn(4, 5060, chksum=0x1234))
    whole = Ether(syn(4, 5061))
    segment = bytes(whole[TCP])
    words = whole[IP].src.split(".") + whole[IP].dst.split(".")
    total = 6 + len(segment) + sum(int(byte) << 8 * (1 - at % 2) for at, byte in enumerate(words))
    client.send(syn(4, 5061, chksum=(total & 0xFFFF) + (total >> 16)))
    rig.state("own")
    assert client.replay() == 1
    assert [a.dport for a in client.answers()] == [5061]


def test_data_is_left_to_the_client(rig: Rig, client: Client, listener: socket.socket) -> None:
    """TCP Fast Open: a node that died may have carried it out."""
    rig.state("none")
    client.send(syn(4, 5070, payload=bytes(200)))
    client.send(syn(4, 5071, payload=b"few"))
    rig.state("own")
    assert client.replay() == 0


@pytest.mark.parametrize("tags", [1, 2])
def test_tagged_frames_keep_their_tags(rig: Rig, client: Client, tags: int) -> None:
    """On an interface that carries VLANs the stack needs them to find the VLAN's own interface."""
    plain = Ether(syn(6, 5080 + tags))
    tagged = Dot1Q(vlan=8, type=0x86DD) / plain[IPv6]
    if tags == 2:
        tagged = Dot1AD(vlan=7, type=0x8100) / tagged
    frame = bytes(Ether(dst=VIRTUAL_MAC, src=CLIENT_MAC, type=0x88A8 if tags == 2 else 0x8100) / tagged)
    heard = rig.run(socket.socket, socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
    with heard:
        heard.bind(("eth0", 3))
        heard.settimeout(1)
        heard.setsockopt(SOL_PACKET, PACKET_AUXDATA, 1)
        rig.state("none")
        client.send(frame)
        rig.state("own")
        assert client.replay() == 1
        while True:
            seen, ((_, _, about),), _, _ = heard.recvmsg(2000, 100)
            if TCP in (packet := Ether(seen)) and packet[TCP].sport == 5080 + tags:
                break  # the others are the namespaces' own chatter
    assert int.from_bytes(about[16:18], "little") == (7 if tags == 2 else 8), "the kernel has taken the outer tag off"


def test_a_flood_is_bounded(rig: Rig, client: Client, listener: socket.socket) -> None:
    """Memory is fixed and the newest are kept; the engine takes them in portions."""
    rig.state("none")
    frame = bytearray(syn(4, 10000, window=65535))
    for number in range(9000):  # The window makes up for the port: the checksum stays right.
        frame[34:36], frame[48:50] = (10000 + number).to_bytes(2, "big"), (65535 - number).to_bytes(2, "big")
        client.wire.send(frame)
    time.sleep(0.05)
    rig.state("own")
    first = client.syns.first(client.since_ns)
    count, at = rig.run(client.syns.replay, ALL, first, 64)
    assert (count, at) == (64, first + 64)
    assert client.replay() <= 8192 - 64


class TestGuard:
    """An application that is gone."""

    @pytest.fixture
    def guard(self, rig: Rig) -> Iterator[KernelGuard]:
        made = KernelGuard(rig.pin_dir)
        with Map.get(rig.pin_dir / "guard") as pinned, pinned.memory() as memory:
            memory[:] = bytes(len(memory))
        yield made
        made.watch((), (), ())
        made.close()

    @pytest.mark.parametrize(("version", "rule"), [(4, 1), (6, 2)])
    def test_who_did_listen_is_missed(
        self, rig: Rig, client: Client, guard: KernelGuard, version: int, rule: int
    ) -> None:
        guard.watch((1, 2), (1, 2), (1, 2))
        client.send(syn(version, 5100))
        assert [str(a.flags) for a in client.answers()] == ["RA"], "nobody ever did: NAT may lead elsewhere"
        assert guard.alarms() == set()
        with rig.run(listen):
            client.send(syn(version, 5101))
            assert [str(a.flags) for a in client.answers()] == ["SA"]
        before = rig.counted(rule, "drop-no-listener")
        assert rig.run(rig.filter.probe, syn(version, 5102)).reason == "drop-no-listener"
        assert guard.alarms() == set(), "a question raises no alarm"
        client.send(syn(version, 5102))
        client.send(syn(version, 5103))
        assert client.answers() == []
        assert rig.counted(rule, "drop-no-listener") == before + 2
        assert readable([guard.fileno()], 1)
        assert guard.alarms() == {rule}
        client.send(syn(version, 5104))
        assert guard.alarms() == set(), "once is enough"

    @pytest.mark.parametrize(("version", "rule"), [(4, 1), (6, 2)])
    def test_who_knocked_elsewhere_is_not_refused_here(
        self, rig: Rig, client: Client, guard: KernelGuard, version: int, rule: int
    ) -> None:
        """The bucket is ours now, but our application is gone, too. A filter in a driver does not see the replay."""
        guard.watch((1, 2), (1, 2), (1, 2))
        with rig.run(listen):
            client.send(syn(version, 5105))
            assert len(client.answers()) == 1
        rig.state("none")
        client.send(syn(version, 5106))
        rig.state("own")
        assert client.replay() == 0
        assert client.answers() == []
        assert guard.alarms() == {rule}, "so that the next node gets the client"
        with rig.run(listen):
            assert client.replay() == 1, "it is still kept"
            assert [str(a.flags) for a in client.answers()] == ["SA"]

    @pytest.mark.parametrize(("version", "rule"), [(4, 5), (6, 6)])
    def test_a_udp_server_is_missed_too(
        self, rig: Rig, client: Client, guard: KernelGuard, version: int, rule: int
    ) -> None:
        """But not by one client whose own socket is still there: some servers have one for each."""
        guard.watch((5, 6), (5, 6), (5, 6))
        ask = datagram(version, 5200)
        assert rig.classify(ask).reason == "accept-own", "nobody ever did"
        with rig.run(udp_server) as server:
            client.send(ask)
            assert server.recv(99) == b"what is the time?"
        here, there = (f"::ffff:{VIP4}", f"::ffff:{CLIENT4}") if version == 4 else (VIP6, CLIENT6)
        with rig.run(udp_server, here) as own:
            own.connect((there, 5201))
            client.send(datagram(version, 5201))
            assert own.recv(99) == b"what is the time?"
            time.sleep(0.02)  # the filter asks once a jiffy
            before = rig.counted(rule, "drop-no-listener")
            assert rig.run(rig.filter.probe, ask).reason == "drop-no-listener"
            client.send(ask)
            client.send(ask)
            assert rig.counted(rule, "drop-no-listener") == before + 2
            assert guard.alarms() == {rule}
        guard.watch((5, 6), (), ())
        assert rig.run(rig.filter.probe, ask).reason == "accept-own", "a refusal is honest"

    def test_where_nobody_else_can_serve_a_refusal_is_honest(
        self, rig: Rig, client: Client, guard: KernelGuard
    ) -> None:
        guard.watch((1,), (1,), ())
        with rig.run(listen):
            client.send(syn(4, 5110))
            assert len(client.answers()) == 1
        client.send(syn(4, 5111))
        assert [str(a.flags) for a in client.answers()] == ["RA"]
        assert guard.alarms() == {1}

    def test_connections_are_left_alone(self, rig: Rig, client: Client, guard: KernelGuard) -> None:
        guard.watch((1,), (1,), (1,))
        with rig.run(listen) as made:
            client.send(syn(4, 5120))
            (answer,) = client.answers()
            client.send(syn(4, 5120, seq=101, flags="A", ack=answer.seq + 1))
            connection = rig.run(made.accept)[0]
        with connection:
            client.send(syn(4, 5120, seq=101, flags="PA", ack=answer.seq + 1, payload=b"still here"))
            assert connection.recv(99) == b"still here"

    def test_other_rules_begin_without_a_past(self, rig: Rig, client: Client, guard: KernelGuard) -> None:
        """A rule that gets the number of another one may be behind NAT, where nobody ever listens."""
        guard.watch((1,), (1,), (1,))
        with rig.run(listen):
            client.send(syn(4, 5130))
            assert len(client.answers()) == 1
        assert rig.run(rig.filter.probe, syn(4, 5131)).reason == "drop-no-listener"
        rig.run(rig.filter.configure, rig.config, KEY, [rig.facts])
        assert rig.run(rig.filter.probe, syn(4, 5131)).reason == "drop-no-listener", "nothing has changed"
        rig.configure(rules=rig.config.rules[:1])
        assert rig.run(rig.filter.probe, syn(4, 5131)).reason == "accept-own"
