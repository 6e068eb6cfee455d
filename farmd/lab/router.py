# SPDX-License-Identifier: Apache-2.0
"""The texts that make a routed lab, in which the switch's namespace is a provider's router. Pure.

Each host has a link of its own to the router, so no frame of one host reaches another. The router's end is a bridge
with one port: it keeps its addresses and routes while the cable is pulled.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from ipaddress import IPv6Address

from farmd.lab.plan import VIP, VIP6, Host, LabPlan
from farmd.model.network.rules import Address

_TABLE = "inet farmlab"
GUARD_TABLE = "bridge farmlab_router"
HEAL_RULES = f"flush set {_TABLE} cuts\n"
SYSCTLS = {
    "net/ipv6/conf/default/accept_dad": "0",
    "net/ipv6/conf/all/forwarding": "1",
    "net/ipv4/ip_forward": "1",
    # A node answers from a VIP also while that is routed to another node.
    "net/ipv4/conf/all/rp_filter": "0",
    "net/ipv4/conf/default/rp_filter": "0",
}


def router_batch(plan: LabPlan) -> str:
    """Return the `ip -batch` commands that give the router its address on each link, and its routes to the hosts."""
    lines = []
    for link in (host.links[0] for host in plan.hosts):
        for gateway in link.gateways:
            if isinstance(gateway, IPv6Address):
                lines.append(f"addr add {gateway}/128 dev {link.bridge} nodad")
            else:
                lines.append(f"addr add {gateway}/32 dev {link.bridge}")
        networks = dict.fromkeys(address.network for address in link.addresses)
        lines += [f"route add {network} dev {link.bridge}" for network in networks]
    to_balancer = "".join(route_command(vip, plan.balancers) for vip in (VIP, VIP6) if plan.balancers)
    return "\n".join(lines) + "\n" + to_balancer


def route_command(vip: Address, hosts: Sequence[Host]) -> str:
    """Return the `ip -batch` command that routes `vip` to `hosts`: by ECMP if several, to a blackhole if none.

    The next hop is the host's own address, so the router never asks who has the VIP.
    """
    if not hosts:
        return f"route replace blackhole {vip}/{vip.max_prefixlen}\n"
    hops = (
        f"nexthop via {next(address.ip for address in host.addresses if address.version == vip.version)} "
        f"dev {host.links[0].bridge}"
        for host in hosts
    )
    return f"route replace {vip}/{vip.max_prefixlen} {' '.join(hops)}\n"


def router_rules() -> str:
    """Return the router's nft table, whose set of cut pairs of links begins empty."""
    return f"""table {_TABLE} {{
    set cuts {{ type ifname . ifname; }}
    chain forward {{ type filter hook forward priority 0; iifname . oifname @cuts drop; }}
}}
"""


def guard_rules(plan: LabPlan) -> str:
    """Return the nft table that drops and counts each host's frames under a foreign MAC. A router also checks ARP."""
    counters = "".join(f"    counter {host.name} {{}}\n" for host in plan.hosts)
    guards = "".join(
        f'        iifname "{link.port}" {field} != {link.mac_text} counter name {host.name} drop\n'
        for host in plan.hosts
        for link in (host.links if plan.strict_switch else host.links[:1])
        for field in (("ether saddr", "arp saddr ether") if plan.is_routed else ("ether saddr",))
    )
    return f"""table {GUARD_TABLE} {{
{counters}    chain guard {{
        type filter hook prerouting priority 0;
{guards}    }}
}}
"""


def cut_rules(pairs: Iterable[tuple[Host, Host]]) -> str:
    """Return the nft commands that make the router drop everything from the first host of each pair to the second."""
    return "".join(
        f'add element {_TABLE} cuts {{ "{source.links[0].bridge}" . "{target.links[0].bridge}" }}\n'
        for source, target in pairs
    )
