# SPDX-License-Identifier: Apache-2.0
"""A virtual machine is paused together with its clock, and hears nobody when it goes on."""

from __future__ import annotations

import pytest

from farmd.model.cluster.nodes import NodeId
from farmd.model.runtime.events import EventType
from tests.sim.calm import formed, status, told, wait
from tests.sim.world import MS, SECOND, Farm, Violation, World
from tests.support.sim.votes import BOTH_WAYS, N0, N1, pair


def pause(world: World, name: NodeId, for_ns: int, *, is_noticed: bool = True) -> None:
    """Raises Violation if the node then accepts what another one does."""
    host = world.hosts[name]
    assert host.node is not None
    left_ns, host.deadline_ns = host.deadline_ns - world.now_ns, 0
    host.stalled_until_ns = world.now_ns + for_ns + 1
    wait(world, for_ns)
    host.clock.offset_ns -= for_ns
    host.deadline_ns, host.stalled_until_ns, host.backlog, host.wake_ns = world.now_ns + left_ns, 0, [], 0
    now_ns = host.clock.local(world.now_ns)
    world._execute(host, host.node.paused(now_ns, for_ns) if is_noticed else host.node.tick(now_ns))
    world._check(host)


def cut_off_farm() -> World:
    world = formed(Farm(3))
    world.network.cut |= {way for other in (1, 2) for way in ((N0, NodeId(other)), (NodeId(other), N0))}
    return world


def test_a_pause_that_nobody_notices_lets_two_nodes_serve() -> None:
    with pytest.raises(Violation):
        pause(cut_off_farm(), N0, 2 * SECOND, is_noticed=False)


@pytest.mark.parametrize("for_ms", [50, 250, 450, 2000, 60_000])
def test_a_lease_ends_as_if_the_clock_had_run(for_ms: int) -> None:
    world = cut_off_farm()

    pause(world, N0, for_ms * MS)

    wait(world, 3 * SECOND)
    assert world.served() == 1.0
    world.network.cut.clear()
    wait(world, 30 * SECOND)
    assert world.whole()


def test_a_short_pause_costs_no_lease() -> None:
    world = formed(Farm(3))

    pause(world, N0, 100 * MS)

    wait(world, 3 * SECOND)
    assert world.whole()
    assert EventType.LEASE_LOST not in told(world, 0)


def test_the_tiebreaker_ends_as_if_the_clock_had_run() -> None:
    world = pair()
    world.network.cut |= BOTH_WAYS
    wait(world, 3 * SECOND)
    holder, other = (N0, N1) if status(world, 0).bitmaps[0].own else (N1, N0)
    host = world.hosts[holder]
    assert host.node is not None
    granted_ns = host.clock.local(world.now_ns) + 9 * SECOND
    world.store.away.add(holder)

    pause(world, holder, 20 * SECOND)
    world._execute(
        host, host.node.vote(host.clock.local(world.now_ns), granted_ns)
    )  # The store's answer was under way.

    wait(world, 3 * SECOND)
    assert (bool(status(world, holder).bitmaps[0].own), bool(status(world, other).bitmaps[0].own)) == (False, True)
