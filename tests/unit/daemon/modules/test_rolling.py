# SPDX-License-Identifier: Apache-2.0
"""A node's side of a rolling operation: its lease, its checks, its connections, and what people are told."""

import asyncio
from dataclasses import replace
from unittest.mock import Mock

from farmd.base.findings.catalogue.rolling import ROLL_BUSY, ROLL_LAPSED
from farmd.cluster.balancing.canary import TrialClients, judge_canary, without_statuses
from farmd.cluster.balancing.tallies import Symptom
from farmd.cluster.protocol.memory.fitness import Fitness
from farmd.daemon.modules import rolling
from farmd.daemon.modules.requests import RollBody, StageBody
from farmd.daemon.policy.rolling import canary_percent, group_state
from farmd.daemon.policy.snapshot import Snapshot
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.daemon.runtime.routes import NoBody
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.measured.statuses import StatusCounts
from farmd.model.measured.traffic import Outcomes
from farmd.modules.checks.probe import CheckFailed, ModuleProbe
from farmd.modules.checks.watch import CheckWatch, PollPace
from farmd.status.stories.book import QUIET_MS
from farmd.status.stories.sentence import compose
from tests.raising import raises_kind
from tests.unit import farms
from tests.unit.fake_engine import FakeEngine
from tests.unit.hurried_loop import in_hurried_loop
from tests.unit.status.stories.events import event, hear
from tests.unit.waiting import until


def request(ident):
    made = Mock(path_params={"roll": ident})
    made.state.caller.name = "ops"
    return made


async def test_a_lease_excludes_others_outlasts_farmd_and_lapses(tmp_path, monkeypatch):
    config = farms.config(tmp_path)
    engine = FakeEngine()

    def start_farmd():
        eligibility = Eligibility(config, engine)
        modules = Mock(supervisors={}, serving_shared_files=list)
        weights = Mock(ceiling=lambda _, weight: weight)
        return rolling.RollingNode(
            config, engine, eligibility, weights, modules, None, Mock(), None, Mock(), Mock(), Mock()
        ), eligibility

    node, eligibility = start_farmd()
    await node._begin(request("one"), RollBody("deployment", path="/www"))
    await node._enter(request("one"), StageBody("draining"))
    assert eligibility.is_last_resort(0)
    await node._enter(request("one"), StageBody("out", keeps=["heavy"]))
    await until(lambda: node._file.read().stage == "out")

    node, eligibility = start_farmd()
    assert (eligibility.are_met(0), eligibility.is_last_resort(0), eligibility.are_met(1)) == (False, False, True)
    with raises_kind(ROLL_BUSY, by="ops"):
        await node._begin(request("two"), RollBody("restart"))

    monkeypatch.setattr(rolling, "boot_ns", lambda: 2**63)
    await node.poll()
    report = await engine.report()
    out = replace(report.peers[0], unavailable=(Unavailability.NOT_WELL,))
    await eligibility.flush(replace(report, peers=(out,)), 0)
    engine.ask.assert_called_with("hinder", group=0, there=False, ordered=True)
    with raises_kind(ROLL_LAPSED):
        await node._renew(request("one"), NoBody())


def test_only_a_commanded_return_has_no_hold_down():
    fitness = Fitness(farms.config().timing)
    for is_commanded, said in ((False, bytes([Unavailability.RECOVERING])), (True, b"")):
        fitness.change(0, 0, Unavailability.NOT_WELL, 1, is_commanded=True)
        fitness.change(1, 0, Unavailability.NOT_WELL, 0, is_commanded=is_commanded)
        assert fitness.unavailable == said


def test_drained_nodes_are_no_relief_and_do_not_count_for_a_canarys_share():
    def drained(*nodes):
        return Snapshot(farms.config(), farms.report(farms.view(drained=frozenset(nodes))))

    assert [group_state(now, 0)["has_relief"] for now in (drained(1), drained(1, 2))] == [True, False]
    assert [canary_percent(now, 0, 100, 20) for now in (drained(), drained(1))] == [50, 25]


@in_hurried_loop
async def test_a_probe_that_began_before_the_call_does_not_count():
    class Page(ModuleProbe):
        is_broken = False

        async def poll(self):
            was_broken = self.is_broken
            await asyncio.sleep(1)
            if was_broken:
                raise CheckFailed("500")
            return "200"

    watch = CheckWatch(page := Page(), PollPace(60, 2, rise=3, fall=3), Mock())
    await asyncio.sleep(0.5)
    page.is_broken = True
    assert (await watch.poll_now(), watch.text) == (False, "500")
    page.is_broken = False
    assert await watch.poll_now()
    watch.stop()
    assert not await watch.poll_now()


def test_a_canary_fails_for_a_broken_page_unless_the_others_have_it_too():
    def votes(bad, total):
        clients = TrialClients()
        clients.add({Symptom.ERROR: Outcomes(bad=2**bad - 1)})
        clients.add({Symptom.ERROR: Outcomes(good=2**total - 1)})
        return {"web": clients.votes()}

    assert "5 of its 20 clients (25 %) got errors" in judge_canary(votes(5, 20), [votes(0, 200)])["failure"]
    assert not judge_canary(votes(5, 20), [votes(40, 200)])["failure"]
    assert not judge_canary(votes(1, 20), [votes(0, 200)])["failure"]
    assert not judge_canary(votes(5, 20), [])["is_conclusive"]


def test_a_canary_names_the_services_whose_statuses_it_has_not_seen():
    counts = {"plain": (90, 90, 0), "logged": (90, 0, 120), "redirects logged": (90, 10, 10), "idle": (0, 0, 0)}
    trials = {name: TrialClients() for name in counts}
    for name, trial in trials.items():
        trial.statuses += StatusCounts(*counts[name])

    assert without_statuses(trials) == ["redirects logged"]


def test_a_check_that_fails_during_a_turn_is_no_failover():
    events = [
        event(1, 100, "module.roll_requested", module="web", by="ops"),
        event(2, 900, "module.share", module="web", serves=False, cause="500"),
        event(3, 2000, "module.share", module="web", serves=True),
        event(4, 2100, "module.rolled", module="web"),
    ]
    book, moments = hear("node1", events)
    (draft,) = book.due(moments[-1].at_ms + QUIET_MS)
    assert (
        compose(draft, moments).text == "web on node1 was taken out of service for an update, because ops ordered it."
    )
