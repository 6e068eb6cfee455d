# SPDX-License-Identifier: Apache-2.0
"""A farm.toml that changes in fair weather: all nodes switch in one step, and no connection is lost."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import pytest

from farmd.cluster.protocol.core import Node
from farmd.cluster.protocol.values.requests import Drain, Leave
from farmd.config.farm.values import TIMINGS
from farmd.model.cluster.buckets import BUCKETS
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import ConfigId, VoterSet, voter_set_of_one
from farmd.model.runtime.events import EventType
from tests.sim import reform
from tests.sim.batches import batches
from tests.sim.calm import darkest_gap_ns, formed, status, told, wait
from tests.sim.forgotten import forgotten_clients, forgotten_roll, forgotten_voters, parted_voters
from tests.sim.host import Host, Service
from tests.sim.reform_mutants import Mutant, mutated
from tests.sim.world import MS, SECOND, Farm, World
from tests.support.sim.reform import (
    Watch,
)

Names = frozenset[NodeId]
OTHERWISE = (Service(0, 77), Service(0, 78), Service(0, 79))


def roll_out(world: World, watch: Watch | None = None, pace_ns: int = 200 * MS, **changes: object) -> None:
    """A new farm.toml reaches server after server."""
    world.file = replace(world.file, id=ConfigId(world.file.id + 1), **changes)  # type: ignore[arg-type]
    for name in sorted(world.file.everyone):
        world.give(name, world.settings(name))
        world.boot(name)
        watch.run(pace_ns) if watch else wait(world, pace_ns)


def hang_disk(world: World, name: int, for_ns: int) -> None:
    """No write of this server ends within `for_ns`."""
    written, until_ns = world.written, world.now_ns + for_ns

    def late(host: Host, *write: object) -> None:
        written(host, *write) if host.id != name else world.at(max(until_ns, world.now_ns), written, host, *write)

    world.written = late


def names(*numbers: int) -> Names:
    return frozenset(map(NodeId, numbers))


def test_a_rule_that_places_clients_otherwise_comes_into_force_everywhere_at_once() -> None:
    world = formed(Farm(3))
    watch = Watch.begin(world)
    watch.run(100 * MS)
    roll_out(world, watch, services=OTHERWISE)
    assert status(world, 0).view.config_id == 2
    watch.run(3 * SECOND)
    assert world.whole()
    assert (watch.cut, watch.reset) == (set(), set())
    assert watch.darkest_ns <= 5 * MS
    assert EventType.LEASE_LOST not in told(world, 0)


def test_a_drained_server_that_is_removed_and_added_again_serves() -> None:
    """Or the next server with its number would never get a client."""
    world = formed(Farm(4))
    nodes = world.file.nodes
    world.request(NodeId(0), Drain(NodeId(3)))
    wait(world, SECOND)
    roll_out(world, nodes=nodes - {3}, voters=nodes - {3})
    world.power_off(NodeId(3))
    wait(world)
    assert status(world, 0).view.drained == frozenset()
    roll_out(world, nodes=nodes, voters=nodes)
    wait(world)
    assert world.hosts[NodeId(3)].bitmaps[0].own.bit_count() == BUCKETS // 4


@pytest.mark.parametrize("informed", [(0, 1), (0, 1, 2)], ids=["its engine lacks the file", "all have it"])
def test_a_node_that_the_configuration_takes_out_has_not_failed(informed: tuple[int, ...]) -> None:
    world = formed(Farm(3))
    world.file = replace(world.file, id=ConfigId(world.file.id + 1), nodes=names(0, 1), witnesses=names(2))
    world.give_newest(names(*informed))
    wait(world)
    for number in range(3):
        assert status(world, number).view.members == names(0, 1)
        assert EventType.MEMBER_LEFT in told(world, number)
        assert not {EventType.MEMBER_FAILED, EventType.FAILOVER_DONE, EventType.LEASE_LOST} & set(told(world, number))


def test_a_service_that_comes_or_goes_moves_no_client_of_another() -> None:
    world = formed(Farm(3))
    first, *others = world.file.services
    for services in ((first, Service(0, 0), *others[1:]), (first, *others)):
        before = tuple(host.bitmaps[0].own for host in world.hosts.values())
        world.file = replace(world.file, id=ConfigId(world.file.id + 1), services=services)
        world.give_newest(world.hosts)
        until_ns = world.now_ns + 2 * SECOND
        while world.now_ns < until_ns:
            world.run(world.now_ns + MS // 10)
            assert tuple(host.bitmaps[0].own for host in world.hosts.values()) == before
        assert world.whole()


def test_a_farm_that_has_just_begun_outlives_any_of_its_servers() -> None:
    for lost in range(3):
        world = World(lost, Farm(3))
        world.boot_all()
        while world.served() < 1.0:
            world.run(world.now_ns + MS)
        world.power_off(NodeId(lost))
        wait(world, 3 * SECOND)
        assert world.served() == 1.0


def test_one_forgotten_server_keeps_the_old_file_in_force() -> None:
    world = formed(Farm(3))
    world.file = replace(world.file, id=ConfigId(2), services=OTHERWISE)
    world.give_newest((0, 1))
    wait(world, 5 * SECOND)
    assert world.served() == 1.0
    assert status(world, 0).view.config_id == 1


def test_a_server_that_comes_back_with_the_old_file_owns_nothing_until_it_has_the_new_one() -> None:
    world = formed(Farm(3))
    world.power_off(NodeId(2))
    wait(world, 2 * SECOND)
    world.file = replace(world.file, id=ConfigId(2), services=OTHERWISE)
    world.give_newest((0, 1))
    wait(world, SECOND)
    assert status(world, 0).view.config_id == 2, "who is down does not hold the others up"
    world.boot(NodeId(2))
    wait(world, 5 * SECOND)
    assert status(world, 2).bitmaps[0].own == 0
    assert world.served() == 1.0
    world.give(NodeId(2), world.settings(NodeId(2)))
    wait(world, 3 * SECOND)
    assert world.whole()


@pytest.mark.parametrize("added", [1, 2, pytest.param(4, marks=pytest.mark.long)])
def test_servers_are_added_in_one_go(added: int) -> None:
    world = formed(Farm(3, spare=4))
    watch = Watch.begin(world)
    everyone = names(*range(3 + added))
    roll_out(world, watch, nodes=everyone, voters=everyone)
    watch.run(4 * SECOND)
    assert world.whole()
    assert status(world, 0).view.voter_set.lists == (everyone,)
    assert (watch.cut, watch.reset) == (set(), set())
    assert watch.darkest_ns <= 200 * MS, "a slow disk holds a view up that brings new voters, but nobody is cut off"


@pytest.mark.parametrize("seed", [0, 4])
def test_voters_change_while_every_daemon_starts_again(seed: int) -> None:
    """Nobody writes to the disks for some seconds, and no lease is lost for that."""
    world = formed(Farm(4), seed)
    world.disk_ns = (7 * SECOND, 9 * SECOND)
    for here in (names(0, 1, 2), names(0, 1, 2, 3)):
        roll_out(world, nodes=here, voters=here)
        wait(world, 25 * SECOND)
    assert all(EventType.LEASE_LOST not in told(world, name) for name in (0, 1, 2))


def test_while_disks_are_slow_one_voter_alone_asks_for_the_new_list() -> None:
    """Else each outbids the others with a list of its own, and no disk ever has the one that is asked for."""
    world = formed(Farm(4))
    world.disk_ns = (20 * SECOND, 21 * SECOND)
    roll_out(world, voters=names(0, 1, 2))
    wait(world, 6 * SECOND)
    assert max(host.node._state.top_counter for host in world.hosts.values() if host.node is not None) < 10


@pytest.mark.parametrize(("seed", "slowest_ns"), [(0, 60 * MS), (2, 4 * SECOND)])
def test_a_voter_whose_disk_has_dropped_the_proposer_does_not_outbid_it(seed: int, slowest_ns: int) -> None:
    """Else the two replace each other's views, until the leases end."""
    world = formed(Farm(5), seed)
    world.disk_ns, before = (max(MS, slowest_ns // 4), slowest_ns), status(world, 0).view.epoch
    roll_out(world, voters=names(2, 3, 4))
    wait(world, 3 * SECOND + 4 * slowest_ns)
    assert status(world, 0).view.voter_set.lists == (names(2, 3, 4),)
    assert status(world, 0).view.epoch - before <= 4
    assert all(EventType.LEASE_LOST not in told(world, name) for name in range(5))


def test_one_slow_disk_is_asked_for_the_same_list_until_it_has_that() -> None:
    """The quick disks have it already. A new question for each of them would make the ballots run."""
    world = formed(Farm(3))
    hang_disk(world, 1, 6 * SECOND)
    roll_out(world, nodes=names(0, 1), voters=names(0, 1))
    wait(world, 12 * SECOND)
    assert status(world, 0).view.voter_set.lists == (names(0, 1),)
    assert status(world, 0).view.epoch < 10


@pytest.mark.parametrize("seed", [0, 2])
def test_a_disk_that_had_the_new_list_first_is_waited_for_when_it_is_slow_later(seed: int) -> None:
    """It refused the proposer's older list then, and had no occasion to say that it agrees to the next one."""
    world = formed(Farm(3), seed)
    world.disk_ns = (MS, 60 * MS)
    world.file = replace(world.file, id=ConfigId(2), voters=names(0))
    world.give_newest(sorted(world.file.everyone))
    while len(status(world, 0).view.voter_set.lists) < 2:
        world.run(world.now_ns + MS)
    world.disk_ns = (4 * SECOND, 9 * SECOND)
    wait(world, 12 * SECOND)
    assert all(EventType.LEASE_LOST not in told(world, name) for name in range(3))


@pytest.mark.parametrize("seed", range(4))
def test_a_busy_machine_is_no_reason_to_leave_a_slow_disk_behind(seed: int) -> None:
    """Some disks have the new voters, others do not, and now and then somebody is quiet for a moment."""
    world = formed(Farm(4), seed)
    world.disk_ns = (SECOND, 9 * SECOND)
    roll_out(world, voters=names(0, 1, 2))
    for number in range(40):
        world.stall(NodeId(number % 4), 240 * MS)
        wait(world, 500 * MS)
    assert all(EventType.MEMBER_FAILED not in told(world, name) for name in range(4))
    assert all(EventType.LEASE_LOST not in told(world, name) for name in range(4))


@pytest.mark.parametrize(("lost", "lists"), [(0, 1), (4, 1), (0, 2), (1, 2)])
def test_who_dies_while_voters_are_written_to_slow_disks_keeps_nobody_waiting(lost: int, lists: int) -> None:
    """Some disks have the new list already, or have lost the old one; others will follow in half a minute."""
    world = formed(Farm(5), seed=lost)
    world.file = replace(world.file, id=ConfigId(2), voters=names(0, 1, 2))
    world.give_newest(sorted(world.file.everyone))
    while len(status(world, 0).view.voter_set.lists) < lists:
        world.run(world.now_ns + MS)
    world.disk_ns = (SECOND, 40 * SECOND)
    wait(world, 3 * SECOND)
    world.power_off(NodeId(lost))
    wait(world, SECOND)
    for _ in range(50):
        wait(world, 100 * MS)
        assert world.served() == 1.0


def test_a_farm_moves_to_other_servers_and_the_old_ones_do_not_come_back() -> None:
    world = formed(Farm(3, spare=3))
    for here in ((1, 2, 3), (2, 3, 4), (3, 4, 5)):
        roll_out(world, nodes=names(*here), voters=names(*here))
        wait(world, 4 * SECOND)
        assert world.whole()
    for name in world.hosts:
        world.power_off(name)
    for name in names(0, 1, 2):  # Two of these three were once a majority.
        world.boot(NodeId(name))
    wait(world, 5 * SECOND)
    assert world.served() == 0.0
    for name in names(3, 4):
        world.boot(name)
    wait(world, 5 * SECOND)
    assert world.served() == 1.0


def test_new_servers_that_start_first_do_not_found_a_farm_of_their_own() -> None:
    world = formed(Farm(3, spare=4))
    everyone = names(*range(7))
    world.file = replace(world.file, id=ConfigId(2), nodes=everyone, voters=everyone)
    for name in (3, 4, 5, 6):  # a majority of the new list
        world.give(NodeId(name), world.settings(NodeId(name)))
        world.boot(NodeId(name))
    wait(world, 5 * SECOND)
    assert all(status(world, name).bitmaps[0].own == 0 for name in (3, 4, 5, 6))
    world.give_newest((0, 1, 2))
    wait(world, 5 * SECOND)
    assert world.whole()


@pytest.mark.rotates(3)
@pytest.mark.parametrize("batch", batches(10))
def test_no_bucket_is_served_twice_whatever_files_come(batch: int) -> None:
    outcomes = [reform.ride(seed) for seed in range(batch * 10, (batch + 1) * 10)]
    assert [outcome.seed for outcome in outcomes if outcome.violation] == []
    assert [outcome.seed for outcome in outcomes if outcome.stuck] == []


def test_voters_change_though_a_disk_has_both_lists_under_a_newer_ballot() -> None:
    """That disk takes the present set, so it is no refuser. But it would never write the voter set with one list."""
    outcome = reform.ride(557)
    assert (outcome.violation, outcome.stuck) == (None, None)


CATCHING_SEEDS = {Mutant.NO_RELEASE: 16}


@pytest.mark.parametrize("mutant", CATCHING_SEEDS)
def test_a_missing_safeguard_is_noticed(mutant: Mutant) -> None:
    with mutated(mutant):
        assert reform.ride(CATCHING_SEEDS[mutant]).violation
    assert reform.ride(CATCHING_SEEDS[mutant]).violation is None


def test_a_list_that_replaced_the_old_one_at_once_would_be_noticed() -> None:
    with mutated(Mutant.ONE_LIST):
        assert parted_voters(1)
    assert parted_voters(1) is None


def test_a_restart_that_went_by_the_file_would_be_noticed() -> None:
    with mutated(Mutant.NO_DISK):
        assert forgotten_roll(1)
    assert forgotten_roll(1) is None


def test_a_voter_that_took_an_older_list_again_would_be_noticed() -> None:
    with mutated(Mutant.OLD_LIST):
        assert forgotten_voters(1)
    assert forgotten_voters(1) is None


@pytest.mark.parametrize("seed", range(4))
def test_clients_of_a_dead_node_that_nobody_reset_would_be_noticed(seed: int) -> None:
    """They would wait until a live node has no older connection, which may take an hour."""
    with mutated(Mutant.NO_RESET):
        assert forgotten_clients(seed)
    assert forgotten_clients(seed) is None


def test_the_last_of_three_goes_on_by_order_and_the_others_come_back() -> None:
    """Two nodes that accept the same client would end the simulation."""
    world, last, lost = formed(Farm(3)), NodeId(0), (NodeId(1), NodeId(2))
    for node in lost:
        world.power_off(node)
    wait(world)
    known = world.hosts[last].voter_set
    assert known is not None
    assert world.served() == 0

    world.crash(last)
    world.hosts[last].voter_set = voter_set_of_one(last, known.since)
    world.boot(last)
    wait(world)
    assert world.served() == 1

    for node in lost:
        world.boot(node)
    wait(world)
    assert world.whole()
    world.power_off(last)
    wait(world)
    assert world.served() == 1, "three decide again"


@pytest.mark.parametrize("seed", range(6))
def test_a_roll_that_reaches_a_slow_disk_too_late_costs_no_lease(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Node 2 is removed and added again. One disk gets the set without it only when nobody wants that any more."""
    rng, world = random.Random(seed), formed(Farm(3, timing=TIMINGS["default"]), seed)
    gone, stay, with_all = NodeId(2), frozenset(map(NodeId, (0, 1))), world.file
    slow, written = rng.choice(sorted(stay)), world.written
    world.request(gone, Leave(), is_lasting=True)
    wait(world, SECOND)
    seen, until_ns = len(world.events), world.now_ns + 4 * SECOND

    def late(host: Any, *rest: Any) -> None:
        world.at(max(until_ns if host.id == slow else 0, world.now_ns), written, host, *rest)

    monkeypatch.setattr(world, "written", late)
    for file in (replace(with_all, id=ConfigId(2), nodes=stay, voters=stay), replace(with_all, id=ConfigId(3))):
        world.file = file
        world.give_newest(stay)
        wait(world, rng.randrange(300, 2000) * MS)
    world.give(gone, world.settings(gone))
    world.boot(gone)
    wait(world, 10 * SECOND)
    assert [event.text for _, node, event in world.events[seen:] if node in stay and event.type == "lease.lost"] == []
    for node in world.hosts:  # A disk with a voter set that is not in force would lock its node out.
        world.power_off(node)
        world.boot(node)
        wait(world, 8 * SECOND)
        assert world.whole()


def write_the_next_roll(world: World, *nodes: int) -> None:
    """A proposer had these disks write a voter set with one more list, and then made no view with it."""
    view = status(world, 0).view
    voter_set = view.voter_set.adding(view.ballot._replace(counter=view.ballot.counter + 1), world.nodes - {NodeId(2)})
    for host in (world.hosts[NodeId(node)] for node in nodes):
        host.voter_set = voter_set
        if host.node is not None:
            world.written(host, host.node, voter_set)


def test_a_server_whose_disk_has_the_next_roll_gets_no_clients_before_it_can_serve_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its restart took the view with the present set from it. Slow disks delay the next voter set."""
    world = formed(Farm(5))
    written, until_ns = world.written, world.now_ns + 8 * SECOND
    world.power_off(NodeId(4))
    write_the_next_roll(world, 0, 4)
    monkeypatch.setattr(world, "written", lambda *write: world.at(max(until_ns, world.now_ns), written, *write))
    world.boot(NodeId(4))
    wait(world, 2 * SECOND)
    assert darkest_gap_ns(world, 5 * SECOND, 10 * MS) == 0
    wait(world, 5 * SECOND)
    assert world.whole()


def test_a_farm_comes_back_whose_majority_restarted_with_the_next_roll() -> None:
    """The last node has a view that never started. That view's voter set has no majority any more."""
    world = formed(Farm(3))
    last = world.hosts[NodeId(0)]
    assert last.node is not None
    world.request(last.id, Drain(NodeId(1)))
    while last.node._state.started:
        wait(world, MS // 100)
    for node in names(1, 2):
        world.power_off(node)
    write_the_next_roll(world, 0, 1, 2)
    for node in names(1, 2):
        world.boot(node)
    wait(world, 5 * SECOND)
    assert world.served() == 1


def test_every_node_knows_who_holds_a_change_of_the_voters_up() -> None:
    world = formed(Farm(3))
    hang_disk(world, 2, 7 * SECOND)
    roll_out(world, voters=names(0))
    wait(world, 6 * SECOND)
    for name, host in world.hosts.items():
        voters = status(world, name).voters
        assert (voters.voter_set.lists, voters.late) == ((names(0, 1, 2),), names(2))
        assert voters.differs_since_ns is not None
        assert 5 * SECOND < host.clock.local(world.now_ns) - voters.differs_since_ns < 7 * SECOND
    wait(world, 3 * SECOND)
    for name in world.hosts:
        voters = status(world, name).voters
        assert (voters.voter_set.lists, voters.late, voters.differs_since_ns) == ((names(0),), names(), None)


def test_a_node_that_was_asked_just_now_is_not_late_however_long_the_change_has_taken(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """One node takes 4 s for each of the two sets. The change ends, though the other disks are much quicker."""
    world = formed(Farm(3))
    written = world.written

    def slow(host: Host, node: Node, voter_set: VoterSet) -> None:
        world.at(world.now_ns + 4 * SECOND * (host.id == 2), written, host, node, voter_set)

    monkeypatch.setattr(world, "written", slow)
    roll_out(world, voters=names(0))
    for _ in range(20):
        wait(world, 500 * MS)
        assert [status(world, name).voters.late for name in world.hosts] == [names()] * 3
    assert world.whole()


@pytest.mark.parametrize(("informed", "members"), [(names(1, 2, 3), names(1, 2, 3)), (names(1, 2), names(0))])
def test_a_removed_server_that_runs_on_keeps_no_majority_out(informed: Names, members: Names) -> None:
    """Power fails before its removal is in force. It is back first, and begins alone with the file that it has."""
    world = formed(Farm(4))
    for name in world.hosts:
        world.power_off(name)
    for number, nodes in ((2, names(1, 2, 3)), (3, names(1, 2, 3)), (4, informed)):
        world.file = replace(world.file, id=ConfigId(number), nodes=names(1, 2, 3), voters=names(1, 2, 3))
        world.give_newest(nodes)
    world.boot(NodeId(0))
    wait(world, 2 * SECOND)
    world.boot_all()
    wait(world, 10 * SECOND)
    assert (status(world, 1).view.members, world.served()) == (members, 1)
    assert world.whole() == (members == informed)
