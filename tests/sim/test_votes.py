# SPDX-License-Identifier: Apache-2.0
"""Two servers and a store as their tiebreaker: never two that serve one client, and one that goes on."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import replace

import pytest

from farmd.cluster.protocol.tiebreaker import GrantVote, Tiebreaker, VoteCommand, VoteRecord
from farmd.cluster.protocol.values.requests import Leave, SetWeight
from farmd.model.cluster.buckets import ALL_BUCKETS
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import ConfigId
from tests.sim.calm import give_up_the_others, status, wait
from tests.sim.host import Service
from tests.sim.world import MS, SECOND, Farm, Violation
from tests.support.sim.votes import (
    BOTH_WAYS,
    N0,
    N1,
    Pair,
    pair,
)


def test_the_survivor_serves_everything_and_stays_exclusive() -> None:
    world = pair()
    world.power_off(N0)
    wait(world, world.farm.timing.promise_ns + 100 * MS)
    assert status(world, 1).bitmaps[0].own == ALL_BUCKETS
    assert status(world, 1).exclusive
    wait(world, 60 * SECOND)
    assert world.served() == 1.0


@pytest.mark.parametrize("seed", range(6))
def test_the_vote_is_for_the_node_whose_cable_is_in(seed: int) -> None:
    world, (lost, well) = pair(seed), ((N0, N1), (N1, N0))[seed % 2]
    world.network.cut |= BOTH_WAYS
    world.service(lost, False)
    wait(world, 3 * SECOND)
    assert status(world, well).bitmaps[0].own == ALL_BUCKETS


def test_a_lone_node_that_clients_cannot_reach_gives_the_vote_to_its_peer() -> None:
    world = pair()
    world.power_off(N1)
    wait(world, 2 * SECOND)
    assert status(world, 0).bitmaps[0].own == ALL_BUCKETS
    world.network.cut |= BOTH_WAYS
    world.service(N0, False)
    world.boot(N1)
    wait(world, 15 * SECOND)
    assert status(world, 1).bitmaps[0].own == ALL_BUCKETS


def test_the_survivor_gets_the_clients_of_a_module_that_ran_on_the_other_node() -> None:
    world = pair()
    for node, weight in ((N0, 100), (N1, 0)):
        world.request(N0, SetWeight(node, weight, 0))
    wait(world, SECOND)
    world.power_off(N0)
    wait(world, SECOND)
    assert world.served() == 0.0
    for node, weight in ((N0, 0), (N1, 100)):
        world.request(N1, SetWeight(node, weight, 0))
    wait(world, 200 * MS)
    assert world.served() == 1.0


def test_of_two_that_lose_each_other_one_serves_everything_and_the_other_nothing() -> None:
    world = pair()
    world.network.cut |= BOTH_WAYS
    for _ in range(300):
        wait(world, 100 * MS)
        if world.now_ns > 5 * SECOND:
            assert world.served() == 1.0
    own = sorted(status(world, name).bitmaps[0].own.bit_count() for name in (0, 1))
    assert own == [0, 4096]
    world.network.cut.clear()
    wait(world, 8 * SECOND)
    assert world.whole()
    assert world.store.record.holder not in (N0, N1), "who does not need it gives it back"


@pytest.mark.parametrize("unavailable", [N0, N1])
def test_who_cannot_serve_everything_lets_the_other_one_go_on(unavailable: NodeId) -> None:
    for seed in range(5):
        world = pair(seed)
        world.mark_unavailable(unavailable, 0, count=1)
        wait(world, SECOND)
        world.network.cut |= BOTH_WAYS
        wait(world, 3 * SECOND)
        assert world.store.record.holder == 1 - unavailable


@pytest.mark.parametrize("offset_ms", [0, 50, 200, 500, 1000])
def test_who_lacks_the_data_lets_the_other_one_go_on(offset_ms: int) -> None:
    world = pair()
    world.network.cut.add((N0, N1))
    wait(world, offset_ms * MS)
    world.network.cut |= BOTH_WAYS
    wait(world, 3 * SECOND)
    holder = world.store.record.holder
    world.give_way(holder)
    wait(world, SECOND)
    assert world.store.record.holder == 1 - holder
    assert status(world, 1 - holder).bitmaps[0].own == ALL_BUCKETS
    wait(world, 15 * SECOND)
    assert world.store.record.holder == 1 - holder


def test_who_lacks_the_data_serves_the_rest_if_the_other_one_is_off() -> None:
    world = pair()
    world.power_off(N0)
    wait(world, 3 * SECOND)
    world.give_way(N1)
    wait(world, SECOND)
    assert world.served() == 0.0
    wait(world, 3 * SECOND)
    for _ in range(10):
        world.give_way(N1)
        wait(world, SECOND)
        assert world.served() == 1.0


def test_without_peer_and_store_nobody_serves() -> None:
    world = pair()
    world.store.away = {N0, N1}
    world.power_off(N0)
    wait(world, 30 * SECOND)
    assert world.served() == 0.0
    world.store.away = set()
    wait(world, 5 * SECOND)
    assert world.served() == 1.0


def test_who_serves_alone_and_loses_the_store_closes_and_the_other_takes_over() -> None:
    world = pair()
    world.network.cut |= BOTH_WAYS
    wait(world, 5 * SECOND)
    holder = world.store.record.holder
    world.store.away = {holder}
    wait(world, 30 * SECOND)
    assert world.store.record.holder == 1 - holder
    assert world.served() == 1.0


def test_a_restart_of_farmd_ends_nothing() -> None:
    world = pair()
    world.power_off(N0)
    wait(world, 3 * SECOND)
    world.restart_daemon(N1)
    for _ in range(100):
        wait(world, 100 * MS)
        assert world.served() == 1.0


@pytest.mark.parametrize("seed", range(5))
def test_who_serves_alone_and_leaves_closes_before_the_other_one_may_begin(seed: int) -> None:
    world = pair(seed)
    world.network.cut |= BOTH_WAYS
    wait(world, 5 * SECOND + 37 * seed * MS)
    holder = world.store.record.holder
    assert holder in (N0, N1)
    world.request(NodeId(holder), Leave())
    wait(world, 3 * SECOND)
    assert world.served() == 1.0


def test_a_successor_of_one_that_serves_alone_keeps_the_vote() -> None:
    world = pair()
    world.power_off(N0)
    wait(world, 3 * SECOND)
    assert world.hand_over(N1, 20 * MS)
    wait(world, 15 * SECOND)
    assert world.served() == 1.0


def test_who_serves_alone_goes_by_a_new_configuration_at_once() -> None:
    world = pair()
    world.power_off(N0)
    wait(world, 3 * SECOND)
    world.file = replace(
        world.file, id=ConfigId(2), services=tuple(Service(0, one.way + 10) for one in world.file.services)
    )
    world.give(N1, world.settings(N1))
    wait(world, SECOND)
    assert status(world, 1).view.config_id == ConfigId(2)
    assert world.served() == 1.0

    world.give(N0, world.settings(N0))
    world.boot(N0)
    wait(world, 8 * SECOND)
    assert world.whole()


def with_another_store_on_one() -> Pair:
    """The first server's farm.toml names another store, and the second server has never seen that file."""
    world = pair()
    world.file = replace(world.file, id=ConfigId(2))
    world.give(N0, replace(world.settings(N0), store="file:/another"))
    wait(world, SECOND)
    return world


def test_another_store_waits_for_the_peer() -> None:
    """Otherwise each server would get the vote of its own store."""
    world = with_another_store_on_one()
    before = status(world, 0).view.config_id
    world.power_off(N1)
    wait(world, 15 * SECOND)
    assert (status(world, 0).view.config_id, world.served()) == (before, 1.0)

    world.give(N1, replace(world.settings(N1), store="file:/another"))
    world.boot(N1)
    wait(world, 8 * SECOND)
    assert world.whole()
    assert status(world, 0).view.config_id == ConfigId(2)


def test_who_has_lost_peer_and_store_gets_another_store_when_a_person_gives_the_peer_up() -> None:
    world = with_another_store_on_one()
    world.store.away = {N0, N1}
    world.power_off(N1)
    wait(world, 3 * SECOND)
    assert world.served() == 0.0
    give_up_the_others(world, 0)
    wait(world, 3 * SECOND)
    assert (status(world, 0).view.config_id, world.served()) == (ConfigId(2), 1.0)


@pytest.mark.parametrize("out", [N0, N1])
def test_who_was_taken_out_does_not_go_on_by_the_old_vote(out: NodeId) -> None:
    """The store is free, as the cluster needs it no more."""
    world = pair()
    other = frozenset({NodeId(1 - out)})
    world.file = replace(world.file, id=ConfigId(2), nodes=other, voters=other)
    world.give_newest(other)
    wait(world, 3 * SECOND)
    world.network.cut |= BOTH_WAYS
    wait(world, 5 * SECOND)
    assert world.served() == 1.0
    world.power_off(out)
    world.boot(out)
    wait(world, 15 * SECOND)
    assert world.served() == 1.0
    assert status(world, out).bitmaps[0].own == 0


def join(step: int) -> None:
    """A second server comes to the first, and the cable between them breaks meanwhile. Raises Violation."""
    world = Pair(step, Farm(1, spare=1))
    world.boot(N0)
    wait(world, 3 * SECOND)
    both = frozenset({N0, N1})
    world.file = replace(world.file, id=ConfigId(2), nodes=both, voters=both)
    world.give_newest(both)
    world.boot(N1)
    wait(world, step * 100 * MS)
    world.network.cut |= BOTH_WAYS
    wait(world, 3 * SECOND)


def test_two_never_serve_one_client_while_the_second_server_joins() -> None:
    for step in range(0, 16, 2):
        join(step)


def storm(seed: int, kind: type[Pair] = Pair) -> float:
    """Everything that can go wrong, for a minute. The share that was served. Raises Violation."""
    world = pair(seed, kind)
    rng = random.Random(seed)
    served = 0.0
    steps = 240
    for _ in range(steps):
        match rng.randrange(10):
            case 0:
                world.network.cut = set(rng.sample(sorted(BOTH_WAYS), rng.randrange(3)))
            case 1:
                world.network.loss = rng.choice((0.0, 0.3))
            case 2:
                world.store.away = set(rng.sample((N0, N1), rng.choice((0, 0, 1, 2))))
            case 3:
                world.store.late = rng.choice((0.0, 0.0, 0.3))
            case 4:
                world.store.loss = rng.choice((0.0, 0.0, 0.3))
            case 5:
                world.stall(rng.choice((N0, N1)), rng.randrange(3 * SECOND))
            case 6:
                world.restart_daemon(rng.choice((N0, N1)))
            case 7:
                rng.choice((world.power_off, world.crash))(rng.choice((N0, N1)))
            case 8:
                world.boot(rng.choice((N0, N1)))
            case 9:
                world.give_way(rng.choice((N0, N1)))
        wait(world, rng.randrange(500 * MS))
        served += world.served()
    return served / steps


def heals(seed: int) -> bool:
    world = pair(seed)
    world.network.cut |= BOTH_WAYS
    world.store.late = 0.5
    wait(world, 20 * SECOND)
    world.network.cut.clear()
    world.store.late = 0.0
    wait(world, 10 * SECOND)
    return world.whole()


@pytest.mark.long
def test_never_two_for_one_client_whatever_happens() -> None:
    served = [storm(seed) for seed in range(20)]

    assert sum(served) / len(served) > 0.15
    assert all(heals(seed) for seed in range(20))


class Hasty(Tiebreaker):
    """Writes over the other's record without waiting for the end of its grant."""

    def _learn(self, now_ns: int, record: VoteRecord) -> None:
        super()._learn(now_ns, record)
        self._seen_ns = -(1 << 62)


class Late(Tiebreaker):
    """Counts its grant from the answer, not from the question."""

    def wrote(self, now_ns: int, done: bool) -> list[VoteCommand]:
        self._asked_ns = now_ns
        return super().wrote(now_ns, done)


class Greedy(Tiebreaker):
    """Frees the record before its engine has given up the grant."""

    def step(self, now_ns: int) -> list[VoteCommand]:
        return [one for one in super().step(now_ns) if one != GrantVote(0)]


def cut_off_later(step: int, kind: type[Pair] = Pair) -> None:
    """The holder gets its answers late, and then none any more; the other one waits. Raises Violation."""
    world = pair(1, kind)
    world.network.cut |= BOTH_WAYS
    wait(world, 5 * SECOND)
    world.store.slow_ns = 1400 * MS
    wait(world, 6 * SECOND + step * 200 * MS)
    world.store.away = {world.store.record.holder}
    world.store.slow_ns = 0
    wait(world, 15 * SECOND)


def test_a_late_answer_grants_no_more_than_an_early_one() -> None:
    for step in range(20):
        cut_off_later(step)


@pytest.mark.parametrize(("mutant", "history"), [(Hasty, storm), (Late, cut_off_later), (Greedy, storm)])
def test_without_one_of_the_rules_two_serve_one_client(
    mutant: type[Tiebreaker], history: Callable[[int, type[Pair]], object]
) -> None:
    class Wrong(Pair):
        keeper = mutant

    def fails(seeds: Sequence[int]) -> bool:
        for seed in seeds:
            try:
                history(seed, Wrong)
            except Violation:
                return True
        return False

    assert fails(range(100))
