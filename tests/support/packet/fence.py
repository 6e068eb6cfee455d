# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/packet/test_fence.py` shares with other tests."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from farmd.config.module.values import ModuleConfig, ModuleMode, PairConfig
from tests.packet.rig import VIP4, Rig

FENCED, OPEN = 8080, 80
"""Ports of group 1, which is a mirror's, and of group 0."""

PAIR = PairConfig(("node1", "node2"), ("/srv/db",))
MODULE = ModuleConfig("heavy", Path("/nowhere"), ModuleMode.MIRROR, pair=PAIR)


@contextmanager
def connection(rig: Rig, port: int) -> Iterator[tuple[socket.socket, socket.socket]]:
    """The server's end and the client's end, which has a short patience."""
    with (
        rig.run(socket.create_server, (VIP4, port)) as listening,
        rig.client.run(socket.create_connection, (VIP4, port), 20) as client,
        listening.accept()[0] as server,
    ):
        client.settimeout(0.5)
        yield server, client
        # Behind a fence, an orderly close would repeat its FIN into the counters of later tests.
        for end in (server, client):
            if end.fileno() >= 0:
                end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def hears(client: socket.socket, text: bytes) -> bool:
    try:
        return client.recv(100) == text
    except TimeoutError:
        return False
