# SPDX-License-Identifier: Apache-2.0
"""Carries the datagrams of two nodes in Ethernet frames of farmd's own type, which no IP firewall sees.

With the profile `available` a node that hears nothing serves everything. So if a firewall closed the heartbeat port,
both would serve, and reset each other's connections. Other clusters do not use this: there a quorum decides, and a node
that a firewall cuts off should be given up.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Container, Iterator
from contextlib import suppress
from ipaddress import ip_address

from farmd.base.clock import boot_ns
from farmd.base.net.packet_socket import PacketSocket
from farmd.host.frames.neighbour import ETH_P_FARM
from farmd.host.frames.packet_filter import LOAD_WORD, accept_if, attach
from farmd.host.net.routes import local_interface
from farmd.model.network.rules import mapped, unmapped

_HEAD = struct.Struct("!4s?16sH")
"""The tag; whether the sender gets no UDP; the sender's address; the length of the datagram, as frames are padded."""
_TAG = b"fhb1"
_EVERYBODY = b"\xff" * 6
_LARGEST = 2048
_SILENT_NS = 3_000_000_000
"""Several heartbeats of any timing. Until then the protocol itself asks for other ways: see `Peer.is_astray`."""


class SegmentFrames:
    """Sends and receives heartbeats in raw Ethernet frames. Needs CAP_NET_RAW; without it nothing happens."""

    def __init__(self) -> None:
        self.wire: socket.socket | None = None
        self._is_on = False
        self._udp_ns = boot_ns()
        self._frame_ns = self._wanted_ns = -_SILENT_NS

    def switch(self, *, is_on: bool) -> None:
        """Turn the use of raw frames on or off. The socket stays open: closing it takes tens of milliseconds."""
        self._is_on = is_on
        if is_on and self.wire is None:
            with suppress(OSError):
                self.wire = PacketSocket(ETH_P_FARM, has_header=False)
                attach(self.wire, list(accept_if([(LOAD_WORD, 0, int.from_bytes(_TAG))])))

    def record_udp_arrival(self) -> None:
        """Record that a datagram of the peer has arrived by ordinary UDP."""
        self._udp_ns = boot_ns()

    @property
    def is_needed(self) -> bool:
        """Whether raw frames must be sent, because one of the two nodes gets no UDP from the other."""
        return self._lacks_udp or boot_ns() - self._wanted_ns < _SILENT_NS

    @property
    def is_only_way(self) -> bool:
        """Whether the peer is heard, but only by raw frames and not by UDP."""
        return self._lacks_udp and boot_ns() - self._frame_ns < _SILENT_NS // 2 and self._frame_ns > self._udp_ns

    @property
    def _lacks_udp(self) -> bool:
        """Whether no UDP datagram has come from the peer for `_SILENT_NS`."""
        return boot_ns() - self._udp_ns > _SILENT_NS

    def send(self, source: str, datagram: bytes) -> None:
        """Broadcast `datagram` in a raw frame on the interface that has the address `source`, if frames are on."""
        if self._is_on and self.wire is not None:
            source_ip = ip_address(source)
            with suppress(OSError):  # The interface is down or gone.
                frame = _HEAD.pack(_TAG, self._lacks_udp, mapped(source_ip), len(datagram)) + datagram
                self.wire.sendto(frame, (local_interface(source_ip), ETH_P_FARM, 0, 0, _EVERYBODY))

    def receive(self, limit: int, peers: Container[str]) -> Iterator[tuple[bytes, str]]:
        """Read up to `limit` raw frames, and yield (datagram, source address) for those from the IP addresses `peers`.

        While raw frames are switched off, they are read and discarded. Records when a frame came, and whether its
        sender gets no UDP.
        """
        assert self.wire is not None  # The event loop has found it readable.
        for _ in range(limit):
            try:
                frame = self.wire.recv(_LARGEST).ljust(_HEAD.size)
            except OSError:
                return
            _, lacks_udp, mapped_source, length = _HEAD.unpack_from(frame)
            source = str(unmapped(mapped_source))
            if self._is_on and source in peers:
                self._frame_ns = boot_ns()
                self._wanted_ns = self._frame_ns if lacks_udp else self._wanted_ns
                yield frame[_HEAD.size : _HEAD.size + length], source

    def close(self) -> None:
        """Close the packet socket, if it was opened."""
        if self.wire is not None:
            self.wire.close()
