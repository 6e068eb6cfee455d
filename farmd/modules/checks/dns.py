# SPDX-License-Identifier: Apache-2.0
"""Does a name server answer a question, with the right address if one is expected?"""

from __future__ import annotations

import asyncio
import secrets
import socket
import struct
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address

from farmd.base.errors import KernelError, reason
from farmd.host.net.addresses import VIP_HOMES, interface_of
from farmd.modules.checks.probe import CheckFailed, CheckSymptom, ModuleProbe

_HEADER = struct.Struct("!6H")
_RECORD = struct.Struct("!HHIH")
_TYPES = {4: 1, 6: 28}
"""A and AAAA, by IP version."""
_CODES = {1: "bad question", 2: "server failure", 3: "no such name", 5: "refused"}
_LOOPBACK = {4: "127.0.0.1", 6: "::1"}
_SOURCE_S = 0.3
"""A server that runs answers sooner, unless its access rules drop the question."""


class DnsCheck(ModuleProbe):
    """Asks one server for the addresses of one name, over UDP."""

    def __init__(self, name: str, server: str, port: int, expected: IPv4Address | IPv6Address | None) -> None:
        """Prepare to ask `server` at `port` for `name`. The answer must have the address `expected`, unless that is
        None.
        """
        self._name = name
        self._server = server
        self._port = port
        self._expected = expected

    async def poll(self) -> str:
        """Query the name server, and return a message. Raises CheckFailed for an error or an unexpected address."""
        version = 4 if self._expected is None else self._expected.version
        ident = secrets.randbits(16)
        loop = asyncio.get_running_loop()
        family = socket.AF_INET6 if ":" in self._server else socket.AF_INET
        try:
            with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as wire:
                wire.connect((self._server, self._port))
                await loop.sock_sendall(wire, question(ident, self._name, _TYPES[version]))
                while (answer := await loop.sock_recv(wire, 4096))[:2] != ident.to_bytes(2, "big"):
                    pass
        except OSError as error:
            raise CheckFailed(f"{self._server}:{self._port} does not answer: {reason(error)}") from None
        try:
            answered_addresses = addresses(answer)
        except (struct.error, IndexError, ValueError):
            raise CheckFailed(f"{self._server}:{self._port} sent no DNS answer") from None
        if self._expected is not None and self._expected not in answered_addresses:
            named = ", ".join(map(str, answered_addresses)) or "nothing"
            raise CheckFailed(f"{self._server} says {named} for {self._name}, not {self._expected}")
        await self._require_own_source()
        return f"{self._server} answers for {self._name}"

    async def _require_own_source(self) -> None:
        """Raise CheckFailed if the server is a VIP of this node, and answers clients from another address.

        A question from this node to its VIP comes from that VIP, so its answer always looks right.
        """
        with suppress(ValueError, KernelError):  # A host name; or the next poll will know.
            vip = ip_address(self._server)
            is_vip = not vip.is_loopback and interface_of(vip) in VIP_HOMES
            if is_vip and await answering_address(vip, self._port) not in (None, vip):
                text = f"{vip}:{self._port} answers from another address, so clients drop its answers"
                raise CheckFailed(f"{text}. Let it listen on {vip} by name", CheckSymptom.DELIBERATE)


async def answering_address(server: IPv4Address | IPv6Address, port: int) -> IPv4Address | IPv6Address | None:
    """Ask the name server at this node's address `server` from another address, and return the source of its answer.

    Any answer counts, also a refusal. Returns None if none comes.
    """
    loop = asyncio.get_running_loop()
    family = socket.AF_INET if server.version == 4 else socket.AF_INET6
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as wire:
        wire.bind((_LOOPBACK[server.version], 0))
        wire.sendto(question(secrets.randbits(16), "localhost", _TYPES[4]), (str(server), port))
        async with asyncio.timeout(_SOURCE_S):
            _, (source, *_) = await loop.sock_recvfrom(wire, 4096)
        return ip_address(source)
    return None


def question(ident: int, name: str, kind: int) -> bytes:
    """Return a DNS query with the id `ident` for the records of type `kind` of `name` (RFC 1035, 4.1).

    The query asks for recursion.
    """
    labels = b"".join(bytes([len(label)]) + label for label in name.rstrip(".").encode("idna").split(b"."))
    return _HEADER.pack(ident, 0x0100, 1, 0, 0, 0) + labels + b"\0" + struct.pack("!HH", kind, 1)


def addresses(answer: bytes) -> list[IPv4Address | IPv6Address]:
    """Return the IPv4 and IPv6 addresses in a DNS `answer`.

    Raises CheckFailed if the server reports an error, and ValueError and others for garbage.
    """
    _, flags, questions, records, _, _ = _HEADER.unpack_from(answer)
    if code := flags & 0xF:
        raise CheckFailed(f"the server says: {_CODES.get(code, f'error {code}')}")
    at = _HEADER.size
    for _ in range(questions):
        at = _after_name(answer, at) + 4
    parsed: list[IPv4Address | IPv6Address] = []
    for _ in range(records):
        at = _after_name(answer, at)
        kind, _, _, length = _RECORD.unpack_from(answer, at)
        at += _RECORD.size
        if kind in _TYPES.values():
            parsed.append(ip_address(answer[at : at + length]))
        at += length
    return parsed


def _after_name(answer: bytes, at: int) -> int:
    """Return the offset just past the domain name that begins at offset `at` of a DNS `answer`."""
    while length := answer[at]:
        if length >= 0xC0:  # A pointer ends a name.
            return at + 2
        at += length + 1
    return at + 1
