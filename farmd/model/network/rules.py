# SPDX-License-Identifier: Apache-2.0
"""VIPs, rules and groups: which traffic the farm shares out, and by what."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import IPv4Address, IPv6Address
from typing import Self

Address = IPv4Address | IPv6Address

MAX_GROUPS = 128
MAX_SHARED_GROUPS = 17
"""Groups that several nodes serve at once, in the largest cluster: the owners of all groups travel in one message."""
MAX_VIPS = 256
MAX_RULES = 1000
NO_RULE = 0
"""The index under which the filter counts traffic that no rule names."""


@dataclass(frozen=True, slots=True)
class ClientConnection:
    """A client's TCP connection with a VIP."""

    client: Address
    client_port: int
    vip: Address
    vip_port: int


class Affinity(StrEnum):
    """What is hashed to find a packet's bucket."""

    CLIENT_IP = "client-ip"
    """The client's address: all of a client's traffic lands on one node (SafeKit `on_addr`)."""
    CLIENT_IP_PORT = "client-ip-port"
    """Address and source port: each connection is placed on its own (SafeKit `on_port`)."""
    CLIENT_NETWORK = "client-network"
    """The client's network, /24 of IPv4 and /64 of IPv6: clients behind several proxies, or with changing addresses,
    stay together (NLB's affinity "network")."""
    PACKET_ID = "packet-id"
    """Address and identification of the IPv4 header: each UDP datagram is placed on its own, even if a client always
    uses the same port (SafeKit `on_ipid`). IPv6 has no such field, and a TCP connection must stay together."""


class Protocol(StrEnum):
    """Transport protocols that a rule can name."""

    TCP = "tcp"
    UDP = "udp"


PROTOCOL_NUMBER = {Protocol.TCP: 6, Protocol.UDP: 17}
"""IANA protocol numbers, as they stand in the IP header."""


@dataclass(frozen=True, slots=True)
class ServicePorts:
    """A port or a range, with its protocol."""

    protocol: Protocol
    ports: range

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse ports from text such as `80`, `53/udp` or `30000-30099/tcp`. Raises ValueError."""
        match = re.fullmatch(r"([0-9]{1,5})(?:-([0-9]{1,5}))?(?:/(tcp|udp))?", text.strip().lower())
        if match is None or not 0 < int(match[1]) <= int(match[2] or match[1]) < 65536:
            raise ValueError(f"{text!r} is not a port")
        return cls(Protocol(match[3] or "tcp"), range(int(match[1]), int(match[2] or match[1]) + 1))

    def __str__(self) -> str:
        return ports_text(self.ports) + "/udp" * (self.protocol is Protocol.UDP)

    def overlaps(self, other: ServicePorts) -> bool:
        """Return whether these ports and `other` have a port of the same protocol in common."""
        return self.protocol is other.protocol and (self.ports[0] in other.ports or other.ports[0] in self.ports)


@dataclass(frozen=True, slots=True)
class Group:
    """Rules that share one bucket map and one set of weights. `index` is its slot in the kernel's bitmap map."""

    index: int
    name: str


ALL_PORTS = range(65536)
_DNS = range(53, 54)


@dataclass(frozen=True, slots=True)
class Rule:
    """(VIP, protocol, ports) -> affinity, group. `index` is its slot in the kernel's counter map, from 1."""

    index: int
    name: str
    vip: Address
    protocol: Protocol
    port: int
    affinity: Affinity
    group: int
    last_port: int | None = None
    """The last port of a range that begins with `port`; None: `port` alone."""

    @property
    def ports(self) -> range:
        """The range of all ports that the rule covers."""
        return range(self.port, (self.port if self.last_port is None else self.last_port) + 1)

    @property
    def ports_text(self) -> str:
        """The rule's ports as written in farm.toml: `80`, `8000-8099` or `any`."""
        return ports_text(self.ports)

    @property
    def has_sessions(self) -> bool:
        """Whether clients may have sessions over UDP. The filter keeps a session on its node when the bucket moves."""
        return self.protocol is Protocol.UDP and self.affinity is not Affinity.PACKET_ID and self.ports != _DNS

    @property
    def served_at(self) -> str:
        """The rule's VIP, ports and protocol, such as `192.0.2.100:80/tcp`. The API's paths use this form, too."""
        return f"{at_port(self.vip, self.ports_text)}/{self.protocol}"

    @property
    def place(self) -> str:
        """The rule's name and address for messages, such as `web (192.0.2.100:80)`."""
        return f"{self.name} ({at_port(self.vip, self.ports_text)})"


_CONTROL_PORTS = frozenset({21, 69, 135, 554, 990, 2121, 3478, 5060, 5061, 5349})
"""FTP, TFTP, DCE RPC, RTSP, TURN and SIP: their servers open a further port for each transfer or call."""


def with_listeners(rules: Sequence[Rule]) -> list[Rule]:
    """Return those of `rules` on whose ports a healthy service always listens.

    That leaves out a range beside the control port of a protocol that opens ports on demand: same VIP, same group.
    """
    controls = {(rule.vip, rule.group) for rule in rules if rule.port in _CONTROL_PORTS}
    on_demand = (rule for rule in rules if len(rule.ports) > 1 and rule.port not in _CONTROL_PORTS)
    idle = {rule.index for rule in on_demand if (rule.vip, rule.group) in controls}
    return [rule for rule in rules if rule.index not in idle]


def mapped(address: Address) -> bytes:
    """Return the 16 bytes of `address` in IPv6 form (IPv4 as ::ffff:a.b.c.d)."""
    return address.packed if address.version == 6 else bytes(10) + b"\xff\xff" + address.packed


def unmapped(packed: bytes) -> Address:
    """Return the address in the 16 bytes `packed`, as IPv4 if it is ::ffff:a.b.c.d. The inverse of `mapped`."""
    address = IPv6Address(packed)
    return address.ipv4_mapped or address


def at_port(address: Address | str, port: object) -> str:
    """Format `address` and `port` as in a URL: `192.0.2.1:80` or `[2001:db8::1]:80`."""
    return f"[{address}]:{port}" if ":" in str(address) else f"{address}:{port}"


def ports_text(ports: range) -> str:
    """Format `ports` as in farm.toml: `80`, `8000-8099` or `any`."""
    if ports == ALL_PORTS:
        return "any"
    return str(ports[0]) if len(ports) == 1 else f"{ports[0]}-{ports[-1]}"


class RuleBook:
    """Finds the rule for a VIP, protocol and port. Rules of one VIP and protocol do not overlap."""

    def __init__(self, rules: Iterable[Rule]) -> None:
        self._services: dict[tuple[Address, Protocol], list[Rule]] = {}
        for rule in sorted(rules, key=lambda rule: rule.port):
            self._services.setdefault((rule.vip, rule.protocol), []).append(rule)

    def find(self, vip: Address, protocol: Protocol, port: int) -> Rule | None:
        """Return the rule that covers `port` of `vip` and `protocol`, or None if there is none."""
        rules = self._services.get((vip, protocol), [])
        at = bisect_right(rules, port, key=lambda rule: rule.port) - 1
        return rules[at] if at >= 0 and port in rules[at].ports else None

    def orphan(self, vip: Address, protocol: Protocol) -> Rule | None:
        """Return the rule of `vip` and `protocol` for an IP fragment whose port is unknown; None if the port matters.

        The port does not matter if all these rules have the same group, and the same affinity other than
        `client-ip-port`. Then the rule with the lowest index is taken. Without any rule, the result is None too.
        """
        rules = self._services.get((vip, protocol), [])
        first = min(rules, key=lambda rule: rule.index, default=None)
        if first is None or first.affinity is Affinity.CLIENT_IP_PORT:
            return None
        alike = all((rule.affinity, rule.group) == (first.affinity, first.group) for rule in rules)
        return first if alike else None

    def services(self) -> Iterable[tuple[Address, Protocol]]:
        """Return every pair of VIP and protocol that has rules."""
        return self._services.keys()


def may_be_site(services: Sequence[ServicePorts]) -> bool:
    """Return whether `services` may be a website: some TCP, and no port range, which would suggest
    a protocol like FTP.
    """
    return any(service.protocol is Protocol.TCP for service in services) and all(
        len(service.ports) == 1 for service in services
    )
