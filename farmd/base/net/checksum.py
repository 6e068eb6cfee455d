# SPDX-License-Identifier: Apache-2.0
"""The checksum of IP, TCP, UDP and ICMP (RFC 1071), for packets that farmd makes or reads itself."""

from __future__ import annotations

import struct
from socket import IPPROTO_ICMPV6, IPPROTO_TCP, IPPROTO_UDP

from farmd.model.network.rules import Address

_CHECKSUM_AT: dict[int, int] = {IPPROTO_TCP: 16, IPPROTO_UDP: 6, IPPROTO_ICMPV6: 2}
DONT_FRAGMENT = 0x4000


def internet_checksum(data: bytes) -> int:
    """Return the 16-bit Internet checksum of `data`. It is 0 over data that contains its correct checksum."""
    data += b"\0" * (len(data) % 2)
    total: int = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF


def packet_checksum(source: bytes, destination: bytes, protocol: int, message: bytes) -> int:
    """Return the checksum of a TCP, UDP or ICMPv6 `message`, which also covers both IP addresses (RFC 8200, 8.1)."""
    return internet_checksum(source + destination + struct.pack("!II", len(message), protocol) + message)


def ip_packet(
    source: Address, to: Address, protocol: int, message: bytes, *, hops: int = 64, tos: int = 0, flags: int = 0
) -> bytes:
    """Wrap a TCP, UDP or ICMPv6 `message` in an IPv4 or IPv6 packet, with all checksums filled in.

    `hops` is the TTL or hop limit, and `tos` the type of service or traffic class. `flags` is IPv4's field of flags and
    fragment offset, such as `DONT_FRAGMENT`.
    """
    offset = _CHECKSUM_AT[protocol]
    checksum = packet_checksum(source.packed, to.packed, protocol, message)
    if protocol == IPPROTO_UDP and not checksum:
        checksum = 0xFFFF  # 0 says that there is none.
    message = message[:offset] + checksum.to_bytes(2) + message[offset + 2 :]
    ends = source.packed + to.packed
    if source.version == 6:
        return struct.pack("!IHBB", 6 << 28 | tos << 20, len(message), protocol, hops) + ends + message
    head = struct.pack("!BBHHHBB", 0x45, tos, 20 + len(message), 0, flags, hops, protocol)
    return head + internet_checksum(head + ends).to_bytes(2) + ends + message
