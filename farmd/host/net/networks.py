# SPDX-License-Identifier: Apache-2.0
"""The networks that this host is in, and the other hosts that its kernel knows there."""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection, Mapping, Sequence
from ipaddress import IPv4Interface, IPv6Interface, ip_address
from itertools import islice

from farmd.host.net.addresses import with_networks
from farmd.host.net.dumps import dump, fields
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.rules import Address

_GET_NEIGHBOURS = 30
_NEIGHBOUR = struct.Struct("=8xH2x")
"""Of `struct ndmsg`: the state."""
_DESTINATION = 1
_MAC = 2
_REACHABLE = 0x02
_HAS_ANSWERED = _REACHABLE | 0x04 | 0x08 | 0x10
"""Also STALE, DELAY and PROBE."""
_MOST_ENTRIES = 1024
_PATH_MTU = {4: (socket.IPPROTO_IP, 14), 6: (socket.IPPROTO_IPV6, 24)}
"""IP_MTU and IPV6_MTU."""
_DISCARD_PORT = 9

Networks = Mapping[InterfaceFacts, Sequence[IPv4Interface | IPv6Interface]]
"""This host's own addresses, by interface."""


def own_networks(links: Collection[InterfaceFacts]) -> Networks:
    """Return this host's addresses on each of `links`, except link-local ones. Raises OSError."""
    local_addresses = with_networks({link.ifindex for link in links})
    return {
        link: [address for address, index in local_addresses if index == link.ifindex and not address.is_link_local]
        for link in links
    }


def links_of(vip: Address, networks: Networks) -> list[InterfaceFacts]:
    """Return the interfaces in `networks` that are in the network of `vip`; all of them if none is."""
    return [
        link for link, link_addresses in networks.items() if any(vip in address.network for address in link_addresses)
    ] or list(networks)


def path_mtu(address: Address) -> int:
    """Return the size of the largest packet that this host sends to `address`; 0 if unknown. Sends nothing."""
    try:
        with socket.socket(socket.AF_INET if address.version == 4 else socket.AF_INET6, socket.SOCK_DGRAM) as route:
            route.connect((str(address), _DISCARD_PORT))
            return route.getsockopt(*_PATH_MTU[address.version])
    except OSError:
        return 0


def neighbours() -> dict[Address, bytes]:
    """Return hosts and their MACs from the kernel's table, those that have answered lately first. Raises OSError."""
    entries = []
    for data, start, end in islice(dump(socket.NETLINK_ROUTE, _GET_NEIGHBOURS, bytes(_NEIGHBOUR.size)), _MOST_ENTRIES):
        (state,) = _NEIGHBOUR.unpack_from(data, start)
        if state & _HAS_ANSWERED:
            attributes = fields(data, start + _NEIGHBOUR.size, end)
            entries.append((state != _REACHABLE, attributes[_DESTINATION], attributes.get(_MAC, b"")))
    return {ip_address(packed): mac for _, packed, mac in sorted(entries)}
