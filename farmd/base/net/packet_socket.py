# SPDX-License-Identifier: Apache-2.0
"""Sends and receives Ethernet frames: packet(7)."""

from __future__ import annotations

import socket
import struct

_SOL_PACKET = 263
_ADD_MEMBERSHIP = 1
_MULTICAST = 0
_PROMISCUOUS = 1
_UNICAST = 3


class PacketSocket(socket.socket):
    """A packet socket that does not block. Without `ethertype` it receives nothing until it is bound."""

    def __init__(self, ethertype: int = 0, *, has_header: bool = True) -> None:
        """Without `has_header`, the kernel adds and removes the Ethernet header. Raises OSError."""
        kind = socket.SOCK_RAW if has_header else socket.SOCK_DGRAM
        super().__init__(socket.AF_PACKET, kind | socket.SOCK_NONBLOCK, socket.htons(ethertype))

    def also_receive(self, ifindex: int, mac: bytes = b"") -> None:
        """Let an interface take the frames for `mac`, or else all frames, while this socket is open."""
        kind = (_MULTICAST if mac[0] & 1 else _UNICAST) if mac else _PROMISCUOUS
        self.setsockopt(_SOL_PACKET, _ADD_MEMBERSHIP, struct.pack("=iHH8s", ifindex, kind, len(mac), mac))
