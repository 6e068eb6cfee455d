# SPDX-License-Identifier: Apache-2.0
"""The one HTTP server. It serves the local API, farm-web, health URLs and metrics."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import socket
import ssl
import struct
from collections import Counter
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address
from typing import Any

import h11
import uvicorn
from starlette.requests import ClientDisconnect, Request
from starlette.types import ASGIApp
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

from farmd.base.errors import BadRequest, KernelError, reason
from farmd.base.net.accepting import BACKLOG, Acceptor

_HANDSHAKE_S = 5.0
_MOST_HEADERS = 100
_BLANKS = b" " * 32
"""h11 takes quadratic time for a run of blanks in a bad header: half a second for 16,000."""
_TO_BLANKS = bytes.maketrans(b"\t\r\n", b"   ")
"""Line ends count as blanks: h11 joins a line that begins with a blank to the line before."""
_SMALL_BODY_BYTES, _MOST_LARGE_BODIES = 32 << 10, 16
"""A body is kept in memory before its sender is checked. One more large body closes the connection of another."""
_BEGIN_S = 0.01
"""When the server stops, connections that it has just accepted get this long to be let in."""
_PASSED_ON = "FARMD_LISTENERS"
"""In the environment: the sockets, by name, that this process has from before it became another program (execve)."""


@dataclass(frozen=True, slots=True)
class ClientLimits:
    """Limits on the resources of unauthenticated clients, for a socket to which anybody can connect."""

    connections: int = 64
    """When one more comes, another is closed: the oldest of the address (or local user) that has the most connections.
    One that waits for an answer is spared, unless its address has over a quarter of all connections. So an
    unauthenticated client that holds connections open keeps nobody out."""
    patience_s: float = 3.0
    """For a whole connection, answer included."""
    head_bytes: int = 2048
    """The longest request line with its headers. Parsing so much costs about as much as answering a short request."""
    waits_for_answers: bool = False
    """An answer may take any time, and a connection may be used again. `patience_s` then limits only how long a client
    may send no request. Without this a connection gets one answer: else an unauthenticated client could ask for
    thousands at once."""


class HttpServer:
    """Serves an ASGI application at a listening socket, from `start` to `stop`."""

    def __init__(
        self,
        app: ASGIApp,
        listener: socket.socket,
        limits: ClientLimits | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        """Prepare to serve `app` on `listener`, with `tls` if given. Without `limits`, clients are trusted."""
        self._listener = listener
        self._tls = tls
        self._limits = limits
        self._state = ServerState()
        self._acceptor: Acceptor | None = None
        # uvicorn's protocol without its server: that one takes over signals and closes connections that it has just
        # accepted.
        self._config = uvicorn.Config(
            app,
            http="h11",
            ws="none",
            lifespan="off",
            interface="asgi3",
            proxy_headers=False,
            log_config=None,
            log_level="error",  # Unauthenticated clients must not be able to fill the log.
        )
        self._config.load()
        logging.getLogger("uvicorn.error").addFilter(_is_no_cut)

    async def start(self) -> None:
        """Start accepting and answering requests. The caller still has to close the listening socket."""
        self._acceptor = Acceptor(self._listener, self._let_in)
        self._acceptor.begin()

    async def stop(self, grace_s: float = 1.0) -> None:
        """Take no new connection, let requests under way end for `grace_s` seconds, then cut them."""
        if self._acceptor is None:
            return
        await self._acceptor.end(_BEGIN_S)
        for connection in list(self._state.connections):
            connection.shutdown()
        if self._state.tasks:
            await asyncio.wait(self._state.tasks, timeout=grace_s)
        for task in self._state.tasks:
            task.cancel()
        for connection in list(self._state.connections):
            with contextlib.suppress(AttributeError):  # of a TLS connection that was closed twice (CPython 3.11)
                connection.transport.abort()
        await asyncio.sleep(0)  # the loop closes their sockets in its next turn

    async def _let_in(self, caller: socket.socket) -> None:
        """Start the HTTP protocol on the accepted socket `caller`, after a TLS handshake if there is TLS."""
        await asyncio.get_running_loop().connect_accepted_socket(
            lambda: _Connection(self._config, self._state, self._limits),
            caller,
            ssl=self._tls,
            ssl_handshake_timeout=_HANDSHAKE_S if self._tls else None,
        )


def _is_no_cut(record: logging.LogRecord) -> bool:
    """Return False for uvicorn's log records about requests that `stop` or a client has cut, to filter them out.

    uvicorn logs those as if the application had failed.
    """
    return not (record.exc_info and isinstance(record.exc_info[1], asyncio.CancelledError | ClientDisconnect))


class _LimitedParser(h11.Connection):
    """Refuses requests that are cheap to send and dear to parse: long ones, and those in many small chunks."""

    def __init__(self, head_bytes: int) -> None:
        super().__init__(h11.SERVER)
        self._head_bytes = head_bytes

    def next_event(self) -> h11.Event | type[h11.NEED_DATA] | type[h11.PAUSED]:
        """Return h11's next event, after refusing a request head that is oversized, full of blanks, or chunked."""
        head = self.trailing_data[0].partition(b"\r\n\r\n")[0] if self.their_state is h11.IDLE else b""
        if len(head) > self._head_bytes or head.count(b"\n") > _MOST_HEADERS:
            raise h11.RemoteProtocolError("too many or too long headers")
        if _BLANKS in head.translate(_TO_BLANKS):
            raise h11.RemoteProtocolError("too many blanks")
        # Before h11 has read the request: after a HEAD it would refuse the body of our answer, with a line in the log.
        if b"\ntransfer-encoding:" in head.lower():
            raise h11.RemoteProtocolError("a body needs Content-Length")
        return super().next_event()


class _Connection(H11Protocol):
    """A client's connection. It ends itself when it exceeds its limits."""

    def __init__(self, config: uvicorn.Config, state: ServerState, limits: ClientLimits | None) -> None:
        super().__init__(config, state, {})
        self._limits = limits
        if limits is not None:
            self.conn = _LimitedParser(limits.head_bytes)
        self._end: asyncio.TimerHandle | None = None
        self._seen: object = None
        self.caller = ""
        """The client's address, or its number as a user of this server."""
        self.began_s = self.loop.time()
        self.has_large_body = False

    @property
    def is_answering(self) -> bool:
        """Whether a request has arrived on this connection and its answer is not complete yet."""
        return self.cycle is not None and not self.cycle.response_complete

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Identify the client, start its time limit, and close another connection if there are too many."""
        super().connection_made(transport)
        peer = transport.get_extra_info("socket")
        if peer is not None and peer.family == socket.AF_UNIX:
            _, uid, _ = struct.unpack("3i", peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            self.app_state = {"uid": uid}  # A request has it as `request.state.uid`.
            self.caller = str(uid)
        elif self.client is not None:
            self.caller = self.client[0]
        if self._limits is None:
            return
        self._end = self.loop.call_later(self._limits.patience_s, self._check_progress)
        most = self._limits.connections
        if len(self.connections) > most and len(others := self._others()) >= most:
            self._close_one_of(others)

    def _others(self) -> list[_Connection]:
        others = (
            connection
            for connection in self.connections
            if isinstance(connection, _Connection) and connection is not self
        )
        return [connection for connection in others if not connection.transport.is_closing()]

    @staticmethod
    def _close_one_of(others: list[_Connection]) -> None:
        """Abort one of `others` to make room: the oldest of the client with the most connections.

        See `ClientLimits.connections`.
        """
        crowd = Counter(other.caller for other in others)

        def worth(connection: _Connection) -> tuple[bool, int, float]:
            """Return the sort key by which the connection with the smallest value is closed first."""
            is_spared = (
                connection.is_answering
                and not connection.cycle.more_body
                and crowd[connection.caller] <= len(others) // 4
            )
            return is_spared, -crowd[connection.caller], connection.began_s

        min(others, key=worth).transport.abort()

    def handle_events(self) -> None:
        """Process received HTTP events, and apply the limits on keep-alive and large bodies to a new request."""
        before = self.cycle
        super().handle_events()
        if self._limits is None or self.cycle is before:
            return
        self.cycle.keep_alive &= self._limits.waits_for_answers
        self.has_large_body = int(dict(self.headers).get(b"content-length", 0)) > _SMALL_BODY_BYTES
        if self.has_large_body:
            large = [other for other in self._others() if other.has_large_body and other.is_answering]
            if len(large) >= _MOST_LARGE_BODIES:
                self._close_one_of(large)

    def _check_progress(self) -> None:
        """Abort the connection when its time limit is up, unless it may wait for answers and is in use."""
        assert self._limits is not None
        has_asked, self._seen = self.cycle is not self._seen, self.cycle
        if self._limits.waits_for_answers and (self.is_answering or has_asked):
            self._end = self.loop.call_later(self._limits.patience_s, self._check_progress)
        else:
            self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the timer for the connection's time limit, and let uvicorn clean up."""
        if self._end is not None:
            self._end.cancel()
        super().connection_lost(exc)


def listening_at(address: IPv4Address | IPv6Address, port: int, what: str) -> socket.socket:
    """Return a non-blocking TCP socket that listens at `address` and `port`. `what` names the service in errors.

    Raises KernelError if the address is taken, or is not this host's.
    """
    listener = socket.socket(socket.AF_INET6 if address.version == 6 else socket.AF_INET, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((str(address), port))
        listener.listen(BACKLOG)
        listener.setblocking(False)
    except OSError as error:
        listener.close()
        cause = f"it cannot be listened on ({reason(error)})"
        step = "Choose another address or port in farm.toml, or end what listens there"
        raise KernelError(f"{what} on {address} port {port}", cause, step) from error
    return listener


def passed_on() -> dict[str, int]:
    """Return the descriptors, by name, of the listening sockets that `pass_on` has kept across an exec."""
    passed: dict[str, int] = json.loads(os.environ.get(_PASSED_ON, "{}"))
    return passed


def pass_on(name: str, listener: socket.socket) -> None:
    """Keep `listener` open under `name` for the program that this process execs. Clients wait there meanwhile."""
    number = os.dup(listener.fileno())
    os.set_inheritable(number, True)
    os.environ[_PASSED_ON] = json.dumps(passed_on() | {name: number})


def inherited(name: str) -> socket.socket | None:
    """Take over the listening socket that `pass_on` kept under `name` across an exec; None if there is none.

    Each socket can be taken only once.
    """
    passed = passed_on()
    number = passed.pop(name, None)
    if number is None:
        return None
    os.environ[_PASSED_ON] = json.dumps(passed)
    os.set_inheritable(number, False)
    listener = socket.socket(fileno=number)
    listener.setblocking(False)
    return listener


async def read_bytes(request: Request, most_bytes: int) -> bytes | None:
    """Return a request's body, or None as soon as it is longer than `most_bytes`."""
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > most_bytes:
            return None
    return bytes(body)


async def read_object(request: Request, most_bytes: int) -> dict[str, Any]:
    """Return the JSON object in the body of `request`; an empty body counts as `{}`.

    Raises BadRequest if the body is longer than `most_bytes`, or is no JSON object.
    """
    if (raw := await read_bytes(request, most_bytes)) is None:
        raise BadRequest("request body", f"it is longer than {most_bytes} bytes", "Send a shorter one")
    try:
        values = json.loads(raw or b"{}")
        json.dumps(values, ensure_ascii=False).encode()  # Half a character, `"\\ud800"`, fits into no file or log.
    except (ValueError, RecursionError) as error:
        raise BadRequest("request body", f"it is not JSON ({error})", "Send a JSON object") from error
    if not isinstance(values, dict):
        raise BadRequest("request body", "it is not a JSON object", "Send an object, such as {}")
    return values
