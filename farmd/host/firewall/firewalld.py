# SPDX-License-Identifier: Apache-2.0
"""firewalld, by firewall-cmd(1). A rule goes into the zone that judges its packets.

A zone's rules cannot name an interface. So where interfaces share a zone, a rule for everybody names its destination.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cache

from farmd.host.firewall import cards
from farmd.host.firewall.openings import (
    ALL_PORTS,
    Allowed,
    Network,
    Opening,
    is_settled,
    is_within,
    names_interface,
    network_of,
    port_range,
    run,
    succeeds,
)

_PROGRAM = "firewall-cmd"
_RICH_SOURCE = re.compile(r'\bsource address="([^"]+)"')
_RICH_DESTINATION = re.compile(r'\bdestination address="([^"]+)"')
_RICH_PORT = re.compile(r'(?<![-\w])port port="([^"]+)" protocol="(\w+)"')
_RICH_SERVICE = re.compile(r'\bservice name="([^"]+)"')
_RICH_OTHER = re.compile(r"(?i)\b(not|protocol value|source-port|icmp-type)\b")
"""A rich rule with one of these words does not simply accept a port or a source."""


@dataclass(slots=True)
class Zone:
    """As `--list-all-zones` prints it. `--info-service` has the same form."""

    values: dict[str, list[str]] = field(default_factory=dict)
    rich_rules: list[str] = field(default_factory=list)

    def __getitem__(self, key: str) -> list[str]:
        return self.values.get(key, [])


def parse(text: str) -> dict[str, Zone]:
    """The zones by name."""
    zones: dict[str, Zone] = {}
    zone = Zone()
    for line in filter(str.strip, text.splitlines()):
        if not line[0].isspace():
            zone = zones[line.split()[0]] = Zone()
        elif line.split()[0] == "rule":
            zone.rich_rules.append(line.strip())
        else:
            key, _, values = line.strip().partition(":")
            zone.values[key] = values.split()
    return zones


def allowed(
    zone: Zone, ports_of: Callable[[str], Sequence[str]], destinations: Sequence[Network] = ()
) -> Iterator[Allowed]:
    """What a zone accepts at any of `destinations`. `ports_of` gives a service's ports, such as `80/tcp`."""
    if zone["target"] == ["ACCEPT"]:
        yield Allowed()
    yield from _ports([*zone["ports"], *(port for name in zone["services"] for port in ports_of(name))], None)
    for rule in zone.rich_rules:
        if "accept" not in rule.split() or _RICH_OTHER.search(rule):
            continue
        only_at = network_of(found[1]) if (found := _RICH_DESTINATION.search(rule)) else None
        if only_at and not any(is_within(one, only_at) or is_within(only_at, one) for one in destinations):
            continue
        source = network_of(found[1]) if (found := _RICH_SOURCE.search(rule)) else None
        if found := _RICH_PORT.search(rule):
            yield from _ports([f"{found[1]}/{found[2]}"], source)
        elif found := _RICH_SERVICE.search(rule):
            yield from _ports(ports_of(found[1]), source)
        elif source is not None:
            yield Allowed("", ALL_PORTS, source)


def _ports(ports: Sequence[str], source: Network | None) -> Iterator[Allowed]:
    for port in ports:
        numbers, _, protocol = port.partition("/")
        yield Allowed(protocol, port_range(numbers), source)


def zone_for(opening: Opening, zones: dict[str, Zone], default: str) -> str:
    """A zone that is bound to the source comes before that of the interface, and that before the default."""
    for name, zone in zones.items():
        if any(source and is_within(opening.network, source) for source in map(network_of, zone["sources"])):
            return name
    for name, zone in zones.items():
        if any(names_interface(one, opening.interface) for one in zone["interfaces"]):
            return name
    return default


class Firewalld:
    """Implements `Firewall`."""

    name = "firewalld"

    def __init__(self) -> None:
        self._default = run([_PROGRAM, "--get-default-zone"]).strip()
        self._zones = parse(run([_PROGRAM, "--list-all-zones"]))
        self._networks = cards.networks()
        self._ports_of = cache(lambda name: parse(run([_PROGRAM, f"--info-service={name}"]))[name]["ports"])

    @staticmethod
    def runs() -> bool:
        """Whether it is this server's firewall."""
        return shutil.which(_PROGRAM) is not None and succeeds([_PROGRAM, "--state"])

    def closed(self, openings: Sequence[Opening]) -> list[Opening]:
        """A rule counts only if it is both in force and permanent."""
        permanent = parse(run([_PROGRAM, "--permanent", "--list-all-zones"]))
        return [one for one in openings if not (self._has(one, self._zones) and self._has(one, permanent))]

    def _has(self, opening: Opening, zones: dict[str, Zone]) -> bool:
        vip = network_of(opening.vip)
        destinations = [vip] if vip else self._destinations(opening)
        return is_settled(opening, allowed(zones.get(self._zone(opening), Zone()), self._ports_of, destinations))

    def _destinations(self, opening: Opening) -> list[Network]:
        """The VIP, and the networks of the interface: balancers and other nodes ask at the server's own address."""
        found = [one for one in self._networks.get(opening.interface, ()) if one.version == opening.network.version]
        if (vip := network_of(opening.vip)) and not any(is_within(vip, one) for one in found):
            found.append(vip)
        return found

    def _shares_zone(self, opening: Opening) -> bool:
        others = (replace(opening, interface=name) for name in self._networks if name != opening.interface)
        return self._zone(opening) in map(self._zone, others)

    def _rules(self, opening: Opening) -> list[str]:
        if not opening.is_public:
            limits = [f'source address="{opening.source}"']
        elif self._shares_zone(opening):
            limits = [f'destination address="{one}"' for one in self._destinations(opening)]
        else:
            return [f"--add-port={opening.ports()}/{opening.protocol}"]
        port = f'port port="{opening.ports()}" protocol="{opening.protocol}"'
        return [f'--add-rich-rule=rule family="ipv{opening.network.version}" {limit} {port} accept' for limit in limits]

    def _zone(self, opening: Opening) -> str:
        return zone_for(opening, self._zones, self._default)

    def commands(self, opening: Opening) -> list[list[str]]:
        """Once for now and once for good: `--reload` would drop what others have added for now."""
        zone = f"--zone={self._zone(opening)}"
        return [[_PROGRAM, *when, zone, rule] for rule in self._rules(opening) for when in ((), ("--permanent",))]

    def open(self, openings: Sequence[Opening]) -> str:
        """One call adds all rules of a kind to a zone, because each call takes a second."""
        calls: dict[tuple[str, ...], list[str]] = {}
        for *words, rule in (command for one in openings for command in self.commands(one)):
            calls.setdefault((*words, rule.partition("=")[0]), []).append(rule)
        for (*words, _), rules in calls.items():
            run([*words, *dict.fromkeys(rules)])
        return ""
