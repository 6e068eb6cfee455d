# SPDX-License-Identifier: Apache-2.0
"""A light module runs on one node: random farms in which everybody sees the same view, and some see nothing."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.config.module.values import ApplicationMark, ModuleConfig, ModuleMode
from farmd.daemon.modules import light
from farmd.daemon.modules.light import SingleInstance
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.host.launch import PlainProcesses
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import weights_table
from farmd.model.network.rules import Group
from farmd.modules.loops import LoopCounter
from farmd.modules.machine import ModuleMachine, ModuleState, Readiness
from farmd.modules.supervisor import ModuleSupervisor
from farmd.modules.takeover import single_owner
from farmd.modules.takeover.preference import STEP_DOWN
from farmd.modules.takeover.single_owner import PATIENCE_S, SUCCESSOR_WAITS_S, OwnerSeen, SingleOwner
from tests.unit import farms
from tests.unit.fake_engine import FakeEngine

NAMES = {NodeId(number): f"node{number + 1}" for number in range(3)}


def nodes(*numbers: int) -> frozenset[NodeId]:
    return frozenset(map(NodeId, numbers))


def test_the_first_able_node_begins_and_keeps_it_when_others_come() -> None:
    owner = SingleOwner()

    assert not owner.poll(0.0, OwnerSeen(NodeId(1), False, has_lease=False), NAMES)
    assert owner.poll(1.0, OwnerSeen(NodeId(1), False, True, nodes(), nodes(1, 2)), NAMES)
    assert owner.poll(2.0, OwnerSeen(NodeId(1), False, True, nodes(1), nodes(0, 1, 2)), NAMES)
    assert not owner.poll(3.0, OwnerSeen(NodeId(1), False, True, nodes(0, 1), nodes(0, 1, 2)), NAMES)
    assert owner.why == "node1 runs it"


def test_a_drained_owner_gives_it_up_before_the_next_one_begins() -> None:
    old, new = SingleOwner(), SingleOwner()

    assert old.poll(0.0, OwnerSeen(NodeId(0), False, True, nodes(0), nodes(0, 1)), NAMES)
    assert not old.poll(1.0, OwnerSeen(NodeId(0), False, True, nodes(0), nodes(1)), NAMES)
    assert not new.poll(1.0, OwnerSeen(NodeId(1), False, True, nodes(0), nodes(1)), NAMES)
    assert new.poll(2.0, OwnerSeen(NodeId(1), False, True, nodes(), nodes(1)), NAMES)


def test_a_drained_node_stands_by() -> None:
    owner = SingleOwner()
    assert not owner.poll(0.0, OwnerSeen(NodeId(0), False, True, nodes(1), nodes(1), drained=nodes(0)), NAMES)
    assert owner.displayed_state(ModuleState.WAIT, Readiness.NOT_READY) == (ModuleState.SECOND, Readiness.READY)


def test_a_drained_node_runs_it_only_if_nobody_else_can() -> None:
    """With three nodes of which this one is drained."""
    module = Job().module

    def able(*members: int) -> frozenset[NodeId]:
        view = farms.view(nodes(*members), drained=nodes(0))
        return module._observe(farms.report(view), allowed=False).able

    assert able(0, 1, 2) == nodes(1, 2)
    assert able(0) == nodes(0)


def test_a_blink_of_the_network_restarts_nothing_and_a_lost_node_stops() -> None:
    owner = SingleOwner()
    owner.poll(0.0, OwnerSeen(NodeId(0), False, True, nodes(0), nodes(0, 1)), NAMES)

    lost_s = 200.0  # The module has rested until then.
    assert owner.poll(lost_s, OwnerSeen(NodeId(0), True, has_lease=False), NAMES)
    assert owner.poll(lost_s + PATIENCE_S, OwnerSeen(NodeId(0), True, has_lease=False), NAMES)
    assert not owner.poll(lost_s + PATIENCE_S + 0.1, OwnerSeen(NodeId(0), True, has_lease=False), NAMES)
    assert owner.why == "this node hears no majority of the cluster"


def test_the_successor_of_a_lost_node_waits_until_the_job_is_frozen_there() -> None:
    owner, seen = SingleOwner(), OwnerSeen(NodeId(1), False, True, nodes(), nodes(1), is_orphaned=True)

    assert [owner.poll(7 + after_s, seen, NAMES) for after_s in (0, 0.5, SUCCESSOR_WAITS_S)] == [False, False, True]


class Job:
    """A module of mode `light` on node1 of three, and the view that it works with."""

    def __init__(self, folder: Path = Path("/nowhere"), **settings: Any) -> None:
        config = replace(farms.config(folder), groups=(Group(0, "job"),))
        self.machine = ModuleMachine(ModuleMode.LIGHT, LoopCounter(3, 60.0), gives_up=False)
        self.cleared = 0
        self.supervisor = SimpleNamespace(
            config=ModuleConfig("job", folder, ModuleMode.LIGHT, **settings),
            scripts=SimpleNamespace(has=lambda _: True),
            hook_scripts=None,
            identity="job",
            subscribe=lambda _: None,
            checks=SimpleNamespace(states_for_rules=dict),
            workers=SimpleNamespace(),
            set_others_can_run=lambda can: self.machine.set_others_can_run(can=can),
            is_follower=False,
            machine=self.machine,
            has_begun=True,
            is_paused=False,
            serving=False,
            allow=lambda allowed, at_once: self.machine.allow(allowed, at_once=at_once),
            stop_strays=self._stop_strays,
            announce_standby=lambda: None,
            emergency_stop_script=lambda: "end it" if self.machine.runs else "",
        )
        engine = FakeEngine(ask=self._ask)
        supervisor = cast(ModuleSupervisor, self.supervisor)
        self.module = SingleInstance(config, supervisor, engine, Eligibility(config, engine), lambda *_: None)
        self.weights = dict.fromkeys(farms.NODES, 0)
        self.is_unavailable = False

    async def _ask(self, what: str, **arguments: Any) -> None:
        if what == "request":
            self.weights[arguments["member"]] = arguments["weight"]
        else:
            self.is_unavailable = arguments["there"]

    async def _stop_strays(self, but: object) -> None:
        self.cleared += 1

    def started(self) -> Job:
        """Start the module, which then waits to be chosen."""
        self.machine.start()
        self.machine.finished("", 0.0)
        return self

    def poll(self) -> set[NodeId]:
        """One look of node1; who has the job's clients then."""
        view = replace(farms.view(nodes(0, 1, 2)), weights=(weights_table(self.weights),))
        report = farms.report(view)
        me, *others = report.peers
        me = replace(me, unavailable=(Unavailability.NOT_WELL if self.is_unavailable else Unavailability.NONE,))
        asyncio.run(self.module._follow_view(replace(report, peers=(me, *others))))
        return {node for node, weight in self.weights.items() if weight}


@pytest.mark.parametrize("news", ["none", "owner", "stop", "silence"])
async def test_an_applications_steady_jobs_take_no_steps_until_something_changes(monkeypatch, news):
    monkeypatch.setattr(light, "_STEADY_S", -1)
    job = Job(application=ApplicationMark("shop")).started()
    job.supervisor.since = ""
    job.module._groups = SimpleNamespace(folders=AsyncMock(return_value=[]))

    def owned_by(number):
        weights = dict.fromkeys(farms.NODES, 0) | {NodeId(number): 100}
        return farms.report(replace(farms.view(nodes(0, 1, 2)), weights=(weights_table(weights),)))

    engine = job.module._engine
    engine.glance = AsyncMock(return_value=owned_by(1))
    assert await job.module.poll() > 60

    job.module.wake = Mock()
    if news == "owner":
        engine.glance.return_value = owned_by(2)
    elif news == "stop":
        job.machine.stop()
    elif news == "silence":
        engine.glance = asyncio.Event().wait
    await light.RestingInstances([job.module], engine).poll()
    assert job.module.wake.called is (news != "none")


def running_job():
    job = Job().started()
    job.poll()
    job.machine.finished("", 0.0)
    assert job.machine.runs
    return job


def test_a_job_goes_on_while_farmd_is_slow_to_restart_for_a_new_configuration(monkeypatch):
    monkeypatch.setattr(single_owner, "PATIENCE_S", -1)
    job = running_job()
    job.module._engine.goes_by_our_config = lambda _: False

    assert job.poll() == {NodeId(0)}
    assert (job.machine.allowed, job.machine.busy) == (True, None)


@pytest.mark.parametrize("farmd_ends", [False, True])
def test_a_silent_engine_freezes_the_job_unless_farmd_ends(monkeypatch, farmd_ends):
    module = running_job().module
    module._lease_ends_ns = 0

    async def wait_for_engine():
        async def glance():
            if farmd_ends:
                steps.cancel()
            await asyncio.Event().wait()

        module._engine.glance = glance
        steps = asyncio.create_task(module.run())
        await asyncio.sleep(0.1)

    monkeypatch.setattr(light, "_ANSWER_S", 0.01)
    asyncio.run(wait_for_engine())
    assert module._freezer.is_frozen is not farmd_ends


def test_nobody_else_starts_a_job_before_it_has_ended() -> None:
    """1. The owner is told to stop. 2. Its job needs a minute to end. 3. Another node starts one beside it."""
    job = Job().started()
    assert job.poll() == {NodeId(0)}
    assert job.machine.busy is not None
    job.machine.finished("", 0.0)
    job.supervisor.serving = True
    assert job.poll() == {NodeId(0)}

    job.machine.stop()
    job.supervisor.serving = False
    assert job.poll() == {NodeId(0)}
    assert job.is_unavailable
    job.machine.finished("", 0.0)
    assert job.poll() == set()


def test_a_failback_ends_the_job_before_the_better_node_gets_it() -> None:
    job = Job().started()
    job.poll()
    job.machine.finished("", 0.0)
    job.weights[NodeId(0)] = STEP_DOWN
    assert [job.poll(), job.poll()] == [{NodeId(0)}] * 2
    assert job.machine.busy is not None
    job.machine.finished("", 0.0)
    assert job.module._announcer._may()
    assert job.poll() == set()
    assert not job.module._announcer._may(), "it would call neighbours back from the next owner"


def test_a_better_node_asks_the_owner_to_step_down_and_does_not_start_yet() -> None:
    job = Job(priorities={"node1": 150}, failback=True).started()
    job.weights[NodeId(1)] = 100
    assert job.poll() == {NodeId(1)}
    assert (job.weights[NodeId(1)], job.machine.runs) == (STEP_DOWN, False)


def test_a_node_of_priority_0_is_never_chosen() -> None:
    module = Job(priorities={"node2": 0}).module
    assert module._observe(farms.report(farms.view(nodes(0, 1), drained=nodes(0))), allowed=False).able == nodes(0)


def test_a_node_that_lacks_processes_for_a_job_lets_another_have_it_until_its_rest_is_over() -> None:
    job = Job().started()
    job.poll()
    job.machine.finished("no process", 0.0, is_lack=True)
    for _ in range(4):
        job.poll()
        assert job.is_unavailable
        job.machine.finished("", 0.0)
    assert not job.machine.allowed
    job.machine.rested()
    job.poll()
    assert not job.is_unavailable


def test_a_worker_that_cannot_run_here_moves_when_its_module_has_stopped(monkeypatch) -> None:
    job = Job().started()
    job.poll()
    job.machine.finished("", 0.0)
    assert job.poll() == {0}

    assert job.supervisor.workers.move("the disk is full")
    for _ in range(3):
        assert job.poll() == {0}, "the other workers finish their jobs"
    assert (job.is_unavailable, job.machine.allowed) == (True, False)
    monkeypatch.setattr(light, "ASIDE_S", 0.0)
    job.machine.finished("", 0.0)
    assert job.poll() == set()
    job.weights[NodeId(1)] = 100
    assert job.poll() == {1}
    assert not job.is_unavailable, "it stands by again"


def test_what_ends_a_job_without_farmd_is_written_down_while_it_runs(tmp_path: Path) -> None:
    job = Job(tmp_path).started()
    for _ in range(2):
        job.poll()
    assert (tmp_path / "light" / "job").read_text() == "end it"
    job.machine.finished("", 0.0)
    job.machine.stop()
    job.machine.finished("", 0.0)
    job.poll()
    assert not (tmp_path / "light" / "job").exists()


def test_a_job_is_claimed_before_it_is_well() -> None:
    """1. It needs a minute to start. 2. Meanwhile the first node comes back, and would start it, too."""
    job = Job().started()
    assert job.poll() == {NodeId(0)}


def test_a_job_that_systemd_has_started_ends_where_another_node_runs_it() -> None:
    job = Job().started()
    job.weights[NodeId(1)] = 100
    assert job.poll() == {NodeId(1)}
    assert job.cleared == 1
    job.poll()
    assert job.cleared == 1  # It is looked for every ten seconds.

    owner = SingleOwner()  # If nobody runs it, a person may work with it here.
    assert not owner.poll(0.0, OwnerSeen(NodeId(0), False, True, nodes(), nodes()), NAMES)
    assert not owner.is_elsewhere


def test_others_do_not_wait_for_a_node_on_which_it_begins_slowly(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a boot the module may wait there for minutes."""
    job = Job()
    job.supervisor.has_begun = False
    job.poll()
    assert not job.is_unavailable  # farmd was restarted.
    monkeypatch.setattr(light, "_BEGINS_S", -1.0)
    job = Job()
    job.supervisor.has_begun = False
    job.poll()
    assert job.is_unavailable


def most_at_once(seed: int) -> int:
    """On how many nodes of one view it ran at the same time, in a farm where things happen at random."""
    chance = random.Random(seed)
    machines = {node: SingleOwner() for node in NAMES}
    running: set[NodeId] = set()
    owners: frozenset[NodeId] = frozenset()
    able = frozenset(NAMES)
    most = 0
    for second in range(60):
        if owners and chance.random() < 0.3:
            able = able ^ {chance.choice(list(NAMES))}
        for node in chance.sample(list(NAMES), 3):
            if machines[node].poll(second, OwnerSeen(node, node in running, True, owners, able), NAMES):
                running.add(node)
            else:
                running.discard(node)
                owners -= {node}  # Who stopped gives its clients up.
            most = max(most, len(running))
        if running and chance.random() < 0.7:
            owners = frozenset({min(running)})
    return most


def test_it_never_runs_twice_in_one_view() -> None:
    assert max(most_at_once(seed) for seed in range(300)) == 1


def test_that_would_be_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the rule that an owner gives it up first."""
    original = SingleOwner.poll

    def hasty(self: SingleOwner, now_s: float, seen: OwnerSeen, names: dict[NodeId, str]) -> bool:
        owners = seen.owners & seen.able
        return original(self, now_s, OwnerSeen(seen.me, seen.allowed, seen.has_lease, owners, seen.able), names)

    monkeypatch.setattr(SingleOwner, "poll", hasty)
    assert max(most_at_once(seed) for seed in range(300)) > 1


async def test_modules_that_look_in_the_same_moment_ask_the_engine_once(monkeypatch: pytest.MonkeyPatch) -> None:
    config = farms.config()
    configs: Any = SimpleNamespace(current=SimpleNamespace(config=config))
    reports = [farms.report(farms.view()), farms.report(farms.view(nodes(0)))]
    left = iter(reports)
    monkeypatch.setattr(EngineSupervisor, "report", lambda _: asyncio.sleep(0, next(left)))
    engine = EngineSupervisor(configs, config, lambda _: None, lambda *_: None, PlainProcesses())

    seen = [*await asyncio.gather(*(engine.glance() for _ in range(3))), await engine.glance()]
    assert seen == [*reports[:1] * 3, reports[1]]
