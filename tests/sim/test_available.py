# SPDX-License-Identifier: Apache-2.0
"""Profile `available`: two nodes without a witness."""

from __future__ import annotations

from dataclasses import replace

import pytest

from farmd.cluster.protocol.values.requests import Drain, SetWeight
from farmd.config.farm.values import Profile
from farmd.model.cluster.buckets import ALL_BUCKETS
from farmd.model.cluster.nodes import MemberState, NodeId
from farmd.model.cluster.view import ConfigId
from farmd.model.runtime.events import EventType
from tests.sim.calm import formed, give_up_the_others, status, told, wait
from tests.sim.world import MS, SECOND, Farm, World

N0, N1 = NodeId(0), NodeId(1)
BOTH_WAYS = {(N0, N1), (N1, N0)}


def two_nodes() -> World:
    world = formed(Farm(2, profile=Profile.AVAILABLE))
    for name in world.hosts:
        world.gateway(name, True)
    return world


def test_in_calm_both_serve_by_consent() -> None:
    world = two_nodes()
    wait(world, 5 * SECOND)
    assert status(world, 0).exclusive
    assert status(world, 0).bitmaps[0].own & status(world, 1).bitmaps[0].own == 0


def test_the_survivor_opens_everything_after_the_promise() -> None:
    world = two_nodes()
    world.power_off(N0)
    wait(world, world.farm.timing.promise_ns + 5 * MS)
    assert status(world, 1).bitmaps[0].own == ALL_BUCKETS
    assert world.served() == 1.0
    assert not status(world, 1).exclusive
    assert {EventType.ALONE_STARTED, EventType.MEMBER_FAILED, EventType.FAILOVER_DONE} <= set(told(world, 1))


def test_without_the_gateway_nobody_goes_alone() -> None:
    world = two_nodes()
    world.gateway(N1, False)
    world.power_off(N0)
    wait(world, 5 * SECOND)
    assert world.served() == 0.0
    world.gateway(N1, True)
    wait(world, SECOND)
    assert world.served() == 1.0
    world.gateway(N1, False)
    assert world.served() == 0.0
    assert status(world, 1).exclusive


def test_a_node_whose_own_link_comes_back_gives_its_peer_time_to_be_heard() -> None:
    world = two_nodes()
    world.network.cut |= BOTH_WAYS
    world.gateway(N0, False)
    wait(world, 3 * SECOND)
    assert status(world, 1).bitmaps[0].own == ALL_BUCKETS
    world.gateway(N0, True)  # the gateway answers first, and only then a heartbeat of the peer comes through
    wait(world, 50 * MS)
    world.network.cut.clear()
    for _ in range(40):
        wait(world, 100 * MS)
        assert status(world, 0).bitmaps[0].own & status(world, 1).bitmaps[0].own == 0
    assert world.whole()


def test_both_serve_everything_when_only_their_link_is_cut_and_heal_when_it_is_back() -> None:
    world = two_nodes()
    world.network.cut |= BOTH_WAYS
    wait(world, 3 * SECOND)
    for name in (0, 1):
        assert status(world, name).bitmaps[0].own == ALL_BUCKETS
        assert not status(world, name).exclusive
    world.network.cut.clear()
    wait(world, 400 * MS)
    assert world.whole(), "two that serve alone share at once, without a hold-down"
    for name in (0, 1):
        assert status(world, name).exclusive
        assert status(world, name).bitmaps[0].own.bit_count() == 2048
        assert status(world, name).bitmaps[0].held == ALL_BUCKETS & ~status(world, name).bitmaps[0].own
    assert status(world, 0).bitmaps[0].own & status(world, 1).bitmaps[0].own == 0
    assert EventType.ALONE_ENDED in told(world, 0)


def test_a_node_that_hears_a_lonely_peer_does_not_open_as_well() -> None:
    world = two_nodes()
    world.network.cut.add((N0, N1))
    wait(world, 5 * SECOND)
    assert status(world, 1).bitmaps[0].own == ALL_BUCKETS
    assert status(world, 0).bitmaps[0].own == 0
    world.network.cut.clear()
    wait(world, 4 * SECOND)
    assert world.whole()


def test_the_peer_comes_back_after_a_power_loss() -> None:
    world = two_nodes()
    world.power_off(N0)
    wait(world, 3 * SECOND)
    start(world, N0)
    wait(world, 4 * SECOND)
    assert world.whole()
    assert status(world, 0).exclusive
    assert status(world, 1).exclusive


@pytest.mark.parametrize("cut_off", [0, 1])
def test_the_survivor_keeps_serving_when_its_peer_comes_back(cut_off: int) -> None:
    """Its clients must not pay for the peer's return: it lets the peer in, and is not thrown out by it."""
    world = two_nodes()
    survivor = NodeId(1 - cut_off)
    world.gateway(NodeId(cut_off), False)
    world.network.cut |= BOTH_WAYS
    wait(world, 3 * SECOND)
    assert status(world, survivor).bitmaps[0].own == ALL_BUCKETS
    world.network.cut.clear()
    world.gateway(NodeId(cut_off), True)
    while not world.whole():
        wait(world, 10 * MS)
        bitmaps = status(world, survivor).bitmaps[0]
        assert bitmaps.claims == ALL_BUCKETS, "the survivor never closes what it had"
    assert EventType.MEMBER_FAILED not in told(world, cut_off)


@pytest.mark.parametrize("cut_off", [N0, N1])
def test_a_node_does_not_go_alone_by_an_answer_from_before_its_cable_was_cut(cut_off: NodeId) -> None:
    world = two_nodes()
    survivor = NodeId(1 - cut_off)
    world.gateway(cut_off, True, lasts=False)
    world.network.cut |= BOTH_WAYS
    for _ in range(5):
        wait(world, 200 * MS)
        world.gateway(survivor, True, lasts=False)
    assert status(world, survivor).bitmaps[0].own == ALL_BUCKETS
    world.gateway(cut_off, False)
    assert EventType.ALONE_STARTED not in told(world, cut_off)

    world.network.cut.clear()
    wait(world, 250 * MS)
    assert {peer.node: peer.state for peer in status(world, cut_off).peers}[cut_off] is MemberState.JOINING


def test_a_node_whose_farmd_is_away_goes_alone_later() -> None:
    world = two_nodes()
    world.gateway(N1, True, lasts=False)
    world.power_off(N0)
    wait(world, 3 * SECOND)
    assert world.served() == 1.0


@pytest.mark.parametrize("drained", [0, 1])
def test_a_drain_outlasts_the_loss_of_the_other_node(drained: int) -> None:
    """Alone it serves, as nobody else can."""
    world = two_nodes()
    node, other = NodeId(drained), NodeId(1 - drained)
    world.request(other, Drain(node))
    wait(world, SECOND)
    assert status(world, other).bitmaps[0].own == ALL_BUCKETS
    world.gateway(other, False)
    world.network.cut |= BOTH_WAYS
    wait(world, 3 * SECOND)
    assert status(world, drained).bitmaps[0].own == ALL_BUCKETS
    world.network.cut.clear()
    world.gateway(other, True)
    wait(world, 10 * SECOND)
    assert status(world, drained).view.drained == {node}
    assert status(world, other).bitmaps[0].own == ALL_BUCKETS
    assert status(world, drained).bitmaps[0].own == 0


def test_the_survivor_gets_the_clients_of_a_module_that_ran_on_the_other_node() -> None:
    """Such a module's group has one weight: its owner's. Who takes it over asks for it."""
    world = two_nodes()
    for node, weight in ((N0, 100), (N1, 0)):
        world.request(N0, SetWeight(node, weight, 0))
    wait(world, SECOND)
    assert status(world, 0).bitmaps[0].own == ALL_BUCKETS
    world.power_off(N0)
    wait(world, SECOND)
    for node, weight in ((N0, 0), (N1, 100)):
        world.request(N1, SetWeight(node, weight, 0))
    wait(world, 200 * MS)
    assert status(world, 1).bitmaps[0].own == ALL_BUCKETS
    assert EventType.REQUEST_DONE in told(world, 1)

    start(world, N0)
    wait(world, 4 * SECOND)
    assert world.whole()
    assert status(world, 1).bitmaps[0].own == ALL_BUCKETS, "who comes back takes nothing"


def test_who_serves_alone_drains_the_other_node_for_its_return() -> None:
    world = two_nodes()
    world.power_off(N0)
    wait(world, SECOND)
    world.request(N1, Drain(N0))
    wait(world, 20 * SECOND)
    start(world, N0)
    for _ in range(40):
        wait(world, 100 * MS)
        assert status(world, 0).bitmaps[0].own == 0
    assert status(world, 0).view.drained == {N0}


def test_a_single_node_starts_alone() -> None:
    world = World(1, Farm(2, profile=Profile.AVAILABLE))
    start(world, N1)
    wait(world, 2 * SECOND)
    assert world.served() == 1.0


def test_who_started_alone_lets_the_other_one_in_for_good() -> None:
    world = World(1, Farm(2, profile=Profile.AVAILABLE))
    start(world, N1)
    wait(world, 2 * SECOND)
    start(world, N0)
    wait(world, 10 * SECOND)

    assert {world.hosts[node].voter_set is not None for node in (N0, N1)} == {True}, "without it no change is possible"


def start(world: World, node: NodeId) -> None:
    world.boot(node)
    world.gateway(node, True)


def take_out(world: World, node: NodeId) -> None:
    """The other one gets a farm.toml without it."""
    other = NodeId(1 - node)
    world.farm = replace(world.farm, profile=Profile.EXCLUSIVE)
    world.file = replace(world.file, id=ConfigId(2), nodes=frozenset({other}), voters=frozenset({other}))
    world.give(other, world.settings(other))


@pytest.mark.parametrize("lost", [N0, N1])
def test_a_new_server_takes_the_place_of_a_lost_one(lost: NodeId) -> None:
    world, survivor = two_nodes(), NodeId(1 - lost)
    world.power_off(lost)
    wait(world, 3 * SECOND)
    world.hosts[lost].voter_set = None
    start(world, lost)
    for _ in range(100):
        wait(world, 50 * MS)
        assert world.served() == 1.0
    assert world.whole()
    world.power_off(survivor)
    wait(world, 3 * SECOND)
    start(world, survivor)
    wait(world, 10 * SECOND)
    assert world.whole()


@pytest.mark.parametrize("lost", [N0, N1])
def test_who_has_taken_the_lost_one_out_outlives_a_reboot(lost: NodeId) -> None:
    world, survivor = two_nodes(), NodeId(1 - lost)
    world.power_off(lost)
    wait(world, 3 * SECOND)
    give_up_the_others(world, survivor)
    wait(world, 200 * MS)
    take_out(world, lost)
    for _ in range(40):
        wait(world, 50 * MS)
        assert world.served() == 1.0, "the clients of the one that is left notice nothing"
    assert status(world, survivor).exclusive
    assert status(world, survivor).view.config_id == ConfigId(2)
    world.power_off(survivor)
    wait(world, SECOND)
    world.boot(survivor)
    wait(world, 3 * SECOND)
    assert world.served() == 1.0


@pytest.mark.parametrize("out", [N0, N1])
@pytest.mark.parametrize("reboots", [False, True])
def test_who_was_taken_out_serves_nobody_when_it_hears_the_others_no_more(out: NodeId, reboots: bool) -> None:
    """The cluster has new keys then, and the gateway still answers."""
    world, other = two_nodes(), NodeId(1 - out)
    take_out(world, out)
    wait(world, 3 * SECOND)
    assert status(world, other).bitmaps[0].own == ALL_BUCKETS
    world.network.cut |= BOTH_WAYS
    if reboots:
        world.power_off(out)
        start(world, out)
    for _ in range(50):
        wait(world, 100 * MS)
        assert status(world, other).bitmaps[0].own == ALL_BUCKETS
        assert status(world, out).bitmaps[0].own == 0
    world.power_off(other)
    wait(world, 3 * SECOND)
    assert status(world, out).bitmaps[0].own == 0


def test_a_majority_is_not_given_up_for_a_new_configuration() -> None:
    """Who serves alone stays with the old file if by the new one it could not."""
    world = two_nodes()
    world.power_off(N0)
    wait(world, 3 * SECOND)
    world.farm = replace(world.farm, profile=Profile.EXCLUSIVE)
    world.file = replace(world.file, id=ConfigId(2))
    world.give_newest((N0, N1))
    wait(world, 3 * SECOND)
    assert world.served() == 1.0
    assert status(world, 1).view.config_id == ConfigId(1)
    start(world, N0)
    wait(world, 8 * SECOND)
    assert world.whole()
