# SPDX-License-Identifier: Apache-2.0
"""The TCP sockets that live behind the VIPs, by the kernel's sock_diag.

A list costs microseconds for each socket. What only counts them, again and again, reads `open_dump` in C.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import StrEnum
from ipaddress import IPv4Address, IPv6Address
from itertools import islice

from farmd.base.errors import FarmError, reason
from farmd.base.findings.catalogue.system import NO_TCP_DIAG, SOCKETS_NOT_LISTED
from farmd.host.net import dumps
from farmd.model.network.rules import ALL_PORTS, Address

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_QUERY = struct.Struct("=BBBxI48x")
"""`struct inet_diag_req_v2`: family, protocol, extensions, states; the socket id stays zero, which matches all."""
_PORTS = struct.Struct("=HH BBHxxH BBHxxH")
"""The attribute INET_DIAG_REQ_BYTECODE with two tests. Each has its kind, how far to jump if it holds, how far if not
(past the end: then the socket is left out), and the port.
"""
_AT_LEAST, _AT_MOST = 2, 3
_BOTH_FAMILIES = 18
"""TCPDIAG_GETSOCK, the older request, which covers IPv4 and IPv6 at once. That saves milliseconds: for each request the
kernel walks its whole table of TCP sockets.
"""
_OLD_QUERY = struct.Struct("=52xI4x")
"""`struct inet_diag_req`: only the states matter."""
_SOCK_DESTROY = 21
_REQUEST_ACK = 5
_ONE = struct.Struct("!HH16s16s4x8s")
"""`struct inet_diag_sockid`: ports, addresses, any interface, the socket's cookie."""
_ANSWER = struct.Struct("!4xHH16s16s4x8s")
"""The start of `struct inet_diag_msg` after family and state: ports and addresses, in network order, and the cookie."""
_MAPPED = bytes(10) + b"\xff\xff"


class SocketState(StrEnum):
    """TCP states of a socket that has a peer."""

    ESTABLISHED = "established"
    SYN_SENT = "syn-sent"
    SYN_RECEIVED = "syn-received"
    FIN_WAIT_1 = "fin-wait-1"
    FIN_WAIT_2 = "fin-wait-2"
    TIME_WAIT = "time-wait"
    """Closed on both sides: the kernel only keeps the tuple for late segments."""
    CLOSE_WAIT = "close-wait"
    LAST_ACK = "last-ack"
    CLOSING = "closing"


_STATES = {
    1: SocketState.ESTABLISHED,
    2: SocketState.SYN_SENT,
    3: SocketState.SYN_RECEIVED,
    4: SocketState.FIN_WAIT_1,
    5: SocketState.FIN_WAIT_2,
    6: SocketState.TIME_WAIT,
    8: SocketState.CLOSE_WAIT,
    9: SocketState.LAST_ACK,
    11: SocketState.CLOSING,
    12: SocketState.SYN_RECEIVED,  # the kernel's own number for a half-open connection without a full socket
}
_ALL_STATES = sum(1 << number for number in _STATES)
_HALF_OPEN_STATES = sum(1 << number for number, state in _STATES.items() if state is SocketState.SYN_RECEIVED)
_OPEN_STATES = sum(1 << number for number, state in _STATES.items() if state is not SocketState.TIME_WAIT)


@dataclass(frozen=True, slots=True)
class Connection:
    """One TCP socket whose local address is a VIP. Ports are in host order."""

    vip: Address
    vport: int
    client: Address
    cport: int
    state: SocketState
    cookie: bytes = field(default=b"", compare=False)
    """The kernel's id of the socket. A later socket with the same ports has another id."""

    @property
    def lingering(self) -> bool:
        """Whether the socket is in TIME_WAIT: the connection is over, but late segments may still come."""
        return self.state is SocketState.TIME_WAIT


def connections(vips: Collection[Address], ports: range = ALL_PORTS) -> list[Connection]:
    """Return each TCP socket of this network namespace that has a peer, and whose own end is in `vips` and `ports`.

    Half-open and TIME_WAIT sockets are in, listening ones are not. A dump is not a snapshot: a connection that opens or
    closes meanwhile may or may not be in. Rarely, one that stays open is skipped because another has closed.
    Raises KernelError.
    """
    reader = ConnectionReader(vips)
    matching = []
    for data, start, _ in dump_both_families(_OLD_QUERY.pack(_ALL_STATES) + _port_filter(ports)):
        if connection := reader.read(data, start):
            matching.append(connection)
    return matching


def half_open(vips: Collection[Address], most: int) -> list[Connection]:
    """Return those of the kernel's first `most` half-open sockets whose own end is in `vips`. Raises KernelError."""
    reader = ConnectionReader(vips)
    messages = islice(dump_both_families(_OLD_QUERY.pack(_HALF_OPEN_STATES)), most)
    return [connection for data, start, _ in messages if (connection := reader.read(data, start))]


class ConnectionReader:
    """Reads the connections at some VIPs from the messages of one dump."""

    def __init__(self, vips: Collection[Address]) -> None:
        # A server that listens on [::] for both families has IPv4 connections on IPv6 sockets, as mapped addresses.
        self._wanted: dict[int, dict[bytes, Address]] = {
            socket.AF_INET: {vip.packed.ljust(16, b"\0"): vip for vip in vips if vip.version == 4},
            socket.AF_INET6: {(_MAPPED + vip.packed)[-16:]: vip for vip in vips},
        }
        self._clients: dict[bytes, Address] = {}

    def read(self, data: bytes, start: int) -> Connection | None:
        """Return the connection of the `struct inet_diag_msg` at `start`; None if it is at another address."""
        vport, cport, local, remote, cookie = _ANSWER.unpack_from(data, start)
        vip = self._wanted[data[start]].get(local)
        state = _STATES.get(data[start + 1])
        if vip is None or state is None:
            return None
        client = self._clients.get(remote)
        if client is None:
            client = self._clients[remote] = _client(vip, remote)
        return Connection(vip, vport, client, cport, state, cookie)


def _client(vip: Address, remote: bytes) -> Address:
    if vip.version == 6:
        return IPv6Address(remote)
    return IPv4Address(remote[12:] if remote.startswith(_MAPPED) else remote[:4])


def end(to_reset: Iterable[Connection]) -> int:
    """Have the kernel reset the connections `to_reset`, and return how many still existed. Raises KernelError.

    The request names the cookie. Without it, if a connection had just ended, the kernel would close the listener.
    """
    ended = 0
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, _NETLINK_SOCK_DIAG) as link:
        for connection in to_reset:
            family = socket.AF_INET if connection.vip.version == 4 else socket.AF_INET6
            ends = (
                connection.vport,
                connection.cport,
                connection.vip.packed,
                connection.client.packed,
                connection.cookie,
            )
            body = _QUERY.pack(family, socket.IPPROTO_TCP, 0, _ALL_STATES)[:8] + _ONE.pack(*ends)
            link.send(dumps.HEADER.pack(dumps.HEADER.size + len(body), _SOCK_DESTROY, _REQUEST_ACK, 1, 0) + body)
            code = -dumps.ERROR.unpack_from(link.recv(4096), dumps.HEADER.size)[0]
            if code not in (0, errno.ENOENT, errno.ESTALE):
                raise _refused(OSError(code, os.strerror(code)))
            ended += not code
    return ended


def dump(family: int, protocol: int, states: int, ports: range) -> Iterator[tuple[bytes, int, int]]:
    """Yield (buffer, start, end) of an inet_diag_msg for each socket of `family` and `protocol` in one of `states`.

    `states` has a bit for each of the kernel's TCP states. The kernel leaves out other local ports than `ports`. Raises
    KernelError.
    """
    return _dump(_SOCK_DIAG_BY_FAMILY, _QUERY.pack(family, protocol, 0, states) + _port_filter(ports))


def dump_both_families(question: bytes) -> Iterator[tuple[bytes, int, int]]:
    """Yield (buffer, start, end) for each IPv4 and IPv6 TCP socket that the `inet_diag_req` `question` asks for."""
    return _dump(_BOTH_FAMILIES, question)


@contextmanager
def open_dump() -> Iterator[int]:
    """Yield a netlink descriptor on which the kernel lists all TCP sockets with a peer, except in TIME_WAIT.

    Raises KernelError, also for an OSError in the block.
    """
    try:
        with dumps.requested(_NETLINK_SOCK_DIAG, _BOTH_FAMILIES, _OLD_QUERY.pack(_OPEN_STATES)) as link:
            yield link.fileno()
    except OSError as error:
        raise _refused(error) from error


def _port_filter(ports: range) -> bytes:
    """Return the sock_diag filter attribute that selects the sockets whose local port is in `ports`."""
    return _PORTS.pack(20, 1, _AT_LEAST, 8, 20, ports[0], _AT_MOST, 8, 12, ports[-1])


def _dump(kind: int, question: bytes) -> Iterator[tuple[bytes, int, int]]:
    """Send a sock_diag request, and yield (buffer, start, end) of each answer. Raises KernelError.

    `kind` is the netlink message type, and `question` the request's body.
    """
    try:
        yield from dumps.dump(_NETLINK_SOCK_DIAG, kind, question)
    except OSError as error:
        raise _refused(error) from error


def _refused(error: OSError) -> FarmError:
    """Return the KernelError for a failed sock_diag request, such as on a kernel without that module."""
    if error.errno in (errno.ENOENT, errno.EPROTONOSUPPORT):
        return NO_TCP_DIAG.error()
    return SOCKETS_NOT_LISTED.error(cause=reason(error))
