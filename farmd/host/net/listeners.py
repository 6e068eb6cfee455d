# SPDX-License-Identifier: Apache-2.0
"""Lists the ports that are served here: by listening TCP sockets, and by bound UDP sockets without a peer."""

from __future__ import annotations

import socket
import struct
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address

from farmd.host.net.dumps import fields
from farmd.host.net.sockets import dump
from farmd.model.network.rules import Address, Protocol

_ANSWER = struct.Struct("!4xH2x16s")
"""Of `struct inet_diag_msg` after family and state: local port and local address, in network order."""
_QUEUE = struct.Struct("=56xII")
"""Of the same, for a listening socket: the connections that wait to be accepted, and how many may."""
_ANSWER_BYTES = 72
_V6_ONLY = 11
"""INET_DIAG_SKV6ONLY, one byte: an IPv6 socket that takes no IPv4."""
_CGROUP_ID = 21
"""INET_DIAG_CGROUP_ID, 8 bytes: the cgroup v2 of the socket."""
_CLOSED, _LISTENING = 1 << 7, 1 << 10
_PLACES = {
    Protocol.TCP: (socket.IPPROTO_TCP, _LISTENING),
    Protocol.UDP: (socket.IPPROTO_UDP, _CLOSED),
}
"""Protocol -> its number, and the state of a serving socket. A UDP socket without a peer is in state CLOSED."""


@dataclass(frozen=True, slots=True)
class Listener:
    """A port that is served. `address` may be the unspecified one; `both`: an IPv6 socket that takes IPv4 too."""

    protocol: Protocol
    address: Address
    port: int
    both: bool = False
    cgroup: int = field(default=0, compare=False)
    """The control group that opened it: the inode number of its folder."""
    is_full: bool = field(default=False, compare=False)
    """Its queue of new connections is more than half full, so the kernel may drop SYNs at any moment."""

    def takes(self, protocol: Protocol, address: Address, ports: range) -> bool:
        """Return whether this socket gets the packets of `protocol` to `address` and one of `ports`."""
        if protocol is not self.protocol or self.port not in ports:
            return False
        if self.address == address:
            return True
        return self.address.is_unspecified and (self.both or self.address.version == address.version)


def listeners(*protocols: Protocol) -> list[Listener]:
    """Return all listening sockets of the `protocols`. Raises KernelError."""
    return [listener for protocol in protocols for listener in _listeners_on(protocol, range(1, 1 << 16))]


def is_served(protocol: Protocol, address: Address, ports: range) -> bool:
    """Return whether a socket takes packets of `protocol` to `address` and one of `ports`. Raises KernelError.

    The engine asks this between two heartbeats, so it must be fast: the kernel leaves out the sockets of other ports.
    """
    return any(listener.takes(protocol, address, ports) for listener in _listeners_on(protocol, ports))


def _listeners_on(protocol: Protocol, ports: range) -> Iterator[Listener]:
    for family in (socket.AF_INET, socket.AF_INET6):
        for data, start, end in dump(family, *_PLACES[protocol], ports):
            port, packed = _ANSWER.unpack_from(data, start)
            options = fields(data, start + _ANSWER_BYTES, end)
            cgroup = int.from_bytes(options.get(_CGROUP_ID, b""), sys.byteorder)
            waiting, backlog = _QUEUE.unpack_from(data, start)
            is_full = protocol is Protocol.TCP and 2 * waiting > backlog
            if family == socket.AF_INET:
                yield Listener(protocol, IPv4Address(packed[:4]), port, cgroup=cgroup, is_full=is_full)
            else:
                address = IPv6Address(packed)
                mapped = address.ipv4_mapped
                both = options.get(_V6_ONLY) != b"\1"
                yield Listener(protocol, mapped or address, port, both, cgroup, is_full)
