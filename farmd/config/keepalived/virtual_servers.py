# SPDX-License-Identifier: Apache-2.0
"""Translates the virtual servers of an LVS director into services that their real servers share without a director."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network

from farmd.config.farm.values import THIS_NODE
from farmd.config.keepalived.checkers import INHERITED, server_checks
from farmd.config.keepalived.claims import Carried, Unneeded
from farmd.config.keepalived.ignored import skip_ignored
from farmd.config.keepalived.scripts import NodeScripts
from farmd.config.keepalived.statements import ConfStatement
from farmd.config.module.values import Balance, ModuleCheck, ModuleRule
from farmd.model.network.rules import ALL_PORTS, MAX_VIPS, Address, Affinity, Protocol, ports_text

_METHOD = ("lb_kind", "lvs_method")
_SCHEDULER = ("lb_algo", "lvs_sched")
_BY_TURNS = ("rr", "wrr")
_BY_SOURCE = ("sh", "mh")
_BY_LOAD = ("lc", "wlc", "sed", "nq", "twos")
_UNWEIGHTED = ("rr", "lc")
_HIGHEST_WEIGHT = 100
_NEEDS = {
    "NAT": "with NAT: for a cluster the real servers must be in the VIP's network, listen at the VIP and its port, and"
    " have another router than the director. Then write lb_kind DR",
    "TUN": "with tunnels: for a cluster the real servers must be in the VIP's network, or announce it by "
    "BGP, and have the"
    " VIP on lo. Then write lb_kind DR",
}


@dataclass(frozen=True, slots=True)
class ServerPool:
    """The real servers of a virtual server, by node. Virtual servers with equal pools share a module."""

    weights: Mapping[str, int]
    checks: Mapping[str, tuple[ModuleCheck, ...]]
    balance: Balance


@dataclass(frozen=True, slots=True)
class VirtualService:
    """One address and port of a virtual server."""

    rule: ModuleRule
    pool: ServerPool
    statement: ConfStatement = field(compare=False)


class VirtualServers:
    """Translates the virtual servers of one director's file, and marks their statements."""

    def __init__(
        self, top: ConfStatement, scripts: NodeScripts, nodes: Mapping[Address, str], first: frozenset[Address]
    ) -> None:
        """Prepare to translate the parsed file `top`.

        `nodes` maps addresses to node names, and is empty outside of a cluster. `first` has each node's first address.
        """
        self._top = top
        self._scripts = scripts
        self._nodes = nodes
        self._first = first

    def translate(self) -> Iterator[VirtualService]:
        """Yield a service for each address and port of the virtual servers that a farm can serve.
        Raises ConfigError.
        """
        for service in self._top.all("virtual_server"):
            skip_ignored(service)
            if obstacle := self._obstacle(service):
                service.mark_lost(obstacle)
                continue
            service.mark_claimed(Carried.VIRTUAL_SERVER)
            for statement in service.all("protocol"):
                statement.mark_claimed(Carried.PROTOCOL)
            if not service.all("protocol"):
                service.mark_differing(
                    "it names no protocol, so it is UDP, as in keepalived. For TCP, write `protocol TCP`"
                )
            for statement in service.walk():
                if statement.is_ignored:
                    continue
                if statement.keyword in _METHOD:
                    statement.mark_claimed(Unneeded.DIRECTOR)
                elif statement.keyword in INHERITED:
                    statement.mark_claimed(Unneeded.UNUSED)  # Until a checker takes it.
            protocol = Protocol(_last_value(service, "udp", "protocol").lower())
            for vip, port in self._endpoints(service):
                ports = range(port, port + 1) if port else ALL_PORTS
                rule = ModuleRule(f"{ports_text(ports)}-{protocol}", vip, protocol, ports, _affinity(service))
                yield VirtualService(rule, self._pool(service, port), service)

    def _obstacle(self, service: ConfStatement) -> str:
        """Return why the virtual server `service` cannot become a farm, or "" if it can."""
        servers = service.all("real_server")
        methods = {_last_value(server, _last_value(service, "NAT", *_METHOD), *_METHOD) for server in servers} - {"DR"}
        scheduler = _last_value(service, "wlc", *_SCHEDULER)
        if methods:
            return _NEEDS.get(min(methods), _NEEDS["NAT"])
        if service.value == "fwmark":
            return "only the firewall knows what has this mark: write the addresses and ports in its place"
        if service.value == "group" and not self._groups(service):
            return "its virtual_server_group is not defined here"
        if _last_value(service, "udp", "protocol").lower() not in tuple(Protocol):
            return "a cluster shares only TCP and UDP"
        if scheduler not in (*_BY_TURNS, *_BY_SOURCE, *_BY_LOAD):
            return f"a cluster has nothing like the scheduler {scheduler}. For one server at a time use a floating VIP"
        if not any(self._node_name(server) and _weight(server, service) for server in servers):
            return "no real server with a weight is a node: let them join, or name them with --real-server"
        return ""

    def _node_name(self, server: ConfStatement) -> str:
        """Return the name of the node that is the real `server`; "" if none is.

        Outside a cluster, makes a name up from the server's address.
        """
        if self._nodes:
            return self._nodes.get(server.address(), "")
        return "server-" + server.address().exploded.replace(".", "-").replace(":", "-")[-19:]

    def _groups(self, service: ConfStatement) -> list[ConfStatement]:
        return [group for group in self._top.all("virtual_server_group") if group.words[1:2] == service.words[2:3]]

    def _endpoints(self, service: ConfStatement) -> Iterator[tuple[Address, int]]:
        """Yield each (VIP, port) of the virtual server `service`, or of its group. The port 0 means all ports."""
        if service.value != "group":
            yield service.address(), _port(service, 2)
            return
        group = self._groups(service)[0]
        group.mark_claimed(Carried.SERVER_GROUP)
        for entry in group.block:
            if entry.keyword == "fwmark":
                entry.mark_lost("write the addresses and ports that have this mark")
            else:
                entry.mark_claimed(Carried.SERVER_GROUP)
                yield from ((vip, _port(entry, 1)) for vip in _address_range(entry))

    def _pool(self, service: ConfStatement, port: int) -> ServerPool:
        """Build the pool of the real servers of `service`: their weights, scaled to at most 100, and their checks.

        Checks go to `port` if a real server names none. Marks the statements; a real server that is no node is left
        out.
        """
        scheduler = _last_value(service, "wlc", *_SCHEDULER)
        weights: dict[str, int] = {}
        checks: dict[str, tuple[ModuleCheck, ...]] = {}
        for server in service.all("real_server"):
            if not (node := self._node_name(server)) or node in weights:
                unknown = "it is no node: let it join, or name it with --real-server"
                server.mark_lost(f"{node} is a real server already" if node else unknown)
                continue
            server.mark_claimed(Carried.REAL_SERVER, node=node)
            weight = _weight(server, service)
            is_ignored = scheduler in _UNWEIGHTED and weight > 0
            weights[node] = 1 if is_ignored else weight
            for statement in (*service.all("weight"), *server.all("weight")):
                statement.mark_claimed(Unneeded.EQUAL_WEIGHTS if is_ignored else Carried.SERVER_WEIGHT)
            host = THIS_NODE if server.address() in self._first else str(server.address())
            checks[node] = tuple(server_checks(server, service, host, _port(server, 2) or port, self._scripts))
        scale = _HIGHEST_WEIGHT / max(*weights.values(), 1)
        scaled = {node: max(round(weight * scale), 1) if weight else 0 for node, weight in weights.items()}
        return ServerPool(scaled, checks, Balance.LOAD if scheduler in _BY_LOAD else Balance.FIXED)


def _last_value(holder: ConfStatement, default: str, *keywords: str) -> str:
    statements = holder.all(*keywords)
    return statements[-1].value if statements else default


def _port(statement: ConfStatement, at: int) -> int:
    """Parse the word with the index `at` in `statement` as a port; 0 if there is no such word."""
    return int(statement.number(0, 65535, statement.words[at])) if statement.words[at:] else 0


def _weight(server: ConfStatement, service: ConfStatement) -> int:
    """Return the LVS weight of the real `server`: its own, or else that of its virtual server `service`, or 1."""
    statements = [*service.all("weight"), *server.all("weight")]
    return int(statements[-1].number(0, 2**31 - 1)) if statements else 1


def _affinity(service: ConfStatement) -> Affinity:
    """Return the affinity that matches the scheduler and persistence of the virtual server `service`.

    Marks those statements for the import's report.
    """
    scheduler = _last_value(service, "wlc", *_SCHEDULER)
    with_port = service.all("sh-port", "mh-port", "flag-2")
    by_source = scheduler in _BY_SOURCE and not with_port
    for statement in filter(None, (service.last(*_SCHEDULER), *with_port)):
        if by_source:
            statement.mark_claimed(Carried.SOURCE_HASH)
        elif scheduler in _BY_LOAD:
            statement.mark_differing(
                'balance = "load": a node that is clearly slower gets fewer clients; connections are not counted'
            )
        else:
            statement.mark_differing("a hash places each connection, so the shares are right on average")
    for statement in service.all("ops"):
        statement.mark_differing('datagrams of one client port stay together; see affinity = "packet-id"')
    timeout = service.last("persistence_timeout")
    mask = service.last("persistence_granularity")
    is_persistent = mask is not None or (timeout is not None and timeout.words[1:] != ["0"])
    for statement in filter(None, (timeout, mask)):
        stays = 'affinity = "client-ip": a client stays on its node until the nodes or their shares change'
        statement.mark_differing(stays if is_persistent else "left out: 0 means no persistence")
    if mask and mask.value not in ("255.255.255.255", "128"):
        mask.mark_differing('affinity = "client-network": each /24 of IPv4 or /64 of IPv6 stays together')
        return Affinity.CLIENT_NETWORK
    return Affinity.CLIENT_IP if by_source or is_persistent else Affinity.CLIENT_IP_PORT


def _address_range(entry: ConfStatement) -> list[Address]:
    """Expand `192.0.2.1`, `192.0.2.1-9`, `192.0.2.1-192.0.2.9` or `192.0.2.8/29` into addresses. Raises ConfigError."""
    start, _, end = entry.keyword.partition("-")
    try:
        network = ip_network(start)
        first = network[0]
        separator = "." if first.version == 4 else ":"
        if end and separator not in end:
            end = first.exploded.rpartition(separator)[0] + separator + end
        size = int(ip_address(end) if end else network[-1]) - int(first) + 1
    except ValueError:
        size = 0
    if not 1 <= size <= MAX_VIPS:
        cause = f'"{entry.keyword[:60]}" is not an address, or a range of at most {MAX_VIPS}'
        raise entry.line.error(cause, "Write one such as 192.0.2.100-109.")
    return [first + offset for offset in range(size)]
