# SPDX-License-Identifier: Apache-2.0
"""Asks about an interface by ioctl, which is much cheaper than netlink. `ask` is any socket of its namespace."""

from __future__ import annotations

import errno
import fcntl
import os
import socket
import struct

_GET_MAC, _GET_FLAGS, _GET_INDEX, _GET_MTU = 0x8927, 0x8913, 0x8933, 0x8921
"""SIOCGIFHWADDR, SIOCGIFFLAGS, SIOCGIFINDEX, SIOCGIFMTU."""
_MAC, _FLAGS, _INDEX = struct.Struct("16sH6s16x"), struct.Struct("16sh22x"), struct.Struct("16si20x")
_UP, _RUNNING, NO_ARP = 0x1, 0x40, 0x80
_NONE = bytes(6)


def index_of(name: str, ask: socket.socket) -> int:
    """The number of interface `name`; 0 if it is not there.

    `socket.if_nametoindex` needs a descriptor of its own, and says "no such interface" if it gets none.
    """
    return _number(_GET_INDEX, name, ask)


def mtu_of(name: str, ask: socket.socket) -> int:
    """The MTU of interface `name`; 0 if it is not there."""
    return _number(_GET_MTU, name, ask)


def _number(request: int, name: str, ask: socket.socket) -> int:
    try:
        answer = fcntl.ioctl(ask, request, _INDEX.pack(_packed(name), 0))
    except OSError:
        return 0
    number: int = _INDEX.unpack(answer)[1]
    return number


def number_of(name: str) -> int:
    """`index_of` for a caller without a socket. Raises OSError: ENODEV if the interface is not there, or a lack."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as ask:
        if index := index_of(name, ask):
            return index
    raise OSError(errno.ENODEV, os.strerror(errno.ENODEV))


def mac_of(name: str, ask: socket.socket) -> bytes:
    """The MAC address of interface `name`; six zeros if it is not there."""
    try:
        answer = fcntl.ioctl(ask, _GET_MAC, _MAC.pack(_packed(name), 0, _NONE))
    except OSError:
        return _NONE
    mac: bytes = _MAC.unpack(answer)[2]
    return mac


def carrier_of(name: str, ask: socket.socket) -> tuple[bool, bool] | None:
    """Whether interface `name` is switched on, and whether it has a carrier; None if it is not there."""
    flags = _flags(name, ask)
    return None if flags is None else (bool(flags & _UP), bool(flags & _RUNNING))


def uses_arp(name: str, ask: socket.socket) -> bool | None:
    """Whether interface `name` asks for its neighbours' MAC addresses, in both IP versions; None if it is not there."""
    flags = _flags(name, ask)
    return None if flags is None else not flags & NO_ARP


def _flags(name: str, ask: socket.socket) -> int | None:
    try:
        answer = fcntl.ioctl(ask, _GET_FLAGS, _FLAGS.pack(_packed(name), 0))
    except OSError:
        return None
    flags: int = _FLAGS.unpack(answer)[1]
    return flags


def _packed(name: str) -> bytes:
    return name.encode()[:15]
