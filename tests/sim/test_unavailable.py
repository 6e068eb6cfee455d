# SPDX-License-Identifier: Apache-2.0
"""An application dies on a node whose lease and other applications are fine: only its group moves, and at once."""

from __future__ import annotations

from dataclasses import replace

from farmd.cluster.protocol.values.requests import Drain
from farmd.model.cluster.buckets import BUCKETS
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import ConfigId
from farmd.model.runtime.events import EventType
from tests.sim.calm import darkest_gap_ns, formed, status, told, wait
from tests.sim.host import Service
from tests.sim.world import MS, SECOND, Farm, World

N0, N1, N2 = NodeId(0), NodeId(1), NodeId(2)


def owned(world: World, group: int) -> dict[int, int]:
    """How many buckets of a group each node accepts now."""
    return {host.id: (host.open_bitmaps(world.now_ns) or (0,) * 9)[group].bit_count() for host in world.hosts.values()}


def test_its_group_goes_to_the_others_and_comes_back() -> None:
    world = formed(Farm(3, groups=2))
    before = owned(world, 1)
    world.mark_unavailable(N1, 0, True)
    assert darkest_gap_ns(world, 50 * MS) <= 5 * MS
    assert owned(world, 0) == {N0: BUCKETS // 2, N1: 0, N2: BUCKETS // 2}
    assert owned(world, 1) == before, "another application's clients are not touched"
    assert status(world, 0).view.members == {N0, N1, N2}
    assert EventType.LEASE_LOST not in told(world, 1)

    world.mark_unavailable(N1, 0, False)
    wait(world, 300 * MS)
    assert owned(world, 0)[N1] == 0, "it has to stay for a while first"
    wait(world, 200 * MS)
    assert owned(world, 0)[N1] >= BUCKETS // 3
    assert not status(world, 0).view.unavailable


def test_a_node_that_is_drained_while_its_application_is_dead_is_not_said_to_take_clients() -> None:
    world = formed(Farm(3))
    world.mark_unavailable(N1, 0, True)
    world.mark_unavailable(N2, 0, True)
    wait(world, SECOND)
    world.request(N0, Drain(N1))
    wait(world, SECOND)
    assert EventType.MEMBER_DRAINED in told(world, 0)
    assert EventType.SHARE_TAKEN not in told(world, 0)
    world.mark_unavailable(N2, 0, False)
    wait(world, SECOND)
    assert told(world, 0).count(EventType.SHARE_TAKEN) == 1


def test_a_new_module_sends_no_client_to_another_one_that_is_dead() -> None:
    """Its group comes first, so the others have new numbers. One more service of the same groups follows."""
    world = formed(Farm(3, groups=2))
    world.mark_unavailable(N1, 1, True)
    wait(world, 50 * MS)
    first, *others = (Service(one.group + 1, one.way) for one in world.file.services)
    names = ("new", *world.file.groups)
    for number, services in enumerate(((first, Service(0, 0), *others), (first, Service(0, 0), *others, first)), 2):
        world.file = replace(world.file, id=ConfigId(number), names=names, services=services)
        world.give_newest(world.hosts)
        until_ns = world.now_ns + SECOND
        while world.now_ns < until_ns:
            world.run(world.now_ns + MS // 10)
            assert owned(world, 1 + (world.hosts[N1].active > 1))[N1] == 0
        assert status(world, 0).view.config_id == number
    view = status(world, 0).view
    assert [*map(set, view.unavailable)] == [set(), set(), {N1}]
    assert owned(world, 0)[N1]
    assert owned(world, 1)[N1]
    world.mark_unavailable(N1, 2, False)
    wait(world, SECOND)
    assert owned(world, 2)[N1] > 0


def test_one_that_dies_again_and_again_waits_longer_each_time() -> None:
    world = formed(Farm(3))
    for _ in range(3):
        world.mark_unavailable(N1, 0, True)
        wait(world, 10 * MS)
        world.mark_unavailable(N1, 0, False)
        wait(world, 10 * MS)
    wait(world, 1400 * MS)
    assert owned(world, 0)[N1] == 0
    wait(world, 300 * MS)
    assert owned(world, 0)[N1] > 0


def test_restarts_one_after_another_always_leave_somebody() -> None:
    """Of two nodes the second restarts while the first is still on probation: then that one serves."""
    world = formed(Farm(2, witness=True))
    for node, other in ((N0, N1), (N1, N0)):
        world.mark_unavailable(node, 0, True)
        wait(world, 20 * MS)
        assert owned(world, 0)[other] == BUCKETS
        world.mark_unavailable(node, 0, False)
        wait(world, 20 * MS)


def test_after_restarts_in_turn_no_node_gets_the_clients_of_all() -> None:
    """A person orders them, so nobody waits longer because of the restarts of yesterday."""
    world = formed(Farm(3))
    for node in (N0, N1, N2) * 3:
        world.mark_unavailable(node, 0, True, Unavailability.NOT_WELL, is_commanded=True)
        wait(world, 30 * MS)
        world.mark_unavailable(node, 0, False, Unavailability.NOT_WELL)
        wait(world, 500 * MS)
        assert min(owned(world, 0).values()) > BUCKETS // 4


def test_who_recovers_and_has_clients_keeps_them() -> None:
    """All three have failed. The first one that has waited long enough does not get the clients of all."""
    world = formed(Farm(3))
    for node in (N0, N1, N2):
        world.mark_unavailable(node, 0, True)
        wait(world, 100 * MS)
    for node in (N0, N1, N2):
        world.mark_unavailable(node, 0, False)
        wait(world, 50 * MS)
    for _ in range(40):
        assert max(owned(world, 0).values()) < BUCKETS
        wait(world, 50 * MS)


def test_what_nobody_serves_makes_no_node_worse_than_another() -> None:
    """Port 80 is gone everywhere. Then port 81 of the same group dies on one node after another."""
    world = formed(Farm(3))
    for node in (N0, N1, N2):
        world.mark_unavailable(node, 0, 1)
        wait(world, SECOND)
    assert min(owned(world, 0).values()) >= BUCKETS // 3
    world.mark_unavailable(N0, 0, 2)
    assert darkest_gap_ns(world, 50 * MS) <= 5 * MS
    assert owned(world, 0) == {N0: 0, N1: BUCKETS // 2, N2: BUCKETS // 2}
    world.mark_unavailable(N1, 0, 2)
    wait(world, 50 * MS)
    assert owned(world, 0) == {N0: 0, N1: 0, N2: BUCKETS}

    world.mark_unavailable(N0, 0, 1)
    wait(world, 300 * MS)
    assert owned(world, 0)[N0] == 0, "it has to stay for a while first"
    wait(world, 300 * MS)
    assert owned(world, 0)[N0] == BUCKETS // 2


def test_where_nobody_serves_anything_of_a_group_it_stays() -> None:
    world = formed(Farm(3))
    for node in (N1, N0):
        world.mark_unavailable(node, 0, True, Unavailability.NOT_WELL)
        wait(world, SECOND)
    epoch = status(world, 0).view.epoch
    world.mark_unavailable(N2, 0, True, Unavailability.NOT_WELL)
    wait(world, SECOND)
    assert owned(world, 0) == {N0: 0, N1: 0, N2: BUCKETS}
    assert status(world, 0).view.epoch == epoch, "moving clients around would help nobody"
    world.power_off(N2)
    wait(world, SECOND)
    assert owned(world, 0)[N0] + owned(world, 0)[N1] == BUCKETS


def test_a_drained_node_serves_while_nobody_else_can() -> None:
    world = formed(Farm(3, groups=2))
    world.request(N0, Drain(N1))
    wait(world, SECOND)
    world.mark_unavailable(N0, 0, True)
    wait(world, 50 * MS)
    assert owned(world, 0) == {N0: 0, N1: 0, N2: BUCKETS}
    world.mark_unavailable(N2, 0, True)
    assert darkest_gap_ns(world, 50 * MS) <= 5 * MS
    assert owned(world, 0) == {N0: 0, N1: BUCKETS, N2: 0}
    assert owned(world, 1)[N1] == 0
    view = status(world, 0).view
    assert view.drained == {N1}
    assert [view.weight(0, node) for node in (N0, N1, N2)] == [0, 100, 0]
    world.mark_unavailable(N2, 0, False)
    wait(world, 50 * MS)
    assert owned(world, 0) == {N0: 0, N1: 0, N2: BUCKETS}, "its drain is in force again"


def test_a_drained_node_serves_while_the_others_are_lost() -> None:
    world = formed(Farm(2, witness=True))
    world.request(N0, Drain(N1))
    wait(world, SECOND)
    assert owned(world, 0) == {N0: BUCKETS, N1: 0, N2: 0}
    world.power_off(N0)
    wait(world, SECOND)
    assert owned(world, 0)[N1] == BUCKETS
    world.boot(N0)
    wait(world, 10 * SECOND)
    assert owned(world, 0) == {N0: BUCKETS, N1: 0, N2: 0}, "its drain is in force again"


def test_who_lacks_the_configuration_in_force_helps_nobody() -> None:
    """Else the group of a restarting application goes to a node that owns nothing."""
    world = formed(Farm(2, witness=True))
    world.crash(N1)
    world.file = replace(world.file, id=ConfigId(2), weight=50)
    world.hosts[N1].files = {world.file.id: world.settings(N1)}
    world.boot(N1)
    wait(world, SECOND)
    assert status(world, 0).view.lacking == {N1}
    world.mark_unavailable(N0, 0, True)
    wait(world, SECOND)
    assert owned(world, 0)[N0] == BUCKETS
    world.mark_unavailable(N0, 0, False)
    world.request(N0, Drain(N0))
    wait(world, SECOND)
    assert owned(world, 0)[N0] == BUCKETS, "nobody else can serve"


def test_a_drain_of_all_is_obeyed() -> None:
    world = formed(Farm(2, witness=True))
    for node in (N0, N1):
        world.request(N0, Drain(node))
    wait(world, SECOND)
    assert owned(world, 0) == {N0: 0, N1: 0, N2: 0}


def test_a_drain_is_kept_apart() -> None:
    world = formed(Farm(3))
    world.request(N0, Drain(N1))
    world.mark_unavailable(N1, 0, True)
    wait(world, SECOND)
    assert status(world, 0).view.drained == {N1}
    world.mark_unavailable(N1, 0, False)
    wait(world, 2 * SECOND)
    assert status(world, 0).view.drained == {N1}
    assert owned(world, 0)[N1] == 0


def test_a_voter_that_does_not_hear_the_node_leaves_it_to_those_that_do() -> None:
    world = formed(Farm(3))
    world.network.cut.add((N2, N0))
    wait(world, SECOND)
    world.mark_unavailable(N2, 0, True)
    wait(world, 3 * SECOND)
    ballot = status(world, 0).view.ballot
    assert owned(world, 0)[N2] == 0
    wait(world, 3 * SECOND)
    assert status(world, 0).view.ballot == ballot, "the two voters undo each other's views"

    world.mark_unavailable(N2, 0, False)
    wait(world, 4 * SECOND)
    assert owned(world, 0)[N2] > 0
