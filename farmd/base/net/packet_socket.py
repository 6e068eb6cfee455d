# SPDX-License-Identifier: Apache-2.0
"""Sends and receives Ethernet frames: packet(7)."""

from __future__ import annotations

import select
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import suppress

_SOL_PACKET = 263
_ADD_MEMBERSHIP = 1
_MULTICAST = 0
_PROMISCUOUS = 1
_UNICAST = 3
_FRAME_BYTES = 2048


class PacketSocket(socket.socket):
    """A packet socket that does not block. Without `ethertype` it receives nothing until it is bound."""

    def __init__(self, ethertype: int = 0, *, has_header: bool = True) -> None:
        """Open a packet socket for `ethertype`. Raises OSError.

        Without `has_header`, the kernel adds and removes the Ethernet header.
        """
        kind = socket.SOCK_RAW if has_header else socket.SOCK_DGRAM
        super().__init__(socket.AF_PACKET, kind | socket.SOCK_NONBLOCK, socket.htons(ethertype))

    def also_receive(self, ifindex: int, mac: bytes = b"") -> None:
        """Make an interface accept the frames for `mac`, or without one all frames, while this socket is open."""
        kind = (_MULTICAST if mac[0] & 1 else _UNICAST) if mac else _PROMISCUOUS
        self.setsockopt(_SOL_PACKET, _ADD_MEMBERSHIP, struct.pack("=iHH8s", ifindex, kind, len(mac), mac))


def queued(wire: socket.socket, most_frames: int, most_bytes: int = _FRAME_BYTES) -> Iterator[bytes]:
    """Yield up to `most_frames` frames that already wait in the non-blocking socket `wire`, each cut at `most_bytes`.

    An OSError, as when the interface is gone, just ends the iteration.
    """
    with suppress(OSError):  # Nothing more is there, or the interface is gone.
        for _ in range(most_frames):
            yield wire.recv(most_bytes)


def arriving(wire: socket.socket, within_s: float) -> Iterator[bytes]:
    """Yield the frames that arrive at the socket `wire` during the next `within_s` seconds. Raises OSError."""
    end_s = time.monotonic() + within_s
    poller = select.poll()
    poller.register(wire, select.POLLIN)
    while (left_s := end_s - time.monotonic()) > 0 and poller.poll(left_s * 1000):
        yield wire.recv(_FRAME_BYTES)
