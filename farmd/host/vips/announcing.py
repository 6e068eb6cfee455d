# SPDX-License-Identifier: Apache-2.0
"""Tells a routing daemon which VIPs to announce: those that are on the interface `farmd-bgp`.

An address there has a lifetime. Unless somebody renews it, the kernel removes it, and the routing daemon withdraws it.
That needs no process of farmd.

FRR must know no second route to a VIP: it redistributes only its best one, and 8.4 deletes the wrong one of two. So
with BGP the VIPs themselves are not on lo but on `farmd-vips`, which is dormant. FRR makes no routes for such an
interface, and the kernel still takes packets for its addresses. The two are one veth pair, and carry no packets.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Collection
from functools import partial
from typing import Any

from farmd.base.net import sysctl
from farmd.host.net.addresses import BGP_HOME, BGP_SIGNAL, SCOPE_HOST, on_interface
from farmd.host.net.dumps import attribute, change
from farmd.host.net.link_ioctl import NO_ARP, carrier_of, number_of
from farmd.host.net.netlink import GONE, attempt
from farmd.model.network.rules import Address

LIFETIME_S = 5
"""Times `Timing.slack`. The kernel may take two more seconds to notice."""
_UP, _STAYS_DORMANT = 0x1, 1
_NEW_ADDRESS, _DELETE_ADDRESS = 20, 21
_REPLACE, _CREATE = 0x100, 0x400
_MESSAGE = struct.Struct("=BBBBI")
"""`struct ifaddrmsg`: family, prefix length, flags, scope, interface."""
_ADDRESS, _LOCAL, _CACHE_INFO = 1, 2, 6
_NO_DAD = 0x02
_FOREVER = 0xFFFFFFFF


def has_interfaces() -> bool:
    """Return whether the interfaces `farmd-vips` and `farmd-bgp` both exist and are up. Raises OSError."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as ask:
        return all((carrier_of(name, ask) or (False,))[0] for name in (BGP_HOME, BGP_SIGNAL))


def make_interfaces(route: Any) -> None:
    """Create the veth pair `farmd-vips` and `farmd-bgp` if it is missing, and bring it up.

    `route` is the pyroute2 `IPRoute` that `talk` passes.
    """
    attempt(partial(route.link, "add", ifname=BGP_HOME, kind="veth", peer=BGP_SIGNAL), {errno.EEXIST})
    route.link("set", index=number_of(BGP_HOME), linkmode=_STAYS_DORMANT)
    for name in (BGP_HOME, BGP_SIGNAL):
        # No link-local address, and IPv6 even where new interfaces get none.
        for key, value in (("addr_gen_mode", 1), ("disable_ipv6", 0)):
            if sysctl.read(setting := f"ipv6/conf/{name}/{key}") not in (None, value):
                sysctl.write(setting, value)
        route.link("set", index=number_of(name), flags=_UP | NO_ARP, change=_UP | NO_ARP)


def remove_interfaces(route: Any) -> None:
    """Delete the veth pair for BGP, which withdraws all VIPs. `route` is the `IPRoute` that `talk` passes."""
    for index in route.link_lookup(ifname=BGP_HOME):
        attempt(partial(route.link, "del", index=index), GONE)


def announced() -> set[Address]:
    """Return the VIPs on `farmd-bgp`, which the routing daemon should announce now. Raises OSError."""
    return {address for address in on_interface(number_of(BGP_SIGNAL)) if not address.is_link_local}


def announce(vips: Collection[Address], lifetime_s: int) -> None:
    """Have `vips` announced for `lifetime_s` from now, and all others withdrawn. Raises OSError.

    It speaks netlink itself, because it runs each second, and also in a child of the engine that may not use the disk.
    """
    index, failure = number_of(BGP_SIGNAL), None
    for vip in announced().difference(vips):
        take_off(BGP_SIGNAL, vip)
    for vip in vips:
        try:
            put(index, vip, lifetime_s)
        except OSError as error:  # The other VIPs must not expire.
            failure = error
    if failure is not None:
        raise failure


def put(index: int, vip: Address, lifetime_s: int = _FOREVER) -> None:
    """Add `vip` to the interface `index`, or renew it, with the lifetime `lifetime_s`. Raises OSError.

    Scope host in IPv4, and preferred lifetime 0 in IPv6, keep the kernel from choosing a VIP as a source.
    """
    lifetimes = struct.pack("=4I", lifetime_s if vip.version == 4 else 0, lifetime_s, 0, 0)
    message = _address_message(index, vip) + attribute(_CACHE_INFO, lifetimes)
    change(socket.NETLINK_ROUTE, _NEW_ADDRESS, message, _CREATE | _REPLACE)


def take_off(interface: str, vip: Address) -> bool:
    """Remove a VIP from an interface, and return whether it was there. Raises OSError."""
    try:
        # With `_ADDRESS`, IPv4 also compares the length of the prefix.
        message = _address_message(number_of(interface), vip) + attribute(_ADDRESS, vip.packed)
        change(socket.NETLINK_ROUTE, _DELETE_ADDRESS, message)
    except OSError as error:
        if error.errno not in GONE:
            raise
        return False
    return True


def _address_message(index: int, vip: Address) -> bytes:
    family, flags, scope = (socket.AF_INET, 0, SCOPE_HOST) if vip.version == 4 else (socket.AF_INET6, _NO_DAD, 0)
    return _MESSAGE.pack(family, vip.max_prefixlen, flags, scope, index) + attribute(_LOCAL, vip.packed)
