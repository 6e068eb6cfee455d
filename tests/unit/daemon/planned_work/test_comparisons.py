# SPDX-License-Identifier: Apache-2.0
"""When the replicas are compared: weekly, at night, one mirror at a time, and not during planned work."""

from itertools import pairwise
from time import gmtime
from types import SimpleNamespace

import pytest

from farmd.base.errors import FarmError
from farmd.daemon.planned_work import comparisons
from farmd.daemon.planned_work.comparisons import RegularComparisons

HOUR_S, DAY_S = 3600, 86400
BEGIN_S = 20_000 * DAY_S + 12 * HOUR_S
TAKES_S = 1500


class Agents:
    """The mirrors of one node."""

    def __init__(self, stage, node):
        self.stage, self.node, self.jobs = stage, node, {}

    def names(self):
        return ["a", "b"]

    async def status(self, name):
        return self.status_now(name)

    def status_now(self, name):
        role = "primary" if self.stage.primaries[name] == self.node else "secondary"
        job = None
        if name in self.jobs:
            number, began_s = self.jobs[name]
            state = "running" if self.stage.now_s < began_s + TAKES_S else self.stage.outcome
            job = {"number": number, "state": state, "result": {"error": "the peer was lost"}}
        return {"role": role, "in_sync": True, "job": job, **self.stage.more}

    async def command(self, name, verb, options):
        assert (verb, options.by_itself, self.stage.primaries[name]) == ("verify", True, self.node)
        if self.stage.outcome == "refused":
            raise FarmError(name, "it is not in sync", "")
        self.stage.begun.append((name, self.stage.now_s))
        self.jobs[name] = len(self.stage.begun), self.stage.now_s
        return {"job": len(self.stage.begun)}


class TwoPrimaries:
    """Two nodes, each the primary of one mirror."""

    def __init__(self, folder, monkeypatch):
        self.folder, self.now_s, self.begun = folder, BEGIN_S, []
        self.primaries, self.states = {"a": "node1", "b": "node2"}, {"node1": "up", "node2": "up"}
        self.problems, self.outcome, self.more = [], "done", {}
        monkeypatch.setattr(comparisons, "time", SimpleNamespace(time=lambda: self.now_s, localtime=gmtime))
        self.agents = {node: Agents(self, node) for node in self.states}
        self.restart()

    def restart(self, interval_s=7 * DAY_S):
        self.controllers = {}
        for node, agents in self.agents.items():
            (self.folder / node).mkdir(exist_ok=True)
            self.controllers[node] = RegularComparisons(interval_s, self.folder / node, agents, self.diagnose)

    async def diagnose(self):
        statuses = {}
        for node, agents in self.agents.items():
            shown = await self.controllers[node].show()
            statuses[node] = {"comparisons": shown.data, "mirrors": list(map(agents.status_now, agents.names()))}
        members = [{"name": node, "state": state} for node, state in self.states.items()]
        view = {"members": members, "pairs": dict.fromkeys("ab", ("node1", "node2"))}
        return SimpleNamespace(statuses=statuses, view=view, problems=self.problems)

    async def run(self, days):
        """Return the mirrors whose comparisons began."""
        before = len(self.begun)
        for _ in range(round(days * DAY_S / 600)):
            for controller in self.controllers.values():
                await controller.poll()
            self.now_s += 600
        return [name for name, _ in self.begun[before:]]

    async def codes(self):
        return [finding.kind.code for finding in (await self.controllers["node1"].show()).findings]


@pytest.fixture
def stage(tmp_path, monkeypatch):
    return TwoPrimaries(tmp_path, monkeypatch)


async def test_each_mirror_is_compared_weekly_at_night_one_after_the_other(stage):
    assert await stage.run(6) == []
    assert await stage.run(16) == ["a", "b"] * 3
    times_s = [at_s for _, at_s in stage.begun]
    assert {gmtime(at_s).tm_hour for at_s in times_s} <= {4, 5}
    assert min(later - earlier for earlier, later in pairwise(times_s)) >= TAKES_S


async def test_neither_a_restart_nor_a_failover_begins_one_or_puts_one_off(stage):
    for _ in range(6):
        assert await stage.run(1) == []
        stage.restart()
    assert await stage.run(2) == ["a", "b"]
    stage.primaries = {"a": "node2", "b": "node1"}
    assert await stage.run(5) == []
    assert await stage.run(2) == ["a", "b"]


@pytest.mark.parametrize(
    "hindrance",
    [
        {"problems": [{"code": "patch-under-way"}]},
        {"states": {"node1": "up", "node2": "drained"}},
        {"more": {"in_sync": False}},
        {"more": {"outdated": True}},
        {"more": {"resync": {"what": "resync"}}},
        {"more": {"findings": [{"values": {"is_damage": True}}]}},
    ],
    ids=str,
)
async def test_none_begins_until_a_hindrance_is_over(stage, hindrance):
    before = {name: getattr(stage, name) for name in hindrance}
    vars(stage).update(hindrance)
    assert await stage.run(9) == []
    vars(stage).update(before)
    assert await stage.run(0.1) == ["a", "b"]


@pytest.mark.parametrize("outcome", ["failed", "refused"])
async def test_one_that_fails_is_repeated_and_at_last_a_warning(stage, outcome):
    stage.outcome = outcome
    await stage.run(13)
    assert await stage.codes() == []
    assert len(await stage.run(2)) <= 6
    assert await stage.codes() == ["replicas-not-compared"]
    stage.outcome = "done"
    await stage.run(1)
    assert await stage.codes() == []


async def test_they_can_be_turned_off(stage):
    stage.restart(None)
    assert await stage.run(10) == []
