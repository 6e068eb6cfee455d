# SPDX-License-Identifier: Apache-2.0
"""What farmd finds of a module when it starts again, and what it makes of that."""

from __future__ import annotations

import asyncio
import errno
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, MagicMock

import pytest

from farmd.base.clock import boot_id
from farmd.base.errors import FarmError, PeerError
from farmd.config.module.values import ModuleConfig, ModuleMode, OtherModule, PairConfig
from farmd.daemon.modules import manager
from farmd.daemon.modules.fence import ApplicationFence
from farmd.daemon.modules.manager import ModuleManager
from farmd.daemon.modules.remote_resources import RemoteResources
from farmd.daemon.modules.status import data_of, decisions
from farmd.daemon.runtime.events import EventLog
from farmd.host import systemd
from farmd.model.answers import DecisionData
from farmd.model.runtime.resources import ResourceState
from farmd.modules import memory
from farmd.modules.check_now import check_now
from farmd.modules.checking import ModuleChecks
from farmd.modules.checks.probe import CheckFailed, ModuleProbe
from farmd.modules.machine import ModuleState, Readiness
from farmd.modules.memory import ModuleMemory
from farmd.modules.outside import DaemonCalls
from farmd.modules.scripts import ScriptEnd, ScriptRunner
from farmd.modules.supervisor import ModuleSupervisor
from tests.support.modules.supervisor import (
    Units,
    end,
    rest,
    supervisor_maker,
)
from tests.unit import farms
from tests.unit.base.findings.worded import module_problems
from tests.unit.fake_engine import FakeEngine
from tests.unit.waiting import until


@pytest.fixture
def units(monkeypatch: pytest.MonkeyPatch) -> Units:
    return Units(monkeypatch)


make = pytest.fixture(supervisor_maker, name="make")


def decided(folder: Path) -> list[DecisionData]:
    """As the next farmd knows it."""
    return decisions(EventLog(folder).since(0, 100)).get("web", [])


async def test_checks_on_demand_leave_out_only_what_a_person_has_stopped(units, make) -> None:
    async def passing() -> list[tuple[str, bool]]:
        await rest(supervisor)
        return [(one["check"], one["passes"]) for one in await check_now([supervisor], 0)]

    supervisor = make('services = ["nginx"]')
    (name,) = (one.resource for one in supervisor.config.checks)
    await supervisor.begin()
    assert await passing() == [(name, True)]
    supervisor.set_rolled(True)
    units.running.clear()
    for _ in range(4):
        assert await passing() == [(name, False)], "nothing restarts it during its turn"
    supervisor.set_rolled(False)
    assert await passing() == [(name, True)]
    supervisor.command("stop", "the disk is full")
    assert await passing() == [(name, False)]
    supervisor.command("stop")
    assert await passing() == []
    await end(supervisor)


async def test_a_stop_that_the_end_of_farmd_cut_off_goes_on(
    make, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    units = Units(monkeypatch, "cache")  # nginx has ended.
    memory.save(tmp_path, ModuleMemory(boot=boot_id(), wanted=False, trouble="the disk is full"))

    supervisor = make('services = ["cache", "nginx"]')
    await supervisor.begin()
    await end(supervisor)
    assert (supervisor.machine.state, supervisor.machine.failure) == (ModuleState.STOP, "the disk is full")
    assert units.running == set()


async def test_farmd_does_not_say_that_an_application_runs_which_has_ended_meanwhile(
    units, make, tmp_path: Path
) -> None:
    for _ in range(2):
        supervisor = make('services = ["nginx"]')
        await supervisor.begin()
        await end(supervisor)
        units.running.clear()
    told = [one["text"] for one in EventLog(tmp_path).since(0, 100) if one["type"] == "module.adopted"]
    assert told == ["is left as it is, and its checks go on"]


async def test_another_service_takes_the_place_of_the_one_before(units, make) -> None:
    """Else both want one port, and farmd restarts the new one until it gives up."""

    for services in ('["cache", "nginx"]', '["cache", "apache2"]'):
        supervisor = make(f"services = {services}")
        await supervisor.begin()
        await end(supervisor)
    assert units.running == {"cache", "apache2"}


@pytest.mark.parametrize(("trouble", "runs"), [("stopped: start of httpd failed", True), ("", False)])
async def test_a_corrected_module_starts_unless_a_person_has_stopped_it(
    units, make, tmp_path: Path, trouble: str, runs: bool
) -> None:
    stopped = ModuleMemory(boot=boot_id(), wanted=False, rests=True, configured="the version before")
    memory.save(tmp_path, replace(stopped, trouble=trouble))

    supervisor = make('services = ["nginx"]')
    (tmp_path / "web" / "module.toml").write_text("services = ['nginx']")
    await supervisor.begin()
    await end(supervisor)
    assert supervisor.machine.failure == ""
    assert ("nginx" in units.running) is runs


MODES = {"farm": "", "light": 'mode = "light"', "mirror": 'mode = "mirror"\nnodes = ["a", "b"]\ndirectories = ["/srv"]'}


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("was", ["running", "rebooted", "stopped"])
async def test_after_the_undo_of_a_version_whose_config_fails_the_module_is_as_before(
    make, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, mode: str, was: str
) -> None:
    units, script, ran = Units(monkeypatch), tmp_path / "web" / "bin" / "config", list[str]()
    script.parent.mkdir()

    async def run(_: ScriptRunner, name: str, arguments: list[str], timeout_s: float) -> ScriptEnd:
        ran.append(script.read_text())
        return ScriptEnd(name, int(ran[-1] == "bad"), 0.0, tmp_path / "log")

    async def begin(version: str) -> ModuleSupervisor:
        script.write_text(version)
        supervisor = make(f'{MODES[mode]}\nservices = ["db"]')
        await supervisor.begin()
        supervisor.set_others_can_run(can=False)
        supervisor.allow(True, at_once=False)
        await rest(supervisor)
        return supervisor

    monkeypatch.setattr(ScriptRunner, "run", run)
    supervisor = await begin("good")
    if was == "stopped":
        supervisor.command("stop")
    await end(supervisor)
    if was == "rebooted":
        units.running.clear()
        memory.save(tmp_path, replace(memory.load(tmp_path), boot="the boot before"))

    supervisor = await begin("bad")
    assert data_of(supervisor, [])["trouble"].startswith("is not configured: ")
    assert [supervisor.machine.wanted, supervisor.machine.runs, "db" in units.running] == [was == "running"] * 3
    await end(supervisor)

    supervisor = await begin("good")
    assert data_of(supervisor, [])["trouble"] == ""
    assert [supervisor.machine.wanted, supervisor.machine.runs, "db" in units.running] == [was != "stopped"] * 3
    await end(supervisor)
    assert ran == ["good", "bad", "good"]  # The failed script may have done half of its work.


@pytest.mark.parametrize("running", [(), ("db",)])
async def test_farmd_remembers_in_which_boot_the_application_ran_here(
    make, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, running: tuple[str, ...]
) -> None:
    Units(monkeypatch, *running)
    monkeypatch.setattr("farmd.base.files.writer._PATIENCE_S", 60)  # The file is read back at once.

    supervisor = make(f'{MODES["mirror"]}\nservices = ["db"]')
    await supervisor.begin()
    await rest(supervisor)
    await supervisor.stop_strays()
    assert (memory.load(tmp_path).displaced_in, memory.load(tmp_path).ran_in) == (boot_id() if running else "", "")
    supervisor.allow(True, at_once=False)
    await end(supervisor)
    assert memory.load(tmp_path).ran_in == boot_id()


async def test_a_restart_of_farmd_does_not_change_since_when_a_module_runs(
    units, make, monkeypatch: pytest.MonkeyPatch
) -> None:
    times = iter(["09:00", "10:00", "11:00", "12:00"])
    monkeypatch.setattr("farmd.modules.supervisor.utc_text", lambda: next(times))
    seen = []

    for _ in range(2):
        supervisor = make('services = ["nginx"]')
        await supervisor.begin()
        seen.append(supervisor.since)
        await end(supervisor)
        seen.append(supervisor.since)
    assert seen == ["09:00", "11:00", "11:00", "11:00"], "it waits first, and then starts"


@pytest.mark.parametrize(("command", "state"), [("stop", ModuleState.STOP), ("start", ModuleState.UP)])
async def test_a_command_counts_while_the_module_waits_after_a_boot(
    units, make, tmp_path: Path, command: str, state: ModuleState
) -> None:
    memory.save(tmp_path, ModuleMemory(boot="the one before", wanted=True, rests=True))

    supervisor = make('services = ["nginx"]\nboot_delay = "1h"')
    begins = asyncio.create_task(supervisor.begin())
    await asyncio.sleep(0)
    supervisor.command(command)
    await begins
    await end(supervisor)
    assert supervisor.machine.state is state
    assert units.running == ({"nginx"} if command == "start" else set())


async def test_a_file_that_only_scripts_may_read_hinders_nothing(
    units, make, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Scripts are started with all rights, and farmd itself has few."""
    (tmp_path / "web" / "password").touch()

    def read_bytes(path: Path) -> bytes:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(Path, "read_bytes", read_bytes)

    supervisor = make('services = ["nginx"]')
    await supervisor.begin()
    await end(supervisor)
    assert supervisor.machine.state is ModuleState.UP


async def test_a_module_that_could_not_be_looked_after_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manager, "_AGAIN_S", 0.0)
    tries = [ValueError("a fault"), FarmError("systemd", "it is busy", "Wait"), None]
    supervisor = cast(
        ModuleSupervisor, SimpleNamespace(config=SimpleNamespace(name="web"), has_begun=False, wait_reason="")
    )
    told: list[str] = []
    obstacles: list[str] = []

    async def begin() -> None:
        obstacles.append(supervisor.wait_reason)
        if (error := tries.pop(0)) is not None:
            raise error

    host = cast(ModuleManager, SimpleNamespace(emit_about=lambda name, kind, text, **_: told.append(text)))
    await ModuleManager._retry_until_done(host, supervisor, begin)
    assert (tries, len(told), supervisor.wait_reason) == ([], 2, "")
    assert ["a fault" in text for text in obstacles] == [False, True, False]


def test_an_application_is_stopped_also_where_the_disk_takes_no_new_file(
    make, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """First a script's log cannot be made; then no process can be started, either."""
    units = Units(monkeypatch, "nginx")
    (tmp_path / "web" / "bin").mkdir()
    (script := tmp_path / "web" / "bin" / "stop_both").write_text(f"#!/bin/sh\necho said; touch {tmp_path}/ran\n")
    script.chmod(0o755)
    (tmp_path / "logs").touch()

    async def story() -> None:
        memory.save(tmp_path, ModuleMemory(boot=boot_id(), wanted=True, settled=True))
        supervisor = make('services = ["nginx"]')
        await supervisor.begin()
        supervisor.command("stop")
        await end(supervisor)

    asyncio.run(story())
    assert units.running == set()
    assert (tmp_path / "ran").exists()

    units.running.add("nginx")

    def spawn(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(ScriptRunner, "_spawn", spawn)
    asyncio.run(story())
    assert units.running == set()


async def test_what_a_restart_starts_without_its_files_is_killed(make, monkeypatch: pytest.MonkeyPatch) -> None:
    """A virtual machine without its disk does not go by its power button."""
    units, hung = Units(monkeypatch), list[str]()

    async def stop(unit: str, timeout_s: float) -> None:
        hung.extend({unit} & units.running)

    supervisor = make('mode = "mirror"\nnodes = ["a", "b"]\ndirectories = ["/srv"]\nservices = ["vm"]')

    async def start(unit: str, timeout_s: float | None = None) -> None:
        supervisor.allow(False, at_once=True)
        await asyncio.sleep(0.01)
        units.running.add(unit)

    await supervisor.begin()
    supervisor.allow(True, at_once=False)
    await rest(supervisor)
    units.running.clear()
    monkeypatch.setattr(systemd, "start", start)
    monkeypatch.setattr(systemd, "stop", stop)
    supervisor.command("restart")
    await end(supervisor)
    assert supervisor.machine.state is ModuleState.WAIT
    assert (units.running, hung) == (set(), [])


async def test_status_names_a_slow_stop_with_its_deadline_and_the_remedy(
    units, make, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with asyncio.timeout(20):
        supervisor = make('mode = "mirror"\nnodes = ["a", "b"]\ndirectories = ["/srv"]\nservices = ["vm"]')
        await supervisor.begin()
        supervisor.allow(True, at_once=False)
        await rest(supervisor)
        begun, ended = asyncio.Event(), asyncio.Event()

        async def stop(unit: str, timeout_s: float) -> None:
            begun.set()
            await ended.wait()

        monkeypatch.setattr(systemd, "stop", stop)
        supervisor.allow(False, at_once=False)
        await begun.wait()
        assert supervisor.waits_for.why == ""
        monkeypatch.setattr("farmd.modules.application._SLOW_S", 0)
        (found,) = module_problems([data_of(supervisor, [])])
        assert found["text"] == "module web waits: vm has not stopped yet. farmd kills it 300 s after the stop began"
        assert "`farmctl module stop --force web`" in found["next_step"]
        ended.set()
        await end(supervisor)
        assert supervisor.waits_for.why == ""


async def test_an_application_that_loses_its_files_during_an_orderly_stop_is_killed_once(
    units, make, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else it may take minutes to end, and nobody serves meanwhile."""

    supervisor = make('mode = "mirror"\nnodes = ["a", "b"]\ndirectories = ["/srv"]\nservices = ["vm"]')
    await supervisor.begin()
    supervisor.allow(True, at_once=False)
    await rest(supervisor)
    killed = asyncio.Event()
    kill = AsyncMock(side_effect=lambda _: killed.set())

    async def stop(unit: str, timeout_s: float) -> None:
        await killed.wait()

    monkeypatch.setattr(systemd, "kill", kill)
    monkeypatch.setattr(systemd, "stop", stop)
    supervisor.allow(False, at_once=False)
    await asyncio.sleep(0.01)
    for _ in range(3):
        supervisor.allow(False, at_once=True)
    await asyncio.wait_for(end(supervisor), 20)
    assert (supervisor.machine.state, kill.call_count) == (ModuleState.WAIT, 2), "every stop ends with a kill, too"


async def test_what_a_person_has_started_since_a_forced_stop_is_not_killed(
    make, monkeypatch: pytest.MonkeyPatch
) -> None:
    units, killed = Units(monkeypatch), list[str]()

    async def kill(unit: str) -> None:
        killed.extend({unit} & units.running)

    supervisor = make('services = ["cache"]')
    await supervisor.begin()
    await rest(supervisor)
    supervisor.command("stop")
    await rest(supervisor)
    supervisor.command("forcestop")
    await asyncio.sleep(0.1)
    units.running.add("cache")
    monkeypatch.setattr(systemd, "kill", kill)
    supervisor.command("start")
    await end(supervisor)
    assert killed == []


def test_the_last_word_of_a_checker_that_was_ended_is_forgotten(make) -> None:
    """It says that the application is down, as that was stopped. The next one would be restarted at once."""
    config = make('[[check]]\nscript = "watch"').config
    (check,) = config.checks
    scripts, outside = cast(ScriptRunner, None), cast(DaemonCalls, None)
    checks = ModuleChecks(
        replace(config, checks=(replace(check, goes_on=True),)), scripts, outside, "", MagicMock(), lambda: None
    )
    checks.set_resource_state(check.resource, ResourceState.DOWN)
    checks.set_resource_state("custom.queue", ResourceState.DOWN)
    assert checks.states() == {"custom.queue": ResourceState.DOWN}


async def test_waits_and_failed_starts_are_decisions_that_the_next_farmd_knows(
    units, make, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async def refuse(unit: str, timeout_s: float | None = None) -> None:
        raise FarmError(unit, "it does not start", "")

    supervisor = make("""services = ["db"]\nfailover = "x: if (custom.a == down) then wait();" """)
    await supervisor.begin()
    await rest(supervisor)
    supervisor.checks.set_resource_state("custom.a", ResourceState.DOWN)
    await rest(supervisor)
    monkeypatch.setattr(systemd, "start", refuse)
    supervisor.checks.set_resource_state("custom.a", ResourceState.UP)
    await rest(supervisor)
    monkeypatch.setattr(systemd, "start", units.start)
    await end(supervisor)
    waits, fails = decided(tmp_path)[:2]
    assert (waits["action"], waits["rule"], waits["resources"]) == ("wait", "x", {"custom.a": "down"})
    assert (fails["action"], fails["rule"], fails["resources"]) == ("stopstart", "", {})
    assert fails["cause"] == "db does not start"


async def test_what_a_module_waits_for_is_told_as_it_is(units, make) -> None:
    states = iter(["UP (Transient)"] * 5 + ["STOP (NotReady)"])
    last = ""

    def state(_: str) -> OtherModule:
        nonlocal last
        last = next(states, last)
        return OtherModule(last)

    supervisor = make('services = ["web"]\n[[check]]\nmodule = "db"\ninterval = "100ms"')
    supervisor.checks._outside = replace(supervisor.checks._outside, module_state=state)
    await supervisor.begin()
    await until(lambda: supervisor.waits_for.why == "module db is STOP (NotReady)")
    await end(supervisor)


@pytest.mark.parametrize("is_ready", [True, False])
async def test_a_rule_hands_a_module_over_if_its_other_node_is_ready(
    units, make, tmp_path: Path, is_ready: bool
) -> None:
    supervisor = make("""services = ["db"]\nfailover = "x: if (custom.a == down && cluster() == up) then swap();" """)
    supervisor.placement.hand_over = lambda: is_ready
    await supervisor.begin()
    supervisor.checks.set_resource_state("custom.a", ResourceState.DOWN)
    await rest(supervisor)
    assert not decided(tmp_path)
    supervisor.set_remote({"cluster()": ResourceState.UP})
    (decision,) = decided(tmp_path)
    assert (decision["action"], decision["rule"]) == ("hands over" if is_ready else "stopstart", "x")
    assert decision["resources"] == {"custom.a": "down", "cluster()": "up"}
    assert units.running == {"db"}
    await end(supervisor)


def test_rules_see_the_other_node() -> None:
    """Its checks, and whether it is in the farm; what is not known any more is `unknown`."""
    rules = "x: if (remote.tcp.? == down || remote.custom.a == down || cluster() == down) then wait();"
    pair = PairConfig(("node1", "node2"), ("/srv",))
    module = ModuleConfig("db", Path("db"), ModuleMode.MIRROR, failover=rules, pair=pair)
    checks = [{"resource": "tcp.web", "state": "down"}, {"resource": "ip.a", "state": "up"}]
    answers: list[Any] = [SimpleNamespace(data={"checks": checks}), PeerError("node2", "it is silent", "Wait")]
    reports = iter((farms.report(farms.view()), farms.report(farms.view(frozenset(farms.NODES[:1])))))

    async def call(node: str, method: str, path: str, **_: object) -> Any:
        assert (node, method, path) == ("node2", "GET", "/v1/modules/db")
        if isinstance(answer := answers.pop(0), Exception):
            raise answer
        return answer

    engine = FakeEngine()
    engine.report.side_effect = reports
    far = RemoteResources(farms.config(), SimpleNamespace(config=module), engine, SimpleNamespace(call=call))
    known = {
        "remote.custom.a": ResourceState.UNKNOWN,
        "remote.tcp.web": ResourceState.DOWN,
        "cluster()": ResourceState.UP,
    }
    assert asyncio.run(far.states()) == known
    lost = {"remote.tcp.web": ResourceState.UNKNOWN, "cluster()": ResourceState.DOWN}
    assert asyncio.run(far.states()) == known | lost


def test_a_standby_says_once_what_it_has_become(make, tmp_path: Path) -> None:
    supervisor, others = make('services = ["nginx"]'), MagicMock()
    supervisor.placement, supervisor.has_begun = others, True
    catching_up, ready = ((ModuleState.SECOND, one) for one in (Readiness.TRANSIENT, Readiness.READY))
    for standing in (catching_up, catching_up, ready, ready, (ModuleState.WAIT, Readiness.NOT_READY), ready):
        others.displayed_state.return_value = standing
        supervisor.set_others_can_run(can=supervisor.machine.others_can)
    told = [one["text"] for one in EventLog(tmp_path).since(0, 100)]
    assert told == ["is STANDBY (Transient)", "is STANDBY (Ready)", "is STANDBY (Ready)"]


async def test_the_fence_asks_again_if_systemd_has_failed(make, monkeypatch: pytest.MonkeyPatch) -> None:
    """Behind a balancer the kernel knows a database only by its control group."""
    show = AsyncMock(side_effect=[FarmError("systemd", "no answer", "Wait"), MagicMock(cgroup=""), AssertionError])
    monkeypatch.setattr(systemd, "show", show)

    supervisor = make('mode = "mirror"\nnodes = ["a", "b"]\ndirectories = ["/srv"]\nservices = ["db"]')
    fence = ApplicationFence(farms.config(), [supervisor], lambda _: None)
    for _ in range(3):
        await fence.programs()
    assert show.call_count == 2


async def test_the_fence_knows_farmd_and_when_a_database_starts(units, make) -> None:
    """A database gets its buckets only when it is well. Until then its own server's programs must reach it without."""

    supervisor = make('mode = "mirror"\nnodes = ["a", "b"]\ndirectories = ["/srv"]\nservices = ["db"]')
    farm = farms.config()
    farm = replace(farm, groups=(farm.groups[0], replace(farm.groups[1], name="web")))
    fence = ApplicationFence(farm, [supervisor], lambda _: None)
    assert (await fence.programs()).daemon
    assert not (await ApplicationFence(farm, [], lambda _: None).programs()).daemon
    assert not (await fence.programs()).starting, "an old primary's database may run"

    await supervisor.begin()
    await rest(supervisor)
    supervisor.allow(True, at_once=False)
    assert (await fence.programs()).starting == {1}
    await rest(supervisor)
    await until(lambda: supervisor.serving)
    assert not (await fence.programs()).starting

    supervisor.allow(False, at_once=False)
    assert supervisor.machine.runs
    assert not (await fence.programs()).starting, "it runs on beside the other node's database"
    await end(supervisor)


@pytest.mark.parametrize(
    ("error", "gives_up"),
    [(OSError(errno.EAGAIN, "fork"), False), (OSError(errno.EMFILE, "pipe"), False), (OSError(errno.EIO, "I/O"), True)],
)
async def test_starts_that_a_lack_prevents_do_not_count(
    units, make, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, error: OSError, gives_up: bool
) -> None:
    (tmp_path / "web" / "bin").mkdir()
    (tmp_path / "web" / "bin" / "start_both").touch(0o755)
    run = AsyncMock(side_effect=[*[error] * 8, ScriptEnd("start_both", 0, 0.0, tmp_path)])
    monkeypatch.setattr(ScriptRunner, "run", run)
    monkeypatch.setattr("farmd.modules.retries.MOST_REST_S", 0.01)

    supervisor = make('services = ["nginx"]\nmax_loop = 3')
    supervisor.placement.hand_over = hand_over = MagicMock(return_value=False)
    await supervisor.begin()
    await until(lambda: supervisor.machine.gave_up or supervisor.machine.serves)
    assert supervisor.machine.gave_up is gives_up
    assert supervisor.machine.loops.count(time.monotonic()) == (3 if gives_up else 0)
    assert hand_over.called is not gives_up
    await end(supervisor)


def test_systemd_does_not_end_the_programs_of_checks_before_farmd() -> None:
    """The check would fail, and farmd would restart a healthy application while it ends."""
    unit = Path(__file__).parents[3] / "farmd/control/install/units/farmd.service"
    assert "KillMode=mixed" in unit.read_text().splitlines()


CACHE_CHECK = 'services = ["nginx"]\n[[check]]\nname = "cache"\nservice = "{}"\ninterval = "100ms"\nfall = 1\n'


async def cache_is(supervisor: ModuleSupervisor, state: ResourceState) -> None:
    await until(lambda: supervisor.checks.states() == {"service.nginx": ResourceState.UP, "service.cache": state})


@pytest.mark.parametrize("first", ['services = ["nginx"]', CACHE_CHECK.format("redis")], ids=["added", "changed"])
@pytest.mark.parametrize("more", ["", 'when = "before"\naction = "wait"'], ids=["restart", "wait"])
@pytest.mark.parametrize("is_standby", [False, True])
async def test_a_new_check_is_only_reported_until_it_has_passed_once(
    make,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    first: str,
    more: str,
    is_standby: bool,
) -> None:
    units, mistaken = Units(monkeypatch, "redis"), CACHE_CHECK.format("rebis") + more

    async def begun(text: str) -> ModuleSupervisor:
        supervisor = make(text)
        supervisor.machine.allowed = not is_standby
        await supervisor.begin()
        return supervisor

    await end(await begun(first))
    await end(await begun(mistaken))
    supervisor = await begun(mistaken)
    supervisor.allow(True, at_once=False)
    await cache_is(supervisor, ResourceState.DOWN)
    (problem,) = module_problems([data_of(supervisor, [])])
    assert (supervisor.serving, decided(tmp_path), problem["severity"]) == (True, [], "error")
    assert "service.cache that has never passed: rebis" in problem["text"]

    units.running.add("rebis")
    await cache_is(supervisor, ResourceState.UP)
    await end(supervisor)
    units.running.remove("rebis")
    supervisor = await begun(mistaken)
    await until(lambda: bool(decided(tmp_path)))
    await end(supervisor)


async def test_a_slow_application_gets_through_its_start_if_no_other_node_can_run_it(
    make, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Slow(ModuleProbe):
        def __init__(self, *_: object) -> None:
            self.looks = 0

        async def poll(self) -> str:
            self.looks += 1
            if self.looks < 12:  # At least 50 ms apart.
                raise CheckFailed("nothing listens")
            return "it answers"

    monkeypatch.setattr("farmd.modules.checking.build", Slow)
    monkeypatch.setattr("farmd.modules.kinds.workload.Workload.first_answer_s", 0.3)
    monkeypatch.setattr("farmd.modules.retries.MOST_REST_S", 0.0)

    supervisor = make('mode = "light"\n[[check]]\ntcp = "192.0.2.1:80"\ninterval = "100ms"\nfall = 1')
    supervisor.machine.others_can = False
    await supervisor.begin()
    await until(lambda: bool(supervisor.serving))
    await end(supervisor)


@pytest.mark.parametrize("takeover", ["auto", "manual"])
async def test_the_api_says_whether_a_takeover_needs_a_person(make, takeover: str) -> None:
    supervisor = make(f'mode = "mirror"\nnodes = ["a", "b"]\ndirectories = ["/srv"]\ntakeover = "{takeover}"')
    assert data_of(supervisor, [])["takeover"] == takeover


async def test_a_started_application_is_shown_as_ready_only_when_it_answers(
    make, monkeypatch: pytest.MonkeyPatch
) -> None:
    probe = AsyncMock(poll=AsyncMock(side_effect=CheckFailed("nothing listens"), return_value="it answers"))
    monkeypatch.setattr("farmd.modules.checking.build", lambda *_: probe)
    text = 'mode = "light"\n[[check]]\ntcp = "192.0.2.1:80"'

    supervisor = make(text)
    await supervisor.begin()
    await until(lambda: "nothing listens" in supervisor.checks.last_messages().values())
    data = data_of(supervisor, [])
    assert (data["state"], data["readiness"]) == ("ALONE", "Transient")
    assert [one["severity"] for one in module_problems([{**data, "vips": ["192.0.2.1"]}])] == ["error"]
    probe.poll.side_effect = None
    await until(lambda: bool(supervisor.serving))
    assert data_of(supervisor, [])["readiness"] == "Ready"
    await end(supervisor)

    adopter = make(text)
    await adopter.begin()
    assert (adopter.serving, data_of(adopter, [])["readiness"]) == (None, "Ready")
    await end(adopter)


async def test_a_failed_start_is_not_tried_again_during_a_pause(units, make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        systemd, "start", start := AsyncMock(side_effect=FarmError("db", "its files are broken", "Wait"))
    )
    monkeypatch.setattr("farmd.modules.retries.MOST_REST_S", 0.0)

    supervisor = make('services = ["db"]')
    supervisor.pause(True)
    await supervisor.begin()
    await rest(supervisor)
    await asyncio.sleep(0.05)
    assert (start.call_count, "during the pause" in supervisor.waits_for.why) == (2, True)
    start.side_effect = units.start
    supervisor.pause(False)
    await end(supervisor)
    assert units.running == {"db"}
