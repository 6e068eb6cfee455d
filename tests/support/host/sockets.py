# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/host/test_sockets.py` shares with other tests."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from ipaddress import ip_address

from tests.unit.namespaces import Namespace

VIP4, VIP6, OTHER = ip_address("10.1.0.100"), ip_address("fd01::100"), ip_address("10.1.0.9")


def host_with_vips() -> Iterator[Namespace]:
    with Namespace() as host:
        for address in (VIP4, OTHER, "10.1.0.1"):
            host.ip(f"address add {address}/32 dev lo")
        for six in (VIP6, "fd01::1"):
            host.ip(f"address add {six}/128 dev lo nodad")
        yield host


class Service:
    """A listening socket in `host`, and pairs of connected sockets."""

    def __init__(self, host: Namespace, address: str, *, both_families: bool = False) -> None:
        self._host = host
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self._open: list[socket.socket] = []
        self.listener = host.run(
            socket.create_server, (address, 0), family=family, dualstack_ipv6=both_families, backlog=128
        )
        self._open.append(self.listener)
        self.port: int = self.listener.getsockname()[1]

    def connect(self, to: str, source: str) -> tuple[socket.socket, socket.socket]:
        """The client's and the server's end."""
        client = self._host.run(socket.create_connection, (to, self.port), 5, (source, 0))
        server, _ = self.listener.accept()
        self._open += [client, server]
        return client, server

    def close(self) -> None:
        for each in self._open:
            each.close()
