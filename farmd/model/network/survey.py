# SPDX-License-Identifier: Apache-2.0
"""The survey of some VIPs: what one node finds at them, whoever serves them."""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import ip_address
from typing import TypedDict

from farmd.model.network.rules import Address, Protocol

MOST_SERVICES = 512
"""In one request."""
CLIENT_PORTS = range(0xFE00, 0xFF00)
"""Where its questions come from. farmd's regular probes use the ports above."""


@dataclass(frozen=True, slots=True)
class VipService:
    """A port at a VIP. The API writes it as `192.0.2.1 80/tcp`."""

    vip: Address
    port: int
    protocol: Protocol

    def __str__(self) -> str:
        return f"{self.vip} {self.port}/{self.protocol}"

    @classmethod
    def parse(cls, text: str) -> VipService:
        """Parse a service from text such as `192.0.2.1 80/tcp`. Raises ValueError."""
        vip, port = text.split(" ")
        return cls(ip_address(vip), *port_and_protocol(port))


def port_and_protocol(text: str) -> tuple[int, Protocol]:
    """Parse text such as `80` or `53/udp` into the port number and the protocol (TCP by default). Raises ValueError."""
    number, _, protocol = text.partition("/")
    if not 1 <= int(number) <= 65535:
        raise ValueError(text)
    return int(number), Protocol(protocol.lower() or Protocol.TCP)


class VipSurveyData(TypedDict):
    """kind VipSurvey."""

    held: list[str]
    """The VIPs that this node has on a network's interface, as keepalived's master does."""
    hidden: dict[str, str]
    """The VIPs that it has on another interface without ARP than lo, and that interface."""
    listening: list[str]
    """The services for which it has a socket."""
    ephemeral: list[str]
    """Those of them whose port the kernel may have chosen, as for a resolver's question."""
    resolved: dict[str, str]
    """The VIPs for which another host answers ARP or Neighbour Discovery, and this node's address there."""
    answered: list[str]
    """The services that have answered from such a host."""
