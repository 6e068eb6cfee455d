# SPDX-License-Identifier: Apache-2.0
"""By which interface a packet reaches this server's firewall."""

from __future__ import annotations

import json
import socket
from collections.abc import Collection
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.config.farm.values import FarmConfig
from farmd.host.firewall.openings import Network, run
from farmd.host.net import addresses, interfaces
from farmd.host.vips.routed import hops_to
from farmd.model.network.rules import Address


def networks() -> dict[str, list[Network]]:
    """Return the networks of each interface, without link-local ones and interfaces that only hold VIPs."""
    names = dict(socket.if_nameindex())
    by_interface: dict[str, list[Network]] = {}
    for address, index in addresses.with_networks():
        name = names.get(index)
        if name and name not in (*addresses.VIP_HOMES, addresses.BGP_SIGNAL) and not address.is_link_local:
            by_interface.setdefault(name, []).append(address.network)
    return by_interface


def of_clients(config: FarmConfig, vips: Collection[Address | None]) -> dict[Address | None, list[str]]:
    """Return for each of `vips` the interfaces by which its clients arrive.

    Those are the service interfaces in the VIP's network, or all of them for a VIP that is routed here.
    """
    # Even in native mode, the firewall sees a bridge or bond, not its port.
    names = list(dict.fromkeys(map(interfaces.top_of, interfaces.for_clients(config))))
    interface_networks = networks()
    hops = {} if config.filters else hops_to({vip for vip in config.host_vips if vip in vips}, names)

    def is_on(vip: Address, name: str) -> bool:
        """Return whether `vip` lies in a network of the interface `name`."""
        return any(vip in network for network in interface_networks.get(name, ()))

    by_vip = {vip: [name for name in names if vip and is_on(vip, name)] or names for vip in vips}
    for vip, hop in hops.items():
        # A provider's floating IP comes by the public interface. A default route alone opens no private VIP there.
        name = socket.if_indextoname(hop.index)
        if name not in names and (vip.is_global or is_on(vip, name)):
            by_vip[vip] = [*by_vip[vip], name]
    return by_vip


def of_source(source: Network, own: Address) -> list[str]:
    """Return the interfaces by which the network `source` reaches this node's address `own`.

    Those are the interfaces of the route back, or else the one that has `own`.
    """
    if own not in source:
        origin = ["from", str(own)] if own.version == source.version else []
        with suppress(FarmError):  # There is no route yet.
            text = run(["ip", "-json", "route", "get", "fibmatch", str(source[source.num_addresses // 2]), *origin])
            hops = [hop for route in json.loads(text) for hop in route.get("nexthops", [route])]
            if names := [hop["dev"] for hop in hops if "dev" in hop]:
                return names
    return [addresses.interface_of(own)]
