# SPDX-License-Identifier: Apache-2.0
"""Links that lose most packets: extra heartbeats keep the leases, and end with the loss."""

from __future__ import annotations

import pytest

from farmd.model.cluster.nodes import NodeId
from farmd.model.runtime.events import EventType
from tests.sim.calm import darkest_gap_ns, formed, status, told, wait
from tests.sim.world import MS, SECOND, Farm, World


def fill_links(world: World) -> None:
    """Four times what they carry."""
    world.network.loss = 0.75
    world.network.delay_ns = (25 * MS, 27 * MS)


def sent_in_a_second(world: World) -> int:
    before = world.sent
    wait(world, SECOND)
    return world.sent - before


@pytest.mark.parametrize("farm", [Farm(3), Farm(2, witness=True), Farm(5, voters=3)], ids=["3", "2+1", "5"])
def test_no_node_is_lost_and_the_extra_heartbeats_end_with_the_loss(farm: Farm) -> None:
    world = formed(farm)
    usual, ballot = sent_in_a_second(world), status(world, 0).view.ballot

    fill_links(world)
    assert darkest_gap_ns(world, 4 * SECOND, MS) == 0
    assert status(world, 0).view.ballot == ballot
    assert min(status(world, 0).losses) > 0.5

    world.network.loss = 0.0
    wait(world, 2 * SECOND)
    assert sent_in_a_second(world) == pytest.approx(usual, rel=0.1)


def test_without_extra_heartbeats_the_same_loss_ends_leases() -> None:
    world = formed(Farm(3))
    world.never_hurry(world.everyone)
    fill_links(world)
    wait(world, 4 * SECOND)
    assert EventType.LEASE_LOST in told(world, 0)


def test_a_node_that_dies_behind_full_links_is_replaced() -> None:
    world = formed(Farm(3))
    fill_links(world)
    wait(world, SECOND)
    world.power_off(NodeId(2))
    wait(world, 4 * SECOND)
    assert world.served() == 1.0


def test_a_dead_peer_causes_no_extra_heartbeats() -> None:
    world = formed(Farm(3))
    world.power_off(NodeId(2))
    wait(world, SECOND)
    assert sent_in_a_second(world) == pytest.approx(2 * 2 * 10, rel=0.1)


def test_an_overloaded_engine_whose_lease_runs_low_gets_no_more_work() -> None:
    world = formed(Farm(3))
    usual = sent_in_a_second(world)
    world.hosts[NodeId(2)].node.set_overloaded(True)
    world.stall(NodeId(2), 240 * MS)
    assert sent_in_a_second(world) < 1.5 * usual
    assert world.whole()
