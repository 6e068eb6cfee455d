# SPDX-License-Identifier: Apache-2.0
"""What a firewall must let in, what it lets in already, and what the three kinds of firewall share."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Protocol

from farmd.base import programs
from farmd.base.errors import reason
from farmd.base.findings.catalogue.host import FIREWALL_FAILED

Network = IPv4Network | IPv6Network
ANYONE = {4: "0.0.0.0/0", 6: "::/0"}
"""By IP version."""
ALL_PORTS = range(1, 65536)
_WITHIN_S = 120


@dataclass(frozen=True, slots=True)
class Opening:
    """Ports that `source`, a network, must reach by `interface`. Its fields are plain JSON values."""

    protocol: str
    first: int
    last: int
    source: str
    interface: str
    purpose: str
    vip: str = ""
    """The address that clients ask for, if it is known."""

    @property
    def network(self) -> Network:
        """The opening's `source` as a network object."""
        return ip_network(self.source)

    @property
    def is_public(self) -> bool:
        """Whether the opening is for every source address."""
        return self.network.prefixlen == 0

    def ports(self, dash: str = "-") -> str:
        """Return the opening's ports as text: `80`, or `8000-8010` with `dash` between."""
        return str(self.first) if self.first == self.last else f"{self.first}{dash}{self.last}"

    def __str__(self) -> str:
        source = f"any IPv{self.network.version} address" if self.is_public else self.source
        card = f" on {self.interface}" if self.interface else ""
        return f"{self.protocol.upper()} {self.ports()} from {source}{card} ({self.purpose})"


@dataclass(frozen=True, slots=True)
class Allowed:
    """What one rule of a firewall accepts. An empty `protocol` and no `source` mean any."""

    protocol: str = ""
    ports: range = ALL_PORTS
    source: Network | None = None

    def settles(self, opening: Opening) -> bool:
        """Return whether this rule makes a rule for `opening` unnecessary.

        A rule that opens a service's port for some clients only counts too: the operator has decided so.
        """
        if self.protocol not in ("", opening.protocol) or not (
            opening.first in self.ports and opening.last in self.ports
        ):
            return False
        allowed_source, wanted = self.source, opening.network
        if allowed_source is None:
            return True
        if allowed_source.version != wanted.version:
            return False
        return is_within(wanted, allowed_source) or (opening.is_public and self.ports != ALL_PORTS)


class Firewall(Protocol):
    """A firewall that runs on this server. Its methods raise FarmError."""

    name: str

    def closed(self, openings: Sequence[Opening]) -> list[Opening]:
        """Return the `openings` for which the firewall has no rule."""

    def commands(self, opening: Opening) -> list[list[str]]:
        """Return the commands that `open` runs to allow `opening`."""

    def open(self, openings: Sequence[Opening]) -> str:
        """Allow `openings` now and after each boot. Return a remark that the operator must know, or ""."""


def is_settled(opening: Opening, rules: Iterable[Allowed]) -> bool:
    """Return whether one of `rules`, which are those for its interface, makes a rule for `opening` unnecessary."""
    return any(rule.settles(opening) for rule in rules)


def names_interface(pattern: str, interface: str) -> bool:
    """Return whether a rule's `pattern` matches `interface`. A final `+`, or nft's `*`, stands for any rest."""
    return interface.startswith(pattern[:-1]) if pattern.endswith(("+", "*")) else interface == pattern


def is_within(inner: Network, outer: Network) -> bool:
    """Return whether the network `inner` lies within `outer`. Unlike `subnet_of`, this accepts mixed IP versions."""
    return inner.network_address in outer and inner.broadcast_address in outer


def network_of(text: str) -> Network | None:
    """Parse `text` as an address or network; return None if it is neither."""
    with suppress(ValueError):
        return ip_network(text, strict=False)
    return None


def port_range(text: str) -> range:
    """Parse `80`, `8000-8010` or `8000:8010` as a range of ports, which is empty for any other `text`."""
    first, _, last = text.replace(":", "-").partition("-")
    return range(int(first), int(last or first) + 1) if (first + last).isdecimal() and first else range(0)


def run(argv: Sequence[str]) -> str:
    """Run a firewall's program `argv` in the C locale, and return its output. Raises FarmError if it fails."""
    env = os.environ | {"LC_ALL": "C", "LANGUAGE": "C"}
    try:
        done = programs.run(argv, _WITHIN_S, environment=env)
    except OSError as error:
        raise FIREWALL_FAILED.error(program=argv[0], why=reason(error)) from error
    if done.status:
        message = " ".join((done.errors or done.output).split())
        raise FIREWALL_FAILED.error(program=argv[0], why=message or f"exit status {done.status}")
    return done.output


def succeeds(argv: Sequence[str]) -> bool:
    """Run `argv`, and return whether it exits with status 0; False if it cannot be run."""
    with suppress(OSError):
        return not programs.run(argv, _WITHIN_S).status
    return False
