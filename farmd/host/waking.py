# SPDX-License-Identifier: Apache-2.0
"""Ends connections to a server that is gone, so that their clients connect again at once.

A client whose request the dead server has acknowledged sends nothing more, and would wait for hours. This server sends
the client one ACK with a wrong sequence number. The client's TCP answers with the right numbers (RFC 9293, 3.10.7.4).
This server has no such connection, so its kernel answers with a reset, which ends the client's wait.
"""

from __future__ import annotations

import secrets
import socket
import struct
from contextlib import suppress

from farmd.base.internetsum import packet_checksum
from farmd.model.rules import Address

_ACK = 0x10
_OFFSET = 5 << 4
_HOPS = 64


def wake(client: Address, client_port: int, vip: Address, vip_port: int) -> None:
    """Send one ACK from the VIP. Needs CAP_NET_RAW. Errors are ignored."""
    header = struct.pack("!HHIIBBHHH", vip_port, client_port, secrets.randbits(32), 0, _OFFSET, _ACK, 1, 0, 0)
    checksum = packet_checksum(vip.packed, client.packed, socket.IPPROTO_TCP, header)
    segment = header[:16] + checksum.to_bytes(2) + header[18:]
    if vip.version == 4:
        packet = struct.pack("!BBHHHBBH", 0x45, 0, 40, 0, 0, _HOPS, socket.IPPROTO_TCP, 0)
        family = socket.AF_INET
    else:
        packet = struct.pack("!IHBB", 6 << 28, len(segment), socket.IPPROTO_TCP, _HOPS)
        family = socket.AF_INET6
    with suppress(OSError), socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW) as sender:
        sender.sendto(packet + vip.packed + client.packed + segment, (str(client), 0))
