# SPDX-License-Identifier: Apache-2.0
"""Mirrors get new standbys in seeded histories and keep their promises, and do not once a safeguard is taken away."""

from dataclasses import replace
from itertools import pairwise

import pytest

from farmd.daemon.planned_work.operations import Operations
from farmd.daemon.policy import new_standby as policy
from tests.sim.batches import batches
from tests.sim.operations.scheduler import pause
from tests.sim.operations.spares import HEAL_AFTER_S, SpareHistory
from tests.sim.patching import patched

_BATCH = 12


@pytest.fixture(scope="module")
def top(tmp_path_factory):
    return tmp_path_factory.mktemp("spares")


@pytest.mark.parametrize("batch", batches(25))
def test_the_promises_hold_and_each_mirror_heals(top, batch):
    moves = 0
    for seed in range(batch * _BATCH, (batch + 1) * _BATCH):
        print(f"seed {seed}")
        moves += SpareHistory(top, seed).run().world.moves
    assert moves


async def findings_on(history, node):
    shown = await history.world.servers[node].farmd.new_standbys.show()
    return [(finding.kind.code, finding.node or finding.values.get("spare")) for finding in shown.findings]


def test_two_mirrors_move_after_the_wait_and_the_node_that_returns_is_the_next_spare(top):
    async def script(history):
        world, db = history.world, history.world.mirrors["db"]
        world.unfit = {"node4", "node5"}
        world.servers["node2"].cut_power()
        await pause(20)
        assert await findings_on(history, "node1") == [("new-standby-planned", "node3")]
        await pause(HEAL_AFTER_S - 25)
        assert world.moves == 0
        assert await history.heals(150)
        assert (db.standby, world.mirrors["mail"].standby) == ("node3", "node1")
        world.servers["node2"].boot()
        world.servers["node1"].cut_power()
        await pause(5)
        assert await history.heals(HEAL_AFTER_S + 150)
        assert (db.primary, db.standby) == ("node3", "node2")

    SpareHistory(top, 1).run(script)


def test_the_status_names_each_unfit_spare_until_one_is_fit(top):
    async def script(history):
        world = history.world
        world.unfit = {"node1", "node4", "node5"}
        world.servers["node2"].cut_power()
        await pause(3 * HEAL_AFTER_S)
        assert sorted(await findings_on(history, "node3")) == [("no-spare", node) for node in sorted(world.unfit)]
        world.unfit.remove("node5")
        assert await history.heals(100)
        assert world.mirrors["mail"].standby == "node5"

    SpareHistory(top, 1).run(script)


async def fail_everywhere(history):
    world, db = history.world, history.world.mirrors["db"]
    world.unfit, world.failing_drills, world.with_bad_disk = {"node3", "node2"}, {"node4"}, {"node5"}
    world.mirrors["mail"].is_in_sync = False  # So that it waits for its primary.
    world.servers["node3"].cut_power()
    world.servers["node2"].cut_power()
    await pause(3000)
    assert await findings_on(history, "node1") == [("new-standby-failed", "node5")]
    assert db.copies == {"node4": 1, "node5": 1}
    begun_s = [int(record.ident) / 1000 for record in world.servers["node1"].farmd.operations.book.records]
    gaps_s = [later - earlier for earlier, later in pairwise(begun_s)]
    assert len(gaps_s) > 3
    assert gaps_s == sorted(gaps_s)
    world.with_bad_disk.clear()
    await pause(4000)
    assert db.is_protected
    assert await findings_on(history, "node1") == []


def test_a_failure_is_told_and_tried_again_on_each_node_once_with_a_growing_pause(top):
    SpareHistory(top, 1).run(fail_everywhere)


def forgetting_failures(facts, fit, decide=policy.decide):
    decision = decide(facts, fit)
    return replace(decision, order=replace(decision.order, node=fit[0])) if fit else decision


def ignoring_drains(facts, hold_of=policy.hold_of):
    return hold_of(replace(facts, drained=()))


@pytest.mark.parametrize(
    ("patch", "promise", "faults"),
    [
        ((policy, "_left_of_wait_s", lambda _: 0), "too early", ("reboot",)),
        ((policy, "_has_every_commit", lambda _: True), "the standby counts", ("lose_register", "lose_node")),
        ((policy, "hold_of", ignoring_drains), "during a drain", ("drain", "lose_node")),
        ((Operations, "_has_place", lambda *_: False), "at once", ("lose_node",)),
    ],
    ids=["no-wait", "no-grant", "no-drain", "no-lock"],
)
def test_the_mutant_is_caught(top, patch, promise, faults):
    with patched([patch]), pytest.raises(AssertionError, match=promise):  # noqa: PT012 - any seed will do
        for seed in range(60):
            SpareHistory(top, seed, faults).run()
    SpareHistory(top, seed, faults).run()


def test_replicas_pile_up_if_a_node_that_has_failed_is_chosen_again(top):
    with patched([(policy, "decide", forgetting_failures)]), pytest.raises(AssertionError, match="pile up"):
        SpareHistory(top, 1).run(fail_everywhere)
