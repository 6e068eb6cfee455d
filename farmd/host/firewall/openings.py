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
from farmd.findings.catalogue.host import FIREWALL_FAILED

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
        """`source`, parsed."""
        return ip_network(self.source)

    @property
    def is_public(self) -> bool:
        """Whether it is for everybody."""
        return self.network.prefixlen == 0

    def ports(self, dash: str = "-") -> str:
        """`80`, or `8000-8010`."""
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
        """Whether farmd has nothing to add. A person who opened a service's port for some clients only has decided."""
        if self.protocol not in ("", opening.protocol) or not (
            opening.first in self.ports and opening.last in self.ports
        ):
            return False
        own, wanted = self.source, opening.network
        if own is None:
            return True
        if own.version != wanted.version:
            return False
        return is_within(wanted, own) or (opening.is_public and self.ports != ALL_PORTS)


class Firewall(Protocol):
    """A firewall that runs on this server. Its methods raise FarmError."""

    name: str

    def closed(self, openings: Sequence[Opening]) -> list[Opening]:
        """Those that it has no rule for."""

    def commands(self, opening: Opening) -> list[list[str]]:
        """The commands that `open` runs."""

    def open(self, openings: Sequence[Opening]) -> str:
        """Open them now and after each boot. Returns what a person must know besides, or ""."""


def is_settled(opening: Opening, rules: Iterable[Allowed]) -> bool:
    """Whether one of the rules for its interface settles an opening."""
    return any(rule.settles(opening) for rule in rules)


def names_interface(pattern: str, interface: str) -> bool:
    """Whether a name in a rule means `interface`. At its end, `+` or nft's `*` stands for any rest."""
    return interface.startswith(pattern[:-1]) if pattern.endswith(("+", "*")) else interface == pattern


def is_within(inner: Network, outer: Network) -> bool:
    """As `subnet_of`, also for two versions of IP."""
    return inner.network_address in outer and inner.broadcast_address in outer


def network_of(text: str) -> Network | None:
    """None if `text` is no address or network."""
    with suppress(ValueError):
        return ip_network(text, strict=False)
    return None


def port_range(text: str) -> range:
    """`80`, `8000-8010` or `8000:8010`. Empty for anything else."""
    first, _, last = text.replace(":", "-").partition("-")
    return range(int(first), int(last or first) + 1) if (first + last).isdecimal() and first else range(0)


def run(argv: Sequence[str]) -> str:
    """The output of a firewall's program, in English. Raises FarmError."""
    env = os.environ | {"LC_ALL": "C", "LANGUAGE": "C"}
    try:
        done = programs.run(argv, _WITHIN_S, environment=env)
    except OSError as error:
        raise FIREWALL_FAILED.error(program=argv[0], why=reason(error)) from error
    if done.status:
        said = " ".join((done.errors or done.output).split())
        raise FIREWALL_FAILED.error(program=argv[0], why=said or f"exit status {done.status}")
    return done.output


def succeeds(argv: Sequence[str]) -> bool:
    """Whether a program that answers by its exit status says yes."""
    with suppress(OSError):
        return not programs.run(argv, _WITHIN_S).status
    return False
