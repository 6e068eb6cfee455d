# SPDX-License-Identifier: Apache-2.0
"""The links of this network namespace: carrier, promiscuity, accepted MAC addresses."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_network
from socket import AF_INET, AF_INET6
from typing import Any

from farmd.host.net.netlink import talk
from farmd.model.rules import Address

_IFF_UP, _IFF_LOWER_UP = 0x1, 0x10000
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
    return talk("network interfaces", _states)


def _states(route: Any) -> dict[str, LinkState]:
    filters: dict[int, set[bytes]] = {}
    for entry in route.fdb("dump"):
        mac = entry.get("lladdr")
        if entry["flags"] & _NTF_SELF and mac:
            filters.setdefault(int(entry["ifindex"]), set()).add(bytes.fromhex(str(mac).replace(":", "")))
    return {
        str(link.get("ifname")): LinkState(
            up=link["flags"] & (_IFF_UP | _IFF_LOWER_UP) == _IFF_UP | _IFF_LOWER_UP,
            promiscuous=bool(link.get("promiscuity")),
            accepted=frozenset(filters.get(int(link["index"]), ())),
        )
        for link in route.get_links()
    }


def is_behind(names: Collection[str]) -> Callable[[Address], bool]:
    """A function that tells whether packets to an address leave by one of these interfaces, as routes are now.

    For thousands of addresses: the kernel is asked once. Raises KernelError.
    """
    ways = talk("routes", _ways)

    def answer(address: Address) -> bool:
        return next((name in names for network, name in ways if address in network), False)

    return answer


def _ways(route: Any) -> list[tuple[IPv4Network | IPv6Network, str]]:
    """Every route with one interface, the narrowest first. This server's own addresses are behind `lo`."""
    links = {link["index"]: str(link.get("ifname")) for link in route.get_links()}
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
    link = route.get_links(int(answer.get("oif")))[0]
    return str(link.get("ifname")), answer.get("gateway") is None and answer.get("via") is None
