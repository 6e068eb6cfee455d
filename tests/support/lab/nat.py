# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/lab/test_nat.py` shares with other tests."""

from __future__ import annotations

import socket

from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.plan import PORT_BY_ADDRESS, VIP

PORT = 33000


def clients_of(farm: Farm, node: str) -> list[str]:
    """Addresses of client1 that `node` serves."""
    addresses = [str(one.ip) for one in farm.lab.plan.host("client1").addresses if one.version == 4]
    return [one for one in addresses if farm.lab.api("node2").explain(one).data["owner"] == node]


def connect(farm: Farm, address: str, port: int = PORT) -> socket.socket:
    """From the one port, unless another is given."""

    def work() -> socket.socket:
        made = socket.socket()
        made.settimeout(5)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        made.bind((address, port))
        made.connect((str(VIP), PORT_BY_ADDRESS))
        return made

    return netns.in_namespace(farm.lab.plan.host("client1").namespace, work)
