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
from farmd.base.findings.catalogue.engine import HEARTBEAT_SOCKET_FAILED
from farmd.base.net.port_owner import bind_error
from farmd.cluster.engine.net.broadcast import BroadcastFrames, Thefts
from farmd.cluster.engine.net.segment import SegmentFrames
from farmd.cluster.engine.net.source_filter import accept_numbered, accept_only, set_routine_apart
from farmd.cluster.engine.settings.engine_config import Endpoints
from farmd.config.farm.values import ClusterConfig
from farmd.model.cluster.nodes import NodeId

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
        """Open a UDP socket for each of this node's heartbeat addresses.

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
        """A socket for ioctls about interfaces."""

    def bind(self, places: Sequence[Endpoints]) -> None:
        """Open a socket for each of this node's addresses and ports in `places` that has none yet.

        Sockets that `places` no longer names stay open, and are kept for `take_unbound`. Raises KernelError if an
        address or a port cannot be bound; then nothing has changed.
        """
        wanted = {
            (address, endpoints.port): place
            for endpoints in places
            for place, address in enumerate(endpoints.addresses[self._me])
        }
        opened: dict[tuple[str, int], socket.socket] = {}
        try:
            for address_and_port in wanted.keys() - self._sockets.keys():
                opened[address_and_port] = _open_socket(*address_and_port)
        except KernelError:
            for new_socket in opened.values():
                new_socket.close()
            raise
        self._twins |= {sock: twin for sock in opened.values() if (twin := _open_twin(sock)) is not None}
        unneeded = [sock for key, (_, sock) in self._sockets.items() if key not in wanted]
        self._left += [*unneeded, *(self._twins.pop(sock) for sock in unneeded if sock in self._twins)]
        self._sockets = {
            key: (place, opened[key] if key in opened else self._sockets[key][1]) for key, place in wanted.items()
        }

    def take_unbound(self) -> Sequence[socket.socket]:
        """Return and forget the sockets that `bind` no longer needs. The caller closes them."""
        unbound, self._left = self._left, []
        return unbound

    def set_peers(self, now: Sequence[Endpoints], earlier: Sequence[Endpoints], needed: AbstractSet[NodeId]) -> None:
        """Set the peers that datagrams go to: all members in the endpoints `now`, and the nodes `needed`.

        The addresses of needed nodes that `now` does not name come from the endpoints `earlier`. The sockets then admit
        only datagrams from the peers' addresses. Call `bind(now)` first.
        """
        named = {node for current in now for node in current.addresses}
        ways: dict[NodeId, dict[tuple[int, str, int], tuple[socket.socket, SocketAddress]]] = {}
        for endpoints in (*now, *earlier):
            for node in endpoints.addresses.keys() - {self._me}:
                if endpoints in now or node in needed - named:
                    for place, address in enumerate(endpoints.addresses[node]):
                        for sock in self._sockets_on_network(endpoints, place):
                            ways.setdefault(node, {})[sock.fileno(), address, endpoints.port] = (
                                sock,
                                (address, endpoints.port),
                            )
        self._routes = {node: tuple(node_ways.values()) for node, node_ways in ways.items()}
        self.admit()

    def _sockets_on_network(self, endpoints: Endpoints, place: int) -> Iterator[socket.socket]:
        """Yield the socket that `endpoints` gives this node on the heartbeat network with the index `place`.

        If there is no such socket, yield all of this node's sockets on that network.
        """
        own_addresses = endpoints.addresses.get(self._me, ())
        exact = self._sockets.get((own_addresses[place], endpoints.port)) if place < len(own_addresses) else None
        others = (sock for network, sock in self._sockets.values() if network == place)
        yield from others if exact is None else (exact[1],)

    @property
    def members(self) -> frozenset[NodeId]:
        """The nodes that this transport sends datagrams to."""
        return frozenset(self._routes)

    def admit(self, numbers: AbstractSet[int] | None = None) -> None:
        """Make the sockets admit only datagrams with these sequence `numbers`; with None, all from peers' addresses."""
        ways = [(node, own, address[0]) for node, routes in self._routes.items() for own, address in routes]
        self._nodes_at = {host: frozenset(node for node, _, other in ways if other == host) for _, _, host in ways}
        for own in self.sockets:
            for sock in filter(None, (own, self.twin(own))):
                if numbers is None:
                    accept_only(sock, {address for _, other, address in ways if other is own})
                else:
                    accept_numbered(sock, numbers)

    def nodes_at(self, source: SocketAddress) -> frozenset[NodeId]:
        """Return the members that have the IP address of `source`."""
        return self._nodes_at.get(source[0], frozenset())

    @property
    def sockets(self) -> tuple[socket.socket, ...]:
        """The UDP sockets, one for each address and port, without their twins."""
        return tuple(own for _, own in self._sockets.values())

    @property
    def readable(self) -> tuple[socket.socket, ...]:
        """The sockets that the event loop should watch: the UDP sockets, and that for raw frames if it is open."""
        return self.sockets if self.segment.wire is None else (*self.sockets, self.segment.wire)

    def twin(self, own: socket.socket) -> socket.socket | None:
        """Return the second socket on the port of `own`, which gets routine datagrams; None if there is none.

        `receive(own)` reads that socket too.
        """
        return self._twins.get(own)

    def network(self, own: socket.socket) -> int:
        """Return the index of the heartbeat network of the socket `own`; 0 if it is none of the UDP sockets."""
        return next((place for place, sock in self._sockets.values() if sock is own), 0)

    def send(
        self,
        datagram: bytes,
        to: NodeId | None,
        astray: frozenset[NodeId] | None = None,
        without: frozenset[NodeId] = frozenset(),
        *,
        is_extra: bool = False,
    ) -> None:
        """Send `datagram` to the peer `to`, or with None to all peers but `without`, over every network, up or not.

        The peers in `astray`, which miss ordinary frames, get it in broadcast frames as well. That set also holds for
        later calls, until one names another. Raw Ethernet frames are added where they are in use and needed. With
        `is_extra` the datagram goes only by ordinary UDP.
        """
        if astray is not None and astray != self._astray:
            self._astray = astray
            self.thefts.record_detours(boot_ns(), astray)
        for peer in self._routes.keys() - without if to is None else (to,):
            for sock, address in self._routes.get(peer, ()):
                self._send(sock, address, datagram)
                if peer in self._astray and not is_extra:
                    self._frames.send(sock.getsockname(), address, datagram)
            if self.segment.wire is not None and not is_extra and (peer in self._astray or self.segment.is_needed):
                self._send_by_segment(datagram)

    def _send_by_segment(self, datagram: bytes) -> None:
        """Send `datagram` in a raw Ethernet frame from each of this node's addresses on the first network."""
        for address in {address for (address, _), (place, _) in self._sockets.items() if not place}:
            self.segment.send(address, datagram)

    def send_at(self, datagram: bytes, to: NodeId, port: int) -> None:
        """Send `datagram` to the peer `to` over every network, but only to its port `port`."""
        for sock, address in self._routes.get(to, ()):
            if address[1] == port:
                self._send(sock, address, datagram)

    def reply(self, own: socket.socket, address: SocketAddress, datagram: bytes) -> None:
        """Send `datagram` back to `address`, by the socket `own` on which the request arrived."""
        if own is self.segment.wire:
            self._send_by_segment(datagram)
        else:
            self._send(own, address, datagram)

    def receive(self, own: socket.socket, limit: int) -> list[Arrival]:
        """Return up to `limit` waiting datagrams of the socket `own`, as (kernel timestamp, datagram, source).

        As many are read from its twin, the second socket on its port, and all are sorted by arrival. Never blocks.
        """
        if own is self.segment.wire:
            return [(0, datagram, (source, 0)) for datagram, source in self.segment.receive(limit, self._nodes_at)]
        # A datagram that is overtaken counts as a copy. In this order only a routine one can be.
        twin = self._twins.get(own)
        routine = [] if twin is None else _read_datagrams(twin, limit, _LARGEST_ROUTINE)
        others = _read_datagrams(own, limit, _LARGEST_DATAGRAM)
        if routine or others:
            self.segment.record_udp_arrival()
        return sorted(routine + others) if routine and others else routine or others

    def drop_backlog(self) -> None:
        """Discard the datagrams that wait in the sockets. After a stall they are out of date."""
        for sock in self.readable:
            for _ in range(_BACKLOG_LIMIT // _DROPPED_AT_ONCE):
                if not self.receive(sock, _DROPPED_AT_ONCE):
                    break

    def close(self) -> None:
        """Close the sockets."""
        self._frames.close()
        self.segment.close()
        for sock in (*self.sockets, *self._twins.values(), *self.take_unbound(), self.ask):
            sock.close()

    def _send(self, own: socket.socket, address: SocketAddress, datagram: bytes) -> None:
        """Send `datagram` to `address` by the socket `own`. A failure is only counted, in `send_errors`."""
        try:
            own.sendto(datagram, address)
        except OSError:
            self.send_errors += 1


def is_taken(addresses: Iterable[object], port: int) -> bool:
    """Return whether a process, possibly an engine, has bound the UDP `port` at one of `addresses`."""
    return any(bind_error(str(address), port) == errno.EADDRINUSE for address in addresses)


def _read_datagrams(own: socket.socket, limit: int, largest: int) -> list[Arrival]:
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
    """Open a second socket on the port of `own` for routine datagrams, so that those need not wake the engine.

    Returns None if the kernel refuses. `own` shares its port only after it has bound it, so no engine can bind a port
    that another engine has.
    """
    twin = None
    try:
        own.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        twin = _open_socket(*own.getsockname()[:2], is_shared=True)
        set_routine_apart(own)
    except (OSError, KernelError):
        if twin is not None:
            twin.close()
        return None
    return twin


def _open_socket(address: str, port: int, *, is_shared: bool = False) -> socket.socket:
    """Open a non-blocking UDP socket for heartbeats at `address` and `port`. Raises KernelError.

    `is_shared` sets SO_REUSEPORT, for the second socket on a port.
    """
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    try:
        if is_shared:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        sock.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER)
        try:
            sock.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _SEND_BUFFER)
        except PermissionError:  # Without CAP_NET_ADMIN, net.core.wmem_max limits the size.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, _SO_PRIORITY)
        # The address may come later than we do (a slow link at boot): that is a silent network, not a reason to fail.
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_FREEBIND, 1)
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_TCLASS, _DSCP_CS6)
        else:
            sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_TOS, _DSCP_CS6)
            # Ignore ICMP's "fragmentation needed". A forged one would make us send fragments, which anybody can block.
            sock.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_OMIT)
        sock.bind((address, port))
    except OSError as error:
        sock.close()
        raise HEARTBEAT_SOCKET_FAILED.error(address=address, port=port, why=reason(error)) from error
    return sock
