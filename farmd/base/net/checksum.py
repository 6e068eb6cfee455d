# SPDX-License-Identifier: Apache-2.0
"""The checksum of IP, TCP, UDP and ICMP (RFC 1071), for packets that farmd makes or reads itself."""

from __future__ import annotations

import struct


def internet_checksum(data: bytes) -> int:
    """The checksum of `data`, 16 bits. Over data that contains its right checksum it is 0."""
    data += b"\0" * (len(data) % 2)
    total: int = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF


def packet_checksum(source: bytes, destination: bytes, protocol: int, message: bytes) -> int:
    """The same over a TCP, UDP or ICMPv6 message, which includes both IP addresses (RFC 8200, 8.1)."""
    return internet_checksum(source + destination + struct.pack("!II", len(message), protocol) + message)
