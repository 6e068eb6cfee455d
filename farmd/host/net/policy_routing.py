# SPDX-License-Identifier: Apache-2.0
"""Routing rules, host routes and fixed neighbours, as netlink's bytes. All functions raise OSError.

A failover of 256 VIPs changes a thousand of them, for which pyroute2 takes seconds.
"""

from __future__ import annotations

import os
import socket
import struct
import sys
from contextlib import suppress
from typing import NamedTuple

from farmd.host.net.dumps import attribute, change, dump, fields
from farmd.host.net.routes import FirstHop
from farmd.model.network.rules import Address

_HEAD = struct.Struct("=BB3xBBBI")
"""`struct rtmsg`: family, prefix length, protocol, scope, type, flags. `fib_rule_hdr` has its action as the type."""
_NEIGHBOUR = struct.Struct("=B3xiH2x")
"""`struct ndmsg`: family, interface, state."""
_PORTS = struct.Struct("=HH")
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
_NEW_ROUTE, _DELETE_ROUTE = 24, 25
_NEW_NEIGHBOUR, _DELETE_NEIGHBOUR, _GET_NEIGHBOUR = 28, 29, 30
_NEW_RULE, _DELETE_RULE, _GET_RULE = 32, 33, 34
_CREATE, _REPLACE = 0x400, 0x100
_DESTINATION, _TABLE = 1, 15
_FRA_SRC, _FRA_IIFNAME, _FRA_GOTO, _FRA_PRIORITY, _FRA_FWMARK = 2, 3, 4, 6, 10
_FRA_PROTOCOL, _FRA_IP_PROTO, _FRA_DPORT_RANGE = 21, 22, 24
_RTA_OIF, _RTA_GATEWAY, _RTA_PREFSRC = 4, 5, 7
_NDA_LLADDR = 2
_TO_TABLE, _GO_TO = 1, 2
_UNICAST = 1
_ONLINK = 4
_ANY_SCOPE = 255
_PERMANENT = 0x80
BY_KERNEL, STATIC = 2, 4
"""Protocols: who has made a rule or route."""


class PolicyRule(NamedTuple):
    """A rule that leads to a table, or to the rule with the priority `goto`."""

    priority: int
    table: int = 0
    goto: int = 0
    destination: bytes = b""
    """One address."""
    incoming: str = ""
    """An interface."""
    ip_protocol: int = 0
    ports: tuple[int, ...] = ()
    """The first and the last."""
    protocol: int = BY_KERNEL
    selects_more: bool = False
    """It also has a source or a mark. Such a rule can only be read."""


def policy_rules(version: int) -> list[PolicyRule]:
    """Return all routing policy rules of the IP `version`, in order."""
    family = _FAMILIES[version]
    messages = dump(
        socket.NETLINK_ROUTE, _GET_RULE, bytes(_HEAD.size)
    )  # Of all families: the kernel may lack this one.
    return [_rule(fields(data, start + _HEAD.size, end)) for data, start, end in messages if data[start] == family]


def _rule(values: dict[int, bytes]) -> PolicyRule:

    def number(kind: int) -> int:
        """Return the attribute `kind` as an integer; 0 if it is missing."""
        return int.from_bytes(values.get(kind, b""), sys.byteorder)

    return PolicyRule(
        priority=number(_FRA_PRIORITY),
        table=number(_TABLE),
        goto=number(_FRA_GOTO),
        destination=values.get(_DESTINATION, b""),
        incoming=os.fsdecode(values.get(_FRA_IIFNAME, b"").rstrip(b"\0")),
        ip_protocol=number(_FRA_IP_PROTO),
        ports=_PORTS.unpack(values[_FRA_DPORT_RANGE]) if _FRA_DPORT_RANGE in values else (),
        protocol=number(_FRA_PROTOCOL),
        selects_more=_FRA_SRC in values or _FRA_FWMARK in values,
    )


def add_rule(version: int, rule: PolicyRule) -> None:
    """Add the routing `rule` for the IP `version`, behind all others of its priority."""
    change(socket.NETLINK_ROUTE, _NEW_RULE, _rule_message(version, rule), _CREATE)


def delete_rule(version: int, rule: PolicyRule) -> None:
    """Delete the first routing rule of the IP `version` that matches `rule`."""
    change(socket.NETLINK_ROUTE, _DELETE_RULE, _rule_message(version, rule))


def _rule_message(version: int, rule: PolicyRule) -> bytes:
    message = _HEAD.pack(_FAMILIES[version], 8 * len(rule.destination), 0, 0, _GO_TO if rule.goto else _TO_TABLE, 0)
    message += _number(_FRA_PRIORITY, rule.priority) + attribute(_FRA_PROTOCOL, bytes([rule.protocol]))
    message += _number(_FRA_GOTO, rule.goto) if rule.goto else _number(_TABLE, rule.table)
    if rule.destination:
        message += attribute(_DESTINATION, rule.destination)
    if rule.incoming:
        message += attribute(_FRA_IIFNAME, os.fsencode(rule.incoming) + b"\0")
    if rule.ip_protocol:
        message += attribute(_FRA_IP_PROTO, bytes([rule.ip_protocol]))
    if rule.ports:
        message += attribute(_FRA_DPORT_RANGE, _PORTS.pack(*rule.ports))
    return message


def set_host_route(table: int, host: Address, hop: FirstHop, source: Address) -> None:
    """Add or replace the route to `host` in `table`, by way of `hop` and from the address `source`.

    The route is `onlink`, because a rented server's router is in none of its networks.
    """
    message = _HEAD.pack(_FAMILIES[host.version], host.max_prefixlen, STATIC, 0, _UNICAST, _ONLINK if hop.router else 0)
    message += _number(_TABLE, table) + attribute(_DESTINATION, host.packed)
    message += _number(_RTA_OIF, hop.index) + attribute(_RTA_PREFSRC, source.packed)
    if hop.router:
        message += attribute(_RTA_GATEWAY, hop.router.packed)
    change(socket.NETLINK_ROUTE, _NEW_ROUTE, message, _CREATE | _REPLACE)


def delete_host_route(table: int, host: Address) -> None:
    """Delete the route to `host` from `table`, if there is one."""
    message = _HEAD.pack(_FAMILIES[host.version], host.max_prefixlen, 0, _ANY_SCOPE, 0, 0)
    message += _number(_TABLE, table) + attribute(_DESTINATION, host.packed)
    with suppress(ProcessLookupError, FileNotFoundError):
        change(socket.NETLINK_ROUTE, _DELETE_ROUTE, message)


def set_neighbour(index: int, host: Address, mac: bytes) -> None:
    """Set a permanent neighbour entry for `host` with the address `mac` on the interface `index`."""
    message = _NEIGHBOUR.pack(_FAMILIES[host.version], index, _PERMANENT)
    message += attribute(_DESTINATION, host.packed) + attribute(_NDA_LLADDR, mac)
    change(socket.NETLINK_ROUTE, _NEW_NEIGHBOUR, message, _CREATE | _REPLACE)


def delete_neighbours(hosts: set[bytes]) -> None:
    """Delete the neighbour entries of the packed addresses `hosts`, on all interfaces."""
    for data, start, end in list(dump(socket.NETLINK_ROUTE, _GET_NEIGHBOUR, bytes(_NEIGHBOUR.size))):
        if (host := fields(data, start + _NEIGHBOUR.size, end).get(_DESTINATION, b"")) in hosts:
            message = data[start : start + _NEIGHBOUR.size] + attribute(_DESTINATION, host)
            with suppress(FileNotFoundError):
                change(socket.NETLINK_ROUTE, _DELETE_NEIGHBOUR, message)


def _number(kind: int, value: int) -> bytes:
    return attribute(kind, struct.pack("=I", value))
