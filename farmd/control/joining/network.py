# SPDX-License-Identifier: Apache-2.0
"""Derives the choices of `init` and `join` from a server's addresses and routes. Nothing here sends a frame.

A rented server has a router between itself and every other host. Only delivery `external` works there, and providers
take a frame under a foreign MAC address for abuse. So the tests of `frames` come after these questions.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from farmd.base.errors import Refused
from farmd.base.findings.catalogue.founding import (
    ADDRESS_IS_OWN,
    ADDRESS_NOT_OWN,
    ADDRESS_RESERVED,
    DELIVERY_CROSSES_ROUTER,
    OWN_ADDRESS_UNKNOWN,
    VIP_IS_OWN,
)
from farmd.config.farm.values import Delivery
from farmd.control.joining import founding
from farmd.host.net import interfaces
from farmd.host.net.addresses import places
from farmd.host.net.routes import FAR, KernelWay, way
from farmd.model.network.rules import Address


@dataclass(frozen=True, slots=True)
class FirstNetwork:
    """The address and forwarding mode that `init` has chosen for the first server of a cluster."""

    address: Address
    delivery: Delivery | None
    """None: a test of the switch decides."""
    why_external: str = ""
    """Why the delivery is `external`, if nobody has asked for that."""
    has_vip: bool = False
    """An interface has the VIP already, as providers tell their customers to set it up."""


def of_first(vip: Address | None, address: Address | None, delivery: Delivery | None) -> FirstNetwork:
    """Choose the address and forwarding mode of a cluster's first server from the options of `farmctl init`.

    None stands for an option that was not given. Without `delivery`, the mode is `external` if the server is behind a
    router or `vip` is in none of its networks, and else stays open for a test of the switch. Raises Refused if the
    options do not fit this server.
    """
    own = own_address(address) if address is not None else _choose_address(vip)
    if vip == own:
        raise ADDRESS_IS_OWN.error(address=own)
    why = why_routed(own)
    if why and delivery not in (None, Delivery.EXTERNAL):
        raise DELIVERY_CROSSES_ROUTER.error(delivery=delivery, cause=why)
    has_vip = vip in places()
    if vip is not None:
        if cause := founding.why_reserved(vip):
            raise ADDRESS_RESERVED.error(address=vip, cause=cause)
        if not why and not founding.is_beside(vip):
            why = f"{vip} is in none of this server's networks"
    if delivery is None and why:
        return FirstNetwork(own, Delivery.EXTERNAL, why, has_vip)
    if has_vip and delivery is not Delivery.EXTERNAL:
        raise VIP_IS_OWN.error(address=vip)
    return FirstNetwork(own, delivery, has_vip=has_vip)


def own_address(given: Address) -> Address:
    """Return the address `given` if this server has it on a network card. Raises Refused otherwise."""
    if given not in (usable := _usable()):
        raise ADDRESS_NOT_OWN.error(address=given, usable=", ".join(map(str, usable)) or "none")
    return given


def address_for(member: Address) -> Address:
    """Return this server's address from which it reaches the node at `member`, to join its cluster.

    Raises Refused if there is no route, or `member` is an address of this server.
    """
    if member in places():
        raise ADDRESS_IS_OWN.error(address=member)
    return (founding.address_beside if founding.is_beside(member) else founding.address_towards)(member)


def is_behind_router(other: Address) -> bool:
    """Return whether this server's packets to `other` go to a router."""
    return way(other) is KernelWay.ROUTER


def why_routed(own: Address) -> str:
    """Return why no other server can be on the link of the address `own`, or "" if one can.

    Providers give a server a whole IPv6 network of its own, so the IPv4 addresses of that interface count, too.
    """
    devices = places()
    ipv4_addresses = [
        address for address, names in devices.items() if address.version == 4 and names == devices.get(own)
    ]
    for addresses in ([own], ipv4_addresses):
        if addresses and all(map(_has_no_neighbours, addresses)):
            return f"a router is between {addresses[0]} and every other host"
    return ""


def _has_no_neighbours(own: Address) -> bool:
    """Return whether a router lies between the address `own` and at least two of its three nearest addresses.

    The routes decide, not the prefix: some providers give a /26 with a route by way of the gateway.

    One of the three nearest addresses may be that gateway.
    """
    return sum(is_behind_router(type(own)(int(own) ^ bits)) for bits in (1, 2, 3)) >= 2


def _choose_address(vip: Address | None) -> Address:
    """Return this server's address for the cluster: the one beside `vip`, else the default route's, else the only one.

    Raises Refused if several addresses remain.
    """
    if vip is not None and vip not in places() and founding.is_beside(vip):
        return founding.address_beside(vip)
    usable = _usable()
    for version in (4, 6):
        with suppress(Refused):  # There is no such default route.
            if (source := founding.address_towards(FAR[version])) in usable:
                return source
    others = [address for address in usable if address != vip] or usable
    if len(fewer := [address for address in others if address.version == 4] or others) == 1:
        return fewer[0]
    raise OWN_ADDRESS_UNKNOWN.error(usable=", ".join(map(str, others)) or "none")


def _usable() -> list[Address]:
    """Return this server's addresses that others could reach: those on network cards, except link-local ones."""
    cards = {link.name for link in interfaces.every()}
    return [address for address, names in places().items() if not address.is_link_local and cards.intersection(names)]
