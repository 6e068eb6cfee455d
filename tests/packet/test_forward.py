# SPDX-License-Identifier: Apache-2.0
"""Delivery `directed`: what a node does with frames that are another's. Node 0 classifies; node 1 owns, nodes 2, 3
hold."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address

import pytest
from scapy.layers.inet import IP, UDP
from scapy.layers.inet6 import ICMPv6ND_NA, ICMPv6NDOptDstLLAddr, ICMPv6NDOptSrcLLAddr, IPv6
from scapy.layers.l2 import ARP, Dot1Q, Ether
from scapy.packet import Packet, Raw

from farmd.base.clock import boot_ns
from farmd.cluster.filter import tables
from farmd.cluster.filter._libbpf import lib
from farmd.cluster.filter.bitmaps import KernelBitmaps
from farmd.cluster.filter.guard import KernelGuard
from farmd.cluster.filter.routes import KernelRoutes
from farmd.cluster.filter.syns import KernelSyns
from farmd.config.farm.values import Delivery
from farmd.host.frames import neighbour
from farmd.model.cluster.buckets import ALL_BUCKETS, BUCKETS, NO_OWNERS
from farmd.model.cluster.nodes import NodeId
from tests.packet.rig import (
    CLIENT4,
    CLIENT6,
    CLIENT_MAC,
    KEY,
    NODE_MAC,
    STATES,
    TICK_S,
    VIP4,
    VIP6,
    VIRTUAL_MAC,
    Rig,
    bucket_bit,
    mac_bytes,
    with_mac,
)
from tests.support.packet import decision, sockets
from tests.support.packet.decision import RULE, rows
from tests.support.packet.neighbours import arp, solicitation

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("local_addresses")]

OWNER, HOLDER, MACLESS = NodeId(1), NodeId(2), NodeId(3)
MACS = {OWNER: "02:00:00:00:00:12", HOLDER: "02:00:00:00:00:13"}
HOPS = int(lib.FARM_HOPS)
SEARCH = 0x80

TABLE = """
packet   own         own+fresh         held              none
syn      accept-own  accept-fresh-new  sent-to-owner     sent-to-owner
syn+ecn  accept-own  accept-fresh-new  sent-to-owner     sent-to-owner
ack      accept-own  sent-to-previous  sent-to-owner     sent-to-owner
data     accept-own  sent-to-previous  sent-to-owner     sent-to-owner
fin      accept-own  sent-to-previous  sent-to-owner     sent-to-owner
rst      accept-own  sent-to-previous  sent-to-owner     sent-to-owner
syn+ack  accept-own  sent-to-previous  sent-to-owner     sent-to-owner
null     accept-own  sent-to-previous  sent-to-owner     sent-to-owner
udp      accept-own  accept-fresh-new  sent-to-owner     sent-to-owner
echo     accept-own  accept-fresh-new  sent-to-owner     sent-to-owner
"""
"""A frame from a client, and no socket here."""
SEARCHING = """
packet   own         own+fresh           held               none
syn      accept-own  accept-fresh-new    drop-held-new      drop-not-owner
data     accept-own  sent-to-previous    sent-to-previous   sent-to-previous
fin      accept-own  sent-to-previous    sent-to-previous   sent-to-previous
udp      accept-own  accept-fresh-new    sent-to-previous   sent-to-previous
"""
"""A frame on its way along the holders of its bucket. A datagram is there because it belongs to a session."""


class DirectedRig:
    """A rig in a directed farm; `rig.classify` as ever."""

    def __init__(self, rig: Rig, routes: KernelRoutes, sending: KernelBitmaps) -> None:
        self.rig, self.routes = rig, routes
        self.control, rig.control = rig.control, sending
        rig.hold_lease()
        rig.configure(delivery=Delivery.DIRECTED)
        self.meet(reads_ttl=True)
        self.take(OWNER, HOLDER)
        rig.state("own")

    def meet(self, *, reads_ttl: bool) -> None:
        """The other nodes tell their addresses, and whether they are of 0.4.0 or later."""
        for node in (OWNER, HOLDER):
            self.routes.write_mac(0, node, mac_bytes(MACS[node]), reads_ttl=reads_ttl)

    def take(self, owner: int, following: int) -> None:
        """Who owns every bucket, and who follows us in the row."""
        for group in (0, 1):
            self.routes.write(group, bytes([owner]) * BUCKETS, bytes([following]) * BUCKETS)

    def close(self) -> None:
        for node in (OWNER, HOLDER, MACLESS):
            self.routes.write_mac(0, node, bytes(6))
        self.rig.control = self.control


@pytest.fixture(scope="module")
def opened(loaded: Rig) -> Iterator[tuple[KernelRoutes, KernelBitmaps]]:
    """Once for all tests: `enable_forwarding` rewrites every group, which takes longer than most tests."""
    with closing(KernelRoutes(loaded.pin_dir)) as routes, closing(KernelBitmaps(loaded.pin_dir)) as sending:
        sending.enable_forwarding()
        yield routes, sending


@pytest.fixture
def directed(loaded: Rig, opened: tuple[KernelRoutes, KernelBitmaps]) -> Iterator[DirectedRig]:
    made = DirectedRig(loaded, *opened)
    yield made
    made.close()


def packet(kind: str, version: int, port: int = 80, *, detour: bool = False) -> bytes:
    """As clients send it who know this node alone."""
    return with_mac(decision.packet(kind, version, port, detour=detour), destination=NODE_MAC)


def marked(frame: bytes, trail: int, node: int = 5) -> bytes:
    """The frame as it goes to or from a node before 0.4.0."""
    return frame[:6] + tables.forwarding_mac_prefix("test") + bytes([node, trail]) + frame[12:]


def with_ttl(frame: bytes, ttl: int) -> bytes:
    """With another TTL or hop limit. scapy computes IPv4's checksum anew."""
    parsed = Ether(frame)
    if IPv6 in parsed:
        at = len(frame) - len(parsed[IPv6]) + 7
        return frame[:at] + bytes([ttl]) + frame[at + 1 :]
    at = len(frame) - len(parsed[IP])
    parsed[IP].ttl, parsed[IP].chksum = ttl, None
    return frame[:at] + bytes(parsed[IP])[:12] + frame[at + 12 :]


def forwarded(frame: bytes, trail: int, source: str = MACS[HOLDER]) -> bytes:
    """The frame as a node sends it on under its own address."""
    ttl = 176 - 2 * (trail & ~SEARCH) + bool(trail & SEARCH)
    return with_ttl(frame[:6] + mac_bytes(source) + frame[12:], ttl)


BOTH_WAYS = pytest.mark.parametrize("sent_on", [forwarded, marked])


def expect_sent(rig: Rig, frame: bytes, reason: str, rule: int, hop: int = 1) -> None:
    """The frame leaves for the owner or the holder, from our address and with its trail, and otherwise untouched."""
    told = rig.classify(frame)
    node, trail = (OWNER, hop) if reason == "sent-to-owner" else (HOLDER, hop | SEARCH)
    assert (told.verdict, told.reason, told.rule) == ("tx", reason, rule)
    assert told.frame == mac_bytes(MACS[node]) + forwarded(frame, trail, NODE_MAC)[6:]


def expect(rig: Rig, frame: bytes, reason: str, rule: int, hop: int = 1) -> None:
    if reason.startswith("sent-"):
        expect_sent(rig, frame, reason, rule, hop)
        return
    told = rig.classify(frame)
    assert (told.reason, told.rule) == (reason, rule)
    if reason.startswith("accept-"):
        assert (told.verdict, told.frame) == ("pass", with_mac(frame, destination=NODE_MAC))
    else:
        assert told.verdict == "drop"


def tagged(frame: bytes, tags: int) -> bytes:
    """With so many VLAN tags."""
    tag = {0: "", 1: "81000005", 2: "88a8000581000006"}[tags]
    return frame[:12] + bytes.fromhex(tag) + frame[12:]


@pytest.mark.parametrize("port", [80, pytest.param(8080, marks=pytest.mark.long)])
@pytest.mark.parametrize("tags", [0, *(pytest.param(tags, marks=pytest.mark.long) for tags in (1, 2))])
@pytest.mark.parametrize(("kind", "state", "reason"), rows(TABLE))
def test_frames_of_clients(
    directed: DirectedRig, kind: str, state: str, reason: str, version: int, port: int, detour: bool, tags: int
) -> None:
    directed.rig.state(state)
    rule = RULE[{"udp": 53, "echo": 0}.get(kind, port), version]
    expect(directed.rig, tagged(packet(kind, version, port, detour=detour), tags), reason, rule)


@pytest.mark.parametrize("hops", [1, HOPS - 1])
@pytest.mark.parametrize(("kind", "state", "reason"), rows(SEARCHING))
@BOTH_WAYS
def test_frames_on_their_way_along_the_holders(
    directed: DirectedRig, kind: str, state: str, reason: str, version: int, detour: bool, hops: int, sent_on
) -> None:
    directed.rig.state(state)
    frame = sent_on(packet(kind, version, detour=detour), hops | SEARCH)
    rule = RULE[{"udp": 53}.get(kind, 80), version]
    expect(directed.rig, frame, reason, rule, hops + 1)


@pytest.mark.parametrize("state", ["held", "none"])
def test_a_marked_frame_goes_on_up_to_the_bound(directed: DirectedRig, state: str, version: int, detour: bool) -> None:
    directed.rig.state(state)
    frame = packet("data", version, detour=detour)
    for hops in range(HOPS):
        expect_sent(directed.rig, marked(frame, hops), "sent-to-owner", RULE[80, version], hops + 1)
    for hops in (HOPS, HOPS + 1, 0x7F):
        expect(directed.rig, marked(frame, hops), "drop-hop-limit", RULE[80, version])
        expect(directed.rig, marked(frame, hops | SEARCH), "drop-hop-limit", RULE[80, version])


@pytest.mark.parametrize("source", [MACS[HOLDER], "02:00:00:00:77:77"], ids=["of a node", "unknown"])
def test_a_loop_ends_whatever_the_source_address(directed: DirectedRig, version: int, source: str) -> None:
    directed.rig.state("none")
    frame = packet("data", version)
    for hop in range(1, HOPS + 1):
        expect_sent(directed.rig, frame, "sent-to-owner", RULE[80, version], hop)
        frame = forwarded(frame, hop, source)
    expect(directed.rig, frame, "drop-hop-limit", RULE[80, version])


@pytest.mark.parametrize("ttl", [0, 1, 2, 63, 64, 127, 159, 176, 255])
@pytest.mark.parametrize("source", [CLIENT_MAC, MACS[HOLDER]], ids=["client", "node as client or router"])
def test_a_clients_ttl_does_not_count(directed: DirectedRig, version: int, ttl: int, source: str) -> None:
    directed.rig.state("none")
    for kind in ("syn", "data"):
        frame = packet(kind, version)
        frame = with_ttl(frame[:6] + mac_bytes(source) + frame[12:], ttl)
        expect_sent(directed.rig, frame, "sent-to-owner", RULE[80, version])


def test_only_a_node_sends_a_frame_along_the_holders(directed: DirectedRig, version: int) -> None:
    directed.rig.state("none")
    frame = forwarded(packet("syn", version), 1 | SEARCH, CLIENT_MAC)
    expect_sent(directed.rig, frame, "sent-to-owner", RULE[80, version], 2)


def test_an_older_node_gets_a_marked_address_and_the_same_packet(directed: DirectedRig, version: int) -> None:
    directed.meet(reads_ttl=False)
    directed.rig.state("none")
    frame = packet("data", version)
    for came, node, trail in ((frame, OWNER, 1), (forwarded(frame, 2 | SEARCH), HOLDER, 3 | SEARCH)):
        assert directed.rig.classify(came).frame == mac_bytes(MACS[node]) + marked(came, trail, 0)[6:]


@pytest.mark.parametrize(("in_ttl", "in_address"), [(1 | SEARCH, 3), (3 | SEARCH, 1)])
def test_behind_an_older_node_the_higher_count_holds(directed: DirectedRig, in_ttl: int, in_address: int) -> None:
    directed.rig.state("none")
    expect_sent(directed.rig, marked(forwarded(packet("data", 4), in_ttl), in_address), "sent-to-owner", 1, 4)


def test_nobody_elses_mark_counts(directed: DirectedRig) -> None:
    directed.rig.state("none")
    frame = packet("data", 4)
    stranger = frame[:6] + tables.forwarding_mac_prefix("another farm") + bytes([5, HOPS]) + frame[12:]
    expect_sent(directed.rig, stranger, "sent-to-owner", 1)


def test_what_is_ours_is_accepted_however_far_it_came(directed: DirectedRig, version: int) -> None:
    for trail in (1, HOPS, 0x7F, HOPS | SEARCH):
        expect(directed.rig, marked(packet("data", version), trail), "accept-own", RULE[80, version])


@pytest.mark.parametrize(("state", "kind"), [(s, k) for s in STATES for k in ("syn", "data", "udp")])
def test_when_nobody_is_known_it_is_dropped_as_ever(
    directed: DirectedRig, state: str, kind: str, version: int, detour: bool
) -> None:
    frame = packet(kind, version, detour=detour)
    told = {
        ("own+fresh", "data"): "drop-fresh-unknown",
        ("held", "data"): "drop-held-unknown",
        **dict.fromkeys([("held", "syn"), ("held", "udp")], "drop-held-new"),
        **dict.fromkeys([("none", "syn"), ("none", "data"), ("none", "udp")], "drop-not-owner"),
    }
    accepted = "accept-own" if state == "own" else "accept-fresh-new"
    rule = RULE[53 if kind == "udp" else 80, version]
    directed.rig.state(state)
    for owner, following in ((255, 255), (0, 255), (0, 0), (200, 100)):
        directed.take(owner, following)
        expect(directed.rig, frame, told.get((state, kind), accepted), rule)


@pytest.mark.parametrize(
    ("state", "kind", "reason"),
    [
        ("none", "syn", "drop-not-owner"),
        ("held", "syn", "drop-held-new"),
        ("own+fresh", "data", "drop-fresh-unknown"),
        ("own", "syn", "accept-own"),
    ],
)
@pytest.mark.parametrize("mac", ["ff:ff:ff:ff:ff:ff", VIRTUAL_MAC])
def test_what_came_to_all_nodes_is_not_sent_on(
    directed: DirectedRig, state: str, kind: str, reason: str, version: int, detour: bool, mac: str
) -> None:
    """The node that takes it has got it already: a second copy would be answered, too."""
    directed.rig.state(state)
    frame = with_mac(packet(kind, version, detour=detour), destination=mac)
    expect(directed.rig, frame, reason, RULE[80, version])


def test_before_it_opens_what_it_gained_a_node_looks_for_connections(directed: DirectedRig, version: int) -> None:
    """Others may have the view's START before us, and send us what will be ours."""
    directed.rig.state("none")
    directed.take(0, HOLDER)
    expect_sent(directed.rig, marked(packet("data", version), 1), "sent-to-previous", RULE[80, version], 2)
    expect(directed.rig, marked(packet("syn", version), 1), "drop-not-owner", RULE[80, version])


def test_a_node_that_has_not_told_its_mac(directed: DirectedRig, version: int, detour: bool) -> None:
    directed.rig.state("none")
    directed.take(MACLESS, 255)
    expect(directed.rig, packet("syn", version, detour=detour), "drop-mac-unknown", RULE[80, version])


def test_without_a_lease_nothing_is_accepted_and_all_else_sent_on(
    directed: DirectedRig, version: int, detour: bool
) -> None:
    rig = directed.rig
    rig.control.renew(0)
    for kind in ("syn", "data", "udp", "echo"):
        rule = RULE[{"udp": 53, "echo": 0}.get(kind, 80), version]
        frame = packet(kind, version, detour=detour)
        rig.state("own")
        expect(rig, frame, "drop-lease-over", 0)
        for state in ("held", "none"):
            rig.state(state)
            expect_sent(rig, frame, "sent-to-owner", rule)
        directed.take(0, 255)
        expect(rig, frame, "drop-lease-over", 0)
        directed.take(OWNER, HOLDER)


def test_a_fragment_remembered_under_the_lease_is_not_accepted_after_it(directed: DirectedRig) -> None:
    rig = directed.rig
    first, later = pieces()
    expect(rig, first, "accept-own", 5)
    expect(rig, later, "accept-own", 5)
    rig.control.renew(0)
    expect(rig, later, "drop-lease-over", 0)


def pieces() -> tuple[bytes, bytes]:
    """The two halves of a datagram."""
    whole = bytes(UDP(sport=41000, dport=53) / Raw(bytes(1000)))
    ether = Ether(dst=NODE_MAC, src=CLIENT_MAC)
    first = ether / IP(src=CLIENT4, dst=VIP4, id=77, flags="MF", proto=17) / Raw(whole[:504])
    later = ether / IP(src=CLIENT4, dst=VIP4, id=77, frag=63, proto=17) / Raw(whole[504:])
    return bytes(first), bytes(later)


def test_all_fragments_go_where_the_first_one_went(directed: DirectedRig) -> None:
    rig = directed.rig
    first, later = pieces()
    rig.state("none")
    expect_sent(rig, first, "sent-to-owner", 5)
    rig.state("own")
    expect_sent(rig, later, "sent-to-owner", 5)
    expect(rig, marked(later, HOPS), "drop-hop-limit", 5)


def test_an_unknown_interface_sends_nothing_on(directed: DirectedRig) -> None:
    rig = directed.rig
    rig.state("none")
    rig.run(rig.filter.configure, replace(rig.config, delivery=Delivery.DIRECTED, interfaces=()), KEY, [])
    for detour in (False, True):
        expect(rig, packet("syn", 4, detour=detour), "drop-not-owner", 1)


def test_a_settled_farm_of_another_delivery_sends_nothing_on(rig: Rig) -> None:
    with_routes = KernelRoutes(rig.pin_dir)
    with_routes.write(0, bytes([OWNER]) * BUCKETS, NO_OWNERS)
    with_routes.write_mac(0, OWNER, mac_bytes(MACS[OWNER]))
    rig.state("none")
    told = rig.classify(packet("syn", 4))
    assert (told.verdict, told.reason) == ("drop", "drop-not-owner")
    with_routes.write_mac(0, OWNER, bytes(6))
    with_routes.close()


class TestNeighbours:
    """ARP and Neighbour Discovery: the owner of the asker's bucket answers, with its own address.

    A node that is asked alone answers with the address of that owner.
    """

    @pytest.mark.parametrize("tags", [None, Dot1Q(vlan=5)], ids=["plain", "VLAN"])
    def test_arp_names_the_nodes_own_mac(self, directed: DirectedRig, tags: Packet | None) -> None:
        told = directed.rig.classify(arp(tags=tags))
        ether = Ether(dst=CLIENT_MAC, src=NODE_MAC)
        reply = ARP(op=2, hwsrc=NODE_MAC, psrc=VIP4, hwdst=CLIENT_MAC, pdst=CLIENT4)
        assert (told.verdict, told.reason) == ("tx", "arp-answered")
        assert told.frame == bytes(ether / tags / reply if tags else ether / reply)

    def test_nd_names_the_nodes_own_mac(self, directed: DirectedRig) -> None:
        told = directed.rig.classify(solicitation())
        answer = IPv6(src=VIP6, dst=CLIENT6, hlim=255) / ICMPv6ND_NA(tgt=VIP6, R=0, S=1, O=1)
        assert (told.verdict, told.reason) == ("tx", "nd-answered")
        frame = Ether(dst=CLIENT_MAC, src=NODE_MAC) / answer / ICMPv6NDOptDstLLAddr(lladdr=NODE_MAC)
        assert told.frame == bytes(frame)

    def test_a_question_to_all_is_not_sent_on(self, directed: DirectedRig) -> None:
        directed.rig.state("none")
        expect(directed.rig, arp(), "arp-not-owner", 0)
        expect(directed.rig, solicitation(), "nd-not-owner", 0)

    def test_a_question_to_this_node_alone_is_answered_with_the_owners_mac(self, directed: DirectedRig) -> None:
        directed.rig.state("none")
        ether = Ether(dst=CLIENT_MAC, src=NODE_MAC)
        reply = ARP(op=2, hwsrc=MACS[OWNER], psrc=VIP4, hwdst=CLIENT_MAC, pdst=CLIENT4)
        assert directed.rig.classify(arp(to=NODE_MAC)).frame == bytes(ether / reply)
        answer = IPv6(src=VIP6, dst=CLIENT6, hlim=255) / ICMPv6ND_NA(tgt=VIP6, R=0, S=1, O=1)
        for options in (None, ICMPv6NDOptSrcLLAddr(lladdr=CLIENT_MAC)):
            told = directed.rig.classify(with_mac(solicitation(to=VIP6, options=options), destination=NODE_MAC))
            assert told.frame == bytes(ether / answer / ICMPv6NDOptDstLLAddr(lladdr=MACS[OWNER]))

    def test_a_node_that_cannot_know_the_owners_mac_stays_silent(self, directed: DirectedRig) -> None:
        """The neighbour then asks all nodes."""
        rig = directed.rig
        rig.state("none")
        questions = {"arp": arp(to=NODE_MAC), "nd": with_mac(solicitation(to=VIP6), destination=NODE_MAC)}
        directed.take(MACLESS, 255)
        for kind, question in questions.items():
            expect(rig, question, f"{kind}-not-owner", 0)
        directed.take(OWNER, HOLDER)
        rig.control.renew(0)
        for question in questions.values():
            expect(rig, question, "drop-lease-over", 0)

    def test_an_answer_goes_to_who_asked_and_not_to_who_sent_on(self, directed: DirectedRig) -> None:
        told = directed.rig.classify(marked(arp(to=NODE_MAC), 1))
        assert (told.reason, told.frame[:6]) == ("arp-answered", mac_bytes(CLIENT_MAC))
        told = directed.rig.classify(marked(with_mac(solicitation(to=VIP6), destination=NODE_MAC), 1))
        assert (told.reason, told.frame[:6]) == ("nd-answered", mac_bytes(CLIENT_MAC))

    def test_another_node_may_announce_a_vip_and_nobody_else(self, directed: DirectedRig) -> None:
        told = directed.rig.classify(neighbour.announcement(mac_bytes(MACS[OWNER]), IPv4Address(VIP4)))
        assert (told.verdict, told.reason) == ("drop", "arp-announced")
        told = directed.rig.classify(neighbour.announcement(mac_bytes(CLIENT_MAC), IPv4Address(VIP4)))
        assert (told.verdict, told.reason) == ("pass", "accept-claim")
        assert directed.rig.classify(neighbour.advertisement(mac_bytes(MACS[OWNER]), IPv6Address(VIP6))).reason is None

    def test_announcements_are_what_scapy_would_make(self) -> None:
        mac = mac_bytes(MACS[OWNER])
        ether = Ether(dst="ff:ff:ff:ff:ff:ff", src=MACS[OWNER])
        frame = ether / ARP(op=1, hwsrc=MACS[OWNER], psrc=VIP4, hwdst="00:00:00:00:00:00", pdst=VIP4)
        assert neighbour.announcement(mac, IPv4Address(VIP4)) == bytes(frame)
        told = IPv6(src=VIP6, dst="ff02::1", hlim=255) / ICMPv6ND_NA(tgt=VIP6, R=0, S=0, O=1)
        ether = Ether(dst="33:33:00:00:00:01", src=MACS[OWNER])
        assert neighbour.advertisement(mac, IPv6Address(VIP6)) == bytes(
            ether / told / ICMPv6NDOptDstLLAddr(lladdr=MACS[OWNER])
        )


class TestSockets:
    """With a real socket: what is claimed stays, what is not goes on."""

    @pytest.mark.parametrize("trail", [0, 1, 2 | SEARCH])
    @BOTH_WAYS
    def test_a_claimed_segment_stays(self, directed: DirectedRig, version: int, trail: int, sent_on) -> None:
        rig, rule = directed.rig, sockets.RULE[version]
        with sockets.connection(rig, version) as (_, _, cport):
            ours, other = (
                with_mac(sockets.segment(version, port, "A"), destination=NODE_MAC) for port in (cport, cport ^ 1)
            )
            if trail:
                ours, other = sent_on(ours, trail), sent_on(other, trail)
            rig.state("held")
            expect(rig, ours, "accept-held-socket", rule)
            hop = (trail & 0x7F) + 1
            expect_sent(rig, other, "sent-to-previous" if trail & SEARCH else "sent-to-owner", rule, hop)
            rig.state("own+fresh")
            expect(rig, ours, "accept-fresh-socket", rule)
            expect_sent(rig, other, "sent-to-previous", rule, hop)

    def test_icmp_errors_look_for_their_connection(self, directed: DirectedRig, version: int) -> None:
        rig, rule = directed.rig, sockets.RULE[version]
        with sockets.connection(rig, version) as (_, _, cport):
            for state, here in (("held", "accept-held-socket"), ("own+fresh", "accept-fresh-socket")):
                rig.state(state)
                ours, other = (
                    with_mac(sockets.too_big(version, port), destination=NODE_MAC) for port in (cport, cport ^ 1)
                )
                expect(rig, ours, here, rule)
                expect_sent(rig, other, "sent-to-owner" if state == "held" else "sent-to-previous", rule)


def test_each_bucket_has_its_own_taker(directed: DirectedRig) -> None:
    directed.rig.state("none")
    mine = bucket_bit(CLIENT4).bit_length() - 1
    owners = bytearray([HOLDER]) * BUCKETS
    owners[mine] = OWNER
    directed.routes.write(0, bytes(owners), NO_OWNERS)
    expect_sent(directed.rig, packet("syn", 4), "sent-to-owner", 1)
    owners[mine] = HOLDER
    directed.routes.write(0, bytes(owners), NO_OWNERS)
    assert directed.rig.classify(packet("syn", 4)).frame[:6] == mac_bytes(MACS[HOLDER])


def test_the_bitmaps_of_a_directed_farm_are_read_back(directed: DirectedRig) -> None:
    for state in STATES:
        directed.rig.state(state, buckets=ALL_BUCKETS >> 7)
        plain = directed.control.read(0)
        assert directed.rig.control.read(0) == plain


@pytest.fixture
def dead_listener(directed: DirectedRig) -> Iterator[None]:
    """An application that listened in every bucket, and has died."""
    rig, guard = directed.rig, KernelGuard(directed.rig.pin_dir)
    guard.watch((RULE[80, 4],), (RULE[80, 4],), (RULE[80, 4],))
    with rig.run(socket.create_server, ("", 80)):
        rig.run(rig.attached.run_xdp, packet("syn", 4), rig.facts.ifindex)
    assert rig.run(rig.filter.probe, packet("syn", 4)).reason == "drop-no-listener"
    yield
    guard.watch((), (), ())
    guard.close()


def test_a_syn_for_a_dead_application_is_sent_to_the_next_owner(directed: DirectedRig, dead_listener: None) -> None:
    expect_kept_syn(directed)


@pytest.mark.parametrize("reads_ttl", [True, False])
def test_a_syn_that_was_sent_on_is_sent_to_the_next_owner(directed: DirectedRig, version: int, reads_ttl: bool) -> None:
    """Its first owner died."""
    directed.meet(reads_ttl=reads_ttl)
    directed.rig.state("none")
    expect_kept_syn(directed, version, reads_ttl=reads_ttl)


def test_a_syn_that_another_node_has_sent_here_goes_no_further_when_its_bucket_moves_on(directed: DirectedRig) -> None:
    """That node sends it to the next owner itself, and only it sees the client's next segment."""
    time.sleep(TICK_S)
    rig, everything, since_ns = directed.rig, (ALL_BUCKETS, ALL_BUCKETS), boot_ns()
    directed.meet(reads_ttl=True)
    rig.state("none")
    directed.take(0, 0)
    with closing(KernelSyns(rig.pin_dir)) as syns:
        first = syns.first(since_ns)
        rig.run(
            rig.attached.run_xdp,
            mac_bytes(NODE_MAC) + forwarded(packet("syn", 4), 1, MACS[OWNER])[6:],
            rig.facts.ifindex,
        )
        assert syns.first(boot_ns()) == first + 1, "it is kept"
        directed.take(HOLDER, 0)
        assert rig.run(syns.replay, everything, first, 9) == (0, 0)
        directed.take(0, 0)
        rig.state("own")
        assert rig.run(syns.replay, everything, first, 9) == (0, 0), "nor is it answered when the bucket comes back"


def expect_kept_syn(directed: DirectedRig, version: int = 4, *, reads_ttl: bool = True) -> None:
    """Nobody but us has seen this client, so the next owner gets its SYN from us."""
    rig, frame = directed.rig, packet("syn", version)
    time.sleep(TICK_S)
    since_ns = boot_ns()
    wire = rig.client.run(socket.socket, socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
    with wire, closing(KernelSyns(rig.pin_dir)) as syns:
        wire.bind(("eth0", 3))
        rig.run(rig.attached.run_xdp, frame, rig.facts.ifindex)
        everything = (ALL_BUCKETS, ALL_BUCKETS)
        rig.state("none")
        directed.take(0, 0)
        assert rig.run(syns.replay, everything, syns.first(since_ns), 9) == (0, 0), "ours, but not open yet"
        directed.take(HOLDER, 0)
        rig.control.renew(0)  # sending on takes no lease
        assert rig.run(syns.replay, everything, syns.first(since_ns), 9) == (1, 0)
        rig.hold_lease()
        wire.settimeout(1)
        while (seen := wire.recv(2000))[:6] != mac_bytes(MACS[HOLDER]):
            pass  # the namespaces' own chatter
        assert seen[6:] == (forwarded(frame, 1, NODE_MAC) if reads_ttl else marked(frame, 1, 0))[6:]
        assert rig.run(syns.replay, everything, syns.first(since_ns), 9) == (0, 0), "once"
