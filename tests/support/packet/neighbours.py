# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/packet/test_neighbours.py` shares with other tests."""

from __future__ import annotations

from scapy.layers.inet6 import (
    ICMPv6ND_NA,
    ICMPv6ND_NS,
    ICMPv6NDOptDstLLAddr,
    ICMPv6NDOptSrcLLAddr,
    ICMPv6NDOptUnknown,
    IPv6,
)
from scapy.layers.l2 import ARP, Dot1AD, Dot1Q, Ether
from scapy.packet import Packet

from tests.packet.rig import (
    CLIENT4,
    CLIENT6,
    CLIENT_MAC,
    NODE4,
    NODE_MAC,
    VIP4,
    VIP6,
    VIRTUAL_MAC,
)

BROADCAST = "ff:ff:ff:ff:ff:ff"
SOLICITED_MAC, SOLICITED = "33:33:ff:00:01:00", "ff02::1:ff00:100"


def arp(
    sender: str = CLIENT4, target: str = VIP4, op: int = 1, to: str = BROADCAST, tags: Packet | None = None
) -> bytes:
    ether = Ether(dst=to, src=CLIENT_MAC)
    question = ARP(op=op, hwsrc=CLIENT_MAC, psrc=sender, hwdst="00:00:00:00:00:00", pdst=target)
    return bytes(ether / tags / question if tags else ether / question)


def solicitation(
    source: str = CLIENT6,
    to: str = SOLICITED,
    target: str = VIP6,
    hops: int = 255,
    options: Packet | None = ICMPv6NDOptSrcLLAddr(lladdr=CLIENT_MAC),  # noqa: B008 - an immutable part of a frame
    tags: Packet | None = None,
) -> bytes:
    ether = Ether(dst=SOLICITED_MAC if to.startswith("ff") else VIRTUAL_MAC, src=CLIENT_MAC)
    packet = IPv6(src=source, dst=to, hlim=hops) / ICMPv6ND_NS(tgt=target)
    if options is not None:
        packet = packet / options
    return bytes(ether / tags / packet if tags else ether / packet)


def advertisement(to: str = CLIENT6, mac: str = CLIENT_MAC, solicited: int = 1, tags: Packet | None = None) -> bytes:
    ether = Ether(dst=mac, src=NODE_MAC)
    packet = (
        IPv6(src=VIP6, dst=to, hlim=255)
        / ICMPv6ND_NA(tgt=VIP6, R=0, S=solicited, O=1)
        / ICMPv6NDOptDstLLAddr(lladdr=VIRTUAL_MAC)
    )
    return bytes(ether / tags / packet if tags else ether / packet)


ARP_OF_OTHERS = {
    "another address": arp(target=NODE4),
    "an answer for another address": arp(target=NODE4, op=2),
    "the VIP asks": arp(sender=VIP4, target=NODE4),
    "not Ethernet": bytes(Ether(src=CLIENT_MAC) / ARP(hwtype=6, pdst=VIP4)),
    "not IPv4": bytes(Ether(src=CLIENT_MAC) / ARP(ptype=0x86DD, plen=4, pdst=VIP4)),
    "cut short": arp()[:41],
}

ND: dict[str, tuple[bytes, bytes]] = {
    "ask": (solicitation(), advertisement()),
    "check": (solicitation(to=VIP6), advertisement()),
    "no option": (solicitation(to=VIP6, options=None), advertisement()),
    "two options": (
        solicitation(
            options=ICMPv6NDOptSrcLLAddr(lladdr=CLIENT_MAC) / ICMPv6NDOptUnknown(type=14, len=1, data=bytes(6))
        ),
        advertisement(),
    ),
    "probe": (
        solicitation("::", options=None),
        advertisement("ff02::1", "33:33:00:00:00:01", 0),
    ),
    "VLAN": (solicitation(tags=Dot1Q(vlan=5)), advertisement(tags=Dot1Q(vlan=5))),
    "QinQ, no option": (
        solicitation(options=None, tags=Dot1AD(vlan=5) / Dot1Q(vlan=6)),
        advertisement(tags=Dot1AD(vlan=5) / Dot1Q(vlan=6)),
    ),
    "padded": (solicitation() + bytes(10), advertisement()),
}
