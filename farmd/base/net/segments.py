# SPDX-License-Identifier: Apache-2.0
"""Small TCP segments, with which nodes still reach each other while the network loses large frames."""

from __future__ import annotations

import socket

SMALL_SEGMENT_BYTES = 1024
"""What Linux itself falls back to where `tcp_mtu_probing` is on (`tcp_base_mss`)."""


def use_small_segments(sock: socket.socket) -> None:
    """Limit the segments of both directions. Call it before `sock` connects, or on a listener. Raises OSError."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SMALL_SEGMENT_BYTES)


def segment_bytes(sock: socket.socket) -> int:
    """Return the size of the largest segment that the connected `sock` sends. Raises OSError."""
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
