# SPDX-License-Identifier: Apache-2.0
"""The lab's web application, with a pool of workers as php-fpm has: `python -m farmd.lab.pool NAME FOLDER PORT`.

Pages and the form need a worker, `BROKEN_PAGE` is always a 500, and `/` is answered at once. Signals cause and end the
faults. The reference site runs a copy of this file behind nginx, so without a TLS port it needs nothing of farmd.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import hashlib
import itertools
import signal
import time
from contextlib import closing, suppress
from dataclasses import dataclass
from enum import Enum
from http import HTTPStatus
from pathlib import Path
from typing import TextIO
from urllib.parse import parse_qsl

PAGE = "/page"
"""Its text is the node's name. `?work_s=SECONDS` makes it cheaper or dearer."""
ARTICLE = "/article"
"""A page in HTML, with `ASSETS` and the form."""
FORM = "/order"
BROKEN_PAGE = "/broken"
WEBSOCKET = "/socket"
EVENTS = "/events"
ASSETS = ("/static/style.css", "/static/tab.js", "/static/logo.svg")
FAVICON = "/favicon.ico"
WORKERS = 4
WORK_S = 0.02
"""So one node can answer 200 pages a second."""
SLOWDOWN = 5
HEARTBEAT_S = 25.0
"""Between the pings of a WebSocket, as in Socket.IO. `?every_s=SECONDS` changes it, also for events."""
EVENT_PAUSE_S = 5.0
CERTIFICATE = "pool.pem"
"""In the application's folder, with its key."""
ACCESS_LOG = "access.log"
RELEASE = "release"
"""The file in the application's folder that names its release. Like code, it is read at the start."""
RECOVERY = (signal.SIGHUP, signal.SIGCONT)
"""The signals that end any fault."""
_BACKLOG = 511
_WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
_HTML = """<!doctype html>
<title>Shop</title>
<link rel="stylesheet" href="{}">
<script defer src="{}"></script>
<img src="{}" alt="">
<h1>{release} on {name}</h1>
<form method="post" action="{form}"><input name="item" value="1"><button>Order</button></form>
"""


class PoolFault(Enum):
    """What can be wrong with the application, and the signal that causes it."""

    SLOW = signal.SIGUSR1
    """A page takes `SLOWDOWN` times as long."""
    FROZEN = signal.SIGSTOP
    """The kernel still accepts connections."""
    ERRORS = signal.SIGUSR2
    """Every page but `/` is a 500, so checks pass."""
    MAINTENANCE = signal.SIGWINCH
    """Every page is a 503, also `/`."""


class Opcode(Enum):
    """The kinds of a WebSocket's frames that the lab uses."""

    TEXT = 1
    CLOSE = 8
    PING = 9
    PONG = 10


def frame(opcode: Opcode, payload: bytes = b"", *, is_masked: bool = False) -> bytes:
    """Return a WebSocket's frame of at most 125 bytes. A client must mask its frames, and zeros will do."""
    if is_masked:
        return bytes([0x80 | opcode.value, 0x80 | len(payload), 0, 0, 0, 0]) + payload
    return bytes([0x80 | opcode.value, len(payload)]) + payload


async def read_frame(reader: asyncio.StreamReader) -> int:
    """Read a WebSocket's next frame, and return its opcode."""
    first, second = await reader.readexactly(2)
    length = second & 0x7F
    if length > 125:
        length = int.from_bytes(await reader.readexactly(2 if length == 126 else 8))
    await reader.readexactly(length + (4 if second & 0x80 else 0))
    return first & 0x0F


async def read_head(reader: asyncio.StreamReader) -> tuple[str, dict[str, str]]:
    """Read the first line of a request or an answer, and its headers with their names in lower case."""
    first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")
    headers = {}
    for line in lines:
        name, _, value = line.partition(":")
        headers[name.lower()] = value.strip()
    return first, headers


@dataclass(frozen=True, slots=True)
class _PoolRequest:
    line: str
    path: str
    query: dict[str, str]
    headers: dict[str, str]

    @property
    def is_last(self) -> bool:
        """Whether the client wants the connection closed after this request."""
        return self.line.endswith("/1.0") or self.headers.get("connection", "").lower() == "close"


class WorkerPool:
    """The application on one node. Each answer names node and release, and has the header that `connections` checks."""

    def __init__(self, name: str, release: str) -> None:
        self._name = name
        self._release = release
        self._log: TextIO | None = None
        self._fault: PoolFault | None = None
        self._workers = asyncio.Semaphore(WORKERS)
        self._serials = itertools.count(1)

    async def run(self, folder: Path, address: str | None, port: int, tls_port: int | None, start_s: float) -> None:
        """Wait `start_s`, then serve HTTP on `port` and HTTPS on `tls_port` until the process is killed.

        `address` None means all addresses. With a `tls_port`, `folder` must have the certificate, and gets the access
        log of that port. Signals switch the faults on and off.
        """
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGHUP, self._set_fault, None)
        for fault in set(PoolFault) - {PoolFault.FROZEN}:
            loop.add_signal_handler(fault.value, self._set_fault, fault)
        await asyncio.sleep(start_s)
        if tls_port is not None:
            from farmd.base.net import tls

            self._log = (folder / ACCESS_LOG).open("a", buffering=1)
            context = tls.for_browsers(folder / CERTIFICATE, folder / CERTIFICATE)
            await asyncio.start_server(self._serve, address, tls_port, backlog=_BACKLOG, ssl=context)
        server = await asyncio.start_server(self._serve, address, port, backlog=_BACKLOG)
        await server.serve_forever()

    def _set_fault(self, fault: PoolFault | None) -> None:
        """Make the application show `fault` from now on; None ends the fault."""
        self._fault = fault

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer the HTTP requests of one connection until it ends, and log those that came over TLS."""
        serial = next(self._serials)
        client = writer.get_extra_info("peername")
        log = self._log if client is not None and writer.get_extra_info("ssl_object") is not None else None
        with closing(writer), suppress(OSError, EOFError, ValueError, asyncio.LimitOverrunError):
            for number in itertools.count(1):
                asked = await _read_request(reader)
                status = await self._work(asked, reader)
                headers = {"Farm-Connection": f"{self._name}/{serial}/{number}"}
                if status is HTTPStatus.OK and asked.path == WEBSOCKET:
                    return await self._hold_websocket(asked, reader, writer)
                if status is HTTPStatus.OK and asked.path == EVENTS:
                    return await self._send_events(asked, reader, writer)
                body = f"{self._name}\n"
                if asked.path == ARTICLE:
                    body = _HTML.format(*ASSETS, release=self._release, name=self._name, form=FORM)
                    headers["Content-Type"] = "text/html"
                headers |= {"Content-Length": str(len(body)), "Connection": "close" if asked.is_last else "keep-alive"}
                writer.write(self._head(status, headers) + body.encode())
                if log is not None:
                    now = time.strftime("%d/%b/%Y:%H:%M:%S %z")
                    log.write(f'{client[0]} - - [{now}] "{asked.line}" {status} {len(body)} "-" "-"\n')
                if asked.is_last:
                    break
        return None

    async def _work(self, asked: _PoolRequest, reader: asyncio.StreamReader) -> HTTPStatus:
        """Simulate the work for the request `asked`, and return its HTTP status under the current fault.

        Pages and the form wait for a worker and occupy it, unless `reader` shows that the client has left.
        """
        if self._fault is PoolFault.MAINTENANCE:
            return HTTPStatus.SERVICE_UNAVAILABLE
        if asked.path in (PAGE, ARTICLE, FORM):
            work_s = float(asked.query.get("work_s", WORK_S))
            async with self._workers:
                if not reader.at_eof() and not reader.exception():  # No work for a client that has left.
                    await asyncio.sleep(work_s * (SLOWDOWN if self._fault is PoolFault.SLOW else 1))
        if asked.path == BROKEN_PAGE or (asked.path != "/" and self._fault is PoolFault.ERRORS):
            return HTTPStatus.INTERNAL_SERVER_ERROR
        return HTTPStatus.OK

    async def _hold_websocket(
        self, asked: _PoolRequest, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        every_s = float(asked.query.get("every_s", HEARTBEAT_S))
        key = asked.headers.get("sec-websocket-key", "") + _WEBSOCKET_GUID
        accept = base64.b64encode(hashlib.sha1(key.encode(), usedforsecurity=False).digest()).decode()
        headers = {"Upgrade": "websocket", "Connection": "upgrade", "Sec-WebSocket-Accept": accept}
        writer.write(self._head(HTTPStatus.SWITCHING_PROTOCOLS, headers) + frame(Opcode.TEXT, self._name.encode()))

        async def ping() -> None:
            while True:
                await asyncio.sleep(every_s)
                writer.write(frame(Opcode.PING))

        heartbeat = asyncio.create_task(ping())
        try:
            while await read_frame(reader) != Opcode.CLOSE.value:
                pass
            writer.write(frame(Opcode.CLOSE))
        finally:
            heartbeat.cancel()

    async def _send_events(
        self, asked: _PoolRequest, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Send the node's name as a server-sent event at intervals, until the client leaves."""
        every_s = float(asked.query.get("every_s", EVENT_PAUSE_S))
        headers = {"Content-Type": "text/event-stream", "X-Accel-Buffering": "no", "Connection": "close"}
        writer.write(self._head(HTTPStatus.OK, headers))
        while not reader.at_eof() and not writer.is_closing():
            writer.write(f"data: {self._name}\n\n".encode())
            await asyncio.sleep(every_s)

    def _head(self, status: HTTPStatus, headers: dict[str, str]) -> bytes:
        headers = headers | {"Farm-Node": self._name, "Farm-Release": self._release, "Cache-Control": "no-store"}
        lines = [f"HTTP/1.1 {status} {status.phrase}", *(f"{name}: {value}" for name, value in headers.items())]
        return ("\r\n".join(lines) + "\r\n\r\n").encode()


async def _read_request(reader: asyncio.StreamReader) -> _PoolRequest:
    """Read and parse one HTTP request, discarding its body. Raises ValueError if it is no HTTP."""
    line, headers = await read_head(reader)
    _, target, _ = line.split()
    path, _, query = target.partition("?")
    await reader.readexactly(int(headers.get("content-length", 0)))
    return _PoolRequest(line, path, dict(parse_qsl(query)), headers)


def new_certificate(address: str) -> str:
    """Return a certificate for `address` and its key, in one PEM text."""
    from farmd.control.joining import certificates  # Slow to import.

    return "".join(certificates.make_server(*certificates.make_authority("lab"), "lab", address))


def main() -> None:
    """Run the application with the command line's name, folder and ports, until the process is killed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name")
    parser.add_argument("folder", type=Path)
    parser.add_argument("port", type=int)
    parser.add_argument("tls_port", type=int, nargs="?")
    parser.add_argument("--address", help="listen only here")
    parser.add_argument("--start-s", type=float, default=0.0, help="how long it takes until it listens")
    given = parser.parse_args()
    release = given.folder / RELEASE
    application = WorkerPool(given.name, release.read_text().strip() if release.exists() else "v1")
    asyncio.run(application.run(given.folder, given.address, given.port, given.tls_port, given.start_s))


if __name__ == "__main__":
    main()
