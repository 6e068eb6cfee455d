# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/cluster/filter/test_tables.py` shares with other tests."""

from __future__ import annotations

import random
from ipaddress import ip_address

from farmd.model.network.rules import Address, Affinity, Protocol, Rule


def full_farm(draw: random.Random) -> tuple[tuple[Address, ...], tuple[Rule, ...]]:
    """As many VIPs and rules as fit, at random; some of the rules up to the next one's port, or near it."""
    four = {ip_address(draw.getrandbits(32)) for _ in range(128)}
    six = {ip_address(draw.getrandbits(128)) for _ in range(400)}
    vips = tuple(sorted(four, key=int)) + tuple(sorted(six, key=int))[: 256 - len(four)]
    places: set[tuple[Address, Protocol, int]] = set()
    while len(places) < 1000:
        places.add((draw.choice(vips), draw.choice(list(Protocol)), draw.randrange(1, 65536)))
    ordered = sorted(places, key=lambda place: (int(place[0]), place[1], place[2]))
    rules = []
    for index, (vip, protocol, port) in enumerate(ordered, 1):
        following = ordered[index][2] if ordered[index : index + 1] and ordered[index][:2] == (vip, protocol) else 65536
        end = following - 1
        last = draw.choice([None, None, end, draw.randint(port, end)])
        fit = [affinity for affinity in Affinity if fits(affinity, vip, protocol)]
        rules.append(Rule(index, f"r{index}", vip, protocol, port, draw.choice(fit), draw.randrange(16), last))
    return vips, tuple(rules)


def fits(affinity: Affinity, vip: Address, protocol: Protocol) -> bool:
    """farm.toml takes `packet-id` for UDP over IPv4 only."""
    return affinity is not Affinity.PACKET_ID or (vip.version == 4 and protocol is Protocol.UDP)
