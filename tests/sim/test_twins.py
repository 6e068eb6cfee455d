# SPDX-License-Identifier: Apache-2.0
"""Two that should be one: a server beside its clone, and a node that people had go on alone though the others ran."""

from __future__ import annotations

import pytest

from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import voter_set_of_one
from farmd.model.runtime.events import EventType
from tests.sim.batches import batches
from tests.sim.calm import formed, wait
from tests.sim.storm import CALM_NS, STORM_NS, Storm, draw_farm, ride
from tests.sim.world import MS, SECOND, Farm


@pytest.mark.parametrize("nodes", [3, 4])
def test_a_clone_waits_until_its_original_accepts_nobody(nodes: int) -> None:
    """Two nodes that accept the same client would end the simulation."""
    world = formed(Farm(nodes))
    world.clone(NodeId(0))
    wait(world, 3 * SECOND)
    assert world.whole()


class Clones(Storm):
    """Besides all other faults clones take their originals' addresses."""

    def begin(self) -> None:
        """See `Storm`."""
        super().begin()
        for _ in range(8):
            self._world.at(CALM_NS + self._random.randrange(STORM_NS), self._world.clone, self._one())


@pytest.mark.rotates(3)
@pytest.mark.parametrize("seed", batches(8))
def test_clones_in_storms(seed: int) -> None:
    outcome = ride(seed, draw_farm(seed, wire=False), Clones)
    assert (outcome.violation, outcome.stuck) == (None, None), seed


@pytest.mark.parametrize("number", [0, 2, 3])
def test_who_was_wrong_to_go_on_alone_shares_with_the_others_by_one_view(number: int) -> None:
    world, alone = formed(Farm(4)), NodeId(number)
    world.disk_ns = (10 * MS, 20 * MS)
    others = world.nodes - {alone}
    world.network.cut |= {(alone, other) for other in others} | {(other, alone) for other in others}
    wait(world, 2 * SECOND)
    known = world.hosts[alone].voter_set
    assert known is not None
    world.is_torn = True
    world.crash(alone)
    world.hosts[alone].voter_set = voter_set_of_one(alone, known.since)
    world.boot(alone)
    wait(world, 3 * SECOND)
    assert all(world.hosts[node].bitmaps[0].own for node in world.nodes)

    before = len(world.events)
    world.network.cut.clear()
    wait(world, 8 * SECOND)
    assert world.whole()
    events = [event for _, _, event in world.events[before:]]
    assert EventType.LEASE_LOST not in {event.type for event in events}
    started = [event.text.partition("started: ")[2] for event in events if event.type is EventType.VIEW_STARTED]
    assert {len(members.split(", ")) for members in started} == {4}
