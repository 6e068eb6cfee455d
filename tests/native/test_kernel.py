# SPDX-License-Identifier: Apache-2.0
"""The filter that the kernel runs, compiled for BPF, against the same oracle."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from farmd.cluster.filter.bitmaps import KernelBitmaps
from farmd.cluster.filter.reasons import Verdict
from farmd.cluster.filter.routes import KernelRoutes
from farmd.config.farm.values import Delivery
from farmd.model.cluster.bitmaps import CLOSED, Bitmaps
from farmd.model.cluster.nodes import NodeId
from tests.native.campaign import DIRECTED_STATES, STATES, TAKERS, by_group
from tests.native.oracle import FORMER, FRESH, HELD, OWN, Oracle
from tests.native.packets import Generator
from tests.native.worlds import FARM, NODES, READING_TTL, VIRTUAL_MAC, WORLDS
from tests.packet.rig import Rig

pytestmark = pytest.mark.root

PACKETS = 1500


@pytest.fixture(scope="module")
def rig() -> Iterator[Rig]:
    with Rig("oracle") as made:
        yield made


def bitmaps_of(states: bytes) -> Bitmaps:
    """States of buckets as bit sets."""
    own, held, fresh = (sum(1 << n for n, state in enumerate(states) if state & bit) for bit in (OWN, HELD, FRESH))
    return Bitmaps(own=own, held=held, fresh=fresh)


@pytest.mark.parametrize("farm", range(len(WORLDS)))
def test_the_kernel_agrees_with_the_oracle(rig: Rig, farm: int) -> None:
    world, rng = WORLDS[farm], random.Random(farm)
    oracle, generator = Oracle(world), Generator(world, f"kernel {farm}")
    oracle.bitmaps = by_group(rng, DIRECTED_STATES if world.sends_on else STATES)
    oracle.routes = list(zip(by_group(rng, TAKERS), by_group(rng, TAKERS), strict=True))
    config = replace(
        rig.config,
        vips=world.vips,
        rules=world.rules,
        virtual_mac=VIRTUAL_MAC,
        drop_without_rule=world.drop_without_rule,
        floating_vips=world.floating_vips,
        delivery=Delivery.DIRECTED if world.directed else Delivery.FLOOD,
        farm=FARM,
    )
    rig.run(rig.filter.configure, config, world.key, [rig.facts])
    oracle.notes = False
    with closing(KernelBitmaps(rig.pin_dir)) as control:
        if world.sends_on:
            control.enable_forwarding()
        for group, states in enumerate(oracle.bitmaps):
            control.write(group, CLOSED)
            control.write(group, bitmaps_of(bytes(OWN if state & FORMER else 0 for state in states)))
            control.write(group, bitmaps_of(states))
    with closing(KernelRoutes(rig.pin_dir)) as routes:
        for group, (owners, following) in enumerate(oracle.routes):
            routes.write(group, owners, following)
        for node, mac in NODES.items():
            routes.write_mac(0, NodeId(node), mac, reads_ttl=node in READING_TTL)
    for _ in range(PACKETS):
        arrival = generator.arrival()._replace(
            ifindex=2, socket=None, room=True
        )  # sockets: tests/packet/test_sockets.py
        expected, told = oracle.classify(arrival), rig.run(rig.filter.probe, arrival.frame)
        assert (told.verdict, told.reason, told.rule) == (expected.verdict, expected.reason, expected.rule), arrival
        assert expected.verdict is Verdict.DROP or told.frame == expected.frame, arrival
        assert rig.probe_at_tc(arrival.frame) in (told, None), arrival
