# SPDX-License-Identifier: Apache-2.0
"""A node gives one of its buckets to a peer. The world checks all the while that no bucket is open twice."""

from dataclasses import replace

import pytest

from farmd.cluster.protocol import beating
from farmd.cluster.protocol.values.requests import Drain, GiveBucket, SetWeight
from farmd.model.cluster.buckets import BUCKETS
from farmd.model.cluster.nodes import NodeId
from tests.sim.calm import darkest_gap_ns, formed, status, wait
from tests.sim.patching import patched
from tests.sim.world import MS, SECOND, Farm

N0, N1, N2 = map(NodeId, range(3))


def owners(world):
    return status(world, 0).view.owners[0]


@pytest.mark.parametrize(("giver", "taker"), [(N0, N1), (N1, N2), (N2, N0)])
def test_the_bucket_is_exchanged_keeps_its_connections_and_stays_in_later_views(giver, taker):
    world = formed(Farm(3))
    before = owners(world)
    bucket = before.index(giver)
    world.request(giver, GiveBucket(taker, bucket, 0))
    assert darkest_gap_ns(world, SECOND) <= 5 * MS
    after = owners(world)
    assert (after[bucket], sorted(after)) == (taker, sorted(before))
    assert sum(before[number] != after[number] for number in range(BUCKETS)) == 2
    assert status(world, giver).bitmaps[0].held == 1 << bucket

    world.request(giver, SetWeight(giver, 100, 0))
    wait(world, SECOND)
    assert owners(world) == after


def test_a_node_gives_only_its_own_buckets_and_none_to_a_drained_node():
    world = formed(Farm(3))
    world.request(N0, Drain(N2))
    wait(world, SECOND)
    before = owners(world)
    world.request(N1, GiveBucket(N1, before.index(N0), 0))
    world.request(N1, GiveBucket(N2, before.index(N1), 0))
    wait(world, SECOND)
    assert (owners(world), status(world, 1).is_asking) == (before, False)


def test_beside_an_engine_that_cannot_read_it_the_request_is_dropped_and_holds_up_no_other():
    heartbeat = beating._heartbeat

    def as_before(state, now_ns):
        return replace(heartbeat(state, now_ns), reads_gifts=state.me != N0)

    with patched([(beating, "_heartbeat", as_before)]):
        world = formed(Farm(3))
        before = owners(world)
        world.request(N1, GiveBucket(N2, before.index(N1), 0))
        assert not status(world, 1).is_asking
        wait(world, SECOND)
    assert owners(world) == before
