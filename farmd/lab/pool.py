# SPDX-License-Identifier: Apache-2.0
"""A web application with a pool of workers, as php-fpm has: `python -m farmd.lab.pool NAME FOLDER PORT TLS_PORT`.

`PAGE` needs a worker, `BROKEN_PAGE` is always a 500, and any other path is a health page that is answered at once.
Requests under TLS go to an access log. Signals cause and end the faults.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import signal
import time
from contextlib import closing, suppress
from enum import Enum
from http import HTTPStatus
from pathlib import Path
from typing import TextIO

from farmd.base.net import tls

PAGE = "/page"
BROKEN_PAGE = "/broken"
WORKERS = 4
WORK_S = 0.02
"""So one node can answer 200 pages a second."""
SLOWDOWN = 5
CERTIFICATE = "pool.pem"
"""In the application's folder, with its key."""
ACCESS_LOG = "access.log"
RECOVERY = (signal.SIGHUP, signal.SIGCONT)
"""The signals that end any fault."""
_BACKLOG = 511


class PoolFault(Enum):
    """What can be wrong with the application, and the signal that causes it."""

    SLOW = signal.SIGUSR1
    """A page takes `SLOWDOWN` times as long."""
    FROZEN = signal.SIGSTOP
    """The kernel still accepts connections."""
    ERRORS = signal.SIGUSR2
    """Every page is a 500, but the health page a 200."""


class WorkerPool:
    """The application on one node. Its answers have the header by which `connections` checks them."""

    def __init__(self, name: str, log: TextIO) -> None:
        self._name = name
        self._log = log
        self._fault: PoolFault | None = None
        self._workers = asyncio.Semaphore(WORKERS)
        self._serials = itertools.count(1)

    async def run(self, port: int, tls_port: int, certificate: Path) -> None:
        """Serve until the process is killed."""
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGHUP, self._set_fault, None)
        for fault in (PoolFault.SLOW, PoolFault.ERRORS):
            loop.add_signal_handler(fault.value, self._set_fault, fault)
        context = tls.for_browsers(certificate, certificate)
        async with (
            await asyncio.start_server(self._serve, port=tls_port, backlog=_BACKLOG, ssl=context),
            await asyncio.start_server(self._serve, port=port, backlog=_BACKLOG) as server,
        ):
            await server.serve_forever()

    def _set_fault(self, fault: PoolFault | None) -> None:
        self._fault = fault

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        serial = next(self._serials)
        client = writer.get_extra_info("peername")
        is_logged = client is not None and writer.get_extra_info("ssl_object") is not None
        body = f"{self._name}\n"
        with closing(writer), suppress(OSError, EOFError, asyncio.LimitOverrunError):
            for number in itertools.count(1):
                request, _, headers = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").partition("\r\n")
                status = await self._work(request, reader)
                is_last = request.endswith("/1.0") or "connection: close" in headers.lower()
                writer.write(
                    f"HTTP/1.1 {status} {status.phrase}\r\nContent-Length: {len(body)}\r\n"
                    f"Farm-Connection: {self._name}/{serial}/{number}\r\n"
                    f"Connection: {'close' if is_last else 'keep-alive'}\r\n\r\n{body}".encode()
                )
                if is_logged:
                    now = time.strftime("%d/%b/%Y:%H:%M:%S %z")
                    self._log.write(f'{client[0]} - - [{now}] "{request}" {status} {len(body)} "-" "-"\n')
                if is_last:
                    return

    async def _work(self, request: str, reader: asyncio.StreamReader) -> HTTPStatus:
        is_page = f" {PAGE} " in request
        if is_page:
            async with self._workers:
                if not reader.at_eof() and not reader.exception():  # No work for a client that has left.
                    await asyncio.sleep(WORK_S * (SLOWDOWN if self._fault is PoolFault.SLOW else 1))
        fails = f" {BROKEN_PAGE} " in request or (is_page and self._fault is PoolFault.ERRORS)
        return HTTPStatus.INTERNAL_SERVER_ERROR if fails else HTTPStatus.OK


def new_certificate(address: str) -> str:
    """Return a certificate for `address` and its key, in one PEM text."""
    from farmd.joining import certificates  # Slow to import.

    return "".join(certificates.make_server(*certificates.make_authority("lab"), "lab", address))


def main() -> None:
    """Serve until the lab is removed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name")
    parser.add_argument("folder", type=Path)
    parser.add_argument("port", type=int)
    parser.add_argument("tls_port", type=int)
    given = parser.parse_args()
    with (given.folder / ACCESS_LOG).open("a", buffering=1) as log:
        asyncio.run(WorkerPool(given.name, log).run(given.port, given.tls_port, given.folder / CERTIFICATE))


if __name__ == "__main__":
    main()
