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


class TcpCheck(ModuleProbe):
    """Connects, and closes again without a word."""

    def __init__(self, host: str, port: int) -> None:
        self._host = host
        self._port = port

    async def look(self) -> str:
        """Says that the port accepts connections."""
        _, writer = await connect(self._host, self._port)
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()
        return f"{self._host}:{self._port} accepts connections"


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
        itself = "::1" if ":" in self._host else "127.0.0.1"
        reader, writer = await connect(self._host, self._port, local_addr=None if self._from_afar else (itself, 0))
        try:
            await self.ask(reader, writer)
        except (OSError, EOFError) as error:
            raise CheckFailed(f"{self.title} at {self._host}:{self._port} closes connections") from error
        finally:
            writer.close()
            with suppress(OSError):
                await writer.wait_closed()
        return f"{self.title} at {self._host}:{self._port} takes clients"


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
