# SPDX-License-Identifier: Apache-2.0
"""Ends connections to a server that is gone, so that their clients connect again at once.

A client whose request the dead server has acknowledged sends nothing more, and would wait for hours. This server sends
the client one ACK with a wrong sequence number. The client's TCP answers with the right numbers (RFC 9293, 3.10.7.4).
This server has no such connection, so its kernel answers with a reset, which ends the client's wait.

Connection tracking takes that ACK for a connection that this server has begun, so farmd deletes the entry. Otherwise:
1. The client uses the same port again, and its SYN does not fit the entry. 2. A firewall drops that SYN as invalid, or
it bypasses NAT. It then reaches the socket with which Podman only reserves the port, and the client waits for ever.
"""

from __future__ import annotations

import secrets
import socket
import struct
import threading
import time
from collections.abc import Collection
from contextlib import suppress

from farmd.base.errors import KernelError
from farmd.base.internetsum import packet_checksum
from farmd.host import conntrack
from farmd.model.rules import Address, ClientConnection

_ACK = 0x10
_OFFSET = 5 << 4
_HOPS = 64
_ANSWER_S = 0.5
"""How long a client's answer may take. A strict firewall lets the answer in only while the entry is there."""


def wake_each(clients: Collection[ClientConnection]) -> None:
    """Wake these clients, and delete what connection tracking notes of that. Errors are ignored.

    Behind NAT the entry is deleted at once, because the client may connect again at once. A strict firewall then drops
    the client's answer. So such clients get a second ACK, whose entry stays for `_ANSWER_S`.
    """
    if not clients:
        return
    nat_ports: set[tuple[Address, int]] = set()
    with suppress(KernelError):
        nat_ports = {(one.vip, one.vip_port) for one in conntrack.all_passed_on({one.vip for one in clients})}
    behind_nat = {one for one in clients if (one.vip, one.vip_port) in nat_ports}
    for one in clients:
        wake(one.client, one.client_port, one.vip, one.vip_port)
        if one in behind_nat:
            _delete_entries([one])
    threading.Thread(target=_follow_up, args=(tuple(clients), behind_nat), daemon=True).start()


def _follow_up(clients: Collection[ClientConnection], behind_nat: Collection[ClientConnection]) -> None:
    if behind_nat:
        time.sleep(_ANSWER_S)
    for one in behind_nat:
        wake(one.client, one.client_port, one.vip, one.vip_port)
    time.sleep(_ANSWER_S)
    _delete_entries(clients)


def _delete_entries(clients: Collection[ClientConnection]) -> None:
    with suppress(OSError):
        for one in clients:
            conntrack.forget_if_begun_here(one)


def wake(client: Address, client_port: int, vip: Address, vip_port: int) -> None:
    """Send one ACK from the VIP. Needs CAP_NET_RAW. Errors are ignored."""
    header = struct.pack("!HHIIBBHHH", vip_port, client_port, secrets.randbits(32), 0, _OFFSET, _ACK, 1, 0, 0)
    checksum = packet_checksum(vip.packed, client.packed, socket.IPPROTO_TCP, header)
    segment = header[:16] + checksum.to_bytes(2) + header[18:]
    if vip.version == 4:
        packet = struct.pack("!BBHHHBBH", 0x45, 0, 40, 0, 0, _HOPS, socket.IPPROTO_TCP, 0)
        family = socket.AF_INET
    else:
        packet = struct.pack("!IHBB", 6 << 28, len(segment), socket.IPPROTO_TCP, _HOPS)
        family = socket.AF_INET6
    with suppress(OSError), socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW) as sender:
        sender.sendto(packet + vip.packed + client.packed + segment, (str(client), 0))
