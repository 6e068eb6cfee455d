# SPDX-License-Identifier: Apache-2.0
"""`farmctl node bgp`: the configuration with which FRR or BIRD announces this node's VIPs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, ip_address
from typing import Annotated

import typer

from farmd.base.findings.catalogue.usage import BAD_ROUTER, ROUTER_IS_LINK_LOCAL, ROUTER_IS_RESERVED
from farmd.host.net.addresses import BGP_SIGNAL
from farmd.host.routing_daemons import RoutingDaemon
from farmd.interfaces.cli.session import Session, verb
from farmd.model.network.rules import Address

_MAX_AS = 2**32 - 2


@dataclass(frozen=True, slots=True)
class Peering:
    """The settings of one node's BGP sessions. Each session carries the VIPs of its own IP version."""

    local_as: int
    router_as: int
    routers: Sequence[Address]
    router_id: IPv4Address
    """Set explicitly, because a routing daemon that chooses its ID may take a VIP, which all nodes have."""


@verb()
def bgp(
    session: Session,
    daemon: Annotated[
        RoutingDaemon, typer.Argument(metavar="DAEMON", help="The routing daemon on this node: frr or bird")
    ],
    local_as: Annotated[int, typer.Option("--as", metavar="NUMBER", min=1, max=_MAX_AS, help="This node's AS")],
    routers: Annotated[
        list[str],
        typer.Option("--router", metavar="ADDRESS", help="A neighbouring router; repeat it, also for IPv6"),
    ],
    router_as: Annotated[int, typer.Option("--router-as", metavar="NUMBER", min=1, max=_MAX_AS, help="Their AS")],
) -> None:
    """Print the configuration with which FRR or BIRD announces the VIPs.

    Run it on each node. It changes nothing, and needs no farmd. The configuration names no VIP, so it stays the same
    when VIPs come and go. farmd steers the daemon if farm.toml has `bgp = true`.
    """
    from farmd.control.joining import founding

    addresses = list(dict.fromkeys(map(_parse_router, routers)))
    own_address = founding.address_towards(min(addresses, key=lambda address: address.version))
    peering = Peering(local_as, router_as, addresses, IPv4Address(int(own_address) & 0xFFFFFFFF or 1))
    text = frr_text(peering) if daemon is RoutingDaemon.FRR else bird_text(peering)
    session.emit("BgpConfiguration", {"daemon": daemon, "text": text}, text)


def _parse_router(text: str) -> Address:
    """Parse the address of `--router`. Raise FarmError if it is invalid, reserved or IPv6 link-local."""
    try:
        address = ip_address(text)
    except ValueError as error:
        raise BAD_ROUTER.error(text=repr(text)) from error
    if address.is_multicast or address.is_unspecified or address.is_loopback:
        raise ROUTER_IS_RESERVED.error(address=address)
    if address.version == 6 and (address.is_link_local or "%" in text):
        raise ROUTER_IS_LINK_LOCAL.error(address=address)
    return address


def frr_text(peering: Peering) -> str:
    """Return the FRR configuration that announces the VIPs to the routers, to be added to frr.conf."""
    # The origin is as BIRD's: a router spreads packets only over routes that are equally good.
    lines = ["route-map farmd permit 10", f" match interface {BGP_SIGNAL}", " set origin igp", "exit"]
    lines += ["route-map farmd-in deny 10", "exit"]
    # Not `neighbor ... bfd`: FRR 10 restarts that session when BGP comes up, which the router takes for a failure. Only
    # the router must react fast, since a node imports no routes. The node goes by the hold time.
    lines += ["bfd", *(line for router in peering.routers for line in (f" peer {router}", " exit")), "exit"]
    lines += [f"router bgp {peering.local_as}", f" bgp router-id {peering.router_id}", " no bgp default ipv4-unicast"]
    for router in peering.routers:
        lines += [
            f" neighbor {router} {setting}"
            for setting in (f"remote-as {peering.router_as}", "timers 3 30", "timers connect 5")
        ]
    for version in sorted({router.version for router in peering.routers}):
        lines += [f" address-family ipv{version} unicast", "  redistribute connected route-map farmd"]
        for router in (neighbor for neighbor in peering.routers if neighbor.version == version):
            lines += [
                f"  neighbor {router} {setting}"
                for setting in ("activate", "route-map farmd-in in", "route-map farmd out")
            ]
        lines.append(" exit-address-family")
    return "\n".join([*lines, "exit"])


def bird_text(peering: Peering) -> str:
    """Return a complete bird.conf that announces the VIPs to the routers of `peering`."""
    lines = [
        f"router id {peering.router_id};",
        "log syslog all;",
        "protocol device { }",
        'protocol bfd { interface "*" { interval 300 ms; multiplier 3; }; }',
        f'protocol direct farmd {{ ipv4; ipv6; interface "{BGP_SIGNAL}"; }}',
    ]
    for number, router in enumerate(peering.routers, start=1):
        lines += [
            f"protocol bgp router{number} {{",
            f"    local as {peering.local_as};",
            f"    neighbor {router} as {peering.router_as};",
            "    direct;",
            "    bfd on;",
            "    connect retry time 5;",
            "    error wait time 1, 10;",
            f'    ipv{router.version} {{ import none; export where proto = "farmd"; }};',
            "}",
        ]
    return "\n".join(lines)
