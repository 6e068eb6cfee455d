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

import errno
import socket
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from farmd.base import programs
from farmd.host.net.addresses import places
from farmd.host.net.link_ioctl import number_of
from farmd.host.net.netlink import GONE, attempt, talk
from farmd.model.rules import PROTOCOL_NUMBER, Address, Rule

_TO_TABLE, _GO_TO = 1, 2
_TABLE = 4804
_ONLINK = 4
_NO_ROUTE = {errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EINVAL, errno.EACCES}
_OURS = {"priority": 0, "action": _TO_TABLE, "protocol": 2}
"""Our rules claim to be the kernel's (protocol 2), because systemd-networkd removes all other foreign rules."""
_LOCAL = _OURS | {"table": 255}
_STANDS_IN = _LOCAL | {"protocol": 4}
"""A temporary copy of `_LOCAL`. It has another protocol, because Linux refuses two identical rules."""
_SAID = ("priority", "table", "goto", "dst", "src", "iifname", "fwmark", "ip_proto", "dport_range", "protocol")

_RoutingRule = dict[str, Any]
"""A routing rule, as arguments for pyroute2."""


@dataclass(frozen=True, slots=True)
class WayOut:
    """Where clients of the farm send to, seen from this server."""

    interfaces: Sequence[str]
    """The service interfaces. The first on which this server has an address is used."""
    own: Sequence[Address]
    """This server's preferred source addresses."""
    mac: bytes | None
    """The MAC address of the VIPs. It is set by hand, because no peer may answer this server's question for an address
    that it has itself. None: a host outside of the farm answers, or a router leads there.
    """


def follow(elsewhere: Collection[Rule], way: WayOut, unsure: Collection[Rule] = ()) -> None:
    """Route this server's own clients of the rules `elsewhere` out to the network, and all others to itself.

    Clients that are no longer routed out lose their connections. The routing of `unsure` rules is left as it is. Raises
    KernelError.
    """
    for version in (4, 6):
        led, left = ([_led(rule) for rule in rules if rule.vip.version == version] for rules in (elsewhere, unsure))
        talk("routes to other servers", partial(_follow, version=version, led=led, left=left, way=way))


def _follow(route: Any, version: int, led: list[_RoutingRule], left: list[_RoutingRule], way: WayOut) -> None:
    family = socket.AF_INET if version == 4 else socket.AF_INET6
    there = [rule for rule in _rules(route, family) if _is_ours(rule)]
    led += [rule for rule in left if rule in there]
    vips = {rule["dst"] for rule in led}
    incoming = [_LOCAL | {"priority": 4804, "iifname": name} for name in way.interfaces]
    entries = [_OURS | {"action": _GO_TO, "goto": 4804, "dst": vip} for vip in vips]
    wanted = [_LOCAL | {"priority": 4806}, *led, *incoming, *entries] if led else []
    ended = [rule for rule in there if rule not in wanted]
    for rule in ended:
        route.rule("del", family=family, **rule)
        if "dport_range" in rule:
            _reset(rule["dst"], *rule["dport_range"].split(":"))
    for vip in {rule["dst"] for rule in ended if "dst" in rule} - vips:
        attempt(partial(route.route, "del", dst=vip, table=_TABLE), GONE)
        for known in list(route.get_neighbours(dst=vip)):
            attempt(partial(route.neigh, "del", dst=vip, ifindex=known["ifindex"]), GONE)
    _make_ways(route, version, vips, way)
    for rule in wanted:
        if rule not in there:
            route.rule("add", family=family, **rule)
    _come_first(route, family)


def _led(rule: Rule) -> _RoutingRule:
    ports = f"{max(rule.ports[0], 1)}:{min(rule.ports[-1], 65534)}"  # Routing rules refuse ports 0 and 65535.
    to = {"dst": str(rule.vip), "ip_proto": PROTOCOL_NUMBER[rule.protocol], "dport_range": ports}
    return _OURS | to | {"priority": 4805, "table": _TABLE}


def _reset(vip: str, first: str, last: str) -> None:
    """Reset this server's own connections to these ports; a client that waits for an answer would wait forever."""
    to = f"[{vip}]" if ":" in vip else vip
    ports = ["dport", ">=", f":{first}", "dport", "<=", f":{last}"]
    programs.run(["ss", "-HKtn", "dst", to, *ports])


def _is_ours(rule: _RoutingRule) -> bool:
    return _TABLE in (rule.get("goto"), rule.get("table")) or rule["priority"] in (4804, 4806)


def _make_ways(route: Any, version: int, vips: Collection[str], way: WayOut) -> None:
    """Add routes and neighbour entries for `vips`. The routes name a source, or IPv6 would choose the VIP itself."""
    there = [each for each in places().items() if each[0].version == version and str(each[0]) not in vips]
    for name in way.interfaces:
        mine = [address for address, names in there if name in names and not address.is_link_local]
        if mine:
            source = next((address for address in way.own if address in mine), mine[0])
            index = number_of(name)
            for vip in vips:
                hop = _next_hop(route, vip, index) if way.mac is None else {}
                route.route("replace", dst=vip, oif=index, prefsrc=str(source), table=_TABLE, **hop)
                if way.mac is not None:
                    route.neigh("replace", dst=vip, lladdr=way.mac.hex(":"), ifindex=index)
            return


def _next_hop(route: Any, vip: str, index: int) -> dict[str, Any]:
    """The router that leads to `vip` from an interface, as arguments for a route; none if `vip` is a neighbour.

    Asked about one interface, the kernel passes over the VIP's local route. A rented server's router is in none of its
    networks, hence `onlink`.
    """
    found: list[Any] = []
    attempt(lambda: found.extend(route.route("get", dst=vip, oif=index)), _NO_ROUTE)
    router = found[0].get("gateway") if found else None
    return {"gateway": router, "flags": _ONLINK} if router else {}


def _come_first(route: Any, family: int) -> None:
    """Move the rule for local addresses behind our rules. A stand-in keeps it from ever being missing.

    The kernel puts a new rule behind all others of its priority.
    """
    change = partial(route.rule, family=family)
    rules = [rule for rule in _rules(route, family) if rule["priority"] == 0]
    if _STANDS_IN in rules:  # An earlier call was interrupted.
        if _LOCAL not in rules:
            change("add", **_LOCAL)
        change("del", **_STANDS_IN)
        _come_first(route, family)
        return
    last = max((place for place, rule in enumerate(rules) if _is_ours(rule)), default=0)
    early = [rule for rule in rules[:last] if rule | _OURS == _LOCAL]
    if early:
        change("add", **_STANDS_IN)
        for rule in early:
            change("del", **rule)
        if _LOCAL not in rules[last:]:
            change("add", **_LOCAL)
        change("del", **_STANDS_IN)


def _rules(route: Any, family: int) -> list[_RoutingRule]:
    """All routing rules, in order. None without IPv6."""
    return [
        {"priority": 0, "action": rule["action"]}
        | {name: value for name in _SAID if (value := rule.get_attr(f"FRA_{name.upper()}"))}
        for rule in route.get_rules()
        if rule["family"] == family
    ]
