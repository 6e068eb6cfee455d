# SPDX-License-Identifier: Apache-2.0
"""Does a process accept connections at an address and port?"""

from __future__ import annotations

import asyncio
import ssl
from contextlib import suppress

from farmd.base.errors import reason
from farmd.checks.probe import CheckFailed, ModuleProbe
from farmd.host.net.listeners import listeners
from farmd.model.rules import Protocol

_BRIEF_S = 0.1
"""How long a look waits for something that it can do without."""
_LISTENING_LOOKS = 20
"""A server that has not greeted in so many looks is no MySQL."""
_MYSQL_GREETINGS = (b"\0\0\x0a", b"\0\0\xff")
"""The third to fifth byte: a short packet with number 0, of protocol 10 or with an error."""


class TcpCheck(ModuleProbe):
    """Connects, and closes again without a word.

    MySQL and MariaDB lock out an address that does so 100 times, and this server connects to a VIP from that VIP. So
    the first looks listen for their greeting, and then the check comes from the loopback address, which they spare.
    """

    def __init__(self, host: str, port: int, timeout_s: float = 2.0) -> None:
        self._brief_s = min(_BRIEF_S, timeout_s / 4)
        self._host = host
        self._port = port
        self._is_mysql, self._looks_to_listen = False, _LISTENING_LOOKS

    async def look(self) -> str:
        """Says that the port accepts connections."""
        reader, writer = await self._connect()
        try:
            if self._looks_to_listen:
                await self._listen(reader, writer)
        finally:
            writer.close()
        with suppress(OSError):
            await writer.wait_closed()
        return f"{self._host}:{self._port} accepts connections"

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if self._is_mysql:
            with suppress(OSError):  # Loopback reaches no other server, and no container behind NAT.
                async with asyncio.timeout(self._brief_s):
                    return await asyncio.open_connection(self._host, self._port, local_addr=_loopback(self._host))
        return await connect(self._host, self._port)

    async def _listen(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._looks_to_listen -= 1
        with suppress(OSError):  # TimeoutError is an OSError.
            writer.write_eof()  # A server that waits for a request closes at once.
            async with asyncio.timeout(self._brief_s):
                if greeting := await reader.read(5):  # A proxy closes without one while its database is down.
                    self._is_mysql, self._looks_to_listen = greeting[2:] in _MYSQL_GREETINGS, 0


class DatabaseProbe(ModuleProbe):
    """Connects to a database of this server, from the loopback address, which a database does not lock out."""

    title = ""
    """The database's name in messages."""

    def __init__(self, host: str, port: int, *, from_afar: bool = False) -> None:
        """`from_afar`: the database runs on another server, which the loopback address does not reach."""
        self._host = host
        self._port = port
        self._from_afar = from_afar

    async def ask(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Returns if the database takes clients. Raises CheckFailed, OSError, EOFError."""
        raise NotImplementedError

    async def look(self) -> str:
        """Says that the database takes clients."""
        source = None if self._from_afar else _loopback(self._host)
        reader, writer = await connect(self._host, self._port, local_addr=source)
        try:
            await self.ask(reader, writer)
        except (OSError, EOFError) as error:
            raise CheckFailed(f"{self.title} at {self._host}:{self._port} closes connections") from error
        finally:
            writer.close()
            with suppress(OSError):
                await writer.wait_closed()
        return f"{self.title} at {self._host}:{self._port} takes clients"


def _loopback(host: str) -> tuple[str, int]:
    return "::1" if ":" in host else "127.0.0.1", 0


async def connect(host: str, port: int, **options: object) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """A connection, or CheckFailed with the reason in words."""
    try:
        return await asyncio.open_connection(host, port, **options)  # type: ignore[arg-type]
    except ConnectionRefusedError:
        is_local = any(one.port == port and one.address.is_loopback for one in listeners(Protocol.TCP))
        hint = "; a program on this server listens on that port, but only on a loopback address" if is_local else ""
        raise CheckFailed(f"nothing listens on {host}:{port}{hint}") from None
    except ssl.SSLError as error:
        raise CheckFailed(f"{host}:{port} speaks no TLS: {error.reason}") from None
    except OSError as error:
        raise CheckFailed(f"{host}:{port} cannot be reached: {reason(error)}") from None
