# SPDX-License-Identifier: Apache-2.0
"""firewalld, by firewall-cmd(1). A rule goes into the zone that judges its packets."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache

from farmd.host.firewall.openings import (
    ALL_PORTS,
    Allowed,
    Network,
    Opening,
    is_within,
    network_of,
    port_range,
    run,
    succeeds,
    unsettled,
)

_PROGRAM = "firewall-cmd"
_RICH_SOURCE = re.compile(r'\bsource address="([^"]+)"')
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


def allowed(zone: Zone, ports_of: Callable[[str], Sequence[str]]) -> Iterator[Allowed]:
    """What a zone accepts. `ports_of` gives a service's ports, such as `80/tcp`."""
    if zone["target"] == ["ACCEPT"]:
        yield Allowed()
    yield from _ports([*zone["ports"], *(port for name in zone["services"] for port in ports_of(name))], None)
    for rule in zone.rich_rules:
        if "accept" not in rule.split() or _RICH_OTHER.search(rule):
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
    return next((name for name, zone in zones.items() if opening.interface in zone["interfaces"]), default)


class Firewalld:
    """Implements `Firewall`."""

    name = "firewalld"

    def __init__(self) -> None:
        self._default = run([_PROGRAM, "--get-default-zone"]).strip()
        self._zones = parse(run([_PROGRAM, "--list-all-zones"]))
        self._ports_of = cache(lambda name: parse(run([_PROGRAM, f"--info-service={name}"]))[name]["ports"])

    @staticmethod
    def runs() -> bool:
        """Whether it is this server's firewall."""
        return shutil.which(_PROGRAM) is not None and succeeds([_PROGRAM, "--state"])

    def closed(self, openings: Sequence[Opening]) -> list[Opening]:
        """A rule counts only if it is both in force and permanent."""
        permanent = parse(run([_PROGRAM, "--permanent", "--list-all-zones"]))
        return [
            one
            for one in openings
            if any(
                unsettled([one], list(allowed(zones.get(self._zone(one), Zone()), self._ports_of)))
                for zones in (self._zones, permanent)
            )
        ]

    def _zone(self, opening: Opening) -> str:
        return zone_for(opening, self._zones, self._default)

    def commands(self, opening: Opening) -> list[list[str]]:
        """Once for now and once for good: `--reload` would drop what others have added for now."""
        rule = f"--add-port={opening.ports()}/{opening.protocol}"
        if not opening.is_public:
            rule = (
                f'--add-rich-rule=rule family="ipv{opening.network.version}" source address="{opening.source}" '
                f'port port="{opening.ports()}" protocol="{opening.protocol}" accept'
            )
        return [[_PROGRAM, *when, f"--zone={self._zone(opening)}", rule] for when in ((), ("--permanent",))]

    def open(self, openings: Sequence[Opening]) -> str:
        """One call adds all rules of a kind to a zone, because each call takes a second."""
        calls: dict[tuple[str, ...], list[str]] = {}
        for *words, rule in (command for one in openings for command in self.commands(one)):
            calls.setdefault((*words, rule.partition("=")[0]), []).append(rule)
        for (*words, _), rules in calls.items():
            run([*words, *dict.fromkeys(rules)])
        return ""
