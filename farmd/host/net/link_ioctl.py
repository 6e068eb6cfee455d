# SPDX-License-Identifier: Apache-2.0
"""Asks about an interface by ioctl, which is much cheaper than netlink. `ask` is any socket of its namespace."""

from __future__ import annotations

import errno
import fcntl
import os
import socket
import struct
from typing import Any

_GET_MAC, _GET_FLAGS, _GET_INDEX, _GET_MTU = 0x8927, 0x8913, 0x8933, 0x8921
"""SIOCGIFHWADDR, SIOCGIFFLAGS, SIOCGIFINDEX, SIOCGIFMTU."""
_UP, _RUNNING, NO_ARP = 0x1, 0x40, 0x80


def index_of(name: str, ask: socket.socket) -> int:
    """The number of interface `name`; 0 if it is not there.

    `socket.if_nametoindex` needs a descriptor of its own, and says "no such interface" if it gets none.
    """
    return _get(_GET_INDEX, "i", name, ask) or 0


def mtu_of(name: str, ask: socket.socket) -> int:
    """The MTU of interface `name`; 0 if it is not there."""
    return _get(_GET_MTU, "i", name, ask) or 0


def number_of(name: str) -> int:
    """`index_of` for a caller without a socket. Raises OSError: ENODEV if the interface is not there, or a lack."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as ask:
        if index := index_of(name, ask):
            return index
    raise OSError(errno.ENODEV, os.strerror(errno.ENODEV))


def mac_of(name: str, ask: socket.socket) -> bytes:
    """The MAC address of interface `name`; six zeros if it is not there."""
    return _get(_GET_MAC, "2x6s", name, ask) or bytes(6)


def carrier_of(name: str, ask: socket.socket) -> tuple[bool, bool] | None:
    """Whether interface `name` is switched on, and whether it has a carrier; None if it is not there."""
    flags = _get(_GET_FLAGS, "h", name, ask)
    return None if flags is None else (bool(flags & _UP), bool(flags & _RUNNING))


def uses_arp(name: str, ask: socket.socket) -> bool | None:
    """Whether interface `name` asks for its neighbours' MAC addresses, in both IP versions; None if it is not there."""
    flags = _get(_GET_FLAGS, "h", name, ask)
    return None if flags is None else not flags & NO_ARP


def _get(request: int, form: str, name: str, ask: socket.socket) -> Any:
    """Return the value behind the name in a `struct ifreq`; None if the interface is not there."""
    try:
        return struct.unpack_from(form, fcntl.ioctl(ask, request, struct.pack("15s25x", name.encode())), 16)[0]
    except OSError:
        return None
