# SPDX-License-Identifier: Apache-2.0
"""Notices a host that sends from the farm's virtual MAC.

A switch that sees such a frame learns where the address is and stops flooding, so most nodes get no client's packet any
more. A host that has the virtual MAC as its own also broadcasts ARP requests, and every node hears them. This module
reads only ARP frames, so that other packets cost nothing.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from ipaddress import IPv4Address

from farmd.host.frames.neighbour import ETH_P_ARP
from farmd.host.frames.packet_filter import LOAD_HALF, LOAD_WORD, accept_if, hear

_FRAME_BYTES = 64
_AT_ONCE = 64
"""Frames read in one call. A host that sends more is named all the same."""
_SENDER = slice(28, 32)
"""The sender's IPv4 address in an ARP frame."""


def listen(interface: str, mac: bytes) -> socket.socket:
    """A socket with the ARP frames that come in by `interface` from the MAC address `mac`. Raises KernelError."""
    first, last = int.from_bytes(mac[:4]), int.from_bytes(mac[4:])
    return hear(interface, ETH_P_ARP, [*accept_if([(LOAD_WORD, 6, first), (LOAD_HALF, 10, last)])])


def senders(heard: socket.socket) -> set[IPv4Address]:
    """The IPv4 addresses of hosts that have sent from that MAC address since the last call; not all of a flood."""
    found = set()
    with suppress(OSError):  # Nothing more is there, or the interface is gone.
        for _ in range(_AT_ONCE):
            found.add(IPv4Address(heard.recv(_FRAME_BYTES)[_SENDER].ljust(4, b"\0")))
    return found
