# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/lab/test_neighbours.py` shares with other tests."""

from __future__ import annotations

from farmd.lab.farm import Farm
from farmd.model.network.rules import Address


def known_mac(farm: Farm, client: str, vip: Address | str) -> bytes | None:
    """Where a client's kernel believes `vip` to be."""
    words = farm.lab.exec(client, ["ip", "neigh", "show", "to", str(vip)]).stdout.split()
    return bytes.fromhex(words[words.index("lladdr") + 1].replace(":", "")) if "lladdr" in words else None
