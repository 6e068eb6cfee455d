# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/packet/test_guests.py` shares with other tests."""

import socket
from contextlib import contextmanager

from tests.packet.rig import Rig
from tests.unit.namespaces import Namespace


def family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


@contextmanager
def connection(node: Rig, guest: Namespace, address: str, port: int = 80, within_s: float = 20):
    with (
        node.run(socket.create_server, (address, port), family=family(address)) as listening,
        guest.run(socket.create_connection, (address, port), within_s) as client,
        listening.accept()[0] as server,
    ):
        server.settimeout(20)
        yield server, client


def is_served(node: Rig, guest: Namespace, address: str, port: int = 80) -> bool:
    try:
        with connection(node, guest, address, port, within_s=0.3):
            return True
    except TimeoutError:
        return False


def talks(server: socket.socket, client: socket.socket) -> bool:
    """In more than one segment, each way."""
    text = bytes(range(256)) * 40
    client.sendall(text)
    server.sendall(server.makefile("rb").read(len(text)))
    return client.makefile("rb").read(len(text)) == text
