# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/packet/test_decision.py` shares with other tests."""

from __future__ import annotations

from itertools import count

from scapy.layers.inet import ICMP, IP, TCP, UDP, IPOption_NOP
from scapy.layers.inet6 import ICMPv6EchoRequest, IPv6, IPv6ExtHdrDestOpt
from scapy.layers.l2 import Ether
from scapy.packet import Packet, Raw

from tests.packet.rig import (
    CLIENT4,
    CLIENT6,
    CLIENT_MAC,
    VIP4,
    VIP6,
    VIRTUAL_MAC,
)

CPORT = 41000

FLAGS = {
    "syn": "S",
    "syn+ecn": "SEC",
    "syn+data": "S",
    "ack": "A",
    "data": "PA",
    "fin": "FA",
    "rst": "R",
    "syn+ack": "SA",
    "syn+fin": "SF",
    "syn+rst": "SR",
    "null": 0,
}
RULE = {
    (80, 4): 1,
    (80, 6): 2,
    (8080, 4): 3,
    (8080, 6): 4,
    (53, 4): 5,
    (53, 6): 6,
    (0, 4): 0,
    (0, 6): 0,
}
"""Index of the rule by port (0: ICMP) and IP version."""


def rows(table: str) -> list[tuple[str, str, str]]:
    lines = [line.split() for line in table.strip().splitlines()]
    return [
        (line[0], state, reason) for line in lines[1:] for state, reason in zip(lines[0][1:], line[1:], strict=True)
    ]


def to_vip(version: int, payload: Packet, detour: bool = False) -> Packet:
    """`detour`: with an option or an extension header, so that the filter's fast lane is closed to the packet."""
    ether = Ether(dst=VIRTUAL_MAC, src=CLIENT_MAC)
    if version == 4:
        return ether / IP(src=CLIENT4, dst=VIP4, options=[IPOption_NOP()] * 4 if detour else []) / payload
    ip = IPv6(src=CLIENT6, dst=VIP6)
    return ether / (ip / IPv6ExtHdrDestOpt() if detour else ip) / payload


SEQUENCE = count(1000, 1000)
"""Each test sends another segment: one that comes for seconds is taken for one that no node answers."""


def packet(kind: str, version: int, port: int = 80, cport: int = CPORT, detour: bool = False) -> bytes:
    if kind == "udp":
        return bytes(to_vip(version, UDP(sport=cport, dport=53) / Raw(b"question"), detour))
    if kind == "echo":
        return bytes(to_vip(version, ICMP(id=7, seq=1) if version == 4 else ICMPv6EchoRequest(id=7, seq=1), detour))
    tcp = TCP(sport=cport, dport=port, flags=FLAGS[kind], seq=next(SEQUENCE), ack=2000 if "ack" in kind else 0)
    return bytes(to_vip(version, tcp / Raw(b"hello") if "data" in kind else tcp, detour))
