# SPDX-License-Identifier: Apache-2.0
"""Lets programs and containers on this server reach a VIP's service that runs on another server.

The VIP is on lo, so Linux delivers here what they send to it. For such a service a routing rule comes before the one
for local addresses. It leads to a table of ours, and so out to the network, where all other clients send to. It also
lets the answers in: Linux refuses what comes from outside with one of its own addresses as its source.

```
0:     from all to 192.0.2.100 goto 4804                              asks the rules below before the next one
0:     from all lookup local
4804:  from all iif eth0 lookup local                                 what the network sends stays here
4805:  from all to 192.0.2.100 ipproto tcp dport 5432 lookup 4804     runs elsewhere
4806:  from all lookup local                                          other services of the VIP
```
"""

from __future__ import annotations

import socket
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from ipaddress import ip_address

from farmd.base import programs
from farmd.host.net import policy_routing
from farmd.host.net.addresses import places
from farmd.host.net.link_ioctl import number_of
from farmd.host.net.netlink import refusals
from farmd.host.net.policy_routing import PolicyRule, add_rule, delete_rule, policy_rules
from farmd.host.net.routes import FirstHop
from farmd.host.vips.routed import hops_to
from farmd.model.network.rules import PROTOCOL_NUMBER, Address, Rule

_TABLE = 4804
_INCOMING, _ELSEWHERE, _REST = 4804, 4805, 4806
"""The priorities of our rules. They claim to be the kernel's, because systemd-networkd removes other foreign rules."""
_LOCAL = PolicyRule(0, table=255)
_STANDS_IN = _LOCAL._replace(protocol=policy_routing.STATIC)
"""A temporary copy of `_LOCAL`, which its protocol tells apart."""


@dataclass(frozen=True, slots=True)
class WayOut:
    """Where clients of the farm send to, seen from this server."""

    interfaces: Sequence[str]
    """The service interfaces. The first on which this server has an address is used, unless a route says more."""
    own: Sequence[Address]
    """This server's preferred source addresses."""
    mac: bytes | None
    """The MAC address of the VIPs. It is set by hand, because no peer may answer this server's question for an address
    that it has itself. None: a host outside of the farm answers, or a router leads there.
    """


def follow(elsewhere: Collection[Rule], way: WayOut, unsure: Collection[Rule] = ()) -> None:
    """Route this server's own clients of the rules `elsewhere` out to the network, and all others to itself.

    `elsewhere` are the services that run on another node, and `way` says by which interfaces and MAC address they are
    reached. Clients that are no longer routed out lose their connections. The routing of `unsure` rules is left as it
    is. Raises KernelError.
    """
    for version in (4, 6):
        led, left = (
            [_routing_rule_for(rule) for rule in rules if rule.vip.version == version] for rules in (elsewhere, unsure)
        )
        with refusals("routes to other nodes"):
            _follow(version, led, left, way)


def _follow(version: int, led: list[PolicyRule], left: list[PolicyRule], way: WayOut) -> None:
    """Install the routing rules `led` for the IP `version`, with the routes they need, and remove farmd's others.

    The rules lead local clients out to the network as `way` says. Those of the rules `left` that exist already stay,
    and are appended to `led`. TCP connections that a removed rule has routed are reset.
    """
    existing = set(filter(_is_ours, policy_rules(version)))
    led += [rule for rule in left if rule in existing]
    vips = {rule.destination for rule in led}
    wanted = []
    if led:
        cards = {*way.interfaces, *_make_ways(version, set(map(ip_address, vips)), way)}
        wanted = [_LOCAL._replace(priority=_REST), *dict.fromkeys(led)]
        wanted += [_LOCAL._replace(priority=_INCOMING, incoming=name) for name in sorted(cards)]
        wanted += [PolicyRule(0, goto=_INCOMING, destination=vip) for vip in vips]
    ended = sorted(existing.difference(wanted))  # By priority: a rule that jumps goes before the rules it leads to.
    for rule in ended:
        delete_rule(version, rule)
    _reset([rule for rule in ended if rule.ip_protocol == socket.IPPROTO_TCP])
    if gone := {rule.destination for rule in ended if rule.destination} - vips:
        for vip in gone:
            policy_routing.delete_host_route(_TABLE, ip_address(vip))
        policy_routing.delete_neighbours(gone)
    for rule in wanted:
        if rule not in existing:
            add_rule(version, rule)
    _come_first(version)


def _routing_rule_for(rule: Rule) -> PolicyRule:
    ports = max(rule.ports[0], 1), min(rule.ports[-1], 65534)  # Routing rules refuse ports 0 and 65535.
    protocol = PROTOCOL_NUMBER[rule.protocol]
    return PolicyRule(_ELSEWHERE, _TABLE, destination=rule.vip.packed, ip_protocol=protocol, ports=ports)


def _reset(rules: Sequence[PolicyRule]) -> None:
    """Reset this server's own TCP connections that `rules` have routed: a waiting client would wait forever."""
    by_ports = defaultdict(list)
    for rule in rules:
        vip = ip_address(rule.destination)
        by_ports[rule.ports].append(f"dst [{vip}]" if vip.version == 6 else f"dst {vip}")
    for (first, last), vips in by_ports.items():
        programs.run(["ss", "-HKtn", *f"( {' or '.join(vips)} ) dport >= :{first} dport <= :{last}".split()])


def _is_ours(rule: PolicyRule) -> bool:
    """Return whether the routing `rule` is one that this module adds."""
    is_like_ours = rule.goto == _INCOMING or rule.table == _TABLE or rule.priority in (_INCOMING, _REST)
    return is_like_ours and not rule.selects_more


def _make_ways(version: int, vips: set[Address], way: WayOut) -> set[str]:
    """Add routes and neighbour entries that lead out to `vips`, and return the names of the interfaces used.

    `way` gives the interfaces, source addresses and MAC address to use. A VIP is skipped if no suitable interface has
    an address of the IP `version`. The routes name a source, or IPv6 would choose the VIP itself.
    """
    sources: dict[str, Address] = {}
    for address, names in sorted(places().items(), key=lambda place: place[0] not in way.own):
        if address.version == version and address not in vips and not address.is_link_local:
            sources = dict.fromkeys(names, address) | sources
    on_link = next((FirstHop(number_of(name)) for name in way.interfaces if name in sources), None)
    hops = hops_to(vips, way.interfaces) if way.mac is None else {}
    cards = {index: name for index, name in socket.if_nameindex() if name in sources}
    used = set()
    for vip in vips:
        if hop := next(
            (candidate for candidate in (hops.get(vip), on_link) if candidate and candidate.index in cards), None
        ):
            used.add(cards[hop.index])
            policy_routing.set_host_route(_TABLE, vip, hop, sources[cards[hop.index]])
            if way.mac is not None:
                policy_routing.set_neighbour(hop.index, vip, way.mac)
    return used


def _come_first(version: int) -> None:
    """Move the kernel's rule for local addresses behind farmd's rules. A stand-in keeps it from ever being missing."""
    rules = [rule for rule in policy_rules(version) if rule.priority == 0]
    if _STANDS_IN in rules:  # An earlier call was interrupted.
        if _LOCAL not in rules:
            add_rule(version, _LOCAL)
        delete_rule(version, _STANDS_IN)
        _come_first(version)
        return
    last = max((place for place, rule in enumerate(rules) if _is_ours(rule)), default=0)
    early = [rule for rule in rules[:last] if rule._replace(protocol=_LOCAL.protocol) == _LOCAL]
    if early:
        add_rule(version, _STANDS_IN)
        for rule in early:
            delete_rule(version, rule)
        if _LOCAL not in rules[last:]:
            add_rule(version, _LOCAL)
        delete_rule(version, _STANDS_IN)
