# SPDX-License-Identifier: Apache-2.0
"""A module's state machine: the scripts of each step against SafeKit's order, and what holds whatever happens."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from farmd.base.clock import boot_id
from farmd.base.errors import Refused
from farmd.config.module.reader import parse_module
from farmd.config.module.values import BootPolicy, ModuleAction, ModuleMode
from farmd.host.cgroups import ControlGroup
from farmd.model.runtime.resources import ResourceState
from farmd.modules import memory
from farmd.modules.loops import LoopCounter
from farmd.modules.machine import (
    RUNNING,
    TRANSITIONS,
    ModuleCommand,
    ModuleMachine,
    ModuleState,
    Readiness,
    Rest,
    RunScripts,
)
from farmd.modules.outside import DaemonCalls
from farmd.modules.scripts import ScriptEnd, ScriptRunner
from farmd.modules.supervisor import ModuleSupervisor
from tests.support.modules.machine import (
    Run,
)

CLEAN_STOP = ["stop_both", "transition", "stop_both force", "poststop", "transition"]


def test_a_farm_module_starts_and_stops_in_safekits_order() -> None:
    run = Run()

    assert run.take(run.machine.start()) == ["transition", "prestart", "transition", "start_both"]
    assert (run.machine.state, run.machine.readiness) == (ModuleState.UP, Readiness.READY)
    assert run.take(run.machine.stop()) == CLEAN_STOP
    assert (run.machine.state, run.machine.readiness) == (ModuleState.STOP, Readiness.NOT_READY)


def test_a_light_module_runs_alone() -> None:
    run = Run(ModuleMode.LIGHT)

    assert run.take(run.machine.start())[-3:] == ["start_both", "start_prim", "start_sec"]
    assert run.machine.state is ModuleState.ALONE
    assert run.take(run.machine.stop())[:3] == ["stop_sec", "stop_prim", "stop_both"]


def test_an_application_that_lost_its_files_to_the_other_node_has_not_failed() -> None:
    """Else a server that hung a few times would not take over any more."""
    run = Run(ModuleMode.MIRROR)
    run.take(run.machine.start())
    for _ in range(5):
        run.take(run.machine.allow(True))
        assert run.machine.state is ModuleState.PRIM
        for _ in range(2):  # Before farmd knows that the files are gone it has tried to help.
            run.take(run.machine.fail(ModuleAction.RESTART, "its files are gone", run.now_s))
        restart = run.machine.fail(ModuleAction.RESTART, "its files are gone", run.now_s)
        assert run.machine.allow(False, at_once=True) == []
        run.take(restart, failure="it does not start")
        assert (run.machine.state, run.machine.wanted) == (ModuleState.WAIT, True)
    assert "module.gave_up" not in run.reports


def test_a_restart_keeps_the_state_and_runs_no_transition() -> None:
    run = Run()
    run.take(run.machine.start())

    assert run.take(run.machine.command(ModuleAction.RESTART)) == ["stop_both", "stop_both force", "start_both"]


def test_the_fourth_failure_in_the_interval_stops_the_module() -> None:
    run = Run()
    run.take(run.machine.start())

    for _ in range(3):
        run.take(run.machine.fail(ModuleAction.RESTART, "port dead", run.now_s))
        assert run.machine.serves
    assert run.take(run.machine.fail(ModuleAction.RESTART, "port dead", run.now_s)) == CLEAN_STOP

    assert run.reports == ["module.restart"] * 3 + ["module.gave_up"]
    assert "port dead" in run.machine.failure


def test_a_website_whose_database_is_away_four_times_a_day_comes_back_each_time() -> None:
    """Other nodes have its clients, if they can; stopped on all of them for good, nobody would have them."""
    run = Run()
    run.take(run.machine.start())
    for _ in range(3):
        run.take(run.machine.fail(ModuleAction.RESTART, "status 500", run.now_s, may_stay_ill=True))
    assert run.take(run.machine.fail(ModuleAction.RESTART, "status 500", run.now_s, may_stay_ill=True)) == []
    assert (run.machine.serves, run.machine.left_ill) == (True, True)

    run.machine.mark_healthy(run.now_s)
    assert not run.machine.left_ill
    for _ in range(2):  # The fault that is over counts once.
        run.take(run.machine.fail(ModuleAction.RESTART, "was killed", run.now_s))
    assert run.take(run.machine.fail(ModuleAction.RESTART, "was killed", run.now_s)) == CLEAN_STOP
    assert run.reports == ["module.restart"] * 3 + [
        "module.left_ill",
        "module.restart",
        "module.restart",
        "module.gave_up",
    ]


def test_an_order_of_a_person_and_time_forgive_failures() -> None:
    run = Run(max_loop=1)
    run.take(run.machine.start())
    run.take(run.machine.fail(ModuleAction.RESTART, "x", 0.0))
    run.take(run.machine.fail(ModuleAction.RESTART, "x", 100.0))
    assert run.machine.serves

    run.take(run.machine.command(ModuleAction.RESTART))
    run.take(run.machine.fail(ModuleAction.RESTART, "x", 101.0))
    assert run.machine.serves

    run.take(run.machine.fail(ModuleAction.RESTART, "x", 102.0))
    assert run.machine.state is ModuleState.STOP


def test_what_is_missing_keeps_it_waiting_and_its_return_starts_it() -> None:
    run = Run()
    run.take(run.machine.update_wait_cause("eth0 has no carrier", 0.0, unsure=False))
    run.take(run.machine.start())
    assert (run.machine.state, run.machine.readiness) == (ModuleState.WAIT, Readiness.NOT_READY)

    run.take(run.machine.update_wait_cause("", 0.0, unsure=True))
    assert (run.machine.state, run.machine.readiness) == (ModuleState.WAIT, Readiness.TRANSIENT)

    assert run.take(run.machine.update_wait_cause("", 0.0, unsure=False)) == ["transition", "start_both"]
    for _ in range(5):  # Somebody works at the cables. That is no failure of the application.
        assert run.take(run.machine.update_wait_cause("eth0 has no carrier", 0.0, unsure=False))[:1] == ["stop_both"]
        assert run.take(run.machine.update_wait_cause("", 0.0, unsure=False)) == ["transition", "start_both"]


def test_an_order_that_comes_while_scripts_run_is_done_after_them() -> None:
    run = Run()
    (first,) = run.machine.start()
    assert run.machine.stop() == []

    run.take([first])

    assert run.machine.state is ModuleState.STOP
    assert "start_both" not in run.scripts


def fail_to_start(machine: ModuleMachine, commands: list[ModuleCommand], times: int) -> list[float]:
    """Let so many starts fail; the pauses between them."""
    rests: list[float] = []
    while times and (commands or machine.rests_for):
        rests += [one.seconds for one in commands if isinstance(one, Rest)]
        if machine.busy is None:
            commands = machine.rested()
            continue
        is_start = machine.busy.target in RUNNING
        times -= is_start
        commands = machine.finished("no nginx.conf" if is_start else "", 0.0)
    return rests


def test_a_start_that_fails_is_tried_again_with_pauses_until_it_is_enough() -> None:
    """A file or a name server that is away for some seconds shall need no person."""
    run = Run()
    assert fail_to_start(run.machine, run.machine.start(), 5) == [2, 4]
    assert run.machine.state is ModuleState.STOP
    assert "no nginx.conf" in run.machine.failure


def test_a_website_that_no_other_node_serves_is_never_given_up() -> None:
    run = Run()
    machine = run.machine
    fail_to_start(machine, machine.start(), 5)
    assert machine.gave_up
    commands = machine.set_others_can_run(can=False)
    assert fail_to_start(machine, commands, 9)[-2:] == [20, 20], "nobody else serves it"
    run.take(machine.finished("", 0.0))
    run.take(machine.set_others_can_run(can=True))
    assert machine.serves, "what was wrong is over on another node, and here, too"


def test_a_database_that_only_this_node_can_run_is_tried_until_it_starts() -> None:
    """After a takeover there may be no memory yet, or a disk that is late."""
    run = Run(ModuleMode.MIRROR)
    machine = run.machine
    machine.others_can = False
    machine.allow(True)
    rests = []
    commands = machine.start()
    for _ in range(9):
        while any(isinstance(one, RunScripts) for one in commands):
            commands = machine.finished("no memory" if machine.busy and machine.busy.target in RUNNING else "", 0.0)
            rests += [one.seconds for one in commands if isinstance(one, Rest)]
        assert "no memory" in machine.rests_for
        assert (machine.state, machine.wanted) == (ModuleState.WAIT, True)
        commands = machine.rested()
    assert rests == [2, 4, 8, 16, 20, 20, 20, 20, 20]
    run.take(commands)
    assert (machine.serves, machine.rests_for) == (True, "")

    machine.others_can = True
    run.take(machine.fail(ModuleAction.RESTART, "was killed", 0.0))
    assert (machine.gave_up, run.reports[-1]) == (True, "module.gave_up"), "now it goes to the other node"


def test_no_row_is_there_twice_and_each_ends_where_another_begins() -> None:
    rows = [(row.source, row.target, row.action) for row in TRANSITIONS]

    assert len(set(rows)) == len(rows)
    assert {row.target for row in TRANSITIONS} == {row.source for row in TRANSITIONS}


STEPS = st.sampled_from(
    ["start", "stop", "restart", "stopstart", "fail", "fail start", "missing", "back", "unsure", "end", "end badly"]
)


@settings(max_examples=300, deadline=None)
@given(st.lists(STEPS, max_size=40))
def test_whatever_happens_scripts_run_alone_and_the_last_command_wins(steps: list[str]) -> None:
    machine = ModuleMachine(ModuleMode.FARM, LoopCounter(1000, 100.0), gives_up=False)
    running = 0

    def take(commands: list[ModuleCommand]) -> None:
        nonlocal running
        running += sum(isinstance(one, RunScripts) for one in commands)
        assert running <= 1

    def end(failure: str = "") -> None:
        nonlocal running
        if running:
            running -= 1
            take(machine.finished(failure, 0.0))

    wanted = False
    for step in steps:
        match step:
            case "start" | "stop":
                wanted = step == "start"
                take(machine.start() if wanted else machine.stop())
            case "restart" | "stopstart":
                take(machine.command(ModuleAction(step)))
            case "fail" | "fail start":
                take(machine.fail(ModuleAction.RESTART if step == "fail" else ModuleAction.STOPSTART, "x", 0.0))
            case "missing" | "back" | "unsure":
                take(machine.update_wait_cause("x" if step == "missing" else "", 0.0, unsure=step == "unsure"))
            case _:
                end("x" if step == "end badly" else "")
    take(machine.update_wait_cause("", 0.0, unsure=False))
    for _ in range(10):
        end()
        take(machine.rested())

    assert running == 0
    assert machine.state is (ModuleState.UP if wanted else ModuleState.STOP)
    assert machine.serves is wanted


@pytest.mark.parametrize("interval_s", [0.0, 10.0])
def test_an_interval_of_zero_allows_everything(interval_s: float) -> None:
    loops = LoopCounter(2, interval_s)

    assert [loops.allow(0.0) for _ in range(3)] == [True, True, interval_s == 0]


def test_the_count_survives_a_restart_of_farmd() -> None:
    loops = LoopCounter(2, 10.0)
    loops.allow(0.0)
    loops.allow(5.0)
    later = LoopCounter(2, 10.0)
    later.restore(loops.ages_s(6.0), 100.0)

    assert not later.allow(103.0)
    assert later.allow(104.5)


def test_why_a_module_was_stopped_for_good_outlives_farmd(tmp_path: Path) -> None:
    """farmd starts again with every change of the configuration."""
    memory.save(tmp_path, memory.ModuleMemory(wanted=False, trouble="the disk is full"))
    outside = DaemonCalls(
        lambda *_: None, lambda *_: None, lambda *_, **__: None, lambda _: "", str, tmp_path / "api.sock"
    )

    supervisor = ModuleSupervisor(parse_module("", tmp_path / "web" / "module.toml"), tmp_path, outside)

    assert supervisor.machine.failure == "the disk is full"


def test_the_scripts_of_a_new_version_run_once_also_while_the_module_is_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ran: list[str] = []

    async def run(_: ScriptRunner, script: str, arguments: list[str], timeout_s: float) -> ScriptEnd:
        ran.append(script)
        return ScriptEnd(script, 0, 0.0, tmp_path / "log")

    monkeypatch.setattr(ScriptRunner, "run", run)
    monkeypatch.setattr(ControlGroup, "processes", lambda _: [])
    memory.save(tmp_path, memory.ModuleMemory(boot=boot_id(), wanted=False, configured="the version before"))
    scripts = tmp_path / "web" / "bin"
    scripts.mkdir(parents=True)
    (scripts / "postconfig").touch()
    outside = DaemonCalls(
        lambda *_: None, lambda *_: None, lambda *_, **__: None, lambda _: "", str, tmp_path / "api.sock"
    )
    for _ in range(2):  # farmd starts twice
        asyncio.run(ModuleSupervisor(parse_module("", tmp_path / "web" / "module.toml"), tmp_path, outside).begin())
    assert ran == ["postconfig"]


def test_a_restart_of_farmd_stops_nothing_where_nothing_ran(tmp_path: Path) -> None:
    """Its stop scripts may be about the primary, which is another server."""
    (tmp_path / "db" / "bin").mkdir(parents=True)
    (script := tmp_path / "db" / "bin" / "stop_both").write_text(f"#!/bin/sh\ntouch {tmp_path}/stopped\n")
    script.chmod(0o755)
    module = parse_module('mode = "mirror"\nnodes = ["a", "b"]\ndirectories = ["/srv"]\n', tmp_path / "db/module.toml")
    outside = DaemonCalls(
        lambda *_: None, lambda *_: None, lambda *_, **__: None, lambda _: "", str, tmp_path / "api.sock"
    )

    async def run() -> ModuleSupervisor:
        supervisor, changed = ModuleSupervisor(module, tmp_path / "state", outside), asyncio.Event()
        supervisor.subscribe(changed.set)
        await supervisor.begin()
        while supervisor.machine.busy is not None:
            changed.clear()
            await changed.wait()
        return supervisor

    assert asyncio.run(run()).machine.state is ModuleState.WAIT
    assert asyncio.run(run()).machine.state is ModuleState.WAIT
    assert not (tmp_path / "stopped").exists()


def test_an_application_that_starts_at_the_third_try_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("farmd.modules.retries.MOST_REST_S", 0.01)
    (tmp_path / "db" / "bin").mkdir(parents=True)
    (script := tmp_path / "db" / "bin" / "start_prim").write_text(
        f"#!/bin/sh\necho >>{tmp_path}/tries\n[ -e {tmp_path}/on ]"
    )
    script.chmod(0o755)
    text = 'mode = "mirror"\nnodes = ["a", "b"]\ndirectories = ["/srv"]\nmax_loop = 1\n'
    told: list[str] = []
    outside = DaemonCalls(
        lambda kind, *_: told.append(kind), lambda *_: None, lambda *_, **__: None, lambda _: "", str, tmp_path / "api"
    )

    async def run() -> ModuleSupervisor:
        supervisor = ModuleSupervisor(parse_module(text, tmp_path / "db/module.toml"), tmp_path / "state", outside)
        changed = asyncio.Event()
        supervisor.subscribe(changed.set)
        await supervisor.begin()
        supervisor.set_others_can_run(can=False)
        supervisor.allow(True, at_once=False)
        while supervisor.machine.state is not ModuleState.PRIM or supervisor.machine.busy is not None:
            changed.clear()
            if told.count("module.stopstart") == 3:
                (tmp_path / "on").touch()
            await changed.wait()
        supervisor.end()
        return supervisor

    assert asyncio.run(run()).machine.serves
    assert "module.gave_up" not in told


async def test_nothing_follows_from_paused_checks_until_they_go_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "web" / "bin").mkdir(parents=True)
    text = 'failover = """mine: if (custom.queue == down) then restart();"""\n'
    module = parse_module(text, tmp_path / "web" / "module.toml")
    told: list[str] = []
    outside = DaemonCalls(
        lambda kind, *_: told.append(kind),
        lambda *_: None,
        lambda *_, **__: None,
        lambda _: "",
        str,
        tmp_path / "api.sock",
    )

    async def settled() -> ModuleSupervisor:
        supervisor, changed = ModuleSupervisor(module, tmp_path / "state", outside), asyncio.Event()
        supervisor.subscribe(changed.set)
        await supervisor.begin()
        while supervisor.machine.busy is not None:
            changed.clear()
            await changed.wait()
        return supervisor

    monkeypatch.setattr("farmd.base.files.writer._PATIENCE_S", 60)  # The file is read back at once.
    supervisor = await settled()
    supervisor.pause(True)
    supervisor = await settled()  # farmd starts again, and still knows.
    supervisor.checks.set_resource_state("custom.queue", ResourceState.DOWN)
    assert (supervisor.is_paused, "module.restart" in told) == (True, False)
    with pytest.raises(Refused):
        supervisor.command("restart", "a script wants it")
    supervisor.pause(False)
    assert told[-1] == "module.restart"

    supervisor.set_at_boot(BootPolicy.OFF)
    monkeypatch.setattr(memory, "boot_id", lambda: "the next boot")
    assert (await settled()).machine.state is ModuleState.STOP
    (await settled()).set_at_boot(BootPolicy.AUTO)
    assert (await settled()).at_boot is BootPolicy.AUTO


def test_a_fault_that_is_over_counts_once_and_the_fourth_fault_stops_the_module() -> None:
    run = Run()
    run.take(run.machine.start())
    for restarts in (3, 2, 1):
        for _ in range(restarts):
            run.take(run.machine.fail(ModuleAction.RESTART, "it has ended", run.now_s))
        run.machine.mark_healthy(run.now_s)
    assert run.reports == ["module.restart"] * 6

    run.machine.loops.interval_s = 86400.0
    run.take(run.machine.fail(ModuleAction.RESTART, "it hangs", run.now_s))
    assert run.machine.failure == "stopped for good after more failures within 24 h than max_loop = 3 allows: it hangs"
