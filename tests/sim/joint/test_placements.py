# SPDX-License-Identifier: Apache-2.0
"""Histories of a module on all nodes and of a single instance, and the mutants that they must catch."""

import pytest

from farmd.base.findings.catalogue.modules import CHECK_NOT_RUN, STANDBY_STOPPED
from farmd.cluster.protocol.values.requests import Drain, Ready
from farmd.daemon.modules.file_agents import shared_paths
from farmd.daemon.modules.light import SingleInstance
from farmd.daemon.policy.eligibility import MET, unmet
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.files.shared_paths.gate import SyncGate
from tests.sim.joint.placements import serving
from tests.sim.joint.server import GROUP
from tests.sim.patching import patched

UNMET = unmet(STANDBY_STOPPED(module="db"))


def returns_with_old_files(world):
    """Its application is healthy, its farmd restarts, and it is the first choice when another node stops."""
    away = world.servers[0]
    world.isolate(away)
    world.wait(1)
    world.until(lambda: world.is_served_without(away))
    world.publish_without(away)
    away.sync.can_fetch = False
    away.sync.answer_s = 1.5
    world.network.cut.clear()
    world.wait(4)
    away.restart_farmd()
    stopped = world.serving[0]
    stopped.command("stop")
    world.wait(3)
    world.until(lambda: world.is_served_without(away, stopped))
    away.sync.can_fetch = True
    world.wait(5)
    world.serving[-1].command("stop")
    world.until(lambda: away.answers)


def is_cut_off(world):
    away = world.serving[0]
    world.isolate(away)
    world.until(lambda: world.is_served_without(away), within_s=3)


def is_stopped(world):
    stopped = world.serving[0]
    stopped.command("stop")
    world.until(lambda: world.is_served_without(stopped), within_s=2)


def farmd_restarts(world):
    world.serving[0].sync.answer_s = 1.0
    world.serving[0].restart_farmd()
    world.stays(3)


def check_cannot_be_run(world):
    server = world.serving[0]
    server.service.is_checkable = False
    server.restart_farmd()
    world.stays(3)
    shown = server.farmd.create_task(server.daemon.modules.show())
    world.until(shown.done)
    assert any(map(CHECK_NOT_RUN.matches, shown.result().findings))


def another_feature_objects(world):
    """It only reports, and a new engine hears of that, too."""
    server = world.serving[0]
    server.order(lambda daemon: daemon.eligibility.report(GROUP, "other", UNMET))
    world.until(lambda: world.is_served_without(server), within_s=3)
    world.fail(server.host)
    world.wait(5)
    assert world.is_served_without(server), "its clients are back"


STORIES = returns_with_old_files, is_cut_off, is_stopped, farmd_restarts, check_cannot_be_run, another_feature_objects
_report = Eligibility.report
MUTANTS = {
    "the gate never closes": ((SyncGate, "is_closed", False), "light", returns_with_old_files, "old files"),
    "the last report wins": (
        (Eligibility, "report", lambda self, group, _, condition: _report(self, group, "", condition)),
        "farm",
        another_feature_objects,
        "clients",
    ),
    "unknown is met": ((shared_paths, "unknown", lambda _: MET), "farm", returns_with_old_files, "old files"),
    "unknown is unmet": ((shared_paths, "unknown", lambda _: UNMET), "farm", farmd_restarts, "have moved"),
    "a stopped node is able": ((SingleInstance, "_condition", lambda _: MET), "light", is_stopped, "clients stay"),
    "a job without a lease runs on": ((SingleInstance, "_freeze", lambda _: None), "light", is_cut_off, "runs twice"),
}


@pytest.mark.parametrize("mode", ["farm", "light"])
@pytest.mark.parametrize("story", STORIES)
def test_clients_go_to_the_nodes_whose_conditions_are_met(story, mode):
    with serving(0, mode) as world:
        story(world)


@pytest.mark.parametrize("mutant", MUTANTS)
def test_shipped_code_that_lacks_a_safeguard_is_caught(mutant):
    patch, mode, story, told = MUTANTS[mutant]
    with patched([patch]), serving(0, mode) as world, pytest.raises(AssertionError) as caught:
        story(world)
    assert told in str(caught.value)


def test_a_stopped_single_instance_counts_against_its_node_only_after_the_drain():
    with serving(0, "light") as world:
        (server,) = world.serving
        states = []
        for request in (Drain, Ready):
            world.request(server.host.id, request(server.host.id))
            world.wait(1)
            server.command("stop")
            world.wait(1)
            states.append(server.daemon.eligibility._conditions[GROUP]["module"].state)
        assert states == ["unknown", "unmet"]
        assert world.is_served_without(server)
