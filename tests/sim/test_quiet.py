# SPDX-License-Identifier: Apache-2.0
"""The short cuts for heartbeats without news: repeats, dozing, rest, and nodes that spare each other."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from farmd.cluster.protocol import core
from farmd.cluster.protocol.values.requests import Drain
from farmd.model.cluster.nodes import MemberState, NodeId
from farmd.model.cluster.view import Ballot
from farmd.model.runtime.events import EventType
from tests.sim.batches import batches
from tests.sim.calm import darkest_gap_ns, formed, status, told, wait
from tests.sim.patching import patched
from tests.sim.storm import draw_farm, ride
from tests.sim.world import MS, SECOND, Farm, World

LARGE = Farm(8, voters=3)
N3, N4, N5 = NodeId(3), NodeId(4), NodeId(5)
BATCH = 4


def resting(world: World) -> set[NodeId]:
    return {name for name, host in world.hosts.items() if host.node is not None and host.node._state.pace.rest}


def states(world: World, name: int) -> list[MemberState]:
    return [peer.state for peer in status(world, name).peers]


def with_few_voters(seed: int) -> Farm:
    return replace(draw_farm(seed), nodes=random.Random(seed).choice((5, 6, 7)), voters=3)


@pytest.mark.rotates(5)
@pytest.mark.parametrize("batch", batches(25))
def test_storms_on_farms_with_few_voters(batch: int) -> None:
    for seed in range(batch * BATCH, (batch + 1) * BATCH):
        outcome = ride(seed, with_few_voters(seed))
        assert (outcome.violation, outcome.stuck, outcome.calm) == (None, None, 1.0), seed


def test_nodes_that_do_not_vote_talk_to_the_voters_and_still_know_of_each_other() -> None:
    world = formed(LARGE)
    before, events = world.sent, len(world.events)
    for _ in range(30):
        wait(world, 100 * MS)
        assert set(states(world, N4)) == {MemberState.UP}
    # Three voters send to seven nodes; five others to three voters, and to one of the rest by turns.
    assert world.sent - before == pytest.approx(30 * (3 * 7 + 5 * 4), rel=0.03)
    assert resting(world) == world.everyone
    assert len(world.events) == events


def test_news_of_a_spared_node_arrives_also_if_its_first_tellings_are_lost() -> None:
    world = formed(LARGE)
    node = world.hosts[N5].node
    assert node is not None
    node.report_connections(7, 0)
    world.network.cut.add((N5, N4))
    wait(world, 450 * MS)
    assert [status(world, name).peers[N5].established for name in (N3, N4)] == [7, 0]
    world.network.cut.clear()
    wait(world, 600 * MS)
    assert status(world, N4).peers[N5].established == 7


def test_a_broken_way_between_spared_nodes_shows_and_costs_no_bucket() -> None:
    world = formed(LARGE)
    ballot = status(world, 0).view.ballot
    world.network.cut |= {(N4, N5), (N5, N4)}
    wait(world, 6 * SECOND)
    assert (states(world, N4)[N5], states(world, N3)[N5]) == (MemberState.UNHEARD, MemberState.UP)
    assert status(world, 0).view.ballot == ballot
    world.network.cut.clear()
    wait(world, SECOND)
    assert states(world, N4)[N5] is MemberState.UP


@pytest.mark.parametrize("victim", [0, 5], ids=["the proposer", "a spared node"])
def test_a_failover_from_rest_waits_only_for_the_promise(victim: int) -> None:
    world = formed(LARGE)
    world.power_off(NodeId(victim))
    assert darkest_gap_ns(world, 700 * MS, MS) <= LARGE.timing.promise_ns + 10 * MS
    assert world.served() == 1.0
    assert states(world, N4)[victim] is MemberState.FAILED
    assert EventType.LEASE_LOST not in told(world, N4)


def history(seed: int, *, rests: bool = True) -> tuple[list[tuple[int, NodeId, str]], list[Ballot]]:
    """One fault after a long calm: when which node tells what."""
    world = formed(Farm(4, witness=seed % 2 == 1, voters=3), seed)
    assert bool(resting(world)) == rests
    name = NodeId(seed % 4)
    match seed % 5:
        case 0:
            world.power_off(name)
        case 1:
            world.request(name, Drain(name))
        case 2:
            world.stall(name, 700 * MS)
        case 3:
            world.network.cut |= {(other, name) for other in world.everyone}
        case 4:
            world.network.loss = 0.15
    wait(world, 2 * SECOND)
    ballots = [host.node.view.ballot for host in world.hosts.values() if host.node is not None]
    return [(at_ns // MS, node, event.type) for at_ns, node, event in world.events], ballots


@pytest.mark.parametrize("seed", range(5))
def test_a_rest_changes_nothing_of_what_a_node_does(seed: int) -> None:
    with patched([(core, "find_rest", lambda *_: None)]):
        without = history(seed, rests=False)
    assert history(seed) == without
