# SPDX-License-Identifier: Apache-2.0
"""Looks whether another program has changed this host's interfaces or the VIPs on lo.

NetworkManager and networkd remove addresses that they do not know, netplan recreates interfaces, a bond gets another
MAC address, a script sets all of sysctl again. A poll is cheap enough for every second.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType

from farmd.base.phrases import listed
from farmd.host.net.addresses import BGP_SIGNAL, VIP_HOMES, places
from farmd.host.net.interfaces import top_of
from farmd.host.net.link_ioctl import carrier_of, index_of, mac_of, mtu_of
from farmd.host.vips.setup import has_settings
from farmd.model.network.interfaces import ONE_BUFFER_MTU
from farmd.model.network.rules import Address

_GROUPS = 0x1 | 0x10 | 0x100
"""RTMGRP_LINK, RTMGRP_IPV4_IFADDR, RTMGRP_IPV6_IFADDR."""
_NEWS_BYTES = 1 << 16
_NEWS = struct.Struct("=4xH14xI")
"""The type of a message about a link or an address, and the interface."""
_NEW_ADDRESS = 20


@dataclass(frozen=True, slots=True)
class HostPicture:
    """The host as the farm needs it. An interface that is gone has the index 0."""

    links: tuple[tuple[str, int, bytes], ...]
    """(name, index, MAC address) of every service interface."""
    missing: frozenset[Address]
    """VIPs that should be on this host and are not."""
    astray: frozenset[Address]
    """VIPs that an interface other than lo has."""
    has_settings: bool = True
    """The kernel's settings are as farmd needs them. Else it may announce its own MAC for a VIP, or drop clients."""
    isolation: str = field(default="", compare=False)
    """Why other hosts cannot reach this server, as far as it can tell itself; empty if they can."""
    remedy: str = field(default="", compare=False)
    bridges: tuple[tuple[str, str], ...] = field(default=(), compare=False)
    """(name, its bridge or bond) of every service interface that is a port of one. The filter there still gets every
    frame, but farmd's own sockets may get none: the bridge takes them first."""
    jumbo: frozenset[str] = frozenset()
    """The service interfaces with jumbo frames. On some cards the filter then needs another mode."""

    @property
    def serves(self) -> bool:
        """Whether packets to the VIPs can reach this host and are accepted by it."""
        return not self.missing and any(ifindex for _, ifindex, _ in self.links)


def poll(
    interfaces: Sequence[str],
    vips: Sequence[Address],
    own: Sequence[Address] = (),
    others: Mapping[Address, str] = MappingProxyType({}),
) -> HostPicture:
    """Return the present state of the service `interfaces` and the `vips` on this host.

    Raises KernelError, and OSError if farmd lacks descriptors or memory.

    `own`: the addresses at which others know this server. `others`: those of the other members, with their names.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as ask:
        links = tuple((name, index_of(name, ask), mac_of(name, ask)) for name in interfaces)
        dead = [name for name in interfaces if carrier_of(name, ask) != (True, True)]
        jumbo = frozenset(name for name in interfaces if mtu_of(name, ask) > ONE_BUFFER_MTU)
    local_addresses = places()
    missing = frozenset(vips) - local_addresses.keys()
    astray = frozenset(vip for vip in vips if not VIP_HOMES.issuperset(local_addresses.get(vip, ())))
    remedy = "See `ip address` and `ip link`"
    isolation = f"{listed(dead)} is down, or its cable is out" if dead else ""
    if lost := set(own) - local_addresses.keys():
        isolation = f"this node has no address {listed([str(address) for address in lost])}"
        if name := next((others[address] for address in local_addresses if address in others), ""):
            isolation += f", but has an address of {name}"
            remedy = f'If it is {name}, write name = "{name}" below [node] in farm.toml here, and restart farmd'
    ports = [(name, top) for name in interfaces if (top := top_of(name)) != name]
    return HostPicture(links, missing, astray, has_settings(interfaces, vips), isolation, remedy, tuple(ports), jumbo)


def subscribe() -> socket.socket:
    """Open a netlink socket that becomes readable whenever a link or an address changes. `drain_changes` empties it."""
    kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
    news = socket.socket(socket.AF_NETLINK, kind, socket.NETLINK_ROUTE)
    news.bind((0, _GROUPS))
    return news


def drain_changes(news: socket.socket) -> bool:
    """Read and discard the messages waiting on the netlink socket `news`, and return whether one was a change.

    The addresses on `BGP_SIGNAL` do not count: they are renewed each second.
    """
    has_changed, renewal = False, (_NEW_ADDRESS, index_of(BGP_SIGNAL, news))
    while True:
        try:
            has_changed |= _NEWS.unpack_from(news.recv(_NEWS_BYTES)) != renewal
        except BlockingIOError:
            return has_changed
        except OSError:
            has_changed = True  # The socket's buffer was full, and some news are lost.
