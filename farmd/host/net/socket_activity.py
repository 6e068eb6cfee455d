# SPDX-License-Identifier: Apache-2.0
"""What goes on in the TCP sockets of clients: their queues, and when each end has spoken. By the kernel's sock_diag."""

from __future__ import annotations

import struct
from collections.abc import Collection

from farmd.host.net import dumps, sockets
from farmd.host.net.sockets import Connection
from farmd.model.measured.traffic import SocketActivity
from farmd.model.network.rules import Address

_INET_DIAG_INFO = 2
_STATES = 1 << 1 | 1 << 3 | 1 << 8
"""ESTABLISHED, SYN_RECV and CLOSE_WAIT. In the others the application has closed its end."""
_QUERY = struct.pack("=3xB48xI4x", 1 << _INET_DIAG_INFO - 1, _STATES)
"""`struct inet_diag_req`: extensions and states."""
_SOCKET = struct.Struct("=3xB52xII4xI")
"""`struct inet_diag_msg`: retransmissions, the bytes in both queues, and the inode."""
_INFO = struct.Struct("=44xI4xI64xQ")
"""`struct tcp_info`: the milliseconds since data was last sent and last received, or else since the connection began;
and the bytes acknowledged."""


def activities(addresses: Collection[Address], *, only_unread: bool = False) -> dict[Connection, SocketActivity]:
    """Return the activity of each TCP connection at `addresses` that the application has, or has yet to accept.

    Raises KernelError.

    `only_unread` leaves out those in which nothing waits for the application, and is much quicker.
    """
    by_connection = {}
    reader = sockets.ConnectionReader(addresses)
    for data, start, end in sockets.dump_both_families(_QUERY):
        retransmissions, unread_bytes, unacknowledged_bytes, inode = _SOCKET.unpack_from(data, start)
        if only_unread and inode and not unread_bytes:
            continue
        if (connection := reader.read(data, start)) is None:
            continue
        if info := dumps.fields(data, start + _SOCKET.size, end).get(_INET_DIAG_INFO):
            sent_ms, received_ms, sent_bytes = _INFO.unpack_from(info)
            if connection.state is sockets.SocketState.CLOSE_WAIT:
                unread_bytes = 0  # The FIN counts as a byte, and the client wants nothing read any more.
            queues = (unread_bytes, unacknowledged_bytes)
            by_connection[connection] = SocketActivity(sent_ms, received_ms, *queues, bool(inode), sent_bytes)
        elif not only_unread:  # It is half-open. The SYN-ACK is repeated after 1 s, 3 s, 7 s and so on.
            silence_ms = 1000 * (2**retransmissions - 1)
            by_connection[connection] = SocketActivity(silence_ms, silence_ms + 1)
    return by_connection
