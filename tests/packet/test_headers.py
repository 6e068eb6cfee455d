# SPDX-License-Identifier: Apache-2.0
"""Headers on the way to the ports: VLAN tags, options, extensions, fragments, ICMP errors, and frames cut short."""

from __future__ import annotations

import pytest
from scapy.layers.inet import ICMP, IP, TCP, UDP, IPOption_RR
from scapy.layers.inet6 import (
    ICMPv6EchoReply,
    ICMPv6TimeExceeded,
    IPv6ExtHdrDestOpt,
    IPv6ExtHdrFragment,
    IPv6ExtHdrHopByHop,
)
from scapy.layers.l2 import Dot1AD, Dot1Q
from scapy.packet import Packet, Raw

from tests.packet.rig import CLIENT4, CLIENT6, VIP4, Rig, bucket_bit, expect
from tests.support.packet.headers import (
    CPORT,
    ERRORS,
    ETHER,
    IP4,
    IP6,
    LONG_OPTION,
    LYING,
    QUOTE4,
    QUOTE6,
    SYN,
    UNKNOWN,
    WELL_FORMED,
    chain,
    pieces,
    sent4,
    sent6,
    split,
)

pytestmark = pytest.mark.root


@pytest.mark.parametrize("name", WELL_FORMED)
def test_the_ports_are_found(rig: Rig, name: str) -> None:
    packet, rule = WELL_FORMED[name]
    frame = bytes(packet)

    expect(rig, frame, "accept-own", rule)


def test_six_extensions_are_followed_and_no_more(rig: Rig) -> None:
    expect(rig, chain(6), "accept-own", 2)
    expect(rig, chain(7), "drop-header-chain")


def test_headers_far_into_the_frame_are_not_followed(rig: Rig) -> None:
    packet = ETHER / IP6
    for _ in range(5):
        packet /= LONG_OPTION
    frame = bytes(packet / SYN)

    expect(rig, frame, "drop-malformed")


@pytest.mark.parametrize("tags", [3, 10])
@pytest.mark.parametrize("vip", [IP4, IP6], ids=["v4", "v6"])
def test_more_tags_than_we_follow_lead_nobody_to_a_vip(rig: Rig, vip: Packet, tags: int) -> None:
    """The stack takes any number of them off, so what passed here would be served by every node."""
    head = ETHER
    for _ in range(tags):
        head /= Dot1Q()
    ours, other = bytes(head / vip / SYN), bytes(head / type(vip)() / SYN)

    expect(rig, ours, "drop-header-chain")
    expect(rig, other, None)


def test_nobody_needs_eleven_tags(rig: Rig) -> None:
    head = ETHER
    for _ in range(11):
        head /= Dot1Q()

    expect(rig, bytes(head / IP() / SYN), "drop-header-chain")


@pytest.mark.parametrize("payload", [SYN, UDP(sport=CPORT, dport=53), ICMP()], ids=["tcp", "udp", "icmp"])
@pytest.mark.parametrize("options", [0, 9], ids=["plain", "options"])
@pytest.mark.parametrize("tags", [0, 2], ids=["untagged", "QinQ"])
def test_every_truncation_of_ipv4(rig: Rig, payload: Packet, options: int, tags: int) -> None:
    ip = IP(src=CLIENT4, dst=VIP4, options=[IPOption_RR(routers=["1.2.3.4"] * options)] if options else [])
    whole = bytes((ETHER / Dot1AD() / Dot1Q() if tags else ETHER) / ip / payload)
    ip_ends = 14 + 4 * tags + 20

    for length in range(14, len(whole)):
        expect(rig, whole[:length], "drop-malformed" if length >= ip_ends else None)


def test_every_truncation_of_ipv6(rig: Rig) -> None:
    whole = bytes(ETHER / IP6 / IPv6ExtHdrHopByHop() / IPv6ExtHdrFragment(id=4) / IPv6ExtHdrDestOpt() / SYN)

    for length in range(14, len(whole)):
        expect(rig, whole[:length], "drop-malformed" if length >= 54 else None)


@pytest.mark.parametrize("name", LYING)
def test_lying_headers_are_dropped(rig: Rig, name: str) -> None:
    frame = bytes(LYING[name])

    expect(rig, frame, "drop-malformed")


class TestFragments:
    def test_later_fragments_follow_the_first(self, rig: Rig) -> None:
        frames = pieces(ident=1)
        assert len(frames) == 3
        for frame in frames:
            expect(rig, frame, "accept-own", 3)

    def test_also_into_the_drop(self, rig: Rig) -> None:
        frames = pieces(ident=2)
        rig.state("none")
        expect(rig, frames[0], "drop-not-owner", 3)
        rig.state("own")  # the bucket moves here in the middle of a datagram: the other node has its beginning
        for frame in frames[1:]:
            expect(rig, frame, "drop-not-owner", 3)

    def test_without_the_first_nobody_takes_them(self, rig: Rig) -> None:
        expect(rig, pieces(ident=3)[1], "drop-fragment-unknown")

    @pytest.mark.parametrize(
        ("ident", "state", "reason"),
        [
            (4, "own", "accept-own"),
            (5, "own+fresh", "drop-fragment-unknown"),
            (6, "held", "drop-fragment-unknown"),
            (7, "none", "drop-not-owner"),
        ],
    )
    def test_where_all_rules_agree_the_address_is_enough(self, rig: Rig, ident: int, state: str, reason: str) -> None:
        rig.state(state)
        expect(rig, pieces(53, ident, UDP)[1], reason, 5)

    def test_datagrams_are_told_apart(self, rig: Rig) -> None:
        first = pieces(ident=8)[0]
        rig.classify(first)
        other_id = pieces(ident=9)[1]
        expect(rig, other_id, "drop-fragment-unknown")
        other_client = bytes(ETHER / IP(src="10.77.0.202", dst=VIP4, id=8, frag=150, proto=6) / Raw(bytes(99)))
        expect(rig, other_client, "drop-fragment-unknown")

    def test_a_fragmented_ping(self, rig: Rig) -> None:
        parts = split(IP(src=CLIENT4, dst=VIP4, id=10) / ICMP() / Raw(bytes(3000)))
        for part in reversed(parts):  # even when the last comes first
            expect(rig, bytes(ETHER / part), "accept-own")

    def test_a_first_fragment_without_ports(self, rig: Rig) -> None:
        frame = bytes(ETHER / IP(src=CLIENT4, dst=VIP4, id=11, flags="MF", proto=6) / Raw(bytes(8)))
        expect(rig, frame, "drop-malformed")

    def test_ipv6(self, rig: Rig) -> None:
        whole = bytes(TCP(sport=CPORT, dport=8080, flags="A") / Raw(bytes(1000)))
        first = bytes(ETHER / IP6 / IPv6ExtHdrFragment(id=12, m=1, nh=6) / Raw(whole[:512]))
        later = bytes(ETHER / IP6 / IPv6ExtHdrFragment(id=12, offset=64, nh=6) / Raw(whole[512:]))
        expect(rig, later, "drop-fragment-unknown")
        expect(rig, first, "accept-own", 4)
        expect(rig, later, "accept-own", 4)


@pytest.mark.parametrize("name", ERRORS)
def test_an_icmp_error_goes_where_the_connection_is(rig: Rig, name: str) -> None:
    packet, rule = ERRORS[name]
    frame = bytes(ETHER / packet)
    bit = bucket_bit(CLIENT4 if rule == 3 else CLIENT6, CPORT)

    rig.state("own", buckets=bit, groups=(1,))
    expect(rig, frame, "accept-own", rule)
    rig.state("own", buckets=((1 << 4096) - 1) ^ bit)
    expect(rig, frame, "drop-not-owner", rule)
    rig.state("held")
    expect(rig, frame, "drop-held-unknown", rule)
    rig.state("own+fresh")
    expect(rig, frame, "drop-fresh-unknown", rule)


def test_icmp_errors_about_udp_and_echo(rig: Rig) -> None:
    about_udp = bytes(ETHER / QUOTE4 / ICMP(type=3) / sent4(UDP(sport=53, dport=CPORT)))
    about_echo = bytes(ETHER / QUOTE6 / ICMPv6TimeExceeded() / sent6(ICMPv6EchoReply()))

    rig.state("own", buckets=bucket_bit(CLIENT4), groups=(0,))
    expect(rig, about_udp, "accept-own", 5)
    rig.state("own", buckets=bucket_bit(CLIENT6), groups=(0,))
    expect(rig, about_echo, "accept-own")


@pytest.mark.parametrize("name", UNKNOWN)
def test_icmp_errors_that_cannot_be_steered(rig: Rig, name: str) -> None:
    frame = bytes(ETHER / UNKNOWN[name])

    expect(rig, frame, "drop-icmp-unknown")


def test_an_icmp_error_about_no_rule(rig: Rig) -> None:
    frame = bytes(ETHER / QUOTE4 / ICMP(type=3) / sent4(TCP(sport=99, dport=CPORT)))

    expect(rig, frame, "drop-no-rule")
