# SPDX-License-Identifier: Apache-2.0
"""How sync agents call each other: JSON messages over mutual TLS, for threads that block.

Each message has its length before it, so that raw bytes can follow one.
"""

from __future__ import annotations

import json
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cache

from farmd.base.errors import FarmError, reason
from farmd.base.findings.catalogue.sync import SYNC_UNREACHABLE
from farmd.base.net.codec import from_json
from farmd.base.net.declared import DeclaredCall, Reply
from farmd.base.net.rpc_format import Message, answer_line, answer_or_error
from farmd.cluster.node_tls.framing import HEADER_BYTES, Framing
from farmd.cluster.node_tls.keys import WITNESS, Keys
from farmd.cluster.node_tls.tls import secured

_FRAMING = Framing("big", 1 << 29)
_RECORD_BYTES = 16 << 10
"""TLS gives no more at once."""
_CONNECT_S = 1.0
_STALLED_S = 120
_DEAD_S = 5
"""A peer whose kernel acknowledges nothing for so long has lost its power, or its network."""


@dataclass(frozen=True, slots=True)
class PeerStep:
    """Progress that comes before an answer."""

    step: str
    values: Message


class AgentKeys(Keys):
    """Keys that are read once: a publication makes several calls, and other keys come with another agent."""

    @cache  # noqa: B019 - a process has one
    def client(self) -> ssl.SSLContext:
        """Return the cached TLS context for outgoing connections. See `Keys.client`."""
        return super().client()

    @cache  # noqa: B019
    def server(self) -> ssl.SSLContext:
        """Return the cached TLS context for incoming connections, without session tickets.

        Nobody uses the tickets, and they double the cost of a call.
        """
        context = super().server()
        context.num_tickets = 0
        return context


class SyncChannel:
    """A connection to another agent. If it breaks, calls raise `SYNC_UNREACHABLE`."""

    def __init__(self, tls: socket.socket, tcp: socket.socket, peer: str, port: int) -> None:
        self._tls = tls
        self._tcp = tcp
        self.peer = peer
        self._port = port

    def allow_stalls(self) -> None:
        """Raise the connection's TCP timeout, so that a peer may stop reading while its disk is busy."""
        self._tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _STALLED_S * 1000)

    def cut(self) -> None:
        """Break the connection. Any thread may call this."""
        with suppress(OSError):
            self._tcp.shutdown(socket.SHUT_RDWR)

    def send(self, message: Message | FarmError) -> None:
        """Send one framed `message` to the peer: a request, an answer or an error."""
        self.write(_FRAMING.frame(answer_line(0, message)))

    def write(self, data: bytes) -> None:
        """Send `data` to the peer as raw, unframed bytes."""
        try:
            self._tls.sendall(data)
        except OSError as error:
            raise self._broken(reason(error)) from error

    def receive(self, within_s: float | None = None) -> Message:
        """Receive the peer's next message within `within_s`. If the message is an error, raise it."""
        try:
            self._tls.settimeout(within_s)
            length = _FRAMING.length(self.read(HEADER_BYTES))
            message = answer_or_error(json.loads(self.read(length)))
            self._tls.settimeout(None)
        except (OSError, ValueError) as error:
            raise self._broken(reason(error)) from error
        if isinstance(message, FarmError):
            raise message
        return message

    def ask(
        self,
        call: DeclaredCall[Reply],
        *,
        within_s: float | None = None,
        on_step: Callable[[PeerStep], None] | None = None,
    ) -> Reply:
        """Send `call` to the peer, and return its reply. `on_step` gets the progress that comes before the reply.

        `within_s` limits the wait for each message (None: no limit). Raises the peer's error, or `SYNC_UNREACHABLE`.
        """
        self.send(call.encode())
        while "step" in (message := self.receive(within_s)):
            if on_step is not None:
                on_step(from_json(PeerStep, message))
        return call.read_reply(message)

    def read(self, count: int) -> bytes:
        """Receive exactly `count` raw bytes from the peer."""
        pieces = []
        try:
            while count > 0:
                if not (more := self._tls.recv(min(count, _RECORD_BYTES))):
                    raise ConnectionResetError("the connection has ended")
                pieces.append(more)
                count -= len(more)
        except OSError as error:
            raise self._broken(reason(error)) from error
        return b"".join(pieces)

    def _broken(self, cause: str) -> FarmError:
        """Return the error that the peer is unreachable because of `cause`."""
        return SYNC_UNREACHABLE.error(peer=self.peer, port=self._port, cause=cause)


@contextmanager
def dialled(peer: str, address: str, port: int, own_address: str, keys: Keys, slack: int) -> Iterator[SyncChannel]:
    """Connect from `own_address` to the sync agent of `peer` at `address` by mutual TLS, and yield the channel.

    `slack` multiplies the timeouts. Raises FarmError if the peer cannot be reached.
    """
    with ExitStack() as stack:
        try:
            raw = stack.enter_context(socket.create_connection((address, port), _CONNECT_S * slack, (own_address, 0)))
            tcp = stack.enter_context(raw.dup())
            tls = stack.enter_context(secured(_tuned(raw, slack), keys, WITNESS, server=False))
        except (OSError, FarmError) as error:
            cause = error.cause if isinstance(error, FarmError) else reason(error)
            raise SYNC_UNREACHABLE.error(peer=peer, port=port, cause=cause) from error
        yield SyncChannel(tls, tcp, peer, port)


@contextmanager
def accepted(raw: socket.socket, peer: str, port: int, keys: Keys, slack: int) -> Iterator[SyncChannel]:
    """Secure the incoming connection `raw` of `peer` by mutual TLS, and yield the channel. `raw` is closed afterwards.

    `port` is only named in errors, and `slack` multiplies the timeout for a dead peer. Raises PeerError and OSError.
    """
    with raw, raw.dup() as tcp, secured(_tuned(raw, slack), keys, WITNESS, server=True) as tls:
        yield SyncChannel(tls, tcp, peer, port)


def _tuned(raw: socket.socket, slack: int) -> socket.socket:
    """Turn on TCP keep-alives, no-delay and a timeout for a dead peer on the socket `raw`, and return it.

    The timeout is `_DEAD_S` times `slack`.
    """
    raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    options = {socket.TCP_NODELAY: 1, socket.TCP_KEEPIDLE: 1, socket.TCP_KEEPINTVL: 1}
    for option, value in (options | {socket.TCP_USER_TIMEOUT: _DEAD_S * slack * 1000}).items():
        raw.setsockopt(socket.IPPROTO_TCP, option, value)
    return raw
