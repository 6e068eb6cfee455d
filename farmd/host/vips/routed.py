# SPDX-License-Identifier: Apache-2.0
"""Finds the interface and the router behind which a provider routes a VIP.

This host has the VIP itself, so the kernel's route to it is the local one. The route to an address beside it tells.
"""

from __future__ import annotations

import socket
from collections.abc import Collection

from farmd.host.net.addresses import BGP_SIGNAL, VIP_HOMES, with_networks
from farmd.host.net.routes import FirstHop, first_hop
from farmd.model.network.rules import Address


def hops_to(vips: Collection[Address], preferred: Collection[str]) -> dict[Address, FirstHop]:
    """Return the first hop that packets would take to each of `vips` if this host did not have it. Raises OSError.

    The longest prefix wins, and then the `preferred` interfaces. A VIP without any route is left out.
    """
    names = dict(socket.if_nameindex())
    indexes = [index for wanted in preferred for index, name in names.items() if name == wanted]
    held = [address for address, index in with_networks() if names.get(index) not in (*VIP_HOMES, BGP_SIGNAL)]
    networks = {address.network for address in held if address.ip not in vips}
    # A floating IPv6 address is set up with its whole /64, in which this host has no neighbours.
    own_bits = {
        address.ip: address.max_prefixlen - address.network.prefixlen
        for address in held
        if address.network not in networks
    }
    best_hops = {}
    for vip in vips:
        # Asked about one interface, the kernel passes over the local route of a VIP that is on another.
        hops = [first_hop(vip, index) for index in indexes]
        hops.append(_hop_beside(vip, own_bits.get(vip, 0)))
        if best := max(filter(None, hops), key=lambda hop: hop.prefix_length, default=None):
            best_hops[vip] = best
    return best_hops


def _hop_beside(vip: Address, first_bit: int) -> FirstHop | None:
    """Return the first hop to the nearest other address whose route also covers `vip`; None if there is none.

    The addresses tried differ from `vip` in one bit, from the low bit `first_bit` upwards.
    """
    for bit in range(first_bit, vip.max_prefixlen):
        hop = first_hop(type(vip)(int(vip) ^ (1 << bit)))
        if hop is not None and hop.prefix_length < vip.max_prefixlen - bit:
            return hop
    return None
