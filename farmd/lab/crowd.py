# SPDX-License-Identifier: Apache-2.0
"""Visitors of a website in an open loop: they come at random times, whether or not earlier ones were answered."""

from __future__ import annotations

import asyncio
import itertools
import random
import re
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from http import HTTPStatus
from ssl import SSLContext

from farmd.base.net import tls
from farmd.lab import netns
from farmd.lab.plan import CROWD_ADDRESSES, POOL_PORT, POOL_TLS_PORT, VIP, LabPlan
from farmd.lab.pool import PAGE
from farmd.model.rules import Address

_STATUS = re.compile(rb"HTTP/1\.\d (\d{3})")
_LENGTH = re.compile(rb"\r\nContent-Length: (\d+)", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class VisitPattern:
    """What each visitor does: it makes `requests` on one connection, `pause_s` apart, and closes after `idle_s`."""

    port: int = POOL_PORT
    is_tls: bool = False
    path: str = PAGE
    requests: int = 1
    pause_s: float = 0.0
    idle_s: float = 0.0
    timeout_s: float = 2.0
    """For one request, with the handshakes that it needs."""


PLAIN = VisitPattern()
TLS_KEEP_ALIVE = VisitPattern(POOL_TLS_PORT, is_tls=True, requests=3, pause_s=0.1, idle_s=2.0)


@dataclass(frozen=True, slots=True)
class PageView:
    """One request. `status` is 0 if no answer came. The text of a lab's page is the name of its node."""

    took_s: float
    status: int
    text: str

    @property
    def is_served(self) -> bool:
        """Whether the visitor got its page in time."""
        return self.status == HTTPStatus.OK


def add_addresses(plan: LabPlan) -> None:
    """Give the lab's first client `CROWD_ADDRESSES`. Safe to repeat."""
    client = plan.client_hosts[0]
    device = client.links[0].device
    netns.ip_batch(client.namespace, "".join(f"addr replace {one}/24 dev {device}\n" for one in CROWD_ADDRESSES))


class Crowd:
    """Visitors that make `rate` requests a second in all, from `sources` in turn, until the block ends.

    With `count` they stop after so many requests. The times of their coming are the same in each run.
    """

    def __init__(
        self,
        namespace: str,
        rate: float,
        pattern: VisitPattern = PLAIN,
        *,
        address: Address = VIP,
        sources: Sequence[Address] = CROWD_ADDRESSES,
        count: int | None = None,
    ) -> None:
        self._namespace = namespace
        self._visitors_per_s = rate / pattern.requests
        self._pattern = pattern
        self._address = address
        self._sources = itertools.islice(itertools.cycle(sources), count and count // pattern.requests)
        self._context = tls.unchecked() if pattern.is_tls else None
        if self._context is not None:  # A system may prefer a curve whose handshakes would take both cores.
            self._context.set_ecdh_curve("prime256v1")
        self._views: list[PageView | None] = []
        self._closing = threading.Event()
        self._thread = ThreadPoolExecutor(1, "crowd")

    def __enter__(self) -> Crowd:
        self._run = self._thread.submit(netns.in_namespace, self._namespace, lambda: asyncio.run(self._arrive()))
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.set()
        self._thread.shutdown()
        self._run.result()

    def next_views(self, count: int) -> list[PageView]:
        """Wait for the next `count` requests to begin and end. There are fewer if the crowd ends first."""
        first = len(self._views)
        while True:
            has_ended = self._run.done()
            views = [view for view in self._views[first : first + count] if view]
            if has_ended or len(views) == count:
                return views
            time.sleep(0.02)

    def all_views(self) -> list[PageView]:
        """Wait for the last visitor, and return all requests in the order in which they began."""
        self._run.result()
        return [view for view in self._views if view]

    async def _arrive(self) -> None:
        draw = random.Random(1)
        due_s = time.monotonic()
        async with asyncio.TaskGroup() as visits:
            for source in self._sources:
                visits.create_task(self._visit(source))
                due_s += draw.expovariate(self._visitors_per_s)
                await asyncio.sleep(due_s - time.monotonic())
                if self._closing.is_set():
                    break

    async def _visit(self, source: Address) -> None:
        pattern = self._pattern
        with closing(_Visitor(source, self._address, pattern, self._context)) as visitor:
            for left in reversed(range(pattern.requests)):
                index = len(self._views)
                self._views.append(None)
                self._views[index] = await visitor.view(is_last=not left and not pattern.idle_s)
                if self._closing.is_set():
                    return
                await asyncio.sleep(pattern.pause_s if left else pattern.idle_s)


class _Visitor:
    """One browser. It keeps its connection after any answer, and opens another after none."""

    def __init__(self, source: Address, address: Address, pattern: VisitPattern, context: SSLContext | None) -> None:
        self._source = source
        self._address = address
        self._pattern = pattern
        self._context = context
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def view(self, *, is_last: bool) -> PageView:
        began_s = time.monotonic()
        with suppress(OSError, EOFError):
            async with asyncio.timeout(self._pattern.timeout_s):
                status, text = await self._ask("close" if is_last else "keep-alive")
            return PageView(time.monotonic() - began_s, status, text)
        self.close()
        return PageView(time.monotonic() - began_s, 0, "")

    def close(self) -> None:
        if self._streams is not None and not self._streams[1].is_closing():
            # As browsers do, it sends TLS's close_notify and does not wait for the server's.
            self._streams[1].close()
            self._streams[1].transport.abort()
        self._streams = None

    async def _ask(self, connection: str) -> tuple[int, str]:
        if self._streams is not None and self._streams[0].at_eof():
            self.close()
        self._streams = self._streams or await asyncio.open_connection(
            str(self._address), self._pattern.port, ssl=self._context, local_addr=(str(self._source), 0)
        )
        reader, writer = self._streams
        writer.write(f"GET {self._pattern.path} HTTP/1.1\r\nHost: farm\r\nConnection: {connection}\r\n\r\n".encode())
        head = await reader.readuntil(b"\r\n\r\n")
        status = _STATUS.match(head)
        length = _LENGTH.search(head)
        body = await (reader.readexactly(int(length[1])) if length else reader.read())
        return int(status[1]) if status else 0, body.decode(errors="replace").strip()
