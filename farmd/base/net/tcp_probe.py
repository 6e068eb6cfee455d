# SPDX-License-Identifier: Apache-2.0
"""Finds out whether somebody accepts TCP connections at a port."""

from __future__ import annotations

import asyncio
import socket
import struct


async def refusal(address: object, port: int, within_s: float) -> OSError | None:
    """Try a TCP connection to `address` and `port`, and return the error; None if it was accepted.

    ConnectionRefusedError: the server answers, and nobody listens. TimeoutError: nothing came back in time. The
    connection is reset before the service sees it, because MySQL and MariaDB lock an address out after 100 connections
    without a login.
    """
    try:
        with socket.socket(socket.AF_INET6 if ":" in str(address) else socket.AF_INET) as probe:
            probe.setblocking(False)
            probe.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 1)  # The handshake's last ACK waits 0.2 s.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            async with asyncio.timeout(within_s):
                await asyncio.get_running_loop().sock_connect(probe, (str(address), port))
    except OSError as error:  # TimeoutError is one, too.
        return error
    return None
