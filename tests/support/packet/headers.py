# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/packet/test_headers.py` shares with other tests."""

from __future__ import annotations

from scapy.layers.inet import ICMP, IP, TCP, UDP, IPOption_NOP, IPOption_RR, fragment
from scapy.layers.inet6 import (
    ICMPv6DestUnreach,
    ICMPv6PacketTooBig,
    ICMPv6TimeExceeded,
    IPv6,
    IPv6ExtHdrDestOpt,
    IPv6ExtHdrFragment,
    IPv6ExtHdrHopByHop,
    IPv6ExtHdrRouting,
    PadN,
)
from scapy.layers.ipsec import AH
from scapy.layers.l2 import Dot1AD, Dot1Q, Ether
from scapy.packet import Packet, Raw

from tests.packet.rig import CLIENT4, CLIENT6, CLIENT_MAC, VIP4, VIP6, VIRTUAL_MAC

ROUTER4, ROUTER6 = "192.0.2.1", "2001:db8::1"
CPORT = 41000
ETHER = Ether(dst=VIRTUAL_MAC, src=CLIENT_MAC)
IP4, IP6 = IP(src=CLIENT4, dst=VIP4), IPv6(src=CLIENT6, dst=VIP6)
SYN = TCP(sport=CPORT, dport=80, flags="S")
LONG_OPTION = IPv6ExtHdrDestOpt(options=[PadN(optdata=bytes(200))])

WELL_FORMED: dict[str, tuple[Packet, int]] = {
    "one tag": (ETHER / Dot1Q(vlan=7) / IP4 / SYN, 1),
    "one tag, v6": (ETHER / Dot1Q(vlan=7) / IP6 / SYN, 2),
    "QinQ": (ETHER / Dot1AD(vlan=7) / Dot1Q(vlan=8) / IP4 / SYN, 1),
    "QinQ, v6": (ETHER / Dot1AD(vlan=7) / Dot1Q(vlan=8) / IP6 / SYN, 2),
    "QinQ of two 802.1Q tags": (ETHER / Dot1Q(vlan=7) / Dot1Q(vlan=8) / IP4 / SYN, 1),
    "one option": (ETHER / IP(src=CLIENT4, dst=VIP4, options=[IPOption_NOP()] * 4) / SYN, 1),
    "all options": (ETHER / IP(src=CLIENT4, dst=VIP4, options=[IPOption_RR(routers=["1.2.3.4"] * 9)]) / SYN, 1),
    "all options and QinQ": (
        ETHER / Dot1AD() / Dot1Q() / IP(src=CLIENT4, dst=VIP4, options=[IPOption_RR(routers=["1.2.3.4"] * 9)]) / SYN,
        1,
    ),
    "hop by hop": (ETHER / IP6 / IPv6ExtHdrHopByHop() / SYN, 2),
    "routing": (ETHER / IP6 / IPv6ExtHdrRouting(addresses=["::1"], segleft=0) / SYN, 2),
    "destination options": (ETHER / IP6 / IPv6ExtHdrDestOpt() / SYN, 2),
    "authentication header": (ETHER / IP6 / AH(spi=1, icv=bytes(12), nh=6, payloadlen=4) / SYN, 2),
    "atomic fragment": (ETHER / IP6 / IPv6ExtHdrFragment(id=9) / SYN, 2),
    "six extensions": (ETHER / IP6 / IPv6ExtHdrHopByHop() / IPv6ExtHdrRouting() / (IPv6ExtHdrDestOpt() / SYN), 2),
    "long extensions": (ETHER / IP6 / LONG_OPTION / LONG_OPTION / LONG_OPTION / SYN, 2),
    "more bytes than IP counts": (ETHER / IP4 / SYN / Raw(bytes(18)), 1),
}


def chain(length: int) -> bytes:
    packet = ETHER / IP6
    for _ in range(length):
        packet /= IPv6ExtHdrDestOpt()
    return bytes(packet / SYN)


LYING = {
    "version 5": ETHER / IP(src=CLIENT4, dst=VIP4, version=5) / SYN,
    "header of 16 bytes": ETHER / IP(src=CLIENT4, dst=VIP4, ihl=4) / SYN,
    "shorter than its header": ETHER / IP(src=CLIENT4, dst=VIP4, len=19) / SYN,
    "no room for TCP": ETHER / IP(src=CLIENT4, dst=VIP4, len=39) / SYN,
    "no room for UDP": ETHER / IP(src=CLIENT4, dst=VIP4, len=27) / UDP(sport=1, dport=53),
    "no room for ICMP": ETHER / IP(src=CLIENT4, dst=VIP4, len=27) / ICMP(),
    "version 4 in IPv6": ETHER / IPv6(src=CLIENT6, dst=VIP6, version=4) / SYN,
    "IPv6: no room for TCP": ETHER / IPv6(src=CLIENT6, dst=VIP6, plen=19) / SYN,
    "IPv6: extension beyond the end": ETHER / IPv6(src=CLIENT6, dst=VIP6, plen=4, nh=60) / IPv6ExtHdrDestOpt() / SYN,
}


def split(packet: Packet) -> list[Packet]:
    """The fragments that carry 1200 bytes each."""
    return list(fragment(packet, 1200))  # type: ignore[no-untyped-call]


def pieces(dport: int = 8080, ident: int = 1, protocol: type[Packet] = TCP) -> list[bytes]:
    transport = protocol(sport=CPORT, dport=dport) / Raw(bytes(3000))
    return [bytes(ETHER / part) for part in split(IP(src=CLIENT4, dst=VIP4, id=ident) / transport)]


def sent4(payload: Packet, source: str = VIP4) -> Packet:
    """A packet of the VIP's, as an ICMP error quotes it."""
    return IP(src=source, dst=CLIENT4) / payload


def sent6(payload: Packet, source: str = VIP6) -> Packet:
    return IPv6(src=source, dst=CLIENT6) / payload


REPLY = TCP(sport=8080, dport=CPORT, flags="A")
QUOTE4, QUOTE6 = IP(src=ROUTER4, dst=VIP4), IPv6(src=ROUTER6, dst=VIP6)
ERRORS: dict[str, tuple[Packet, int]] = {
    "fragmentation needed": (QUOTE4 / ICMP(type=3, code=4, nexthopmtu=1400) / sent4(REPLY), 3),
    "time exceeded": (QUOTE4 / ICMP(type=11) / sent4(REPLY), 3),
    "parameter problem": (QUOTE4 / ICMP(type=12) / sent4(REPLY), 3),
    "only eight bytes quoted": (QUOTE4 / ICMP(type=3) / Raw(bytes(sent4(REPLY))[:28]), 3),
    "packet too big": (QUOTE6 / ICMPv6PacketTooBig() / sent6(REPLY), 4),
    "unreachable, v6": (QUOTE6 / ICMPv6DestUnreach() / sent6(REPLY), 4),
    "time exceeded, v6": (QUOTE6 / ICMPv6TimeExceeded() / sent6(REPLY), 4),
    "of our first fragment, v6": (
        QUOTE6 / ICMPv6PacketTooBig() / sent6(IPv6ExtHdrFragment(id=3, m=1, nh=6) / REPLY),
        4,
    ),
}

UNKNOWN = {
    "another sender": QUOTE4 / ICMP(type=3) / sent4(REPLY, source="10.77.0.11"),
    "another sender, v6": QUOTE6 / ICMPv6PacketTooBig() / sent6(REPLY, source="fd77::11"),
    "a later fragment of ours": QUOTE4 / ICMP(type=3) / (IP(src=VIP4, dst=CLIENT4, frag=100, proto=6) / Raw(bytes(8))),
    "no ports quoted": QUOTE4 / ICMP(type=3) / Raw(bytes(sent4(REPLY))[:22]),
}
