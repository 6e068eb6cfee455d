# SPDX-License-Identifier: Apache-2.0
"""The engine's UDP sockets: one for each of this node's addresses, that is one for each heartbeat network.

While a farm.toml with other addresses or another port comes into force, there are sockets for both, and datagrams go to
both.

Every datagram goes to every address of a peer, unicast: multicast heartbeats die behind a switch that snoops IGMP
without a querier, minutes after everything looked fine. The receiver's replay check drops the copy that comes second.

Each socket has a *twin* on the same port, into which the kernel puts routine datagrams. So the engine can sleep through
those, and still wakes for all others.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from typing import Any

from farmd.base.clock import boot_ns
from farmd.base.errors import KernelError, reason
from farmd.base.net.port_owner import bind_error
from farmd.cluster.engine.net.broadcast import BroadcastFrames, Thefts
from farmd.cluster.engine.net.segment import SegmentFrames
from farmd.cluster.engine.net.source_filter import accept_numbered, accept_only, set_routine_apart
from farmd.cluster.engine.settings.engine_config import Endpoints
from farmd.config.farm.values import ClusterConfig
from farmd.findings.catalogue.engine import HEARTBEAT_SOCKET_FAILED
from farmd.model.nodes import NodeId

_RECEIVE_BUFFER = 1 << 20
_SEND_BUFFER = 1 << 24
"""Datagrams for a server that does not answer ARP wait in the kernel, and take room in the socket's send buffer. The
kernel keeps about 200 KiB for each such server, which is the usual size of the whole buffer. Replayed heartbeats of a
server that is off make us send that much in challenges. Heartbeats to the other servers must still find room."""
_LARGEST_DATAGRAM, _LARGEST_ROUTINE = 65535, 2048
_TIMESPEC = struct.Struct("ll")
_STAMP_BYTES = socket.CMSG_SPACE(_TIMESPEC.size)
_DSCP_CS6 = 0xC0
"""Network control (RFC 2474): switches that know priorities let heartbeats pass before the flood."""
_SO_PRIORITY = 6
_SO_SNDBUFFORCE, _SO_TIMESTAMPNS = 32, 35
_IP_FREEBIND, _IPV6_FREEBIND = 15, 78
_IP_MTU_DISCOVER, _IP_PMTUDISC_OMIT = 10, 5
"""From linux/in.h and linux/in6.h; Python does not name them."""
_BACKLOG_LIMIT = 10_000
"""Datagrams thrown away at most after a stall, so that a flood cannot keep us from ever starting again."""
_DROPPED_AT_ONCE = 100

SocketAddress = tuple[Any, ...]
"""A socket address as the socket module has it: (host, port), and two more numbers for IPv6."""
Arrival = tuple[int, bytes, SocketAddress]
"""The kernel's stamp (CLOCK_REALTIME, in nanoseconds; 0 if there is none), a datagram, and its source."""


class Transport:
    """Sends sealed datagrams to peers and reads what came in; never blocks."""

    def __init__(self, config: ClusterConfig) -> None:
        """Open the sockets.

        Raises:
            KernelError: an address or the port cannot be had.
        """
        self.send_errors = 0
        self._frames = BroadcastFrames()
        self.segment = SegmentFrames()
        self.thefts = Thefts()
        self._astray: frozenset[NodeId] = frozenset()
        self._me = config.me.id
        self._sockets: dict[tuple[str, int], tuple[int, socket.socket]] = {}
        """By address and port: the heartbeat network's place, and the socket."""
        self._twins: dict[socket.socket, socket.socket] = {}
        self._left: list[socket.socket] = []
        self._routes: dict[NodeId, tuple[tuple[socket.socket, SocketAddress], ...]] = {}
        self._nodes_at: dict[str, frozenset[NodeId]] = {}
        self.bind([Endpoints(config.port, {self._me: tuple(map(str, config.me.addresses))})])
        self.ask = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
        """For questions to the kernel about interfaces."""

    def bind(self, places: Sequence[Endpoints]) -> None:
        """Have sockets for this node's addresses in `places`. `take_unbound` returns those that are needed no more.

        Raises:
            KernelError: an address or a port cannot be had; then nothing has changed.
        """
        wanted = {(at, one.port): place for one in places for place, at in enumerate(one.addresses[self._me])}
        made: dict[tuple[str, int], socket.socket] = {}
        try:
            for where in wanted.keys() - self._sockets.keys():
                made[where] = _open(*where)
        except KernelError:
            for own in made.values():
                own.close()
            raise
        self._twins |= {own: twin for own in made.values() if (twin := _open_twin(own)) is not None}
        left = [own for where, (_, own) in self._sockets.items() if where not in wanted]
        self._left += [*left, *(self._twins.pop(own) for own in left if own in self._twins)]
        self._sockets = {
            where: (place, made[where] if where in made else self._sockets[where][1]) for where, place in wanted.items()
        }

    def take_unbound(self) -> Sequence[socket.socket]:
        """The sockets that `bind` found to be needed no more. The caller closes them."""
        left, self._left = self._left, []
        return left

    def send_to(self, now: Sequence[Endpoints], earlier: Sequence[Endpoints], needed: AbstractSet[NodeId]) -> None:
        """Send to all members of `now`, at every address that it has for them, and to the nodes `needed` besides.

        Addresses of the latter are in `earlier`. Call `bind(now)` before.
        """
        named = {node for one in now for node in one.addresses}
        ways: dict[NodeId, dict[tuple[int, str, int], tuple[socket.socket, SocketAddress]]] = {}
        for one in (*now, *earlier):
            for node in one.addresses.keys() - {self._me}:
                if one in now or node in needed - named:
                    for place, address in enumerate(one.addresses[node]):
                        for own in self._own(one, place):
                            ways.setdefault(node, {})[own.fileno(), address, one.port] = (own, (address, one.port))
        self._routes = {node: tuple(found.values()) for node, found in ways.items()}
        self.admit()

    def _own(self, endpoints: Endpoints, place: int) -> Iterator[socket.socket]:
        """The socket for our address on that network of `endpoints`; without one, all sockets on the network."""
        mine = endpoints.addresses.get(self._me, ())
        there = self._sockets.get((mine[place], endpoints.port)) if place < len(mine) else None
        others = (own for at, own in self._sockets.values() if at == place)
        yield from others if there is None else (there[1],)

    @property
    def members(self) -> frozenset[NodeId]:
        """The nodes that we send to."""
        return frozenset(self._routes)

    def admit(self, numbers: AbstractSet[int] | None = None) -> None:
        """Receive only datagrams with these sequence numbers until called again; None: all from peers' addresses."""
        ways = [(node, own, address[0]) for node, routes in self._routes.items() for own, address in routes]
        self._nodes_at = {at: frozenset(node for node, _, other in ways if other == at) for _, _, at in ways}
        for own in self.sockets:
            for each in filter(None, (own, self.twin(own))):
                if numbers is None:
                    accept_only(each, {address for _, other, address in ways if other is own})
                else:
                    accept_numbered(each, numbers)

    def nodes_at(self, source: SocketAddress) -> frozenset[NodeId]:
        """The members with this address."""
        return self._nodes_at.get(source[0], frozenset())

    @property
    def sockets(self) -> tuple[socket.socket, ...]:
        """The UDP sockets."""
        return tuple(own for _, own in self._sockets.values())

    @property
    def readable(self) -> tuple[socket.socket, ...]:
        """For the event loop's readers."""
        return self.sockets if self.segment.wire is None else (*self.sockets, self.segment.wire)

    def twin(self, own: socket.socket) -> socket.socket | None:
        """The socket with the routine datagrams that come to the address of `own`. `receive(own)` reads it, too."""
        return self._twins.get(own)

    def network(self, own: socket.socket) -> int:
        """The place of a socket's heartbeat network."""
        return next((place for place, one in self._sockets.values() if one is own), 0)

    def send(
        self,
        datagram: bytes,
        to: NodeId | None,
        astray: frozenset[NodeId] | None = None,
        without: frozenset[NodeId] = frozenset(),
        *,
        is_extra: bool = False,
    ) -> None:
        """Send to one peer, or (None) to all but `without`, over every network, whether that is up or not.

        The peers in `astray` get it in broadcast frames as well. That also holds for later datagrams, until a call
        names another set. `is_extra`: this datagram goes in no broadcast frame.
        """
        if astray is not None and astray != self._astray:
            self._astray = astray
            self.thefts.note(boot_ns(), astray)
        for peer in self._routes.keys() - without if to is None else (to,):
            for own, address in self._routes.get(peer, ()):
                self._send(own, address, datagram)
                if peer in self._astray and not is_extra:
                    self._frames.send(own.getsockname(), address, datagram)
            if self.segment.wire is not None and not is_extra and (peer in self._astray or self.segment.is_needed):
                self._send_by_segment(datagram)

    def _send_by_segment(self, datagram: bytes) -> None:
        for address in {address for (address, _), (place, _) in self._sockets.items() if not place}:
            self.segment.send(address, datagram)

    def send_at(self, datagram: bytes, to: NodeId, port: int) -> None:
        """Send to one peer over every network, but only to its port `port`."""
        for own, address in self._routes.get(to, ()):
            if address[1] == port:
                self._send(own, address, datagram)

    def reply(self, own: socket.socket, address: SocketAddress, datagram: bytes) -> None:
        """Send to where a datagram came from."""
        if own is self.segment.wire:
            self._send_by_segment(datagram)
        else:
            self._send(own, address, datagram)

    def receive(self, own: socket.socket, limit: int) -> list[Arrival]:
        """Up to `limit` waiting datagrams of one socket, and as many of its twin, in the order of their arrival."""
        if own is self.segment.wire:
            return [(0, datagram, (source, 0)) for datagram, source in self.segment.receive(limit, self._nodes_at)]
        # A datagram that is overtaken counts as a copy. In this order only a routine one can be.
        twin = self._twins.get(own)
        routine = [] if twin is None else _take(twin, limit, _LARGEST_ROUTINE)
        others = _take(own, limit, _LARGEST_DATAGRAM)
        if routine or others:
            self.segment.note_udp()
        return sorted(routine + others) if routine and others else routine or others

    def drop_backlog(self) -> None:
        """Throw away everything that waits: after a stall it is old news."""
        for own in self.readable:
            for _ in range(_BACKLOG_LIMIT // _DROPPED_AT_ONCE):
                if not self.receive(own, _DROPPED_AT_ONCE):
                    break

    def close(self) -> None:
        """Close the sockets."""
        self._frames.close()
        self.segment.close()
        for own in (*self.sockets, *self._twins.values(), *self.take_unbound(), self.ask):
            own.close()

    def _send(self, own: socket.socket, address: SocketAddress, datagram: bytes) -> None:
        try:
            own.sendto(datagram, address)
        except OSError:
            self.send_errors += 1


def is_taken(addresses: Iterable[object], port: int) -> bool:
    """Whether a process has the UDP port `port` at one of `addresses`. That process may be an engine."""
    return any(bind_error(str(address), port) == errno.EADDRINUSE for address in addresses)


def _take(own: socket.socket, limit: int, largest: int) -> list[Arrival]:
    taken: list[Arrival] = []
    for _ in range(limit):
        try:
            datagram, stamps, _, source = own.recvmsg(largest, _STAMP_BYTES)
        except BlockingIOError:
            break
        except OSError:
            continue  # An ICMP error of an earlier send, reported here.
        seconds, nanoseconds = _TIMESPEC.unpack(stamps[0][2]) if stamps else (0, 0)
        taken.append((seconds * 1_000_000_000 + nanoseconds, datagram, source))
    return taken


def _open_twin(own: socket.socket) -> socket.socket | None:
    """None if the kernel refuses: then all datagrams wake the engine.

    `own` shares its port only now that it has it. So no engine can bind a port that another engine has.
    """
    twin = None
    try:
        own.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        twin = _open(*own.getsockname()[:2], is_shared=True)
        set_routine_apart(own)
    except (OSError, KernelError):
        if twin is not None:
            twin.close()
        return None
    return twin


def _open(address: str, port: int, *, is_shared: bool = False) -> socket.socket:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    own = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    try:
        if is_shared:
            own.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        own.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
        own.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER)
        try:
            own.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _SEND_BUFFER)
        except PermissionError:  # Without CAP_NET_ADMIN, net.core.wmem_max limits the size.
            own.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER)
        own.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, _SO_PRIORITY)
        # The address may come later than we do (a slow link at boot): that is a silent network, not a reason to fail.
        if family == socket.AF_INET6:
            own.setsockopt(socket.IPPROTO_IPV6, _IPV6_FREEBIND, 1)
            own.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_TCLASS, _DSCP_CS6)
        else:
            own.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
            own.setsockopt(socket.IPPROTO_IP, socket.IP_TOS, _DSCP_CS6)
            # Ignore ICMP's "fragmentation needed". A forged one would make us send fragments, which anybody can block.
            own.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_OMIT)
        own.bind((address, port))
    except OSError as error:
        own.close()
        raise HEARTBEAT_SOCKET_FAILED.error(address=address, port=port, why=reason(error)) from error
    return own
