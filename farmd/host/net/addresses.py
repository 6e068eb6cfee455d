# SPDX-License-Identifier: Apache-2.0
"""The IP addresses of this network namespace, and the interfaces that have them. Cheap enough for every second."""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection, Iterator
from functools import lru_cache
from ipaddress import IPv4Interface, IPv6Address, IPv6Interface, ip_address, ip_interface

from farmd.base.errors import reason
from farmd.base.findings.catalogue.system import ADDRESSES_NOT_LISTED
from farmd.host.net.dumps import dump, fields
from farmd.model.network.rules import Address

_MESSAGE = struct.Struct("=BBBBI")
"""`struct ifaddrmsg`: family, prefix length, flags, scope, interface."""
_GET_ADDRESS = 22
_IFA_ADDRESS, _IFA_LOCAL = 1, 2
SCOPE_HOST = 254
BGP_HOME, BGP_SIGNAL = "farmd-vips", "farmd-bgp"
"""See `farmd.host.vips.announcing`."""
VIP_HOMES = frozenset({"lo", BGP_HOME})
"""The interfaces on which farmd keeps VIPs."""
_address = lru_cache(1024)(ip_address)
_interface = lru_cache(1024)(ip_interface)
"""Making these objects takes longer than asking the kernel."""


def places() -> dict[Address, tuple[str, ...]]:
    """Map each local IP address to the interfaces that have it, except `BGP_SIGNAL`. Raises KernelError."""
    by_address: dict[Address, tuple[str, ...]] = {}
    try:
        names = dict(socket.if_nameindex())
        for address, _, ifindex, _ in _read():
            if names.get(ifindex) != BGP_SIGNAL:
                by_address[address] = (*by_address.get(address, ()), names.get(ifindex, "?"))
    except OSError as error:
        raise ADDRESSES_NOT_LISTED.error(cause=reason(error)) from error
    return by_address


def interface_of(address: Address) -> str:
    """Return the name of the interface that has `address`; "" if none has. Raises KernelError."""
    return next(iter(places().get(address, ())), "")


def ipv6_of(interface: str) -> list[IPv6Address]:
    """Return the IPv6 addresses of an interface. Raises KernelError."""
    return [address for address, names in places().items() if isinstance(address, IPv6Address) and interface in names]


def on_interface(index: int) -> list[Address]:
    """Return the IP addresses of the interface with this `index`. Raises OSError."""
    return [address for address, _, ifindex, _ in _read() if ifindex == index]


def with_networks(only: Collection[int] | None = None) -> list[tuple[IPv4Interface | IPv6Interface, int]]:
    """Return each local address with its prefix, and the index of its interface. Raises OSError.

    `only` limits the result to the interfaces with these indexes.
    """
    rows = (row for row in _read() if only is None or row[2] in only)
    return [(_interface((address.packed, prefix)), ifindex) for address, prefix, ifindex, _ in rows]


def beyond_host() -> set[Address]:
    """Return the local addresses whose scope is wider than `host`. Raises KernelError."""
    try:
        return {address for address, _, _, scope in _read() if scope < SCOPE_HOST}
    except OSError as error:
        raise ADDRESSES_NOT_LISTED.error(cause=reason(error)) from error


def _read() -> Iterator[tuple[Address, int, int, int]]:
    """Yield the address, prefix length, interface index and scope of each local address, from netlink."""
    for data, start, end in dump(socket.NETLINK_ROUTE, _GET_ADDRESS, bytes(_MESSAGE.size)):
        _, prefix, _, scope, ifindex = _MESSAGE.unpack_from(data, start)
        values = fields(data, start + _MESSAGE.size, end)
        # On a point-to-point link IFA_ADDRESS is the peer's; IFA_LOCAL is ours.
        if packed := values.get(_IFA_LOCAL) or values.get(_IFA_ADDRESS):
            yield _address(packed), prefix, ifindex, scope
