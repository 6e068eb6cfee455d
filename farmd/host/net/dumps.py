# SPDX-License-Identifier: Apache-2.0
"""Reads netlink dumps as bytes. pyroute2 takes many times as long, too long for what is asked every second."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager

HEADER = struct.Struct("=IHHII")
"""`struct nlmsghdr`: length, type, flags, sequence number, port."""
_ATTRIBUTE = struct.Struct("=HH")
ERROR = struct.Struct("=i")
"""The start of `struct nlmsgerr`: 0, or a negative error number."""
_ERROR, _DONE = 2, 3
REQUEST, _REQUEST_DUMP = 0x1, 0x301
_ACKNOWLEDGE = 0x4
_RECEIVE_BYTES = 1 << 16
_KIND = 0x3FFF
"""Masks an attribute's type: without the flags for nested attributes and for network order."""


@contextmanager
def requested(protocol: int, kind: int, question: bytes, flags: int = _REQUEST_DUMP) -> Iterator[socket.socket]:
    """Send a netlink request, and yield the blocking socket that gets the answer. Raises OSError.

    `protocol` is the netlink family, such as NETLINK_ROUTE, `kind` the message type, and `question` the body. The
    default `flags` ask for a dump.
    """
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, protocol) as link:
        link.setblocking(True)
        link.send(HEADER.pack(HEADER.size + len(question), kind, flags, 1, 0) + question)
        yield link


def dump(protocol: int, kind: int, question: bytes, flags: int = _REQUEST_DUMP) -> Iterator[tuple[bytes, int, int]]:
    """Send a netlink request, and yield (buffer, start, end) for the body of each message of the answer.

    `protocol` is the netlink family, `kind` the message type, and `question` the body. The default `flags` ask for a
    dump, and `REQUEST` for a single answer. Raises OSError.
    """
    with requested(protocol, kind, question, flags) as link:
        while True:
            data = link.recv(_RECEIVE_BYTES)
            start = 0
            while start + HEADER.size <= len(data):
                length, answer, _flags, _sequence, _port = HEADER.unpack_from(data, start)
                if answer == _DONE:
                    return
                if answer == _ERROR:
                    if code := -ERROR.unpack_from(data, start + HEADER.size)[0]:
                        raise OSError(code, os.strerror(code))
                    return  # An acknowledgement.
                yield data, start + HEADER.size, start + length
                if flags == REQUEST:
                    return  # No end follows a single answer.
                start += (length + 3) & ~3


def change(protocol: int, kind: int, message: bytes, flags: int = 0) -> None:
    """Send a netlink request that changes something, and wait for the kernel's acknowledgement. Raises OSError.

    `protocol` is the netlink family, `kind` the message type, and `message` the body. `flags` are further NLM_F flags,
    such as the one to create.
    """
    list(dump(protocol, kind, message, REQUEST | _ACKNOWLEDGE | flags))


def fields(data: bytes, start: int = 0, end: int | None = None) -> dict[int, bytes]:
    """Return the values of the netlink attributes in `data` between `start` and `end`, by type."""
    values = {}
    end = len(data) if end is None else end
    while start + _ATTRIBUTE.size <= end:
        size, kind = _ATTRIBUTE.unpack_from(data, start)
        if size < _ATTRIBUTE.size:
            break
        values[kind & _KIND] = data[start + _ATTRIBUTE.size : min(start + size, end)]
        start += (size + 3) & ~3
    return values


def attribute(kind: int, value: bytes) -> bytes:
    """Return the netlink attribute of type `kind` with `value`, padded to four bytes."""
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind) + value + bytes(-len(value) % 4)
