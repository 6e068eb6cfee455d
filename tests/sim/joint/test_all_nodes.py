# SPDX-License-Identifier: Apache-2.0
"""A check fails, or prints a percentage, on all three nodes."""

import pytest

from farmd.cluster.protocol.core import Node
from farmd.modules.checks.probe import CheckSymptom
from tests.sim.calm import status
from tests.sim.joint.placements import serving
from tests.sim.joint.server import GROUP
from tests.sim.world import MS

CHECK = '[[check]]\ncommand = "health"\n'
WEIGHING = CHECK + 'interval = "200ms"\nsets_weight = true\n'


def set_sick(world, is_sick=True, symptom=CheckSymptom.UNKNOWN):
    for server in world.servers:
        server.service.symptom = symptom
        server.service.is_sick = is_sick
        server.service.warm_up_s = 3


def restarts(world):
    return [one.service.starts - 1 for one in world.servers]


def watch(world, seconds, listening=2):
    """Return for how many seconds fewer than two nodes had clients. No client may meet a closed port."""
    piled_s = 0
    for _ in range(20 * seconds):
        world.wait(0.05)
        assert sum(one.service.listens for one in world.servers) >= listening
        assert all(
            one.service.listens for one in world.servers if one.host.deadline_ns > world.now_ns and one.host.own(GROUP)
        )
        piled_s += 0.05 * (len(world.serving) < 2)
    return piled_s


@pytest.mark.parametrize(("seed", "pace"), [(1, ""), (2, "fall = 1\n"), (3, "rise = 3\n")])
def test_clients_stay_spread_while_restarts_take_turns_and_when_the_fault_ends(seed, pace):
    with serving(seed, "farm", CHECK + pace) as world:
        set_sick(world)
        assert watch(world, 25) < 0.5
        assert restarts(world) == [1, 1, 1]
        assert world.is_served_without()
        set_sick(world, False)
        assert watch(world, 6) < 0.5
        assert restarts(world) == [1, 1, 1]
        assert all(one.daemon.eligibility.are_met(GROUP) for one in world.servers)


@pytest.mark.parametrize("symptom", [CheckSymptom.BAD_ANSWER, CheckSymptom.DELIBERATE])
@pytest.mark.parametrize(("seed", "pace"), [(1, ""), (2, "fall = 1\n"), (3, "rise = 3\n")])
def test_an_application_that_answers_badly_on_all_nodes_is_not_restarted(seed, pace, symptom):
    with serving(seed, "farm", CHECK + pace) as world:
        set_sick(world, symptom=symptom)
        assert watch(world, 25, listening=3) < 0.5
        assert world.is_served_without()
        set_sick(world, False)
        assert watch(world, 9, listening=3) < 0.5
        assert restarts(world) == [0, 0, 0]
        assert all(server.daemon.eligibility.are_met(GROUP) for server in world.servers)


@pytest.mark.parametrize(
    ("symptom", "is_restarted"), [(CheckSymptom.BAD_ANSWER, True), (CheckSymptom.DELIBERATE, False)]
)
def test_one_node_that_answers_badly_loses_its_clients_and_is_restarted_unless_it_means_to(symptom, is_restarted):
    with serving(1, "farm", CHECK) as world:
        sick = world.servers[0]
        sick.service.is_sick, sick.service.symptom = True, symptom
        world.wait(20)
        assert world.is_served_without(sick)
        assert restarts(world) == [int(is_restarted), 0, 0]
        sick.service.is_sick = False
        world.until(world.is_served_without)


def test_an_application_that_dies_in_a_maintenance_is_restarted():
    with serving(1, "farm", CHECK + 'interval = "1s"\n') as world:
        set_sick(world, symptom=CheckSymptom.DELIBERATE)
        world.wait(10)
        world.servers[1].service.symptom = CheckSymptom.UNKNOWN
        world.until(lambda: restarts(world) == [0, 1, 0])


def test_used_up_restarts_leave_all_serving_also_through_a_new_farmd_and_engine():
    with serving(1, "farm", "max_loop = 0\n" + CHECK) as world:
        set_sick(world)
        assert watch(world, 9) < 0.5
        world.servers[0].restart_farmd()
        assert world.hand_over(1, 5 * MS)
        world.stays(4)
        assert restarts(world) == [0, 0, 0]
        assert world.is_served_without()
        world.servers[2].service.listens_from_ns = 1 << 62
        world.until(lambda: restarts(world) == [0, 0, 1])


def test_the_last_node_that_answers_is_spared_beside_an_unreachable_one_and_a_stopped_one():
    with serving(1, "farm", CHECK) as world:
        away, stopped, last = world.servers
        world.isolate(away)
        stopped.command("stop")
        world.wait(2)
        set_sick(world)
        watch(world, 15, listening=1)
        assert world.serving == [last]
        assert restarts(world)[2] == 0


def test_a_node_with_old_files_is_no_last_resort():
    with serving(1, "farm", "max_loop = 0\n" + CHECK) as world:
        old = world.servers[0]
        world.isolate(old)
        world.wait(2)
        world.publish_without(old)
        old.sync.can_fetch = False
        world.network.cut.clear()
        set_sick(world)
        world.wait(8)
        old.sync.answer_s = 1.5
        old.restart_farmd()
        world.stays(4)
        assert world.is_served_without(old)


@pytest.mark.parametrize("cut", [(2, 0), (0, 2), (1, 0), (1, 2)])
def test_a_link_that_works_one_way_causes_no_fight_over_views(cut):
    with serving(1, "farm", "max_loop = 0\n" + CHECK) as world:
        world.network.cut.add(cut)
        set_sick(world)
        world.wait(9)
        ballot = status(world, 1).view.ballot
        world.stays(3)
        assert status(world, 1).view.ballot == ballot
        assert world.is_served_without()


def test_an_engine_that_knows_no_last_resort_leaves_the_clients_to_the_others(monkeypatch):
    with serving(1, "farm", "max_loop = 0\n" + CHECK) as world:
        old = world.servers[0]
        shipped = Node.set_last_resort
        monkeypatch.setattr(Node, "set_last_resort", lambda node, *what: node is old.host.node or shipped(node, *what))
        set_sick(world)
        world.wait(9)
        world.stays(3)
        assert world.is_served_without(old)


def test_applications_that_all_hang_are_all_restarted():
    with serving(1, "farm", CHECK + 'interval = "1s"\n') as world:
        for server in world.servers:
            server.service.hangs = True
        world.until(lambda: restarts(world) == [1, 1, 1] and world.is_served_without())


def test_refuse_serves_nobody():
    with serving(1, "farm", 'when_all_fail = "refuse"\nmax_loop = 0\n' + CHECK) as world:
        set_sick(world)
        world.wait(10)
        assert not world.serving


def weights_after(world, *lines):
    for server, line in zip(world.servers, lines, strict=True):
        server.service.prints = line
    for _ in range(300):
        world.wait(0.01)
        assert any(status(world, 0).view.weights[GROUP][:3])
    return list(status(world, 0).view.weights[GROUP][:3])


def test_a_percentage_limits_the_weight_and_zero_everywhere_is_no_outage():
    with serving(1, "farm", WEIGHING) as world:
        assert weights_after(world, "0%", "0%", "0%") == [1, 1, 1]
        assert weights_after(world, "0%", "40%", "fine") == [0, 40, 100]
        assert weights_after(world, "0%", "0%", "fine") == [0, 0, 100]
        world.servers[2].power_off()
        world.until(lambda: world.is_served_without(world.servers[2]), within_s=2)


def test_a_percentage_means_nothing_unless_the_check_asks():
    with serving(1, "farm", CHECK + 'interval = "200ms"\n') as world:
        assert weights_after(world, "0%", "40%", "fine") == [100, 100, 100]
