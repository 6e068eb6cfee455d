# SPDX-License-Identifier: Apache-2.0
"""The timing `slow` rides out pauses of seconds, and still takes over from a dead server."""

import pytest

from farmd.config.farm.values import TIMINGS
from farmd.model.cluster.nodes import NodeId
from tests.sim.calm import status, wait
from tests.sim.world import SECOND, Farm, World

NODES = tuple(map(NodeId, range(3)))


@pytest.mark.parametrize("seed", range(3))
def test_silence_of_seconds_costs_no_lease_and_a_power_cut_is_taken_over(seed: int) -> None:
    world = World(seed, Farm(3, timing=TIMINGS["slow"]))
    for node in NODES:
        world.boot(node)
    wait(world, 30 * SECOND)
    assert world.whole()
    seen = len(world.events)
    world.network.cut = {pair for other in NODES[:2] for pair in ((other, NODES[2]), (NODES[2], other))}
    wait(world, 5 * SECOND // 2)
    world.network.cut = set()
    wait(world, 10 * SECOND)
    assert [event.text for _, _, event in world.events[seen:] if event.type == "lease.lost"] == []
    world.power_off(NODES[2])
    wait(world, 7 * SECOND)
    assert (status(world, 0).view.members, world.served()) == (set(NODES[:2]), 1)
