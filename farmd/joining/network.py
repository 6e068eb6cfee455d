# SPDX-License-Identifier: Apache-2.0
"""What `init` and `join` learn from a server's addresses and routes. Nothing here sends a frame.

A rented server has a router between itself and every other host. Only delivery `external` works there, and providers
take a frame under a foreign MAC address for abuse. So the tests of `frames` come after these questions.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from farmd.base.errors import Refused
from farmd.config.farm.values import Delivery
from farmd.findings.catalogue.founding import (
    ADDRESS_IS_OWN,
    ADDRESS_NOT_OWN,
    ADDRESS_RESERVED,
    DELIVERY_CROSSES_ROUTER,
    OWN_ADDRESS_UNKNOWN,
    VIP_IS_OWN,
)
from farmd.host.net import interfaces
from farmd.host.net.addresses import places
from farmd.host.net.routes import FAR, KernelWay, way
from farmd.joining import founding
from farmd.model.rules import Address


@dataclass(frozen=True, slots=True)
class FirstNetwork:
    """Where the first server of a cluster stands."""

    address: Address
    delivery: Delivery | None
    """None: a test of the switch decides."""
    why_external: str = ""
    """Why the delivery is `external`, if nobody has asked for that."""
    has_vip: bool = False
    """An interface has the VIP already, as providers tell their customers to set it up."""


def of_first(vip: Address | None, address: Address | None, delivery: Delivery | None) -> FirstNetwork:
    """What `init` makes of its options. Refused if they do not fit this server."""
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
    """`given`, for which a person has asked. Refused unless other servers could reach this server there."""
    if given not in (usable := _usable()):
        raise ADDRESS_NOT_OWN.error(address=given, usable=", ".join(map(str, usable)) or "none")
    return given


def address_for(member: Address) -> Address:
    """The address with which this server joins the cluster of `member`. Refused if there is no way there."""
    if member in places():
        raise ADDRESS_IS_OWN.error(address=member)
    return (founding.address_beside if founding.is_beside(member) else founding.address_towards)(member)


def is_behind_router(other: Address) -> bool:
    """Whether this server's packets to `other` go to a router."""
    return way(other) is KernelWay.ROUTER


def why_routed(own: Address) -> str:
    """Why no other server can be on the link of the address `own`; "" if one can.

    Providers give a server a whole IPv6 network of its own, so the IPv4 addresses of that interface count, too.
    """
    there = places()
    older = [one for one, names in there.items() if one.version == 4 and names == there.get(own)]
    for addresses in ([own], older):
        if addresses and all(map(_has_no_neighbours, addresses)):
            return f"a router is between {addresses[0]} and every other host"
    return ""


def _has_no_neighbours(own: Address) -> bool:
    """The routes decide, not the prefix: some providers give a /26 with a route by way of the gateway.

    One of the three nearest addresses may be that gateway.
    """
    return sum(is_behind_router(type(own)(int(own) ^ bits)) for bits in (1, 2, 3)) >= 2


def _choose_address(vip: Address | None) -> Address:
    """The address beside the VIP, else that of the default route, else the only one."""
    if vip is not None and vip not in places() and founding.is_beside(vip):
        return founding.address_beside(vip)
    usable = _usable()
    for version in (4, 6):
        with suppress(Refused):  # There is no such default route.
            if (source := founding.address_towards(FAR[version])) in usable:
                return source
    others = [one for one in usable if one != vip] or usable
    if len(fewer := [one for one in others if one.version == 4] or others) == 1:
        return fewer[0]
    raise OWN_ADDRESS_UNKNOWN.error(usable=", ".join(map(str, others)) or "none")


def _usable() -> list[Address]:
    cards = {link.name for link in interfaces.every()}
    return [one for one, names in places().items() if not one.is_link_local and cards.intersection(names)]
