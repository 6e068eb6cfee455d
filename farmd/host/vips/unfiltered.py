# SPDX-License-Identifier: Apache-2.0
"""Finds VIPs whose network is on a card without the filter. Cheap enough for every second.

Addresses are no proof: two cards may be at one switch, or a router may bring a VIP's clients by another network.
"""

from __future__ import annotations

import socket

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.changes import VIP_UNFILTERED
from farmd.config.farm.values import FarmConfig
from farmd.host.net.addresses import interface_of, with_networks
from farmd.host.net.interfaces import kernel_links
from farmd.host.net.netlink import refusals
from farmd.model.cluster.nodes import Role
from farmd.model.network.rules import Address

_UP, _LOOPBACK, _NO_ARP = 0x1, 0x8, 0x80


def unfiltered(config: FarmConfig) -> dict[Address, FarmError]:
    """Return an error for each VIP whose network is only on cards that `config` gives no filter. Raises KernelError."""
    if not config.filters or config.me.role is not Role.NODE:
        return {}
    named = config.interfaces or (interface_of(config.me.addresses[0]),)
    with refusals("network interfaces"):
        homes = _homes(config.vips, named)
    me = config.me.name
    return {vip: VIP_UNFILTERED.error(vip=vip, me=me, card=card, filtered=named) for vip, card in homes.items()}


def _homes(vips: tuple[Address, ...], named: tuple[str, ...]) -> dict[Address, str]:
    """Map each of `vips` whose network the filtered cards `named` lack to another card that has that network."""
    names = dict(socket.if_nameindex())
    held = [
        (address, ifindex)
        for address, ifindex in with_networks()
        if ifindex in names and not address.is_link_local and address.ip not in vips
    ]
    filtered = {index for index, name in names.items() if name in named}
    suspects = {}
    for vip in vips:
        homes = {index for address, index in held if vip in address.network}
        # A card without an address may be in any network.
        is_known = {names[index] for address, index in held if address.version == vip.version}.issuperset(named)
        if is_known and homes and homes.isdisjoint(filtered):
            suspects[vip] = homes
    if not suspects:
        return {}
    links = kernel_links()
    cards = {link.index for link in links if link.flags & (_UP | _LOOPBACK | _NO_ARP) == _UP}  # These have neighbours.
    # Pairs of an interface and its bridge, bond or VLAN.
    stacked = [(link.index, link.master) for link in links if link.master] + [
        (link.parent, link.index) for link in links
    ]
    while above := {upper for lower, upper in stacked if lower in filtered} - filtered:
        filtered |= above
    return {
        vip: names[min(indexes & cards)]
        for vip, indexes in suspects.items()
        if indexes & cards and indexes.isdisjoint(filtered)
    }
