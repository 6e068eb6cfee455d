# SPDX-License-Identifier: Apache-2.0
"""Does a process accept connections at an address and port?"""

from __future__ import annotations

import asyncio
import re
import socket
import ssl
from contextlib import suppress
from ipaddress import ip_address

from farmd.base.errors import reason
from farmd.base.net import tls
from farmd.base.net.tcp_probe import refusal
from farmd.host.net.listeners import listeners
from farmd.model.network.rules import Protocol
from farmd.modules.checks.probe import CheckFailed, ModuleProbe


class TcpCheck(ModuleProbe):
    """Sends a SYN, and resets the connection before the service sees it.

    So the service logs nothing, and MySQL and MariaDB count no connection error against this server's address.
    """

    def __init__(self, host: str, port: int, timeout_s: float = 2.0) -> None:
        self._host, self._port, self._timeout_s = host, port, timeout_s

    async def poll(self) -> str:
        """Check that the port accepts connections, and return a message. Raises CheckFailed if it does not."""
        try:
            await self._knock()
        except TimeoutError:
            raise
        except OSError as error:
            raise _failure(self._host, self._port, error) from None
        return f"{self._host}:{self._port} accepts connections"

    async def _knock(self) -> None:
        """Try each of the host's addresses until one accepts a connection. Raises the first OSError if none does."""
        errors = []
        for address in await _addresses(self._host):
            if (error := await refusal(address, self._port, self._timeout_s)) is None:
                return
            errors.append(error)
        raise errors[0]


async def _addresses(host: str) -> list[str]:
    with suppress(ValueError):  # An address needs no thread for a look-up.
        return [str(ip_address(host))]
    address_infos = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return [str(address[0]) for *_, address in address_infos]


class TlsCheck(ModuleProbe):
    """Makes a TLS handshake. The kernel accepts connections also for a server that hangs, but cannot do this."""

    def __init__(self, host: str, port: int) -> None:
        self._host = host
        self._port = port

    async def poll(self) -> str:
        """Do a TLS handshake, and return a message. Raises CheckFailed if the server does not speak TLS.

        An alert counts as an answer: the server may want a site's name, or a client's certificate.
        """
        try:
            _, writer = await asyncio.open_connection(self._host, self._port, ssl=tls.unchecked())
            hang_up(writer)
        except OSError as error:
            if not (isinstance(error, ssl.SSLError) and re.search("ALERT|^TLSV1_", error.reason or "")):
                raise _failure(self._host, self._port, error) from None
        return f"{self._host}:{self._port} speaks TLS"


class DatabaseProbe(ModuleProbe):
    """Connects to a database of this server, from the loopback address, which a database does not lock out."""

    title = ""
    """The database's name in messages."""

    def __init__(self, host: str, port: int, *, from_afar: bool = False) -> None:
        """Set up a check of the database at `host` and `port`.

        `from_afar` says that it runs on another server, which the loopback address does not reach.
        """
        self._host = host
        self._port = port
        self._from_afar = from_afar

    async def ask(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Test over this connection that the database takes clients. Raises CheckFailed, OSError or EOFError if not."""
        raise NotImplementedError

    async def poll(self) -> str:
        """Connect to the database, test that it takes clients, and return a message. Raises CheckFailed otherwise."""
        source = None if self._from_afar else _loopback(self._host)
        reader, writer = await connect(self._host, self._port, local_addr=source)
        try:
            await self.ask(reader, writer)
        except (OSError, EOFError) as error:
            raise CheckFailed(f"{self.title} at {self._host}:{self._port} closes connections") from error
        finally:
            hang_up(writer)
        return f"{self.title} at {self._host}:{self._port} takes clients"


def _loopback(host: str) -> tuple[str, int]:
    """Return the loopback address of the IP version of `host`, with port 0, as a socket's source."""
    return "::1" if ":" in host else "127.0.0.1", 0


async def connect(host: str, port: int, **options: object) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Open a TCP connection to `host` and `port`, and return its reader and writer.

    `options` go to `asyncio.open_connection`. Raises CheckFailed with the reason in words.
    """
    try:
        return await asyncio.open_connection(host, port, **options)  # type: ignore[arg-type]
    except OSError as error:
        raise _failure(host, port, error) from None


def hang_up(writer: asyncio.StreamWriter) -> None:
    """Close the connection of `writer` at once. TLS sends its close_notify, but does not wait for the peer's.

    A server that hangs sends none.
    """
    if not writer.is_closing():  # After a second `close`, CPython 3.11 cannot abort.
        writer.close()
    writer.transport.abort()


def _failure(host: str, port: int, error: OSError) -> CheckFailed:
    if isinstance(error, ConnectionRefusedError):
        is_local = any(listener.port == port and listener.address.is_loopback for listener in listeners(Protocol.TCP))
        hint = "; a program on this node listens on that port, but only on a loopback address" if is_local else ""
        return CheckFailed(f"nothing listens on {host}:{port}{hint}")
    if isinstance(error, ssl.SSLError):
        return CheckFailed(f"{host}:{port} speaks no TLS: {error.reason}")
    return CheckFailed(f"{host}:{port} cannot be reached: {reason(error)}")
