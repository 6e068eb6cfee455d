# SPDX-License-Identifier: Apache-2.0
"""Visitors of a website on real sockets: they carry out a plan of `visits`, and note what each request got."""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from http import HTTPStatus
from typing import Self

from farmd.base.net import tls
from farmd.lab import netns, visits
from farmd.lab.plan import (
    CRAWLER_ADDRESS,
    CROWD_ADDRESSES,
    POOL_PORT,
    POOL_TLS_PORT,
    PORT_BY_ADDRESS,
    PROXY_ADDRESSES,
    SITE_NAME,
    VIP,
    LabPlan,
)
from farmd.lab.pool import PAGE, Opcode, frame, read_frame, read_head
from farmd.lab.visits import PlannedVisit, RequestKind, SiteRequest
from farmd.model.network.rules import Address

_GOOD_STATUS = {
    RequestKind.REDIRECT: HTTPStatus.MOVED_PERMANENTLY,
    RequestKind.WEBSOCKET: HTTPStatus.SWITCHING_PROTOCOLS,
}
_UPGRADE = "Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: ZmFybWQncyBsYWIgdGFicw==\r\n"
_ORDER = "item=1"
_REOPEN_S = 1.0
_POLL_S = 0.02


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
    """One request, or the opening of a stream. `status` is 0 if no answer came, and `text` then says why."""

    took_s: float
    status: int
    text: str
    """The text of the lab's plain pages is the name of their node."""
    node: str = ""
    release: str = ""
    kind: RequestKind = RequestKind.PAGE
    began_s: float = 0.0
    """By `time.monotonic`."""
    source: Address | None = None

    @property
    def is_served(self) -> bool:
        """Whether the visitor got what it asked for, in time."""
        return self.status == _GOOD_STATUS.get(self.kind, HTTPStatus.OK)


def add_addresses(plan: LabPlan) -> None:
    """Give the lab's first client the addresses of visitors, proxies and the crawler. Safe to repeat."""
    client = plan.client_hosts[0]
    device = client.links[0].device
    commands = [
        f"addr replace {address}/24 dev {device}\n" for address in (*CROWD_ADDRESSES, *PROXY_ADDRESSES, CRAWLER_ADDRESS)
    ]
    netns.ip_batch(client.namespace, "".join(commands))


class _Line:
    """A visitor's connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self.expiry: asyncio.TimerHandle | None = None

    def close(self) -> None:
        """Close the connection without waiting for the server."""
        if not self.writer.is_closing():
            # As browsers do, it sends TLS's close_notify and does not wait for the server's.
            self.writer.close()
            self.writer.transport.abort()


class PlannedCrowd:
    """Carries out a plan in a thread, until the plan or the block ends. `timeout_s` is for one request."""

    def __init__(
        self,
        namespace: str,
        plan: Iterable[PlannedVisit],
        *,
        port: int,
        is_tls: bool,
        timeout_s: float,
        address: Address = VIP,
    ) -> None:
        self._namespace = namespace
        self._plan = plan
        self._address = address
        self._port = port
        self._timeout_s = timeout_s
        self._context = tls.unchecked() if is_tls else None
        if self._context is not None:  # A system may prefer a curve whose handshakes would take both cores.
            self._context.set_ecdh_curve("prime256v1")
        self._views: list[PageView | None] = []
        self._idle: dict[str, list[_Line]] = {}
        self._streams: dict[_Line, str] = {}
        self._closing = threading.Event()
        self._thread = ThreadPoolExecutor(1, "crowd")

    def __enter__(self) -> Self:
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
            time.sleep(_POLL_S)

    def views(self, since_s: float = 0.0) -> list[PageView]:
        """Return the finished requests that began at `since_s` or later, in the order in which they began."""
        return [view for view in self._views[:] if view and view.began_s >= since_s]

    def all_views(self) -> list[PageView]:
        """Wait for the last visitor, and return all requests in the order in which they began."""
        self._run.result()
        return self.views()

    def open_streams(self) -> Counter[str]:
        """Return how many WebSockets and event streams each node holds."""
        return Counter(self._streams.copy().values())

    async def _arrive(self) -> None:
        """Start each visit of the plan at its time, wait for all of them, and close the idle connections."""
        began_s = time.monotonic()
        async with asyncio.TaskGroup() as running:
            for visit in self._plan:
                await self._pause(began_s + visit.at_s - time.monotonic())
                if self._closing.is_set():
                    break
                running.create_task(self._visit(visit))
        for lines in self._idle.values():
            for line in lines:
                line.close()

    async def _pause(self, seconds: float) -> None:
        end_s = time.monotonic() + seconds
        while True:
            await asyncio.sleep(min(end_s - time.monotonic(), 10 * _POLL_S))
            if self._closing.is_set() or time.monotonic() >= end_s:
                return

    async def _visit(self, visit: PlannedVisit) -> None:
        """Make the requests of `visit` in order, keeping its connection alive for reuse where the plan says so."""
        for number, request in enumerate(visit.requests, 1):
            if request.pause_s:
                await self._pause(request.pause_s)
            if self._closing.is_set():
                return
            if request.hold_s:
                await self._hold(visit, request)
                continue
            is_last = number == len(visit.requests)
            keeps = request.kind is not RequestKind.REDIRECT and not (is_last and not visit.keep_s)
            line, _ = await self._view(visit, request, "keep-alive" if keeps else "close")
            if line is not None:
                self._idle.setdefault(visit.visitor, []).append(line)
                if is_last:
                    line.expiry = asyncio.get_running_loop().call_later(visit.keep_s, self._expire, visit.visitor, line)

    def _expire(self, visitor: str, line: _Line) -> None:
        """Close the idle connection `line` of `visitor`, whose keep-alive time is over."""
        line.close()
        self._idle[visitor].remove(line)
        if not self._idle[visitor]:
            del self._idle[visitor]

    def _take_idle(self, visitor: str) -> _Line | None:
        """Take the most recent idle connection of `visitor` that is still open; None if there is none."""
        while visitor in self._idle:
            line = self._idle[visitor].pop()
            if not self._idle[visitor]:
                del self._idle[visitor]
            if line.expiry is not None:
                line.expiry.cancel()
            if not line.reader.at_eof() and not line.writer.is_closing():
                return line
            line.close()
        return None

    async def _hold(self, visit: PlannedVisit, request: SiteRequest) -> None:
        """Keep the WebSocket or event stream of `request` open for its `hold_s`, as the visitor of `visit`.

        As a page's script does, this answers pings, and opens the stream again when it ends.
        """
        end_s = time.monotonic() + request.hold_s
        while time.monotonic() < end_s and not self._closing.is_set():
            line, view = await self._view(
                visit, request, "upgrade" if request.kind is RequestKind.WEBSOCKET else "close"
            )
            if line is not None:
                leaving = asyncio.create_task(self._close_at(end_s, line))
                await self._listen(line, view)
                leaving.cancel()
            await self._pause(min(_REOPEN_S, end_s - time.monotonic()))

    async def _close_at(self, end_s: float, line: _Line) -> None:
        await self._pause(end_s - time.monotonic())
        line.close()

    async def _listen(self, line: _Line, opened: PageView) -> None:
        """Read the WebSocket or event stream on `line` until it ends, answering pings, and then close `line`.

        `opened` is the result of the request that opened the stream. Meanwhile the stream counts in `open_streams` for
        its node.
        """
        self._streams[line] = opened.node
        try:
            with closing(line), suppress(OSError, EOFError):
                while opened.kind is RequestKind.EVENTS and await _read_event_line(line.reader):
                    pass
                while opened.kind is RequestKind.WEBSOCKET:
                    if await read_frame(line.reader) == Opcode.PING.value:
                        line.writer.write(frame(Opcode.PONG, is_masked=True))
        finally:
            del self._streams[line]

    async def _view(self, visit: PlannedVisit, request: SiteRequest, connection: str) -> tuple[_Line | None, PageView]:
        """Make `request` and record its result. Return the connection (None if it is closed) and the result.

        `connection` is the value of the `Connection` header.
        """
        index = len(self._views)
        self._views.append(None)
        began_s = time.monotonic()
        line, is_open = None, False
        try:
            async with asyncio.timeout(self._timeout_s):
                line, status, headers = await self._ask(visit, request, connection)
                is_stream = bool(request.hold_s) and status == _GOOD_STATUS.get(request.kind, HTTPStatus.OK)
                text = "" if is_stream else await _read_body(line.reader, headers)
            is_open = is_stream or (connection == "keep-alive" and headers.get("connection") != "close")
        except (OSError, EOFError) as error:
            status, headers, text = 0, {}, repr(error)
        finally:
            if line is not None and not is_open:
                line.close()
        node, release = headers.get("farm-node", ""), headers.get("farm-release", "")
        view = PageView(time.monotonic() - began_s, status, text, node, release, request.kind, began_s, visit.source)
        self._views[index] = view
        return line if is_open else None, view

    async def _ask(
        self, visit: PlannedVisit, request: SiteRequest, connection: str
    ) -> tuple[_Line, int, dict[str, str]]:
        """Send `request` as the visitor of `visit`, and return the connection and the answer's status and headers.

        `connection` is the value of the `Connection` header. An idle connection is reused where possible. If that ends
        without an answer, a GET is retried, provided that `visit.repeats`. Otherwise OSError or EOFError is raised.
        """
        may_reuse = not request.hold_s and request.kind is not RequestKind.REDIRECT
        while True:
            reused = self._take_idle(visit.visitor) if may_reuse else None
            line = reused or await self._connect(visit.source, request.kind)
            try:
                line.writer.write(_encode(request, connection))
                first, headers = await read_head(line.reader)
            except BaseException as error:
                line.close()
                has_ended = isinstance(error, OSError | EOFError) and not getattr(error, "partial", b"")
                if not (has_ended and reused and visit.repeats and request.kind is not RequestKind.FORM):
                    raise
            else:
                status = first.partition(" ")[2][:3]
                return line, int(status) if status.isdigit() else 0, headers

    async def _connect(self, source: Address, kind: RequestKind) -> _Line:
        """Open a connection from `source` to the site: to port 80 for a redirect, else to the crowd's port."""
        port, context = (PORT_BY_ADDRESS, None) if kind is RequestKind.REDIRECT else (self._port, self._context)
        name = SITE_NAME if context else None
        streams = await asyncio.open_connection(
            str(self._address), port, ssl=context, server_hostname=name, local_addr=(str(source), 0)
        )
        return _Line(*streams)


class Crowd(PlannedCrowd):
    """Visitors that all follow one pattern, and make `rate` requests a second in all, from `sources` in turn.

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
        requests = [SiteRequest(RequestKind.PAGE, pattern.path)]
        requests += [SiteRequest(RequestKind.PAGE, pattern.path, pause_s=pattern.pause_s)] * (pattern.requests - 1)
        endless = visits.passers_by(rate / pattern.requests, requests, keep_s=pattern.idle_s, sources=sources)
        plan = itertools.islice(endless, count and count // pattern.requests)
        super().__init__(
            namespace, plan, port=pattern.port, is_tls=pattern.is_tls, timeout_s=pattern.timeout_s, address=address
        )


class Crawler(PlannedCrowd):
    """One address that asks for `request` on many connections, each again as soon as it has its answer."""

    CONNECTIONS = 400

    def __init__(
        self, namespace: str, request: SiteRequest, *, port: int, is_tls: bool, address: Address = VIP
    ) -> None:
        plan = [
            PlannedVisit(number / self.CONNECTIONS, f"crawler {number}", CRAWLER_ADDRESS, (request,))
            for number in range(self.CONNECTIONS)
        ]
        super().__init__(namespace, plan, port=port, is_tls=is_tls, timeout_s=3.0, address=address)

    async def _visit(self, visit: PlannedVisit) -> None:
        """Repeat `visit` until the crawler ends, pausing for a second after a failure."""
        while not self._closing.is_set():
            await super()._visit(visit)
            if visit.visitor not in self._idle:  # It has got no answer.
                await asyncio.sleep(_REOPEN_S)


def _encode(request: SiteRequest, connection: str) -> bytes:
    headers = f"Host: {SITE_NAME}\r\nConnection: {connection}\r\n"
    if request.kind is RequestKind.FORM:
        headers += f"Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {len(_ORDER)}\r\n"
        return f"POST {request.path} HTTP/1.1\r\n{headers}\r\n{_ORDER}".encode()
    if request.kind is RequestKind.WEBSOCKET:
        headers += _UPGRADE
    return f"GET {request.path} HTTP/1.1\r\n{headers}\r\n".encode()


async def _read_body(reader: asyncio.StreamReader, headers: dict[str, str]) -> str:
    length = headers.get("content-length")
    body = await (reader.read() if length is None else reader.readexactly(int(length)))
    return body.decode(errors="replace").strip()


async def _read_event_line(reader: asyncio.StreamReader) -> bool:
    """Read a line of an event stream, and return whether more may follow. An empty chunk is nginx's end of it."""
    return await reader.readline() not in (b"", b"0\r\n")
