# SPDX-License-Identifier: Apache-2.0
"""The links of this network namespace: carrier, promiscuity, accepted MAC addresses."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_network
from socket import AF_INET, AF_INET6, if_indextoname, if_nameindex
from typing import Any

from farmd.host.net.interfaces import kernel_links
from farmd.host.net.netlink import talk
from farmd.model.network.rules import Address

_UP = 0x1 | 0x10000
"""IFF_UP and IFF_LOWER_UP."""
_NTF_SELF = 0x02
_RTN_LOCAL = 2


@dataclass(frozen=True, slots=True)
class LinkState:
    """A link now. `accepted` are the MACs in its filters besides its own."""

    up: bool
    promiscuous: bool
    accepted: frozenset[bytes]


def states() -> dict[str, LinkState]:
    """Return the state of each link of this network namespace, by name. Raises KernelError."""
    filters: dict[int, set[bytes]] = {}
    for entry in talk("network interfaces", lambda route: list(route.fdb("dump"))):
        mac = entry.get("lladdr")
        if entry["flags"] & _NTF_SELF and mac:
            filters.setdefault(int(entry["ifindex"]), set()).add(bytes.fromhex(str(mac).replace(":", "")))
    return {
        link.name: LinkState(link.flags & _UP == _UP, link.is_promiscuous, frozenset(filters.get(link.index, ())))
        for link in kernel_links()
    }


def is_behind(names: Collection[str]) -> Callable[[Address], bool]:
    """Return a function that tells whether packets to an address leave by one of the interfaces `names`.

    The function goes by the routes as they are now.

    For thousands of addresses: the kernel is asked once. Raises KernelError.
    """
    ways = talk("routes", _routes_by_prefix)
    return lambda address: next((name in names for network, name in ways if address in network), False)


def _routes_by_prefix(route: Any) -> list[tuple[IPv4Network | IPv6Network, str]]:
    """Return the network and interface of each route that has one interface, the narrowest first.

    This server's own addresses are behind `lo`. `route` is a pyroute2 `IPRoute`.
    """
    links = dict(if_nameindex())
    ways = []
    for family, anywhere in ((AF_INET, "0.0.0.0"), (AF_INET6, "::")):
        for entry in route.get_routes(family=family):
            if (oif := entry.get("oif")) in links:
                name = "lo" if entry["type"] == _RTN_LOCAL else links[oif]
                ways.append((ip_network(f"{entry.get('dst') or anywhere}/{entry['dst_len']}"), name))
    return sorted(ways, key=lambda way: -way[0].prefixlen)


def next_hop(address: Address) -> tuple[str, bool]:
    """Return the interface that packets to `address` leave by, and whether the address is on that link itself.

    Raises KernelError.
    """
    return talk(f"route to {address}", lambda route: _next_hop(route, address))


def _next_hop(route: Any, address: Address) -> tuple[str, bool]:
    """Look `address` up by the pyroute2 `route`, and return its interface and whether it needs no gateway."""
    answer = route.route("get", dst=str(address))[0]
    return if_indextoname(int(answer.get("oif"))), answer.get("gateway") is None and answer.get("via") is None
