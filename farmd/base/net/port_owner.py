# SPDX-License-Identifier: Apache-2.0
"""Finds the process that has a UDP or TCP port of this network namespace open."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv6Address
from pathlib import Path

from farmd.base.files.handles import open_files
from farmd.base.privacy import private
from farmd.base.terminal import printable_line
from farmd.model.network.rules import Address

_PROC = Path("/proc")
_IP_FREEBIND = 15


@dataclass(frozen=True, slots=True)
class Holder:
    """A process; `words` is its command line."""

    pid: int
    words: tuple[str, ...]

    @property
    def command(self) -> str:
        """The process's program and first two arguments, for messages. The arguments may hold a password."""
        name = Path(self.words[0]).name if self.words else "unknown"
        # A program that has set its own title has all of it in the first word.
        program, _, title = name.partition(" ")
        arguments = " ".join((title, *self.words[1:3])).strip()
        return f"{printable_line(program[:100])} {private(arguments[:100])}".rstrip()


def bind_error(address: str, port: int) -> int:
    """Return the errno with which the kernel refuses this UDP port; 0 if it is free."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as trial:
            trial.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)  # The address may come later.
            trial.bind((address, port))
    except OSError as error:
        return error.errno or 0
    return 0


def find(address: Address, port: int, protocol: str = "udp") -> Holder | None:
    """Return the process that has bound `port` on `address` or on all addresses.

    Returns None if there is none, or this process may not see it.
    """
    tables: dict[str, Address] = {f"{protocol}6": address}
    if address.version == 4:  # An IPv6 socket can hold an IPv4 port, too.
        tables = {protocol: address, f"{protocol}6": IPv6Address(f"::ffff:{address}")}
    inodes: list[int] = []
    for name, table_address in tables.items():
        with suppress(OSError):
            inodes += sockets((_PROC / "thread-self/net" / name).read_text().splitlines(), table_address, port)
    wanted = {f"socket:[{inode}]" for inode in inodes}
    for process in _PROC.iterdir():
        if process.name.isdigit() and wanted & open_files(int(process.name)):
            try:
                words = (process / "cmdline").read_bytes().rstrip(b"\0").split(b"\0")
            except OSError:
                continue
            return Holder(int(process.name), tuple(word.decode(errors="replace") for word in words))
    return None


def sockets(lines: Iterable[str], address: Address, port: int) -> list[int]:
    """Return the inodes of the sockets that are bound to `port` on `address` or on any address.

    `lines` are those of /proc/net/udp, tcp6 or the like.
    """
    # The kernel prints each 32-bit word of the address as a number of this machine.
    address_hex = "".join(f"{word:08X}" for (word,) in struct.iter_unpack("<I", address.packed))
    places = {f"{address_hex}:{port:04X}", f"{'0' * len(address_hex)}:{port:04X}"}
    rows = (line.split() for line in lines)
    return [int(row[9]) for row in rows if len(row) > 9 and row[1] in places]
