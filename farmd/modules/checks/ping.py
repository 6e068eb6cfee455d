# SPDX-License-Identifier: Apache-2.0
"""Does an address answer echo requests?"""

from __future__ import annotations

import asyncio
import os
import socket
import struct

from farmd.base.errors import reason
from farmd.base.net.checksum import internet_checksum
from farmd.model.network.rules import Address
from farmd.modules.checks.probe import CheckFailed, ModuleProbe

_ECHO = {4: (8, 0), 6: (128, 129)}
"""ICMP types of request and reply, by IP version."""
_HEADER = struct.Struct("!BBHHH")
_FAMILY = {4: (socket.AF_INET, socket.IPPROTO_ICMP), 6: (socket.AF_INET6, socket.IPPROTO_ICMPV6)}


class PingCheck(ModuleProbe):
    """Sends one echo request and waits for its answer."""

    def __init__(self, address: Address) -> None:
        self._address = address
        self._sequence = 0

    async def poll(self) -> str:
        """Send an ICMP echo request, and return a message once it is answered. Raises CheckFailed on a send error."""
        family, protocol = _FAMILY[self._address.version]
        request, reply = _ECHO[self._address.version]
        self._sequence = self._sequence + 1 & 0xFFFF
        token = os.urandom(8)
        packet = _echo_request(request, self._sequence, token, checksum=self._address.version == 4)
        loop = asyncio.get_running_loop()
        try:
            with socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol) as wire:
                await loop.sock_sendto(wire, packet, (str(self._address), 0))
                while True:
                    answer = await loop.sock_recv(wire, 2048)
                    start = (answer[0] & 0xF) * 4 if self._address.version == 4 else 0
                    if answer[start] == reply and answer[start + _HEADER.size :].startswith(token):
                        return f"{self._address} answers"
        except OSError as error:
            raise CheckFailed(f"{self._address} cannot be reached: {reason(error)}") from None


def _echo_request(kind: int, sequence: int, token: bytes, *, checksum: bool) -> bytes:
    """Return an ICMP echo request of type `kind` with `token` as its payload.

    `checksum` is False for ICMPv6, where the kernel fills it in.
    """
    identity = os.getpid() & 0xFFFF
    packet = _HEADER.pack(kind, 0, 0, identity, sequence) + token
    if not checksum:
        return packet
    return _HEADER.pack(kind, 0, internet_checksum(packet), identity, sequence) + token
