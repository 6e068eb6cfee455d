# SPDX-License-Identifier: Apache-2.0
"""The question that `farmctl debug explain` asks: a client, a service and a kind of packet."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from farmd.model.network.rules import Address, Protocol


class PacketKind(StrEnum):
    """Which packet of a client the question is about."""

    OPENING = "opening"
    """A TCP SYN, or a UDP datagram."""
    FOLLOWING = "following"
    """A later segment of a TCP connection; of UDP, another datagram."""
    FIRST_FRAGMENT = "first-fragment"
    """The first fragment of such a packet, the only one with ports."""
    LATER_FRAGMENT = "later-fragment"
    """A later fragment, after its first one."""
    LOST_FRAGMENT = "lost-fragment"
    """A later fragment that comes before its first one, or without it."""
    ICMP_ERROR = "icmp-error"
    """An ICMP error about what the VIP sent to the client: unreachable, packet too big."""
    ECHO = "echo"
    """A ping of the VIP."""


@dataclass(frozen=True, slots=True)
class Question:
    """A client, the service that it wants, and the packet. The node that answers chooses what is None."""

    client: Address
    port: int | None = None
    vip: Address | None = None
    vport: int | None = None
    """The VIP's port. Needed together with `vip`, except for an echo."""
    protocol: Protocol | None = None
    packet: PacketKind = PacketKind.OPENING
    identification: int | None = None
    """The identification in the IP header. Affinity `packet-id` hashes it, and all fragments of a packet have it."""
