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
    """Return the index of the interface `name`, by ioctl on the socket `ask`; 0 if it does not exist.

    `socket.if_nametoindex` needs a descriptor of its own, and says "no such interface" if it gets none.
    """
    return _get(_GET_INDEX, "i", name, ask) or 0


def mtu_of(name: str, ask: socket.socket) -> int:
    """Return the MTU of the interface `name`, by ioctl on the socket `ask`; 0 if it does not exist."""
    return _get(_GET_MTU, "i", name, ask) or 0


def number_of(name: str) -> int:
    """Return the index of the interface `name`, using a socket of its own.

    Raises OSError: ENODEV if the interface does not exist, or another error if farmd lacks descriptors.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as ask:
        if index := index_of(name, ask):
            return index
    raise OSError(errno.ENODEV, os.strerror(errno.ENODEV))


def mac_of(name: str, ask: socket.socket) -> bytes:
    """Return the MAC address of the interface `name`, by ioctl on the socket `ask`; six zeros if it is missing."""
    return _get(_GET_MAC, "2x6s", name, ask) or bytes(6)


def carrier_of(name: str, ask: socket.socket) -> tuple[bool, bool] | None:
    """Return whether the interface `name` is up, and whether it has a carrier; None if it does not exist.

    `ask` is any socket of the interface's namespace, on which the ioctl is made.
    """
    flags = _get(_GET_FLAGS, "h", name, ask)
    return None if flags is None else (bool(flags & _UP), bool(flags & _RUNNING))


def uses_arp(name: str, ask: socket.socket) -> bool | None:
    """Return whether the interface `name` resolves its neighbours by ARP and NDP; None if it does not exist.

    `ask` is any socket of the interface's namespace, on which the ioctl is made.
    """
    flags = _get(_GET_FLAGS, "h", name, ask)
    return None if flags is None else not flags & NO_ARP


def _get(request: int, form: str, name: str, ask: socket.socket) -> Any:
    """Make the ioctl `request` about the interface `name` on the socket `ask`, and return the value.

    `form` is the value's `struct` format. Returns None if the ioctl fails, as for an interface that does not exist.
    """
    try:
        return struct.unpack_from(form, fcntl.ioctl(ask, request, struct.pack("15s25x", name.encode())), 16)[0]
    except OSError:
        return None
