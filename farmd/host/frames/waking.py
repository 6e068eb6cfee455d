# SPDX-License-Identifier: Apache-2.0
"""Ends connections to a server that is gone, so that their clients connect again at once.

A client whose request the dead server has acknowledged sends nothing more, and would wait for hours. This server sends
the client an ACK with a wrong sequence number. The client's TCP answers with the right numbers (RFC 9293, 3.10.7.4).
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
from itertools import product

from farmd.base.errors import KernelError
from farmd.base.net.checksum import ip_packet
from farmd.host.net import conntrack, sockets
from farmd.model.network.rules import Address, ClientConnection

_ACK = 0x10
_OFFSET = 5 << 4
_HALF_OF_ALL_NUMBERS = 1 << 31
_ANSWER_S = 0.5
"""How long a client's answer may take. A strict firewall lets the answer in only while the entry is there."""


def wake_each(clients: Collection[ClientConnection]) -> None:
    """Make each of `clients` give up its connection to a dead server, by an ACK that provokes a reset.

    A background thread then deletes the connection tracking entries that the ACKs have made. Errors are ignored.

    Behind NAT the entry is deleted at once, because the client may connect again at once. A strict firewall then drops
    the client's answer. So such clients get a second ACK, whose entry stays for `_ANSWER_S`.
    """
    if not clients:
        return
    nat_ports: set[tuple[Address, int]] = set()
    with suppress(KernelError):
        nat_ports = {
            (passed.vip, passed.vip_port)
            for passed in conntrack.all_passed_on({connection.vip for connection in clients})
        }
    behind_nat = {connection for connection in clients if (connection.vip, connection.vip_port) in nat_ports}
    for connection in clients:
        wake(connection)
        if connection in behind_nat:
            _delete_entries([connection])
    threading.Thread(target=_follow_up, args=(tuple(clients), behind_nat), daemon=True).start()


def _follow_up(clients: Collection[ClientConnection], behind_nat: Collection[ClientConnection]) -> None:
    """Send the clients `behind_nat` a second ACK, wait, and delete the tracking entries of all `clients`.

    A client behind NAT that has connected again meanwhile, and so has bypassed NAT, is reset. This sleeps for up to
    twice `_ANSWER_S`.
    """
    if behind_nat:
        time.sleep(_ANSWER_S)
    for connection in behind_nat:
        wake(connection)
    time.sleep(_ANSWER_S)
    if may_have_bypassed_nat := _delete_entries(clients).intersection(behind_nat):
        _reset_if_nat_bypassed(may_have_bypassed_nat)


def _delete_entries(clients: Collection[ClientConnection]) -> set[ClientConnection]:
    """Delete the tracking entries that waking `clients` has made, and return the clients that had one."""
    deleted = set()
    for connection in clients:
        with suppress(OSError):
            if conntrack.forget_if_begun_here(connection):
                deleted.add(connection)
    return deleted


def _reset_if_nat_bypassed(clients: Collection[ClientConnection]) -> None:
    """Reset those of the connections `clients` that have a socket on this host. Errors are ignored.

    These connections belong behind NAT, so a local socket means that a stale tracking entry has led the client past
    NAT.
    """
    with suppress(KernelError, OSError):
        local_sockets = sockets.connections({connection.vip for connection in clients})
        sockets.end(
            connection
            for connection in local_sockets
            if ClientConnection(connection.client, connection.cport, connection.vip, connection.vport) in clients
        )


def wake(connection: ClientConnection) -> None:
    """Send the client of `connection` an out-of-window ACK from the VIP, in four forms, to provoke a reset.

    Needs CAP_NET_RAW. Errors are ignored.

    A Linux firewall on the way passes an ACK only if its sequence and acknowledgement numbers lie behind the true ones.
    These numbers wrap around, so of two that are 2^31 apart, one always lies behind.
    """
    number = secrets.randbelow(_HALF_OF_ALL_NUMBERS)
    family = socket.AF_INET if connection.vip.version == 4 else socket.AF_INET6
    with suppress(OSError), socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW) as sender:
        for sequence, acknowledged in product((number, number + _HALF_OF_ALL_NUMBERS), repeat=2):
            with suppress(PermissionError):  # This server's firewall has dropped it.
                sender.sendto(_packet(connection, sequence, acknowledged), (str(connection.client), 0))


def _packet(connection: ClientConnection, sequence: int, acknowledged: int) -> bytes:
    """Return an IP packet with a bare ACK from the VIP to the client of `connection`, with these numbers."""
    header = struct.pack(
        "!HHIIBBHHH", connection.vip_port, connection.client_port, sequence, acknowledged, _OFFSET, _ACK, 1, 0, 0
    )
    return ip_packet(connection.vip, connection.client, socket.IPPROTO_TCP, header)
