# SPDX-License-Identifier: Apache-2.0
"""How an application is stopped: patiently, unless it no longer did its work; and only what a restart is about."""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Sequence
from dataclasses import replace
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.errors import TimedOut
from farmd.config.module.values import ModuleConfig, ModuleMode, PairConfig, service_checks
from farmd.host import cgroups, processes, systemd
from farmd.host.cgroups import ControlGroup
from farmd.modules import application
from farmd.modules.application import ApplicationRunner
from farmd.modules.machine import TRANSITIONS, ModuleState, Transition
from farmd.modules.scripts import ScriptEnd, ScriptRunner

NO_AGENTS = Mock(start=AsyncMock(return_value=""), stop=AsyncMock(return_value=""), stop_commands=list)


class Scripts:
    """Notes what is run; nothing is left in its control group."""

    def __init__(self) -> None:
        self.group = self
        self.ran: list[list[str]] = []

    def has(self, script: str) -> bool:
        return script == "start_both"

    async def run(self, script: str, arguments: Sequence[str], _: float) -> ScriptEnd:
        self.ran.append([script, *arguments])
        return ScriptEnd(script, 0, 0.0, Path("log"))

    async def kill(self) -> int:
        return 0


@pytest.fixture
def units(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, object]]:
    """What is asked of systemd, whose units never end by themselves."""
    found: list[tuple[str, object]] = []

    async def stop(unit: str, timeout_s: float) -> None:
        found.append((unit, timeout_s))
        raise TimedOut(unit, "it goes on", "")

    async def kill(unit: str) -> None:
        found.append((unit, "killed"))

    async def start(unit: str) -> None:
        found.append((unit, "started"))

    for name, function in (("stop", stop), ("kill", kill), ("start", start)):
        monkeypatch.setattr(systemd, name, function)
    return found


def restart(mode: ModuleMode, state: ModuleState, *only: str, ill: bool) -> list[list[str]]:
    config = ModuleConfig("web", Path("web"), mode, services=tuple(dict.fromkeys(("cache", "nginx", *only))))
    scripts, troubles = Scripts(), list[str]()
    runner = ApplicationRunner(
        config, cast(ScriptRunner, scripts), lambda _, text, __: troubles.append(text), NO_AGENTS
    )
    row: Transition = next(one for one in TRANSITIONS if (one.source, one.target) == (state, state))
    assert asyncio.run(runner.run_transition(row, only, ill=ill)) == ""
    assert not troubles
    return scripts.ran


@pytest.mark.parametrize(
    ("mode", "state", "ill", "patience_s"),
    [
        (ModuleMode.FARM, ModuleState.UP, False, 300.0),
        (ModuleMode.FARM, ModuleState.UP, True, 20.0),
        (ModuleMode.MIRROR, ModuleState.PRIM, False, 300.0),
    ],
)
def test_a_service_that_hangs_is_killed_sooner_unless_it_may_have_much_to_write(
    units: list[tuple[str, object]], mode: ModuleMode, state: ModuleState, ill: bool, patience_s: float
) -> None:
    restart(mode, state, ill=ill)
    assert units == [
        *(("nginx", patience_s), ("cache", patience_s)),
        *(("nginx", "killed"), ("cache", "killed")),
        *(("cache", "started"), ("nginx", "started")),
    ]


@pytest.mark.parametrize(("unit", "ill"), [("nginx", True), ("postgresql@15-main", False), ("mariadb", False)])
@pytest.mark.parametrize(("busy_ns", "tries"), [(0, 1), (10**9, 15)])
def test_a_database_that_does_nothing_is_not_waited_for(
    units: list[tuple[str, object]], monkeypatch: pytest.MonkeyPatch, busy_ns: int, tries: int, unit: str, ill: bool
) -> None:
    """It hangs. One that writes uses the processor, and may take as long as a script."""
    used_ns = count(step=busy_ns)

    async def show(_: str) -> SimpleNamespace:
        return SimpleNamespace(used_ns=next(used_ns), cgroup="")

    monkeypatch.setattr(systemd, "show", show)
    restart(ModuleMode.MIRROR, ModuleState.PRIM, unit, ill=ill)
    assert units == [*(((unit, 20.0),) * tries), (unit, "killed"), (unit, "started")]


@pytest.mark.parametrize(("childs_ns", "tries"), [(0, 1), (10**9, 15)])
def test_refusing_clients_is_no_work_of_a_database_that_stops(units, monkeypatch, childs_ns, tries):
    used_ns, child_used_ns, refuser = count(step=10**9), count(step=childs_ns), count(100)
    show = AsyncMock(side_effect=lambda _: SimpleNamespace(used_ns=next(used_ns), cgroup="/db", main_pid=1))
    monkeypatch.setattr(systemd, "show", show)
    monkeypatch.setattr(cgroups, "processes_in", lambda _: [1, 2, next(refuser)])
    monkeypatch.setattr(processes, "used_ns", lambda pid: next(child_used_ns if pid == 2 else used_ns))

    restart(ModuleMode.MIRROR, ModuleState.PRIM, unit := "postgresql@15-main", ill=True)

    assert units == [*(((unit, 20.0),) * tries), (unit, "killed"), (unit, "started")]


async def test_only_farmd_starts_a_database_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """A package of SafeKit names its service in a check."""
    found: dict[str, tuple[dict[str, str], str]] = {}

    async def override(unit: str, settings: dict[str, str], after: str = "") -> None:
        found[unit] = (settings, after)

    monkeypatch.setattr(systemd, "override", override)
    checks = tuple(replace(one, family="proc") for one in service_checks(["mariadb"]))
    config = ModuleConfig("db", Path("db"), ModuleMode.MIRROR, services=("cache",), checks=checks)
    await ApplicationRunner(config, cast(ScriptRunner, Scripts()), lambda *_: None, NO_AGENTS).write_unit_overrides()
    assert found == dict.fromkeys(
        ("cache", "mariadb"), ({"Restart": "no"}, "farm-mirror@db.service farm-engine.service")
    )


def test_a_script_enters_its_group_and_keeps_its_arguments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cgroups, "mount", lambda: tmp_path)
    group = ControlGroup("web")
    group.make()
    command = group.command(["/bin/echo", "it's", "two words"])
    assert subprocess.run(command, capture_output=True, check=True).stdout == b"it's two words\n"
    assert (group.path / "cgroup.procs").read_text() == "0\n"


def test_a_restart_of_one_service_leaves_the_others_and_tells_scripts_which(units: list[tuple[str, object]]) -> None:
    ran = restart(ModuleMode.FARM, ModuleState.UP, "nginx", ill=False)
    assert {unit for unit, _ in units} == {"nginx"}
    assert ran == [["start_both", "UP", "UP", "restart", "-Services", "nginx"]]


def test_an_application_with_other_data_than_those_replicated_does_not_serve(
    units: list[tuple[str, object]], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """1. The second server's settings name another folder. 2. After a failover clients would find that database."""

    async def show(_: str) -> SimpleNamespace:
        return SimpleNamespace(main_pid=os.getpid())

    monkeypatch.setattr(systemd, "show", show)
    monkeypatch.setattr(application, "_POLLS_S", (0.0, 0.0))
    (tmp_path / "link").symlink_to(Path.cwd())
    start = next(one for one in TRANSITIONS if one.source is ModuleState.WAIT and one.target is ModuleState.PRIM)
    wrong = f"db uses the directory {Path.cwd()} instead of the replicated {tmp_path}"
    for place, trouble in ((tmp_path / "link", ""), (tmp_path, wrong)):
        pair = PairConfig(("node1", "node2"), (str(place),), works_in=str(place))
        config = ModuleConfig("db", Path("db"), ModuleMode.MIRROR, services=("db",), pair=pair)
        runner = ApplicationRunner(config, cast(ScriptRunner, Scripts()), lambda *_: None, NO_AGENTS)
        assert asyncio.run(runner.run_transition(start, (), ill=False)) == trouble
    assert units == [("db", "started")] * 2


def test_an_application_ends_also_without_farmd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """By a shell script, which stops its units and runs its stop scripts; then nothing is left in its control group."""
    for path, text in (
        ("systemctl", 'echo "$@"'),
        ("web/bin/stop_both", 'echo "$PWD $NAME $*"'),
        ("web/bin/start_both", ""),
    ):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / path).chmod(0o755)
    monkeypatch.setattr(cgroups, "mount", lambda: tmp_path)
    group = ControlGroup("web")
    group.make()
    config = ModuleConfig(
        "web", tmp_path / "web", ModuleMode.LIGHT, services=("cache", "nginx"), environment={"NAME": "it's"}
    )
    runner = ApplicationRunner(
        config, ScriptRunner(config, group, tmp_path, tmp_path / "api.sock"), lambda *_: None, NO_AGENTS
    )
    script = f"PATH={tmp_path}:$PATH\n{runner.emergency_stop_script()}"
    said = subprocess.run(["sh", "-e"], input=script, capture_output=True, check=True, text=True).stdout
    assert said.splitlines() == [
        *("stop --no-block -- nginx", "stop --no-block -- cache", f"{tmp_path}/web/bin it's ALONE STOP stop")
    ]
    assert (group.path / "cgroup.kill").read_text() == "1\n"


@pytest.mark.parametrize(("is_package", "killed"), [(True, ["mariadb", "app"]), (False, [])])
async def test_services_of_a_package_are_killed_when_their_files_are_gone(
    units: list[tuple[str, object]], *, is_package: bool, killed: list[str]
) -> None:
    """Its scripts would ask them to end, and wait for ever. What it only watches is left alone."""
    watched = tuple(replace(check, family="proc") for check in service_checks(["docker"]))
    named = {"SERVICES": "mariadb, app"}
    config = ModuleConfig("db", Path(), checks=watched, environment=named, strict_scripts=not is_package)
    await ApplicationRunner(config, cast(ScriptRunner, Scripts()), lambda *_: None, NO_AGENTS).kill_application()
    assert units == [(unit, "killed") for unit in killed]
