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
    """A firewalld zone, as `--list-all-zones` prints it. `--info-service` has the same form."""

    values: dict[str, list[str]] = field(default_factory=dict)
    rich_rules: list[str] = field(default_factory=list)

    def __getitem__(self, key: str) -> list[str]:
        return self.values.get(key, [])


def parse(text: str) -> dict[str, Zone]:
    """Parse the output of `firewall-cmd --list-all-zones` into zones by name."""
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
    """Yield the traffic that `zone` accepts at any of `destinations`.

    `ports_of` gives the ports of a firewalld service, such as `80/tcp`.
    """
    if zone["target"] == ["ACCEPT"]:
        yield Allowed()
    yield from _ports([*zone["ports"], *(port for name in zone["services"] for port in ports_of(name))], None)
    for rule in zone.rich_rules:
        if "accept" not in rule.split() or _RICH_OTHER.search(rule):
            continue
        only_at = network_of(match[1]) if (match := _RICH_DESTINATION.search(rule)) else None
        if only_at and not any(
            is_within(destination, only_at) or is_within(only_at, destination) for destination in destinations
        ):
            continue
        source = network_of(match[1]) if (match := _RICH_SOURCE.search(rule)) else None
        if match := _RICH_PORT.search(rule):
            yield from _ports([f"{match[1]}/{match[2]}"], source)
        elif match := _RICH_SERVICE.search(rule):
            yield from _ports(ports_of(match[1]), source)
        elif source is not None:
            yield Allowed("", ALL_PORTS, source)


def _ports(ports: Sequence[str], source: Network | None) -> Iterator[Allowed]:
    for port in ports:
        numbers, _, protocol = port.partition("/")
        yield Allowed(protocol, port_range(numbers), source)


def zone_for(opening: Opening, zones: dict[str, Zone], default: str) -> str:
    """Return the name of the zone that judges the packets of `opening`.

    A zone that is bound to the source comes before that of the interface, and that before the `default`.
    """
    for name, zone in zones.items():
        if any(source and is_within(opening.network, source) for source in map(network_of, zone["sources"])):
            return name
    for name, zone in zones.items():
        if any(names_interface(pattern, opening.interface) for pattern in zone["interfaces"]):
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
        """Return whether firewalld is installed and running on this server."""
        return shutil.which(_PROGRAM) is not None and succeeds([_PROGRAM, "--state"])

    def closed(self, openings: Sequence[Opening]) -> list[Opening]:
        """Return the `openings` that firewalld lacks. A rule counts only if it is both in force and permanent."""
        permanent = parse(run([_PROGRAM, "--permanent", "--list-all-zones"]))
        return [
            opening for opening in openings if not (self._has(opening, self._zones) and self._has(opening, permanent))
        ]

    def _has(self, opening: Opening, zones: dict[str, Zone]) -> bool:
        vip = network_of(opening.vip)
        destinations = [vip] if vip else self._destinations(opening)
        return is_settled(opening, allowed(zones.get(self._zone(opening), Zone()), self._ports_of, destinations))

    def _destinations(self, opening: Opening) -> list[Network]:
        """Return the destinations that `opening` needs: its VIP, and the networks of its interface.

        Balancers and other nodes connect to the server's own address.
        """
        destinations = [
            network
            for network in self._networks.get(opening.interface, ())
            if network.version == opening.network.version
        ]
        if (vip := network_of(opening.vip)) and not any(is_within(vip, network) for network in destinations):
            destinations.append(vip)
        return destinations

    def _shares_zone(self, opening: Opening) -> bool:
        others = (replace(opening, interface=name) for name in self._networks if name != opening.interface)
        return self._zone(opening) in map(self._zone, others)

    def _rules(self, opening: Opening) -> list[str]:
        if not opening.is_public:
            limits = [f'source address="{opening.source}"']
        elif self._shares_zone(opening):
            limits = [f'destination address="{destination}"' for destination in self._destinations(opening)]
        else:
            return [f"--add-port={opening.ports()}/{opening.protocol}"]
        port = f'port port="{opening.ports()}" protocol="{opening.protocol}"'
        return [f'--add-rich-rule=rule family="ipv{opening.network.version}" {limit} {port} accept' for limit in limits]

    def _zone(self, opening: Opening) -> str:
        """Return the name of the active zone that judges the packets of `opening`."""
        return zone_for(opening, self._zones, self._default)

    def commands(self, opening: Opening) -> list[list[str]]:
        """Return the firewall-cmd commands that allow `opening`, each once for now and once permanently.

        `--reload` is avoided: it would drop the runtime rules that others have added.
        """
        zone = f"--zone={self._zone(opening)}"
        return [[_PROGRAM, *when, zone, rule] for rule in self._rules(opening) for when in ((), ("--permanent",))]

    def open(self, openings: Sequence[Opening]) -> str:
        """Add the firewalld rules for `openings`, and return an empty remark.

        One call adds all rules of a kind to a zone, because each call takes a second.
        """
        calls: dict[tuple[str, ...], list[str]] = {}
        for *words, rule in (command for opening in openings for command in self.commands(opening)):
            calls.setdefault((*words, rule.partition("=")[0]), []).append(rule)
        for (*words, _), rules in calls.items():
            run([*words, *dict.fromkeys(rules)])
        return ""
