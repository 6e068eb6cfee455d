# SPDX-License-Identifier: Apache-2.0
"""Notices a host that sends from the farm's virtual MAC.

A switch that sees such a frame learns where the address is and stops flooding, so most nodes get no client's packet any
more. A host that has the virtual MAC as its own also broadcasts ARP requests, and every node hears them. This module
reads only ARP frames, so that other packets cost nothing.
"""

from __future__ import annotations

import socket
from ipaddress import IPv4Address

from farmd.base.net.packet_socket import queued
from farmd.host.frames.neighbour import ETH_P_ARP
from farmd.host.frames.packet_filter import accept_if, bytes_at, open_capture

_AT_ONCE = 64
"""Frames read in one call. A host that sends more is named all the same."""
_SENDER = slice(28, 32)
"""The sender's IPv4 address in an ARP frame."""


def listen(interface: str, mac: bytes) -> socket.socket:
    """Open a socket for the ARP frames that arrive on `interface` from the address `mac`. Raises KernelError."""
    return open_capture(interface, ETH_P_ARP, [*accept_if(bytes_at(6, mac))])


def senders(heard: socket.socket) -> set[IPv4Address]:
    """Return the sender IPv4 addresses of the ARP frames waiting on the socket `heard`; not all of a flood."""
    return {IPv4Address(frame[_SENDER].ljust(4, b"\0")) for frame in queued(heard, _AT_ONCE)}
