# SPDX-License-Identifier: Apache-2.0
"""The connections to a mirror's other node. All use one TCP port, and a greeting says what each connection is for.

The caller sends the greeting first, 40 bytes in clear: magic, kind, node, mirror, token. If the nodes have keys, mutual
TLS 1.3 follows. All kinds but CONTROL need a *token*: a random number that the caller has also sent over the control
connection. This module does not check the token, but passes it to `MirrorPeer.on_socket`.

A control connection begins with a segment of full size in each direction. If it stalls there, the network may lose
large frames, and the next one has small segments. All other connections follow it. So the standby catches up, and can
take over from a primary whose clients hang.

For CONTROL, a module's mirror sends a digest of the caller's address in its place. A standby that was replaced while it
was off still has the number and the keys of its successor, and must not take that one's connection.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import logging
import math
import socket
import ssl
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from enum import IntEnum
from ipaddress import ip_address
from pathlib import Path

from farmd.base.errors import PeerError, reason
from farmd.base.findings.catalogue.agent import PEER_BARRED, PEER_NOT_REACHED
from farmd.base.findings.catalogue.mirror_settings import MIRROR_PORT_HELD
from farmd.base.net import port_owner
from farmd.base.net.accepting import Acceptor
from farmd.base.net.rpc_format import Message
from farmd.base.net.segments import SMALL_SEGMENT_BYTES, use_small_segments
from farmd.base.tasks import Tasks
from farmd.cluster.node_tls.keys import Keys, check_name, node_name
from farmd.config.mirror.reader import MODULE_KEYS, MirrorConfig, parse_host_port
from farmd.mirror.connection.control import MAX_BYTES, MESSAGE_NAME, Control
from farmd.mirror.protocol import events as on
from farmd.mirror.protocol.messages import Hello, MirrorMessage, decode

_GREETING = struct.Struct("<8sBB6x16sQ")
_MAGIC = b"FARMMIR1"
GREETING_S = 5.0
"""Connecting, the greeting and the TLS handshake may each take this many seconds."""
_LONGEST_IDLE_S = 32767
"""Linux refuses a longer time between two TCP keepalive probes (`_keep_alive`)."""
_BROKE_OFF = "the caller closed the connection. If that node runs, `farmctl status --verbose` there says why"
_CLOSED_BY_PEER = errno.EPIPE
"""The data path gives this code if the peer has ended the stream without an error."""
_LAST_MESSAGES_S = 2.0
_STALLED_S = 0.9
"""A control connection that ends sooner was refused or closed. No timeout is so short."""
_log = logging.getLogger(__name__)


class ConnectionKind(IntEnum):
    """What a connection is for."""

    CONTROL = 1
    """Messages."""
    STREAM = 2
    """Changes, as applications make them. The data path in C, not Python, does the TLS of this connection."""
    CHECKSUM_PASS = 3
    """A pass of the checksum engine."""
    LOG_RESYNC = 4
    """A resync from the activity log."""

    @property
    def wire_name(self) -> str:
        """The value of "kind" in the message `announce`, after which the peer expects a connection."""
        return self.name.lower()


class MirrorPeer:
    """Connects to the other node, accepts its connections, and exchanges messages with it.

    There is one control connection at a time. This node numbers these connections; a number is a *session*.
    Messages of an earlier session are ignored.
    """

    def __init__(self, config: MirrorConfig, keys: Keys | None, post: Callable[[on.MirrorInput], None]) -> None:
        """Set up the link without connecting. `post` passes PeerConnected, PeerSaid and PeerLost to
        the state machine.
        """
        self.config, self._keys, self._post = config, keys, post
        self._mirror = bytes.fromhex(config.mirror)
        self._listener: socket.socket | None = None
        self._tasks = Tasks()
        self._has_small_segments = False
        self.on_socket: Callable[[ConnectionKind, int, socket.socket], None] = lambda _, __, sock: sock.close()
        """Takes the connections that are not for control, with their tokens."""
        self.handlers: dict[str, Callable[[Message], None]] = {}
        """The handlers for messages from the peer's agent, by message name. A message without a handler is ignored."""
        self.control: Control | None = None
        """The present control connection; None while the peer is lost."""
        self.session = 0
        """Number of the last control connection."""
        self.hello: Hello | None = None
        """The peer's last Hello (its role and generation) over the present connection."""
        self.failure = ""
        """For people: why the connection broke, or why the last attempt of either node to connect failed."""
        self.barred = ""
        """Why this node neither opens nor accepts connections now; "" if nothing prevents them."""

    # ---- messages ----

    def send_message(self, message: Message) -> None:
        """Send `message` over the control connection. Do nothing if the peer is not connected."""
        if self.control is not None:
            self.control.send_message(message)

    def send_core_message(self, message: MirrorMessage) -> None:
        """Send a message of the role protocol (`MirrorCore`) to the peer, if it is connected."""
        self.send_message({"core": message.encode()})

    def drop(self, why: str) -> None:
        """Close the control connection, if there is one, and report the peer as lost for the reason `why`."""
        control, self.control, self.hello = self.control, None, None
        if control is not None:
            _log.info("the peer is lost: %s", why)
            control.close(why)
            self.failure = why
            self._post(on.PeerLost(self.session))

    def on_stream_end(self, code: int, why: str) -> None:
        """Drop the peer for the reason `why`, because the replication stream has ended with the errno `code`.

        If `code` is EPIPE, the peer has closed the stream, and the drop is delayed to let its last messages in.

        Without that delay: 1. the farm moves the VIP's clients to the peer, which sends `takes-over` and disconnects;
        2. this node sees the stream's end first, and misses the message; 3. this node claims the register to stay
        primary, although the clients now go to the peer.
        The delay lasts until the control connection closes, `_LAST_MESSAGES_S` at most.
        """
        control = self.control
        if code == _CLOSED_BY_PEER:
            loop = asyncio.get_running_loop()
            loop.call_later(_LAST_MESSAGES_S, lambda: self.drop(why) if self.control is control else None)
        else:
            self.drop(why)

    async def _run_session(self, control: Control) -> None:
        """Replace the current control connection with `control`, and handle its messages until it ends."""
        if self.barred:  # `barred` may have been set since the greeting
            control.close(self.barred)
            return
        self.drop("the peer reconnected")
        self.control = control
        self.session += 1
        self._post(on.PeerConnected(self.session))
        why = await control.listen(lambda message: self._dispatch_message(control, message))
        if self.control is control:
            refused = ". If that goes on, `create` may have got a wrong --id: see `farmctl status --verbose` on node 1"
            self.drop(why + refused if self.hello is None and self.config.node == 2 else why)

    def _dispatch_message(self, control: Control, message: Message) -> None:
        """Pass `message` from the peer to the state machine, or to its handler in `handlers` if it has one.

        The message is ignored if `control`, the connection that it came by, is no longer the current one.
        """
        if control is not self.control:
            return  # a late message of an old connection
        if "core" in message:
            self.failure = ""
            core_message = decode(message["core"])
            if isinstance(core_message, Hello):
                self.hello = core_message
            self._post(on.PeerSaid(self.session, core_message))
        elif (handle := self.handlers.get(message[MESSAGE_NAME])) is not None:
            handle(message)

    # ---- connections to the peer ----

    def connect(self) -> None:
        """Start connecting to the peer if this is node 2, and reconnect after each loss. Node 1 only listens."""
        if self.config.node == 2:
            self._tasks.start(self._reconnect_forever())

    async def _reconnect_forever(self) -> None:
        """Open the control connection to the peer in an endless loop, and keep the last error in `failure`."""
        while True:
            began = time.monotonic()
            connected_s = math.inf
            try:
                sock = await self.call(ConnectionKind.CONTROL, self._own_token())
                connected_s = time.monotonic()
                await self._run_session(await self._open_control(sock, server=False))
            except PeerError as error:
                self.failure = str(error)
            except ssl.SSLError as error:
                step = "Make sure that both nodes have keys from the same run of `farmctl mirror keygen`"
                self.failure = f"peer {self.config.peer}: this node does not trust it ({error}). {step}"
            except OSError as error:
                cause = f"it does not accept this node's connection ({reason(error, 'it does not say why')})"
                self.failure = f"peer {self.config.peer}: {cause}. See `farmctl status --verbose` there"
            has_stalled = _STALLED_S < time.monotonic() - connected_s < GREETING_S + 2 * self.config.peer_timeout_s
            self._has_small_segments = has_stalled and not self._has_small_segments
            if time.monotonic() - began < 1:
                await asyncio.sleep(0.3)

    def _own_token(self) -> int:
        # The nodes of a standalone mirror may know each other by other addresses than those they listen at.
        return _digest_of(self.config.listen) if MODULE_KEYS in Path(self.config.keys or "/").parts else 0

    async def call(self, kind: ConnectionKind, token: int) -> socket.socket:
        """Open a connection of `kind` to the peer, send the greeting, and return the non-blocking socket.

        `token` is the number announced for it over the control connection, which has its own kind of token. Raises
        PeerError, also while connections are `barred`.
        """
        if self.barred:
            raise PEER_BARRED.error(address=self.config.peer, cause=self.barred)
        loop, (host, port) = asyncio.get_running_loop(), parse_host_port(self.config.peer)
        sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        sock.setblocking(False)
        try:
            async with asyncio.timeout(GREETING_S):
                if self._has_small_segments:
                    use_small_segments(sock)
                await loop.sock_connect(sock, (host, port))
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                _keep_alive(sock, self.config.peer_timeout_s)
                await loop.sock_sendall(sock, _GREETING.pack(_MAGIC, kind, self.config.node, self._mirror, token))
        except (OSError, TimeoutError) as error:
            sock.close()
            raise PEER_NOT_REACHED.error(address=self.config.peer, cause=reason(error, "timed out")) from error
        return sock

    # ---- connections from the peer ----

    def listen(self) -> None:
        """Begin to accept connections. Raises Refused if another process holds the port, else OSError."""
        try:
            self._listen_at(self.config.listen)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            (host, port), holder = parse_host_port(self.config.listen), None
            with suppress(ValueError):  # The host may be a name.
                holder = port_owner.find(ip_address(host), port, "tcp")
            who = f"{holder.command} (pid {holder.pid})" if holder else f"another process (see `ss -tanp src :{port}`)"
            raise MIRROR_PORT_HELD.error(address=self.config.listen, holder=who) from error

    def _listen_at(self, place: str) -> None:
        host, port = parse_host_port(place)
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._listener = socket.create_server((host, port), family=family, backlog=16)
        self._listener.setblocking(False)
        self._acceptor = Acceptor(self._listener, self._handle_incoming)
        self._acceptor.begin()

    async def move(self, place: str) -> None:
        """Move the listener to `place` (HOST:PORT). Raises OSError; the node then keeps its old address."""
        old, acceptor = self._listener, self._acceptor
        self._listen_at(place)
        self.config = replace(self.config, listen=place)
        if old is not None:
            await acceptor.end(0)
            old.close()

    async def close(self) -> None:
        """Stop listening for the peer and connecting to it."""
        self._tasks.cancel()
        if self._listener is not None:
            await self._acceptor.end(0)
            self._listener.close()

    async def _handle_incoming(self, sock: socket.socket) -> None:
        """Read and check the greeting on the accepted `sock`. Serve a control connection; pass any other to
        `on_socket`.

        A caller that is not this mirror's peer, or comes while connections are `barred`, is disconnected. While no peer
        is connected, the reason may be stored in `failure`.
        """
        caller, data = "", b""
        try:
            caller = sock.getpeername()[0]
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            async with asyncio.timeout(GREETING_S):
                while len(data) < _GREETING.size:
                    more = await asyncio.get_running_loop().sock_recv(sock, _GREETING.size - len(data))
                    if not more:
                        raise ConnectionResetError("it said nothing")
                    data += more
            magic, kind, node, mirror, token = _GREETING.unpack(data)
            if magic != _MAGIC or mirror != self._mirror or node != self.config.other:
                why = "it was created with another --id, or with the same --node as this node"
                step = (
                    "On the node that was set up last, stop and remove the mirror, and create it again. Both nodes "
                    "need the same --id and a different --number. The id is data.mirror.mirror in "
                    f"`farmctl status {self.config.name} --json` on the other node"
                )
                raise ConnectionResetError(f"it is not a node of this mirror: {why}. {step}")
            if self.barred:
                raise ConnectionResetError(self.barred)
            if kind == ConnectionKind.CONTROL and token not in (0, _digest_of(self.config.peer)):
                raise ConnectionResetError(f"this mirror's other node is {self.config.peer}")
            if kind == ConnectionKind.CONTROL:
                self._tasks.start(self._run_session(await self._open_control(sock, server=True)))
            else:
                self.on_socket(ConnectionKind(kind), token, sock)
        except (OSError, TimeoutError, ValueError, PeerError) as error:
            why = "it was silent" if isinstance(error, TimeoutError) else str(error) and reason(error)
            # asyncio reports a caller's orderly close as an error without a text.
            has_left = not why or (isinstance(error, OSError) and error.errno in (errno.ECONNRESET, errno.EPIPE))
            # Any program can connect. Only a caller that has sent `_MAGIC` may change the reason in the status.
            explains = self.control is None and data.startswith(_MAGIC)
            if explains and not has_left:
                self.failure = f"a connection from {caller} was refused: {why}"
            elif explains and not self.failure:  # An earlier reason says more: keep it.
                self.failure = f"a connection from {caller} ended: {_BROKE_OFF}"
            sock.close()

    async def _open_control(self, sock: socket.socket, *, server: bool) -> Control:
        """Wrap `sock` as a control connection. If the nodes have keys, do the TLS handshake and check the peer's name.

        `server` says that this node has accepted the connection, and not opened it. Raises OSError, or PeerError for a
        wrong name.
        """
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(limit=2 * MAX_BYTES)
        protocol = asyncio.StreamReaderProtocol(reader)
        tls = (self._keys.server() if server else self._keys.client()) if self._keys else None
        name = node_name(self.config.other)
        async with asyncio.timeout(GREETING_S):
            if server:
                transport, _ = await loop.connect_accepted_socket(lambda: protocol, sock, ssl=tls)
            else:
                transport, _ = await loop.create_connection(
                    lambda: protocol, sock=sock, ssl=tls, server_hostname=name if tls else None
                )
        if (secured := transport.get_extra_info("ssl_object")) is not None:
            try:
                check_name(secured, name)
            except PeerError:
                transport.abort()  # Else asyncio keeps the transport registered under its descriptor's number.
                raise
        control = Control(reader, asyncio.StreamWriter(transport, protocol, reader, loop), self.config.peer_timeout_s)
        if server:
            self._has_small_segments = 0 < control.segment_bytes <= SMALL_SEGMENT_BYTES
        control.send_message({MESSAGE_NAME: "padding", "text": " " * control.segment_bytes})
        return control


def _digest_of(place: str) -> int:
    return int.from_bytes(hashlib.blake2b(place.encode(), digest_size=8).digest(), "little")


def _keep_alive(sock: socket.socket, every_s: float) -> None:
    """Let the kernel probe `sock` every `every_s` while it is idle, and end it when the probes get no answer.

    A resync waits for the peer's disk without a time limit. It would wait forever if a firewall forgot its connection.
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
        sock.setsockopt(socket.IPPROTO_TCP, option, min(math.ceil(every_s), _LONGEST_IDLE_S))
