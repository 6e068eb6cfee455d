# SPDX-License-Identifier: Apache-2.0
"""The ports that this server needs, and for whom.

The cluster's own ports are for the networks that this server is in, not for the members alone: a server that joins
must reach all members before any of them knows it. A mirror's port is for its other node, and that of an
application behind proxies or of an upload folder for the other nodes. A module's private ports are for the nodes and
its `allow_from`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from ipaddress import ip_network

from farmd.config.farm.values import API_PORT, FarmConfig
from farmd.config.module.pair import REGISTER_PORT
from farmd.config.module.reach import ModulePort, ports_of
from farmd.config.module.values import ModuleConfig
from farmd.config.shared_paths import SYNC_PORT
from farmd.host.firewall import cards
from farmd.host.firewall.openings import ANYONE, Network, Opening, is_within
from farmd.host.net import addresses
from farmd.model.cluster.nodes import Role
from farmd.model.network.rules import Address


def of_config(config: FarmConfig, more: Sequence[Network] = ()) -> list[Opening]:
    """Return the firewall openings that farm.toml and its modules need on this node.

    `more` are further networks that may reach the cluster's ports.
    """
    needed: list[Opening] = []
    first = config.me.addresses[0]
    for place, own_address in enumerate(config.me.addresses):
        others = [ip_network(member.addresses[place]) for member in config.members if place < len(member.addresses)]
        ports = [("udp", config.port, "heartbeats"), *(_tcp_ports(config) if own_address == first else ())]
        needed += _for_networks(own_address, [*more, *others] if own_address == first else others, ports)
    if config.me.role is Role.NODE:
        elsewhere = {
            module.name for module in config.modules if module.pair and config.me.name not in module.pair.nodes
        }
        private = {(module.name, port.protocol, port.ports) for module in config.modules for port in _private(module)}
        rules = []
        for rule in config.service_rules:
            group = config.groups[rule.group].name
            if group not in elsewhere and (group, rule.protocol, rule.ports) not in private:
                rules.append(rule)
        if services := [(rule.protocol, rule.ports, rule.vip.version, rule.vip) for rule in rules]:
            needed += _for_services(config, services)
        for module in (module for module in config.modules if module.is_on(config.me.name)):
            for private_port in _private(module):
                sources = private_sources(config, module, private_port)
                needed += for_sources(config, private_port.protocol, private_port.ports, sources)
    for module in config.modules:
        if module.pair and config.me.name in module.pair.nodes:
            needed += [opening for peer in module.pair.nodes for opening in for_peer(config, peer, module.pair.port)]
        for port in config.ports_between_nodes(module) if config.me.role is Role.NODE else ():
            needed += [opening for node in config.nodes for opening in for_peer(config, node.name, port)]
    return list(dict.fromkeys(needed))


def _private(module: ModuleConfig) -> list[ModulePort]:
    return [port for port in ports_of(module) if port.is_private]


def private_sources(config: FarmConfig, module: ModuleConfig, port: ModulePort) -> list[Network]:
    """Return the networks for which a firewall must open the private `port` of `module`.

    Nodes ask a VIP from their address in its network. If farm.toml names none of these, that whole network stands for
    them, and farmd's own rules keep its other hosts out.
    """
    sources = [ip_network(network) for network in module.allow_from or ()]
    if port.is_inner:  # See `ports_between_nodes`.
        return sources
    own = [address.network for address, _ in addresses.with_networks() if address.network.num_addresses > 1]
    vip_networks = [network for network in own if any(vip in network for vip in module.vips)]
    for node in config.nodes:
        sources.append(ip_network(node.addresses[0]))
        for network in vip_networks:
            sources += [ip_network(address) for address in node.addresses if address in network] or [network]
    return list(dict.fromkeys(sources))


def for_sources(config: FarmConfig, protocol: str, ports: range, sources: Iterable[Network]) -> list[Opening]:
    """Return the openings of `ports` for the networks `sources`, other than this node itself."""
    own = {ip_network(address) for address in config.me.addresses}
    openings = []
    for source in (source for source in sources if source not in own):
        for name in cards.of_source(source, config.me.addresses[0]):
            openings.append(Opening(str(protocol), ports[0], ports[-1], str(source), name, "private port"))
    return openings


def to_join(own: Address, sources: Sequence[Network], heartbeat_port: int) -> list[Opening]:
    """Return the firewall openings that a joining server needs before it has a farm.toml.

    These are `heartbeat_port` and farmd's TCP ports, for the network of its address `own` and for the members' networks
    `sources`.
    """
    return list(_for_networks(own, sources, [("udp", heartbeat_port, "heartbeats"), *_tcp_ports(None)]))


def for_clients(
    config: FarmConfig, protocol: str, ports: range, version: int, vip: Address | None = None
) -> list[Opening]:
    """Return the firewall openings for a service's `ports` on each interface that its clients come by.

    `version` is the IP version, and `vip` the service's address, if known. A single TCP port is also opened for the
    other nodes' port checks, if they come by another interface. Raises KernelError.
    """
    return list(_for_services(config, [(protocol, ports, version, vip)]))


def _for_services(config: FarmConfig, services: Sequence[tuple[str, range, int, Address | None]]) -> Iterator[Opening]:
    """Yield the firewall openings for `services`, each of which is (protocol, ports, IP version, VIP or None).

    The kernel is asked once for all of them.
    """
    names = cards.of_clients(config, {vip for *_, vip in services})
    for_checks = cache(lambda peer, port: for_peer(config, peer, port, "port checks"))
    for protocol, ports, version, vip in services:
        for name in names[vip]:
            yield Opening(str(protocol), ports[0], ports[-1], ANYONE[version], name, "clients", str(vip or ""))
        if config.filters and protocol == "tcp" and len(ports) == 1:
            # Nodes try such a port at each other's first address, and refuse a switchover if it is silent.
            checks = (opening for node in config.nodes for opening in for_checks(node.name, ports[0]))
            yield from (opening for opening in checks if opening.interface not in names[vip])


def ports_at_peer(config: FarmConfig, peer: str) -> list[int]:
    """Return the TCP ports of the node `peer` that this node must reach, beside those that its network may.

    These are the ports of applications behind proxies, of upload folders, of the mirrors that the two share, and of the
    port checks, and the private ports.
    """
    ports = set()
    for module in config.modules:
        if module.pair and {config.me.name, peer} == set(module.pair.nodes):
            ports.add(module.pair.port)
        ports.update(config.ports_between_nodes(module))
        single = (port for port in _private(module) if port.protocol == "tcp" and len(port.ports) == 1)
        ports.update(port.ports[0] for port in single if module.is_on(peer))
    elsewhere = {module.name for module in config.modules if not module.is_on(peer)}
    for rule in config.service_rules if config.filters else ():
        if rule.protocol == "tcp" and len(rule.ports) == 1 and config.groups[rule.group].name not in elsewhere:
            ports.add(rule.ports[0])
    return sorted(ports)


def for_peer(config: FarmConfig, peer: str, port: int, purpose: str = "other nodes") -> list[Opening]:
    """Return the openings of the TCP `port` for the member `peer`; [] if that is this node, or no member."""
    others = (
        ip_network(member.addresses[0]) for member in config.members if member.name == peer and member != config.me
    )
    return [
        Opening("tcp", port, port, str(other), name, purpose)
        for other in others
        for name in cards.of_source(other, config.me.addresses[0])
    ]


def _tcp_ports(config: FarmConfig | None) -> Iterator[tuple[str, int, str]]:
    yield "tcp", API_PORT, "API and console"
    yield "tcp", REGISTER_PORT, "votes on a mirror's primary"
    yield "tcp", SYNC_PORT, "shared paths"
    for listen, purpose in ((config.metrics, "metrics"), (config.health, "health URLs")) if config else ():
        if listen is not None and not listen.address.is_loopback:
            yield "tcp", listen.port, purpose


def _for_networks(own: Address, others: Iterable[Network], ports: Sequence[tuple[str, int, str]]) -> Iterator[Opening]:
    """Yield firewall openings of `ports` for the network of the address `own`, and for the networks `others`.

    Each of `ports` is (protocol, port, purpose). A network that an earlier one contains is skipped.
    """
    sources: list[Network] = [address.network for address, _ in addresses.with_networks() if address.ip == own][:1]
    for other in others:
        sources += [] if any(is_within(other, source) for source in sources) else [other]
    for source in sources:
        for name in cards.of_source(source, own):
            yield from (Opening(protocol, port, port, str(source), name, purpose) for protocol, port, purpose in ports)
