# SPDX-License-Identifier: Apache-2.0
"""Sends a member its datagrams in broadcast frames.

The IP packet inside is still addressed to that member, so all other hosts throw it away. It arrives even while another
host claims the member's address, or sends from its MAC address. A switch or this kernel then brings ordinary frames to
that other host, for eight seconds or more.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable, Iterable
from contextlib import suppress
from ipaddress import ip_address

from farmd.base.findings.catalogue.engine import FRAMES_DIVERTED
from farmd.base.findings.finding import Finding
from farmd.base.net.checksum import ip_packet
from farmd.base.net.packet_socket import PacketSocket
from farmd.cluster.protocol.values.commands import PeerStatus
from farmd.host.net.routes import local_interface
from farmd.model.cluster.nodes import MemberState, NodeId
from farmd.model.network.rules import Address

_EVERYBODY = b"\xff" * 6
_UDP = 17
_CLASS = 0xC0
"""The traffic class that `farmd.cluster.engine.net.transport` gives all heartbeats."""
_HOPS = 1
_DETOUR_NS, _SOON_NS = 10_000_000_000, 1_000_000_000
"""A *detour* is a time in which a member gets broadcast frames. It ends ten seconds after its last reason."""


class Thefts:
    """Tells from the detours whether another host steals a member's frames.

    A long detour proves nothing: each late heartbeat of a busy server prolongs it. In a theft the broadcast frames
    arrive, so the detour ends. Then the member misses our heartbeats again, and the next detour begins within a second.
    """

    def __init__(self) -> None:
        self._astray: frozenset[NodeId] = frozenset()
        self._ended_ns: dict[NodeId, int] = {}
        """When the member's last detour ended."""
        self._again_ns: dict[NodeId, int] = {}
        """When a detour last began within a second after the end of the one before."""

    def record_detours(self, now_ns: int, astray: frozenset[NodeId]) -> None:
        """Record that exactly the members in `astray` now get their heartbeats in broadcast frames (a detour).

        A detour that begins within `_SOON_NS` after the member's last one ended is noted as a sign of stolen frames.
        """
        self._ended_ns |= dict.fromkeys(self._astray - astray, now_ns)
        for node in (astray - self._astray) & self._ended_ns.keys():
            if now_ns - self._ended_ns[node] < _SOON_NS:
                self._again_ns[node] = now_ns
        self._astray = astray

    def warnings(self, now_ns: int, name: Callable[[NodeId], str], peers: Iterable[PeerStatus]) -> tuple[Finding, ...]:
        """Return a warning for each of `peers` that is heard, but has lately needed broadcast frames again and again.

        That suggests that another host steals its frames. `name` gives a node's name. A member that starts, fails or is
        unfit explains such detours, also those of other members. So there is no warning while a member is unfit, and a
        detour counts only if it began after the last change of any member's state.
        """
        peers = tuple(peers)
        if any(peer.state is MemberState.UNFIT for peer in peers):
            return ()
        since_ns = max([now_ns - _DETOUR_NS - _SOON_NS, *(peer.since_ns for peer in peers)])
        return tuple(
            FRAMES_DIVERTED(peer=name(peer.node))
            for peer in peers
            if self._again_ns.get(peer.node, since_ns) > since_ns and now_ns - (peer.last_heard_ns or 0) < _SOON_NS
        )


class BroadcastFrames:
    """Sends UDP datagrams inside Ethernet broadcast frames. Needs CAP_NET_RAW; without it nothing is sent."""

    def __init__(self) -> None:
        self._wire: socket.socket | None = None

    def send(self, source: tuple[str, int], to: tuple[str, int], datagram: bytes) -> None:
        """Send `datagram` from the local (address, port) `source` to `to`, in a broadcast frame. Errors are ignored."""
        with suppress(OSError):  # Broadcast is only the second way: the ordinary frame may still arrive.
            if self._wire is None:
                self._wire = PacketSocket(has_header=False)
            source_ip, target_ip = ip_address(source[0]), ip_address(to[0])
            link_address = (local_interface(source_ip), 0x0800 if source_ip.version == 4 else 0x86DD, 0, 0, _EVERYBODY)
            self._wire.sendto(packet(source_ip, target_ip, source[1], to[1], datagram), link_address)

    def close(self) -> None:
        """Close the packet socket, if it was opened."""
        if self._wire is not None:
            self._wire.close()


def packet(source: Address, destination: Address, port: int, to_port: int, payload: bytes) -> bytes:
    """Build an IP packet that carries `payload` in a UDP datagram from `port` to `to_port`."""
    datagram = struct.pack("!4H", port, to_port, 8 + len(payload), 0) + payload
    return ip_packet(source, destination, _UDP, datagram, hops=_HOPS, tos=_CLASS)
