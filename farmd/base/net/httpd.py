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
    """What unauthenticated clients may take where anybody can connect."""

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
        """Without `limits` clients are trusted."""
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
        """Begin to answer. The caller still has to close the listening socket."""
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
        await asyncio.get_running_loop().connect_accepted_socket(
            lambda: _Connection(self._config, self._state, self._limits),
            caller,
            ssl=self._tls,
            ssl_handshake_timeout=_HANDSHAKE_S if self._tls else None,
        )


def _is_no_cut(record: logging.LogRecord) -> bool:
    """uvicorn logs a request that `stop` or its client cuts as if the application had failed."""
    return not (record.exc_info and isinstance(record.exc_info[1], asyncio.CancelledError | ClientDisconnect))


class _LimitedParser(h11.Connection):
    """Refuses requests that are cheap to send and dear to parse: long ones, and those in many small chunks."""

    def __init__(self, head_bytes: int) -> None:
        super().__init__(h11.SERVER)
        self._head_bytes = head_bytes

    def next_event(self) -> h11.Event | type[h11.NEED_DATA] | type[h11.PAUSED]:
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
        """Whether a request has come and its answer is not complete."""
        return self.cycle is not None and not self.cycle.response_complete

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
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
        others = (each for each in self.connections if isinstance(each, _Connection) and each is not self)
        return [each for each in others if not each.transport.is_closing()]

    @staticmethod
    def _close_one_of(others: list[_Connection]) -> None:
        """See `ClientLimits.connections`."""
        crowd = Counter(each.caller for each in others)

        def worth(each: _Connection) -> tuple[bool, int, float]:
            is_spared = each.is_answering and not each.cycle.more_body and crowd[each.caller] <= len(others) // 4
            return is_spared, -crowd[each.caller], each.began_s

        min(others, key=worth).transport.abort()

    def handle_events(self) -> None:
        before = self.cycle
        super().handle_events()
        if self._limits is None or self.cycle is before:
            return
        self.cycle.keep_alive &= self._limits.waits_for_answers
        self.has_large_body = int(dict(self.headers).get(b"content-length", 0)) > _SMALL_BODY_BYTES
        if self.has_large_body:
            large = [each for each in self._others() if each.has_large_body and each.is_answering]
            if len(large) >= _MOST_LARGE_BODIES:
                self._close_one_of(large)

    def _check_progress(self) -> None:
        assert self._limits is not None
        has_asked, self._seen = self.cycle is not self._seen, self.cycle
        if self._limits.waits_for_answers and (self.is_answering or has_asked):
            self._end = self.loop.call_later(self._limits.patience_s, self._check_progress)
        else:
            self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._end is not None:
            self._end.cancel()
        super().connection_lost(exc)


def listening_at(address: IPv4Address | IPv6Address, port: int, what: str) -> socket.socket:
    """A listening TCP socket for `what`. Raises KernelError: the address is taken, or not this host's."""
    made = socket.socket(socket.AF_INET6 if address.version == 6 else socket.AF_INET, socket.SOCK_STREAM)
    try:
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        made.bind((str(address), port))
        made.listen(BACKLOG)
        made.setblocking(False)
    except OSError as error:
        made.close()
        cause = f"it cannot be listened on ({reason(error)})"
        step = "Choose another address or port in farm.toml, or end what listens there"
        raise KernelError(f"{what} on {address} port {port}", cause, step) from error
    return made


def passed_on() -> dict[str, int]:
    """The sockets that `pass_on` has left, by name."""
    passed: dict[str, int] = json.loads(os.environ.get(_PASSED_ON, "{}"))
    return passed


def pass_on(name: str, listener: socket.socket) -> None:
    """Leave a listening socket to the program that this process becomes: clients wait there until it answers them."""
    number = os.dup(listener.fileno())
    os.set_inheritable(number, True)
    os.environ[_PASSED_ON] = json.dumps(passed_on() | {name: number})


def inherited(name: str) -> socket.socket | None:
    """The socket that this process left under `name` before it became this program. It is given once."""
    passed = passed_on()
    number = passed.pop(name, None)
    if number is None:
        return None
    os.environ[_PASSED_ON] = json.dumps(passed)
    os.set_inheritable(number, False)
    left = socket.socket(fileno=number)
    left.setblocking(False)
    return left


async def read_bytes(request: Request, most_bytes: int) -> bytes | None:
    """Return a request's body, or None as soon as it is longer than `most_bytes`."""
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > most_bytes:
            return None
    return bytes(body)


async def read_object(request: Request, most_bytes: int) -> dict[str, Any]:
    """The JSON object in a request's body; an empty body counts as `{}`. Raises BadRequest."""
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
