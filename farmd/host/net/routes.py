# SPDX-License-Identifier: Apache-2.0
"""Asks the kernel which way a packet would take, so policy routing counts. Cheap enough for each second."""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, auto
from ipaddress import ip_address

from farmd.base.lack import is_lack, may_be_gone
from farmd.host.net.dumps import REQUEST, attribute, change, dump, fields
from farmd.model.network.rules import Address

FAR = {4: ip_address("203.0.113.77"), 6: ip_address("2001:db8:ffff::77")}
"""Addresses for documentation: only a default route leads there."""
_MESSAGE = struct.Struct("=BBB2xBxBI")
"""`struct rtmsg`: family, prefix lengths of destination and source, protocol, type, flags."""
_EXPIRES = struct.Struct("=8xi")
"""The start of `struct rta_cacheinfo`: the hundredths of a second that a route has left."""
_GET_ROUTE = 26
_DESTINATION, _SOURCE, _INTERFACE, _GATEWAY, _CACHE_INFO, _VIA = 1, 2, 4, 5, 12, 18
_BY_ADVERTISEMENT, _AS_IN_TABLE = 9, 0x2000
"""RTPROT_RA, RTM_F_FIB_MATCH."""
_BY_ROUTER = {5, 9, 18, 30}
"""RTA_GATEWAY, RTA_MULTIPATH, RTA_VIA, RTA_NH_ID."""
_UNICAST, _LOCAL = 1, 2
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
_NEIGHBOUR = struct.Struct("=B3xiHBx")
"""`struct ndmsg`: family, interface, state, flags."""
_SET_NEIGHBOUR, _GET_NEIGHBOUR = 28, 30
_INCOMPLETE, _FAILED = 0x01, 0x20
_NTF_USE = 1
_SAMPLES = 32
"""So many destinations nearly always meet each next hop of a multipath route."""


class KernelWay(Enum):
    """Where the kernel sends a packet."""

    NONE = auto()
    """No route matches."""
    LOCAL = auto()
    NEIGHBOUR = auto()
    ROUTER = auto()
    OTHER = auto()
    """Somebody has chosen to drop the packet, or the kernel does not say."""


def way(destination: Address, source: Address | None = None) -> KernelWay:
    """Return where the kernel would send a packet to `destination`, as `ip route get` says.

    `source` must be an address of this host. Raises OSError if the kernel cannot be asked.
    """
    try:
        return _way_of(*_get_route(destination, source))
    except OSError as error:
        if is_lack(error):
            raise
        return KernelWay.NONE if error.errno == errno.ENETUNREACH else KernelWay.OTHER


@dataclass(frozen=True, slots=True)
class FirstHop:
    """How a packet leaves this host."""

    index: int
    """Of the interface."""
    router: Address | None = None
    prefix_length: int = 0
    """Of the route that has matched."""


def first_hop(destination: Address, index: int = 0) -> FirstHop | None:
    """Return the interface and router by which a packet to `destination` leaves; None if it does not leave.

    A non-zero `index` chooses the interface. Raises OSError if farmd lacks descriptors or memory.
    """
    with may_be_gone():
        data, start, end = _get_route(destination, None, _AS_IN_TABLE, index)
        if _way_of(data, start, end) in (KernelWay.NEIGHBOUR, KernelWay.ROUTER):
            prefix_length = _MESSAGE.unpack_from(data, start)[1]
            data, start, end = _get_route(destination, None, 0, index)  # This chooses one of several next hops.
            attributes = fields(data, start + _MESSAGE.size, end)
            router = ip_address(attributes[_GATEWAY]) if _GATEWAY in attributes else None
            return FirstHop(struct.unpack("=i", attributes[_INTERFACE])[0], router, prefix_length)
    return None


def local_interface(own: Address) -> str:
    """Return the interface that has this host's address `own`. Raises OSError, also if none has it.

    A list of addresses or interfaces may wait for the kernel's lock on all interfaces, for seconds. This never does.
    """
    data, start, end = _get_route(own, None, _AS_IN_TABLE)
    attributes = fields(data, start + _MESSAGE.size, end)
    if _way_of(data, start, end) is not KernelWay.LOCAL or _INTERFACE not in attributes:
        raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
    return socket.if_indextoname(struct.unpack("=i", attributes[_INTERFACE])[0])


def advertised_s(destination: Address, source: Address) -> float | None:
    """Return for how many more seconds a router advertisement promises the route from `source` to `destination`.

    The result is None if the route has another origin, and 0 if the kernel knows no end or the route has just gone.
    Raises OSError if the kernel cannot be asked.
    """
    try:
        data, start, end = _get_route(destination, source, _AS_IN_TABLE)
    except OSError as error:
        if is_lack(error):
            raise
        return 0.0
    *_, protocol, _kind, _flags = _MESSAGE.unpack_from(data, start)
    if protocol != _BY_ADVERTISEMENT:
        return None
    info = fields(data, start + _MESSAGE.size, end).get(_CACHE_INFO)
    return float(_EXPIRES.unpack_from(info)[0] / 100) if info else 0.0


def _get_route(destination: Address, source: Address | None, flags: int = 0, index: int = 0) -> tuple[bytes, int, int]:
    """Ask the kernel for the route to `destination` from `source`, and return its message as (buffer, start, end).

    `flags` are RTM_F flags, such as `_AS_IN_TABLE`. A non-zero `index` chooses the outgoing interface. Raises OSError,
    also if there is no route.
    """
    bits = destination.max_prefixlen
    question = _MESSAGE.pack(_FAMILIES[destination.version], bits, 0 if source is None else bits, 0, 0, flags)
    for kind, address in ((_DESTINATION, destination), (_SOURCE, source)):
        if address is not None:
            question += attribute(kind, address.packed)
    if index:
        question += attribute(_INTERFACE, struct.pack("=i", index))
    (answer,) = dump(socket.NETLINK_ROUTE, _GET_ROUTE, question, REQUEST)
    return answer


def knows_a_router(version: int) -> bool:
    """Return whether any route of this IP `version`, in any table, leads to a router. Raises OSError."""
    messages = dump(socket.NETLINK_ROUTE, _GET_ROUTE, _MESSAGE.pack(_FAMILIES[version], 0, 0, 0, 0, 0))
    return any(_way_of(*route) is KernelWay.ROUTER for route in messages)


def next_hops(ends: Iterable[tuple[Address, Address]]) -> list[tuple[Address, int]]:
    """Return the routers that the kernel chooses for `ends`, each with its interface's index.

    `ends` are pairs of destination and source.

    Raises OSError if it cannot ask.
    """
    routes, hops = {}, set[tuple[bytes, int]]()
    for destination, source in ends:
        with may_be_gone():
            data, start, end = _get_route(destination, source, _AS_IN_TABLE)
            routes[data[start:end]] = destination, source  # Most VIPs share one route.
    for destination, source in routes.values():
        for step in range(_SAMPLES):
            with may_be_gone():
                data, start, end = _get_route(destination + step, source)
                attributes = fields(data, start + _MESSAGE.size, end)
                if router := attributes.get(_GATEWAY) or attributes.get(_VIA, b"")[2:]:
                    hops.add((router, struct.unpack("=i", attributes[_INTERFACE])[0]))
    return [(ip_address(router), index) for router, index in sorted(hops)]


def silent_routers(ends: Iterable[tuple[Address, Address]]) -> list[tuple[Address, str]]:
    """Return the routers whose MAC address the kernel cannot resolve, each with the name of its interface.

    `ends` are pairs of destination and source address. Only the routers that the kernel chooses for them count: IPv6
    avoids a FAILED one, and would use it again while it is asked. The kernel is told to resolve a FAILED router again.
    """
    silent = []
    for router, index in next_hops(ends):
        with may_be_gone():
            if _is_silent(router, index):
                silent.append((router, socket.if_indextoname(index)))
    return silent


def _is_silent(router: Address, index: int) -> bool:
    """Return whether the kernel has failed to resolve `router` on the interface `index`, or is still trying.

    A FAILED router is resolved again: without traffic that state would outlast the router's return.
    """
    family = _FAMILIES[router.version]
    whom = attribute(_DESTINATION, router.packed)
    question = _NEIGHBOUR.pack(family, index, 0, 0) + whom
    ((data, start, _),) = dump(socket.NETLINK_ROUTE, _GET_NEIGHBOUR, question, REQUEST)
    _, _, state, _ = _NEIGHBOUR.unpack_from(data, start)
    if state == _FAILED:
        with may_be_gone():
            change(socket.NETLINK_ROUTE, _SET_NEIGHBOUR, _NEIGHBOUR.pack(family, index, 0, _NTF_USE) + whom)
    return state in (_INCOMPLETE, _FAILED)


def _way_of(data: bytes, start: int, end: int) -> KernelWay:
    """Return where the netlink route message in `data[start:end]` leads: local, neighbour, router or other."""
    *_, kind, _flags = _MESSAGE.unpack_from(data, start)
    if kind != _UNICAST:
        return KernelWay.LOCAL if kind == _LOCAL else KernelWay.OTHER
    is_far = not _BY_ROUTER.isdisjoint(fields(data, start + _MESSAGE.size, end))
    return KernelWay.ROUTER if is_far else KernelWay.NEIGHBOUR
