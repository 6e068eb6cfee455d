# SPDX-License-Identifier: Apache-2.0
"""Asks the kernel which way a packet would take, so policy routing counts. Sends none. Cheap enough for each second."""

from __future__ import annotations

import errno
import socket
import struct
from enum import Enum, auto

from farmd.base.lack import is_lack
from farmd.host.dumps import REQUEST, attributes, dump
from farmd.model.rules import Address

_MESSAGE = struct.Struct("=BBB2xBxBI")
"""`struct rtmsg`: family, prefix lengths of destination and source, protocol, type, flags."""
_EXPIRES = struct.Struct("=8xi")
"""The start of `struct rta_cacheinfo`: the hundredths of a second that a route has left."""
_GET_ROUTE = 26
_DESTINATION, _SOURCE, _CACHE_INFO = 1, 2, 12
_BY_ADVERTISEMENT, _AS_IN_TABLE = 9, 0x2000
"""RTPROT_RA, RTM_F_FIB_MATCH."""
_BY_ROUTER = {5, 9, 18, 30}
"""RTA_GATEWAY, RTA_MULTIPATH, RTA_VIA, RTA_NH_ID."""
_UNICAST, _LOCAL = 1, 2
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}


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
    """What `ip route get` says. `source` must be an address of this host. Raises OSError if it cannot ask."""
    try:
        return _way_of(*_ask(destination, source))
    except OSError as error:
        if is_lack(error):
            raise
        return KernelWay.NONE if error.errno == errno.ENETUNREACH else KernelWay.OTHER


def advertised_s(destination: Address, source: Address) -> float | None:
    """For how much longer a router advertisement has promised this route; None if the route has another origin.

    0 if the kernel knows no end, or the route has just gone. Raises OSError if it cannot ask.
    """
    try:
        data, start, end = _ask(destination, source, _AS_IN_TABLE)
    except OSError as error:
        if is_lack(error):
            raise
        return 0.0
    *_, protocol, _kind, _flags = _MESSAGE.unpack_from(data, start)
    if protocol != _BY_ADVERTISEMENT:
        return None
    found = attributes(data, start + _MESSAGE.size, end)
    return next((_EXPIRES.unpack_from(data, at)[0] / 100 for kind, at, _ in found if kind == _CACHE_INFO), 0.0)


def _ask(destination: Address, source: Address | None, flags: int = 0) -> tuple[bytes, int, int]:
    bits = destination.max_prefixlen
    question = _MESSAGE.pack(_FAMILIES[destination.version], bits, 0 if source is None else bits, 0, 0, flags)
    for kind, address in ((_DESTINATION, destination), (_SOURCE, source)):
        if address is not None:
            question += struct.pack("=HH", 4 + len(address.packed), kind) + address.packed
    (answer,) = dump(socket.NETLINK_ROUTE, _GET_ROUTE, question, REQUEST)
    return answer


def knows_a_router(version: int) -> bool:
    """Whether any route of this IP version, in any table, leads to a router. Raises OSError."""
    found = dump(socket.NETLINK_ROUTE, _GET_ROUTE, _MESSAGE.pack(_FAMILIES[version], 0, 0, 0, 0, 0))
    return any(_way_of(*route) is KernelWay.ROUTER for route in found)


def _way_of(data: bytes, start: int, end: int) -> KernelWay:
    *_, kind, _flags = _MESSAGE.unpack_from(data, start)
    if kind != _UNICAST:
        return KernelWay.LOCAL if kind == _LOCAL else KernelWay.OTHER
    is_far = any(attribute in _BY_ROUTER for attribute, _, _ in attributes(data, start + _MESSAGE.size, end))
    return KernelWay.ROUTER if is_far else KernelWay.NEIGHBOUR
