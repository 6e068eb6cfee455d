# SPDX-License-Identifier: Apache-2.0
"""Planned changes in fair weather: no lease runs out, moved buckets are dark for a few messages, connections stay."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations

import pytest

from farmd.cluster.protocol.serving import bitmaps_under
from farmd.cluster.protocol.values.requests import Depart, Drain, Leave, Ready, SetWeight
from farmd.cluster.protocol.values.settings import Overrides
from farmd.model.cluster.bitmaps import Bitmaps
from farmd.model.cluster.buckets import ALL_BUCKETS, BUCKETS
from farmd.model.cluster.nodes import MemberState, NodeId
from farmd.model.cluster.view import ConfigId
from farmd.model.runtime.events import EventType
from tests.sim.calm import darkest_gap_ns, formed, status, told, wait
from tests.sim.host import Service
from tests.sim.world import MS, SECOND, Farm

N0, N1, N2, N3 = map(NodeId, range(4))


@pytest.mark.parametrize("asked", [0, 1, 2])
def test_drain_moves_every_bucket_of_a_node_within_a_few_messages(asked: int) -> None:
    world = formed(Farm(3))
    world.request(NodeId(asked), Drain(N1))
    assert darkest_gap_ns(world, SECOND) <= 5 * MS
    view = status(world, 0).view
    assert view.drained == {N1}
    assert view.members == {N0, N1, N2}
    assert view.share(0, N1) == 0
    assert EventType.REQUEST_DONE in told(world, asked)
    assert EventType.LEASE_LOST not in told(world, 1)


def test_a_drained_node_holds_its_connections_until_the_daemon_forgets_them() -> None:
    world = formed(Farm(3))
    before = status(world, 1).bitmaps[0].own
    world.request(N0, Drain(N1))
    wait(world, SECOND)
    assert {peer.node: peer.state for peer in status(world, 0).peers}[N1] is MemberState.DRAINING, (
        "the sockets were last counted before the drain: zero says nothing yet"
    )
    world.hosts[N1].node.report_connections(7, 7)  # type: ignore[union-attr]
    wait(world, SECOND)
    assert status(world, 1).bitmaps[0].held == before
    assert status(world, 0).bitmaps[0].fresh | status(world, 2).bitmaps[0].fresh == before
    assert {peer.node: peer.state for peer in status(world, 0).peers}[N1] is MemberState.DRAINING

    host = world.hosts[N1]
    assert host.node is not None
    world._execute(host, host.node.forget_held(host.clock.local(world.now_ns), 0, before))
    host.node.report_connections(0, 0)
    wait(world, SECOND)
    assert status(world, 1).bitmaps[0].held == 0
    assert status(world, 0).bitmaps[0].fresh == 0, "nobody holds moved connections any more, so fresh is settled"
    assert {peer.node: peer.state for peer in status(world, 0).peers}[N1] is MemberState.DRAINED


def test_members_have_been_up_since_before_a_move_of_buckets() -> None:
    world = formed(Farm(3))
    wait(world, SECOND)
    before = [[peer.since_ns for peer in status(world, node).peers] for node in range(3)]
    world.request(N1, SetWeight(N1, 50, None))
    wait(world, SECOND)
    assert [[peer.since_ns for peer in status(world, node).peers] for node in range(3)] == before


def test_a_database_that_another_node_takes_answers_here_no_more() -> None:
    """The daemons may hang, so that nobody has stopped it. While no other node has it, its last answers may leave."""
    world = formed(Farm(3, fenced=True))
    before = status(world, 1).bitmaps[0].own
    for name in (N0, N1, N2):
        world.request(name, SetWeight(name, 0, None))
    wait(world, SECOND)
    assert status(world, 1).bitmaps[0].held == before
    world.request(N2, SetWeight(N2, 100, None))
    wait(world, SECOND)
    assert status(world, 1).bitmaps[0].claims == 0
    assert status(world, 2).bitmaps[0].own == ALL_BUCKETS


def test_a_successor_keeps_a_database_open_without_a_word_of_farmd() -> None:
    world = formed(Farm(3, fenced=True))
    doubts = told(world, 1).count(EventType.SHARE_DOUBTED)
    assert world.hand_over(N1, MS)
    world.request(N0, Drain(N2))
    wait(world, SECOND)
    assert status(world, 1).bitmaps[0].own == status(world, 1).view.share(0, N1)
    assert told(world, 1).count(EventType.SHARE_DOUBTED) == doubts


@pytest.mark.parametrize(("held", "is_stopped"), [(N2, False), (N2, True), (N3, False)])
def test_a_node_that_failed_often_comes_in_at_once_only_for_a_database_that_needs_it(
    held: NodeId, is_stopped: bool
) -> None:
    """Nodes 1 and 2 have its data, and node 1 serves it until it dies."""
    world = formed(Farm(5, fenced=True))
    for node in world.hosts:
        world.request(N1, SetWeight(node, 100 * (node == N1), None))
        wait(world, SECOND)
    for _ in range(3):
        wait(world, 2 * SECOND)
        assert held in status(world, 0).view.members
        world.network.cut |= {(held, node) for node in world.hosts}
        wait(world, 2 * SECOND)
        world.network.cut.clear()
    world.mark_unavailable(held, 0, is_stopped)
    wait(world, 400 * MS)
    assert held not in status(world, 0).view.members
    world.power_off(N1)
    wait(world, 800 * MS)
    members = status(world, 0).view.members
    assert N1 not in members
    assert (held in members) == (held == N2 and not is_stopped)


def test_a_primary_that_is_back_at_once_leaves_the_other_node_time_to_take_over() -> None:
    world = formed(Farm(5, fenced=True))
    for node in world.hosts:
        world.request(N1, SetWeight(node, 100 * (node == N1), None))
        wait(world, SECOND)
    for _ in range(3):
        world.network.cut |= {(N1, node) for node in world.hosts}
        wait(world, 2 * SECOND)
        world.network.cut.clear()
        wait(world, 300 * MS)
        assert N1 not in status(world, 0).view.members
        wait(world, 500 * MS)
        assert N1 in status(world, 0).view.members, "nobody took over, so its hold-down does not grow"


def test_what_a_drained_node_had_is_marked_when_it_leaves_and_another_one_has_older_connections() -> None:
    """Else its clients would wait for an answer until the other one's connections have ended."""
    world = formed(Farm(3))
    held = status(world, 1).bitmaps[0].own
    for node in (N1, N2):
        world.request(N0, Drain(node))
        wait(world, SECOND)
    assert status(world, 2).bitmaps[0].held & held > 0
    world.request(N2, Leave())
    wait(world, SECOND)
    assert status(world, 0).bitmaps[0].fresh == status(world, 0).bitmaps[0].bereft == held


def test_what_a_dead_node_had_is_marked_where_a_drained_one_has_older_connections() -> None:
    world = formed(Farm(3))
    held = status(world, 1).bitmaps[0].own
    world.request(N0, Drain(N1))
    wait(world, SECOND)
    world.power_off(N2)
    wait(world, SECOND)
    assert status(world, 0).bitmaps[0].fresh == status(world, 0).bitmaps[0].bereft == held
    world.request(N0, SetWeight(N0, 50, None))
    wait(world, SECOND)
    assert status(world, 0).bitmaps[0].bereft == held, "the next view forgets nothing"


def test_what_a_dead_node_held_is_marked_as_well() -> None:
    """Its buckets had moved away from it in order, and another live node has older connections of them."""
    world = formed(Farm(3))
    for request in (Drain(N1), Drain(N2), Ready(N1), Ready(N2)):
        world.request(N0, request)
        wait(world, SECOND)
    assert status(world, 2).bitmaps[0].held
    world.power_off(N2)
    wait(world, SECOND)
    for node in (0, 1):
        assert status(world, node).bitmaps[0].fresh == status(world, node).bitmaps[0].bereft > 0


def test_a_node_that_comes_back_resets_what_it_had_before_it_died() -> None:
    """Its clients may have been silent meanwhile. The others have newer connections of its buckets."""
    world = formed(Farm(3))
    world.power_off(N2)
    wait(world, SECOND)
    world.boot(N2)
    wait(world)
    assert (
        status(world, 2).bitmaps[0].own == status(world, 2).bitmaps[0].fresh == status(world, 2).bitmaps[0].bereft > 0
    )


@pytest.mark.parametrize("seed", range(6))
def test_slow_lines_cost_no_connection(seed: int) -> None:
    """A view may start before a live node has said which connections it has. Its clients must not be reset."""
    world = formed(Farm(3), seed)
    world.network.delay_ns, world.network.loss = (5 * MS, 75 * MS), 0.05
    for request in (Drain(N1), Ready(N1), SetWeight(N2, 40, None), SetWeight(N2, 100, None)):
        world.request(N0, request)
        for _ in range(1500):
            wait(world, MS)
            living = [host.bitmaps[0] for host in world.hosts.values() if host.deadline_ns > world.now_ns]
            for here, there in permutations(living, 2):
                assert not here.own & ~here.fresh & there.held, "a stack would reset connections that live elsewhere"


def test_a_holder_that_one_node_does_not_hear_goes_on_holding() -> None:
    """Else that node would reset the connections that a drain keeps."""
    world = formed(Farm(3))
    world.request(N0, Drain(N1))
    wait(world, SECOND)
    fresh = status(world, 0).bitmaps[0].fresh
    world.network.cut |= {(N0, N1), (N1, N0)}
    wait(world, 3 * SECOND)
    assert status(world, 0).bitmaps[0].fresh == fresh > 0
    world.power_off(N1)
    wait(world, 2 * SECOND)
    assert status(world, 0).bitmaps[0].fresh == 0, "now it is dead"


def test_ready_gives_the_node_its_share_back() -> None:
    world = formed(Farm(3))
    world.request(N0, Drain(N1))
    wait(world, SECOND)
    world.request(N2, Ready(N1))
    assert darkest_gap_ns(world, SECOND) <= 5 * MS
    assert status(world, 0).view.drained == frozenset()
    assert abs(status(world, 1).bitmaps[0].own.bit_count() - BUCKETS // 3) <= 1


@pytest.mark.parametrize("gap_ms", [3, 5, 10, 20, 40])
def test_a_drain_that_was_ended_at_once_does_not_come_back(gap_ms: int) -> None:
    """The asking voter keeps its own request, and would propose it again when the leader seems to do nothing."""
    world = formed(Farm(3))
    world.request(N1, Drain(N1))
    wait(world, gap_ms * MS)
    assert status(world, 1).view.drained == {N1}
    world.request(N0, Ready(N1))
    wait(world, 3 * SECOND)
    assert status(world, 0).view.drained == frozenset()


def test_weights_move_only_what_they_must() -> None:
    world = formed(Farm(4, groups=2))
    before = status(world, 0).view
    world.request(N2, SetWeight(N0, 50, 1))
    assert darkest_gap_ns(world, SECOND) <= 5 * MS
    view = status(world, 3).view
    assert view.owners[0] == before.owners[0]
    assert view.weights[1][0] == 50
    moved = sum(old != new for old, new in zip(before.owners[1], view.owners[1], strict=True))
    assert moved == before.share(1, N0).bit_count() - view.share(1, N0).bit_count()
    told = {event.text.partition(" (")[0] for _, _, event in world.events if "weight" in event.text}
    changed, done = "weight of node 0 changed from 100 to 50", "done: set the weight of node 0 to 50"
    assert told == {f"{changed} in group group 1", f"{done} in group group 1"}


def test_a_farm_that_loses_all_power_still_knows_what_people_wanted() -> None:
    world = formed(Farm(3))
    world.request(N0, Drain(N1))
    world.request(N0, SetWeight(N2, 50, None))
    wait(world, SECOND)
    view = status(world, 0).view
    for name, host in world.hosts.items():
        host.overrides = Overrides(view.drained, view.weights)  # The daemon has written that down.
        world.power_off(name)
    world.boot_all()
    wait(world, 3 * SECOND)
    again = status(world, 0).view
    assert (again.drained, again.weights) == (view.drained, view.weights)
    assert status(world, 1).bitmaps[0].own == 0
    assert world.served() == 1.0


@pytest.mark.parametrize("name", [0, 2])
def test_a_planned_leave_makes_nobody_wait(name: int) -> None:
    world = formed(Farm(3))
    world.request(NodeId(name), Leave())
    assert darkest_gap_ns(world, SECOND) <= 5 * MS
    assert world.hosts[NodeId(name)].halted
    rest = status(world, 1)
    assert rest.view.members == world.nodes - {NodeId(name)}
    assert {peer.node: peer.state for peer in rest.peers}[NodeId(name)] is MemberState.LEFT
    assert rest.bitmaps[0].fresh == 0, "the leaver's connections are gone, so they must be reset, not ignored"
    assert EventType.MEMBER_LEFT in told(world, 1)
    assert EventType.MEMBER_FAILED not in told(world, 1)


@pytest.mark.parametrize("order", list(permutations((N0, N1, N2))))
def test_of_nodes_that_all_wait_to_leave_one_serves_and_each_ready_counts(order: tuple[NodeId, ...]) -> None:
    world = formed(Farm(3))
    for node in order:
        world.request(node, Depart(node))
    assert darkest_gap_ns(world, SECOND) <= 5 * MS
    view = status(world, 0).view
    assert (len(view.drained), view.departures.waiting) == (2, world.nodes)
    for node in order:
        world.request(N1, Ready(node))
        wait(world, 20 * MS)
    assert darkest_gap_ns(world, SECOND) <= 5 * MS
    view = status(world, 0).view
    assert not view.drained | view.departures.waiting


def test_a_node_that_waits_to_leave_serves_while_no_other_node_can() -> None:
    world = formed(Farm(3))
    world.request(N0, SetWeight(N0, 0, None))
    world.request(N1, Depart(N1))
    wait(world, SECOND)
    assert status(world, 0).view.drained == {N1}
    world.request(N0, Drain(N2))
    assert darkest_gap_ns(world, SECOND) <= 5 * MS
    world.request(N0, Ready(N2))
    wait(world, SECOND)
    assert status(world, 0).view.drained == {N1}


@pytest.mark.parametrize("is_drained", [False, True])
def test_a_departure_ends_with_the_leave_and_the_drain_of_a_person_stays(is_drained: bool) -> None:
    world = formed(Farm(3))
    world.request(N2, Depart(N2))
    wait(world, SECOND)
    if is_drained:
        world.request(N0, Drain(N2))
        wait(world, SECOND)
    world.request(N2, Leave())
    wait(world, SECOND)
    view = status(world, 0).view
    assert (N2 in view.drained, view.departures.waiting) == (is_drained, frozenset())


def test_a_node_that_left_may_come_back() -> None:
    world = formed(Farm(3))
    world.request(N2, Leave())
    wait(world, SECOND)
    world.boot(N2)
    wait(world, 3 * SECOND)
    assert world.whole()


def test_leaving_without_a_majority_closes_all_the_same() -> None:
    world = formed(Farm(3))
    world.power_off(N0)
    world.power_off(N1)
    wait(world, 2 * SECOND)
    world.request(N2, Leave())
    wait(world, 5 * SECOND)
    assert world.hosts[N2].halted
    assert EventType.REQUEST_EXPIRED in told(world, 2)


def test_a_witness_votes_and_serves_nothing() -> None:
    world = formed(Farm(2, witness=True))
    world.power_off(N0)
    wait(world, SECOND)
    assert world.served() == 1.0
    assert status(world, 2).bitmaps[0].claims == 0
    assert status(world, 1).bitmaps[0].own.bit_count() == BUCKETS


@pytest.mark.parametrize("name", [0, 2])
def test_a_failed_node_comes_back_after_its_hold_down_and_later_each_time(name: int) -> None:
    """Also the lowest voter, which would propose if it were in: it does not let itself in."""
    world = formed(Farm(3))
    absences = []
    for _ in range(3):
        world.power_off(NodeId(name))
        wait(world, 2 * SECOND)
        assert status(world, 1).view.members == {N0, N1, N2} - {NodeId(name)}
        world.boot(NodeId(name))
        began_ns = world.now_ns
        while not world.whole():
            wait(world, 20 * MS)
        absences.append(world.now_ns - began_ns)
    hold_down_ns = world.farm.timing.hold_down_ns
    assert hold_down_ns <= absences[0] < 2 * hold_down_ns
    assert absences[1] >= 2 * hold_down_ns
    assert absences[2] >= 4 * hold_down_ns


def test_a_short_engine_restart_costs_no_view() -> None:
    world = formed(Farm(5))
    epoch = status(world, 0).view.epoch
    world.crash(N2)
    wait(world, 50 * MS)
    world.boot(N2)
    wait(world, 2 * SECOND)
    assert world.whole()
    assert status(world, 0).view.epoch == epoch


def test_a_node_that_was_frozen_waits_for_its_hold_down_too() -> None:
    world = formed(Farm(3))
    world.stall(N0, 2 * SECOND)
    wait(world, 2 * SECOND)
    began_ns = world.now_ns
    while not world.whole():
        wait(world, 20 * MS)
    assert world.now_ns - began_ns >= world.farm.timing.hold_down_ns


@pytest.mark.parametrize("name", [0, 2])
def test_a_node_that_clients_cannot_reach_hands_over_and_waits_to_come_back(name: int) -> None:
    world = formed(Farm(3))
    world.service(NodeId(name), False)
    assert darkest_gap_ns(world, SECOND) <= 5 * MS
    assert status(world, 1).view.members == world.nodes - {NodeId(name)}
    assert {peer.node: peer.state for peer in status(world, 1).peers}[NodeId(name)] is MemberState.UNFIT
    wait(world, 5 * SECOND)
    began_ns = world.now_ns
    world.service(NodeId(name), True)
    while not world.whole():
        wait(world, 20 * MS)
    assert world.now_ns - began_ns >= world.farm.timing.hold_down_ns


def test_a_farm_that_clients_cannot_reach_at_all_stays_as_it_is() -> None:
    world = formed(Farm(3))
    for name in sorted(world.nodes):
        world.service(name, False)
    wait(world, 2 * SECOND)
    world.service(N1, True)
    wait(world, 2500 * MS)  # The others get as long as the outage has lasted.
    assert status(world, 0).view.members == {N1}, "now one is better than the others"


def test_a_slow_node_stays_in_the_view() -> None:
    world = formed(Farm(3))
    epoch = status(world, 0).view.epoch
    for _ in range(10):
        world.stall(N2, 350 * MS)
        wait(world, SECOND)
    assert status(world, 0).view.epoch == epoch
    assert EventType.ENGINE_STALLED in told(world, 2)


def test_a_node_that_one_voter_cannot_hear_stays_in_the_view() -> None:
    world = formed(Farm(3))
    epoch = status(world, 0).view.epoch
    world.network.cut |= {(N2, N0), (N0, N2)}
    wait(world, 5 * SECOND)
    assert world.served() == 1.0
    assert status(world, 1).view.epoch == epoch
    assert [peer.state for peer in status(world, 0).peers] == [MemberState.UP, MemberState.UP, MemberState.UNHEARD]
    world.network.cut.clear()
    wait(world, SECOND)
    assert world.whole()


def test_without_a_majority_everything_closes() -> None:
    world = formed(Farm(3))
    world.power_off(N0)
    world.power_off(N1)
    wait(world, world.farm.timing.lease_ns + MS)
    assert world.served() == 0.0
    assert status(world, 2).bitmaps[0].claims == 0
    assert EventType.LEASE_LOST in told(world, 2)
    world.boot(N0)
    wait(world, 4 * SECOND)
    assert world.served() == 1.0


def test_nodes_beyond_the_voters_serve_as_well() -> None:
    world = formed(Farm(9))
    assert NodeId(8) not in world.settings(N0).voters
    assert status(world, 8).bitmaps[0].own.bit_count() in (455, 456)
    world.power_off(NodeId(8))
    wait(world, SECOND)
    assert world.served() == 1.0


def test_what_a_person_orders_on_a_server_that_is_cut_off_is_forgotten_if_the_others_serve() -> None:
    world = formed(Farm(3))
    world.network.cut |= {(N0, N1), (N1, N0), (N0, N2), (N2, N0)}
    wait(world, 2 * SECOND)
    world.request(N0, Drain(N1), is_lasting=True)
    wait(world, 15 * SECOND)
    world.network.cut.clear()
    wait(world, 12 * SECOND)
    assert status(world, 0).view.members == {N0, N1, N2}
    assert status(world, 0).view.drained == frozenset()


def test_what_a_person_orders_without_a_majority_is_done_when_there_is_one() -> None:
    world = formed(Farm(3))
    for node in (N1, N2):
        world.power_off(node)
    wait(world, 3 * SECOND)
    for order in (Drain(N1), Drain(N2), Ready(N2)):  # The last one takes back the one before.
        world.request(N0, order, is_lasting=True)
    wait(world, 30 * SECOND)
    for node in (N1, N2):
        world.boot(node)
    wait(world, 8 * SECOND)
    assert status(world, 0).view.drained == {N1}


def test_a_node_holds_no_connections_of_a_database_that_it_never_served() -> None:
    """A new configuration closes the group anew. The database's old server may not have adopted it yet."""
    world = formed(Farm(3, fenced=True))
    node = world.hosts[N1].node
    assert node is not None
    state, before = node._state, status(world, 1).bitmaps[0].claims
    world.file = replace(world.file, id=ConfigId(2), services=(Service(0, 77), *world.file.services[1:]))
    assert bitmaps_under(state, world.settings(N1))[0] == Bitmaps(held=before)
