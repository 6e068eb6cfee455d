# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/packet/test_sockets.py` shares with other tests."""

from __future__ import annotations

import itertools
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from scapy.layers.inet import ICMP, IP, TCP
from scapy.layers.inet6 import ICMPv6PacketTooBig, IPv6
from scapy.layers.l2 import Ether
from scapy.packet import Packet, Raw

from tests.packet.rig import CLIENT4, CLIENT6, CLIENT_MAC, VIP4, VIP6, VIRTUAL_MAC, Rig

PORTS = {4: 80, 6: 8080}
"""IPv4 by client-ip, IPv6 by client-ip-port."""
RULE = {4: 1, 6: 4}
VIP = {4: VIP4, 6: VIP6}
CLIENT = {4: CLIENT4, 6: CLIENT6}
FAMILY = {4: socket.AF_INET, 6: socket.AF_INET6}
_CLIENT_PORTS = itertools.count(20000, 2)
"""A connection leaves a TIME_WAIT socket behind. Linux might choose a port that a later test takes to be unused."""


def listener(rig: Rig, version: int) -> socket.socket:
    return rig.run(socket.create_server, (VIP[version], PORTS[version]), family=FAMILY[version])


@contextmanager
def connection(rig: Rig, version: int) -> Iterator[tuple[socket.socket, socket.socket, int]]:
    """An established connection: the server's end, the client's end, the client's port."""
    with listener(rig, version) as listening, ExitStack() as stack:
        client = stack.enter_context(rig.run(socket.socket, FAMILY[version], socket.SOCK_STREAM))
        client.bind((CLIENT[version], next(_CLIENT_PORTS)))
        client.connect((VIP[version], PORTS[version]))
        server = stack.enter_context(listening.accept()[0])
        yield server, client, client.getsockname()[1]


def segment(version: int, cport: int, flags: str, *, seq: int = 1, ack: int = 1, data: bytes = b"") -> bytes:
    ip = (IP if version == 4 else IPv6)(src=CLIENT[version], dst=VIP[version])
    tcp = TCP(sport=cport, dport=PORTS[version], flags=flags, seq=seq, ack=ack)
    return bytes(Ether(dst=VIRTUAL_MAC, src=CLIENT_MAC) / ip / tcp / Raw(data))


def too_big(version: int, cport: int) -> bytes:
    """An ICMP error about what the VIP sent on this connection."""
    quoted = (IP if version == 4 else IPv6)(src=VIP[version], dst=CLIENT[version])
    quoted /= TCP(sport=PORTS[version], dport=cport, flags="A")
    outer: Packet = (
        IP(src="192.0.2.1", dst=VIP4) / ICMP(type=3, code=4)
        if version == 4
        else IPv6(src="2001:db8::1", dst=VIP6) / ICMPv6PacketTooBig()
    )
    return bytes(Ether(dst=VIRTUAL_MAC, src=CLIENT_MAC) / outer / quoted)
