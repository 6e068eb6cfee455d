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
from farmd.model.rules import Address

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
    """Every link of this namespace by name. Raises KernelError."""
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
    """A function that tells whether packets to an address leave by one of these interfaces, as routes are now.

    For thousands of addresses: the kernel is asked once. Raises KernelError.
    """
    ways = talk("routes", _ways)
    return lambda address: next((name in names for network, name in ways if address in network), False)


def _ways(route: Any) -> list[tuple[IPv4Network | IPv6Network, str]]:
    """Every route with one interface, the narrowest first. This server's own addresses are behind `lo`."""
    links = dict(if_nameindex())
    found = []
    for family, anywhere in ((AF_INET, "0.0.0.0"), (AF_INET6, "::")):
        for one in route.get_routes(family=family):
            if (oif := one.get("oif")) in links:
                name = "lo" if one["type"] == _RTN_LOCAL else links[oif]
                found.append((ip_network(f"{one.get('dst') or anywhere}/{one['dst_len']}"), name))
    return sorted(found, key=lambda way: -way[0].prefixlen)


def next_hop(address: Address) -> tuple[str, bool]:
    """The interface that packets to `address` leave by, and whether it is on that link itself. Raises KernelError."""
    return talk(f"route to {address}", lambda route: _next_hop(route, address))


def _next_hop(route: Any, address: Address) -> tuple[str, bool]:
    answer = route.route("get", dst=str(address))[0]
    return if_indextoname(int(answer.get("oif"))), answer.get("gateway") is None and answer.get("via") is None
