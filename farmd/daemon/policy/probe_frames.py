# SPDX-License-Identifier: Apache-2.0
"""Builds the smallest frames with which the filter's verdict on a client's packet can be tested.

Only what the filter reads is right: checksums stay zero, as XDP runs before anything verifies them.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass

from farmd.model.network.question import PacketKind
from farmd.model.network.rules import PROTOCOL_NUMBER, Address, Protocol

_ETH_IPV4, _ETH_IPV6 = 0x0800, 0x86DD
_CLIENT_MAC = bytes.fromhex("02fa00000001")
_TCP_SYN, _TCP_ACK = 0x02, 0x10
_ICMP, _ICMP6, _FRAGMENT = 1, 58, 44
_PAYLOAD = bytes(24)
"""Pads a frame past Ethernet's 60 bytes; the kernel's test run refuses frames that are too short."""
_MORE_IPV4, _MORE_IPV6 = 0x2000, 0x0001


@dataclass(frozen=True, slots=True)
class ProbeFlow:
    """A client's address and port, and the VIP, port and protocol that it talks to. Both are of one IP version."""

    client: Address
    port: int
    vip: Address
    vport: int
    protocol: Protocol

    def __post_init__(self) -> None:
        if self.client.version != self.vip.version:
            raise ValueError(f"{self.client} and {self.vip} are of different families")


def probe_frames(virtual_mac: bytes, flow: ProbeFlow, kind: PacketKind, identification: int) -> tuple[bytes, ...]:
    """Return the Ethernet frames of `flow` to run through the filter in order. The last one is of `kind`.

    They go to `virtual_mac`, and `identification` is the packet id in their IP headers.
    """
    ethertype = _ETH_IPV4 if flow.vip.version == 4 else _ETH_IPV6
    head = virtual_mac + _CLIENT_MAC + struct.pack("!H", ethertype)
    return tuple(head + packet for packet in _packets(flow, kind, identification))


def _packets(flow: ProbeFlow, kind: PacketKind, identification: int) -> tuple[bytes, ...]:
    """Return the IP packets of `flow` that end with one of `kind`; a later fragment comes after its first."""
    client, vip, number = flow.client, flow.vip, PROTOCOL_NUMBER[flow.protocol]
    icmp = _ICMP if vip.version == 4 else _ICMP6
    if kind is PacketKind.ECHO:
        return (_ip_packet(client, vip, icmp, _echo_request(vip.version), identification),)
    if kind is PacketKind.ICMP_ERROR:
        return (_ip_packet(client, vip, icmp, _too_big_error(flow), identification),)
    whole = _transport(flow, kind)
    first = _ip_packet(client, vip, number, whole, identification, at=0, more=True)
    later = _ip_packet(client, vip, number, _PAYLOAD, identification, at=len(whole), more=False)
    if kind is PacketKind.FIRST_FRAGMENT:
        return (first,)
    if kind is PacketKind.LATER_FRAGMENT:
        return (first, later)
    if kind is PacketKind.LOST_FRAGMENT:
        return (later,)
    return (_ip_packet(client, vip, number, whole, identification),)


def _transport(flow: ProbeFlow, kind: PacketKind) -> bytes:
    """Return a UDP datagram or TCP segment of `flow`: an ACK if `kind` is FOLLOWING, else a SYN.

    Its length is a multiple of 8 bytes, as a first fragment needs.
    """
    if flow.protocol is Protocol.UDP:
        payload = bytes(8)  # Too short to belong to a session.
        return struct.pack("!HHHH", flow.port, flow.vport, 8 + len(payload), 0) + payload
    flags = _TCP_ACK if kind is PacketKind.FOLLOWING else _TCP_SYN
    return struct.pack("!HHIIBBHHH", flow.port, flow.vport, 1, 0, 5 << 4, flags, 65535, 0, 0) + bytes(4)


def _echo_request(version: int) -> bytes:
    return struct.pack("!BBHHH", 8 if version == 4 else 128, 0, 0, 1, 1) + _PAYLOAD


def _too_big_error(flow: ProbeFlow) -> bytes:
    """Return an ICMP "packet too big" error (RFC 1191, RFC 8201) that quotes the head of our packet to the client."""
    kind, code = (3, 4) if flow.vip.version == 4 else (2, 0)
    ours = struct.pack("!HHI", flow.vport, flow.port, 1)
    return struct.pack("!BBHI", kind, code, 0, 1280) + _ip_packet(
        flow.vip, flow.client, PROTOCOL_NUMBER[flow.protocol], ours
    )


def _ip_packet(
    source: Address,
    to: Address,
    protocol: int,
    payload: bytes,
    identification: int = 0,
    at: int = 0,
    more: bool = False,
) -> bytes:
    """Return an IPv4 or IPv6 packet from `source` to `to`, with `payload` and without a checksum.

    With `at` or `more` it is a fragment of the packet `identification`: `at` is its offset in bytes, and `more` says
    that further fragments follow.
    """
    if source.version == 4:
        place = at // 8 | (_MORE_IPV4 if more else 0)
        fixed = struct.pack("!BBHHHBBH", 0x45, 0, 20 + len(payload), identification, place, 64, protocol, 0)
        return fixed + source.packed + to.packed + payload
    if at or more:
        place = at // 8 << 3 | (_MORE_IPV6 if more else 0)
        payload = struct.pack("!BxHI", protocol, place, identification) + payload
        protocol = _FRAGMENT
    return struct.pack("!IHBB", 6 << 28, len(payload), protocol, 64) + source.packed + to.packed + payload
