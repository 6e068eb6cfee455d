# SPDX-License-Identifier: Apache-2.0
"""Finds the TCP sockets through which no data has gone for a while, by the kernel's sock_diag."""

from __future__ import annotations

import socket
import struct

from farmd.base.errors import reason
from farmd.findings.catalogue.system import SOCKETS_NOT_LISTED
from farmd.host.net import dumps

_NETLINK_SOCK_DIAG = 4
_TCPDIAG_GETSOCK = 18
_INET_DIAG_INFO = 2
_STATES = 1 << 1 | 1 << 3 | 1 << 8
"""ESTABLISHED, SYN_RECV and CLOSE_WAIT."""
_QUERY = struct.pack("=B2xB48xI4x", socket.AF_INET, 1 << _INET_DIAG_INFO - 1, _STATES)
"""`struct inet_diag_req`, whose answer has both families: extensions and states."""
_SOCKET = struct.Struct("=3xB40x8s4xII8x")
"""`struct inet_diag_msg`: retransmissions, the cookie, and the bytes in both queues."""
_AGES = struct.Struct("=44xI4xI")
"""`struct tcp_info`: the milliseconds since data was last sent, and last received."""
_GIVEN_UP = 2
"""The second repetition of a SYN-ACK leaves 3 s after the SYN."""


def silent_sockets(silence_ms: int) -> dict[bytes, bool]:
    """Return by cookie the sockets that are silent and have empty queues, each with whether this end spoke last.

    Raises KernelError.
    """
    found = {}
    try:
        for data, start, end in dumps.dump(_NETLINK_SOCK_DIAG, _TCPDIAG_GETSOCK, _QUERY):
            retransmissions, cookie, unread, unacknowledged = _SOCKET.unpack_from(data, start)
            if info := dumps.fields(data, start + _SOCKET.size, end).get(_INET_DIAG_INFO):
                sent_ms, received_ms = _AGES.unpack_from(info)
                if min(sent_ms, received_ms) >= silence_ms and not unread and not unacknowledged:
                    found[cookie] = sent_ms < received_ms
            elif retransmissions >= _GIVEN_UP:  # It is half-open.
                found[cookie] = True
    except OSError as error:
        raise SOCKETS_NOT_LISTED.error(cause=reason(error)) from error
    return found
