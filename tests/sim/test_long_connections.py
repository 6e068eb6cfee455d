# SPDX-License-Identifier: Apache-2.0
"""A connection lives as long as its node serves. Only a drain has a deadline."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from farmd.cluster.protocol import settling
from farmd.cluster.protocol.values.requests import Depart, Drain, Ready, SetWeight
from farmd.model.cluster.bitmaps import Bitmaps
from farmd.model.cluster.buckets import ALL_BUCKETS, BUCKETS
from farmd.model.cluster.nodes import NodeId
from tests.sim.calm import formed, status, wait
from tests.sim.world import MS, SECOND, Farm, World

N0, N1, N2 = map(NodeId, range(3))


@pytest.fixture
def make_world(monkeypatch):
    """Farms whose drains last three seconds, and whose holders repeat their claims each second."""
    settings = World.settings
    monkeypatch.setattr(settling, "CLAIMS_EVERY_NS", SECOND)

    def make(nodes=3, **more):
        monkeypatch.setattr(
            World, "settings", lambda *given: replace(settings(*given), drain_deadline_ns=3 * SECOND, **more)
        )
        return formed(Farm(nodes))

    return make


def bitmaps(world: World, node: NodeId) -> Bitmaps:
    return status(world, node).bitmaps[0]


def count(world: World, node: NodeId, used: int) -> None:
    """The node's farmd finds connections only in the buckets `used`."""
    host = world.hosts[node]
    world._execute(host, host.node.forget_held(host.clock.local(world.now_ns), 0, ALL_BUCKETS & ~used))


@pytest.mark.parametrize("directed", [False, True])
def test_connections_outlive_200_moves_and_many_deadlines(make_world, directed: bool) -> None:
    world = make_world(4, directed=directed)
    rng = random.Random(1)
    homes: list[tuple[NodeId, int]] = []
    for move in range(200):
        view = status(world, N0).view
        homes += [(view.owner(0, bucket), bucket) for bucket in rng.sample(range(BUCKETS), 5)]
        for node in world.hosts:
            count(world, node, sum({1 << bucket for home, bucket in homes if home == node}))
        world.request(N0, SetWeight(NodeId(rng.randrange(4)), rng.choice((2, 12, 50, 100)), None))
        wait(world, 4 * SECOND if move % 50 == 49 else 50 * MS)

        now = {node: bitmaps(world, node) for node in world.hosts}
        state = world.hosts[N0].node._state
        assert state.view.epoch > view.epoch
        for home, bucket in homes:
            assert now[home].claims >> bucket & 1, "its node drops it"
            if (owner := state.view.owner(0, bucket)) != home:
                assert now[owner].fresh >> bucket & 1, "the owner resets it"
                assert not directed or home in [layer[bucket] for layer in state.start.holders[0]]


def test_the_return_of_a_drained_node_cuts_nothing(make_world) -> None:
    world = make_world()
    for request in (Drain(N1), SetWeight(N1, 50, None), Ready(N1)):
        world.request(N0, request)
        wait(world, SECOND)
    before = [bitmaps(world, node) for node in world.hosts]
    assert all(one.held for one in before)
    wait(world, 5 * SECOND)
    assert [bitmaps(world, node) for node in world.hosts] == before


@pytest.mark.parametrize("drain", [Drain(N1), Depart(N1)])
def test_the_deadline_counts_from_the_drain_whatever_comes_before_and_after(make_world, drain) -> None:
    world = make_world()
    had = bitmaps(world, N1).own
    world.request(N0, SetWeight(N1, 0, None))
    wait(world, 2 * SECOND)
    world.request(N1, drain)
    wait(world, 800 * MS)
    assert world.hand_over(N1, MS)
    for weight in (90, 80, 70, 60):
        world.request(N0, SetWeight(N2, weight, None))
        wait(world, 500 * MS)
    assert bitmaps(world, N1).held == had
    wait(world, 500 * MS)
    assert not bitmaps(world, N1).held
    wait(world, SECOND)
    assert bitmaps(world, N0).fresh == bitmaps(world, N2).held > 0


def test_a_drained_node_that_had_to_serve_gets_the_whole_deadline_again(make_world) -> None:
    world = make_world()
    world.request(N0, Drain(N1))
    for node in (N0, N2):
        world.mark_unavailable(node, 0, True)
    wait(world, 5 * SECOND)
    assert bitmaps(world, N1).own == ALL_BUCKETS
    world.mark_unavailable(N0, 0, False)
    for _ in range(60):
        if bitmaps(world, N1).own:
            wait(world, SECOND)
    wait(world, SECOND)
    assert bitmaps(world, N1).held == ALL_BUCKETS
    wait(world, 3 * SECOND)
    assert not bitmaps(world, N1).held


def test_one_long_connection_keeps_one_bucket_fresh_and_no_engine_from_resting(make_world) -> None:
    world = make_world()
    world.request(N0, SetWeight(N1, 10, None))
    wait(world, 500 * MS)
    kept = 1 << bitmaps(world, N0).fresh.bit_length() - 1
    count(world, N1, kept)
    wait(world, 4 * SECOND)
    assert [bitmaps(world, node).fresh for node in world.hosts] == [kept, 0, 0]
    assert all(host.node._state.pace.rest for host in world.hosts.values())

    world.power_off(N2)
    wait(world, SECOND)
    assert bitmaps(world, N0).fresh | bitmaps(world, N1).fresh == kept, "in all others the stack resets at once"
    assert bitmaps(world, N0).bereft == kept
    wait(world, 3 * SECOND)
    count(world, N1, 0)
    wait(world, 300 * MS)
    assert not bitmaps(world, N0).fresh
