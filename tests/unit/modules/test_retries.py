# SPDX-License-Identifier: Apache-2.0
"""Without a limit that a person has set, a module is never given up, however long its cause lasts."""

import asyncio
from math import inf

import pytest

from farmd.base.clock import boot_id
from farmd.config.module.values import ModuleAction, ModuleMode
from farmd.config.module.writer import render_module
from farmd.daemon.modules.status import data_of, module_findings
from farmd.daemon.runtime.events import EventLog
from farmd.modules import memory, retries
from farmd.modules.loops import LoopCounter
from farmd.modules.machine import RUNNING, ModuleMachine, Rest, RunScripts
from farmd.modules.memory import ModuleMemory
from tests.support.modules.supervisor import Units, end, rest, supervisor_maker
from tests.unit.waiting import until

make = pytest.fixture(supervisor_maker, name="make")
STOPPED_FOR_GOOD = "stopped for good after 3 restarts that did not help: nginx ended with status 1"


class Timeline:
    """A machine whose application ends a second after each start until `mended_s`. Scripts take no time."""

    def __init__(self, mode, mended_s):
        self.machine = ModuleMachine(mode, LoopCounter(3, 86400), gives_up=False)
        self.machine.allow(True)
        self.now_s, self.mended_s = 0.0, mended_s
        self.pauses, self.ways_made = [], []
        self._rest_ends_s = inf
        self._take(self.machine.start())

    def _take(self, commands):
        for command in commands:
            if isinstance(command, Rest):
                self.pauses.append(command.seconds)
                self._rest_ends_s = self.now_s + command.seconds
                if self.machine.makes_way:
                    self.ways_made.append(self.now_s)
        if any(isinstance(command, RunScripts) for command in commands):
            self._take(self.machine.finished("", self.now_s))

    def tick(self):
        if self.machine.serves:
            self.machine.mark_healthy(self.now_s)
        self.now_s += 1
        if self.machine.serves and self.now_s < self.mended_s:
            self._take(self.machine.fail(ModuleAction.RESTART, "no database", self.now_s))
        elif self.now_s >= self._rest_ends_s:
            self._rest_ends_s = inf
            self._take(self.machine.rested())


@pytest.mark.parametrize("mode", ModuleMode)
@pytest.mark.parametrize("mended_s", [5, 61, 600, 90_000])
def test_it_runs_again_soon_after_its_cause_has_ended(mode, mended_s):
    line = Timeline(mode, mended_s)
    while line.now_s <= mended_s + retries.MOST_REST_S:
        line.tick()
    assert line.machine.serves


def test_the_pause_grows_although_each_start_passes_its_check_and_the_problem_lasts():
    line = Timeline(ModuleMode.FARM, 200)
    while line.now_s < 200:
        line.tick()
        assert line.machine.unsteady_for_s(line.now_s) or not line.pauses
    assert line.pauses[:4] == [8, 16, 20, 20]
    while line.now_s < 235:
        line.tick()
    assert not line.machine.unsteady_for_s(line.now_s)


@pytest.mark.parametrize("mode", [ModuleMode.LIGHT, ModuleMode.MIRROR])
def test_a_module_that_fails_everywhere_moves_more_and_more_seldom(mode):
    line = Timeline(mode, 2200)
    while line.now_s < 2200:
        line.tick()
    gaps = [later - earlier for earlier, later in zip(line.ways_made, line.ways_made[1:], strict=False)]
    assert line.ways_made[0] == 4
    assert all(least <= gap < least + 25 for gap, least in zip(gaps, (60, 240, 900, 900), strict=True))


def test_a_person_who_stops_a_module_that_makes_way_has_the_last_word():
    line = Timeline(ModuleMode.MIRROR, 5)
    while not line.machine.makes_way:
        line.tick()
    line.machine.stop()
    for _ in range(60):
        line.tick()
    assert (line.machine.wanted, line.machine.state in RUNNING) == (False, False)


def test_an_application_that_hangs_for_the_fourth_time_in_a_day_is_still_restarted():
    line = Timeline(ModuleMode.FARM, 0)
    machine = line.machine

    def is_restarted(now_s):
        commands = machine.fail(ModuleAction.RESTART, "no answer", now_s, may_stay_ill=True)
        is_begun = machine.busy is not None
        line._take(commands)
        return is_begun

    for hour in range(1, 7):
        machine.mark_healthy(3600 * hour - 100)
        assert machine.would_restart_ill(3600 * hour)
        assert is_restarted(3600 * hour)
    assert (is_restarted(21610), machine.serves, line.pauses) == (False, True, [50])
    machine.rested()
    assert not machine.left_ill
    assert is_restarted(21660)


@pytest.mark.parametrize(
    ("limit", "is_paused", "runs"), [("", False, True), ("max_loop = 3", False, False), ("", True, False)]
)
async def test_what_the_last_release_has_stopped_for_good_is_tried_again(
    make, monkeypatch, tmp_path, limit, is_paused, runs
):
    units = Units(monkeypatch)
    stored = ModuleMemory(
        boot_id(), wanted=False, rests=True, loops=(9, 8, 7), trouble=STOPPED_FOR_GOOD, paused=is_paused
    )
    memory.save(tmp_path, stored)
    supervisor = make(f'services = ["nginx"]\n{limit}')
    await supervisor.begin()
    await rest(supervisor)
    assert bool(units.running) is runs
    supervisor.pause(False)
    await end(supervisor)
    assert bool(units.running) is (not limit)


async def test_all_tries_are_one_problem_and_one_story(make, monkeypatch, tmp_path):
    def state_events():
        return sum(event["type"] == "module.state" for event in EventLog(tmp_path).since(0, 1000))

    def codes():
        return {finding.kind.code for finding in (*module_findings(data_of(supervisor, [])), *supervisor.findings())}

    async def end_service():
        count = supervisor.machine.streak.count
        units.running.clear()
        supervisor.checks.recheck(passing=True)
        await until(lambda: supervisor.machine.streak.count > count)
        await rest(supervisor)

    units = Units(monkeypatch)
    supervisor = make('services = ["nginx"]')
    await supervisor.begin()
    for _ in range(3):
        await until(lambda: supervisor.serving)
        await end_service()
    await until(lambda: supervisor.serving)
    before = state_events()
    for is_last in (False, True):
        await end_service()
        assert (codes(), data_of(supervisor, [])["fails"]) == ({"module-waits"}, True)
        assert "the next try is in" in data_of(supervisor, [])["waits_for"]
        supervisor.end_pause()
        await until(lambda: supervisor.serving)
        assert (codes(), state_events()) == ({"module-waits"}, before)
        if not is_last:
            monkeypatch.setattr(retries, "STEADY_S", 1.0)
            monkeypatch.setattr(retries, "_MOST_STEADY_S", 1.0)
    await until(lambda: state_events() > before)
    assert codes() == set()
    await end(supervisor)


async def test_a_config_script_that_has_failed_is_run_again(make, monkeypatch, tmp_path):
    monkeypatch.setattr(retries, "MOST_REST_S", 0.01)
    units = Units(monkeypatch)
    (tmp_path / "web/bin").mkdir()
    (script := tmp_path / "web/bin/config").write_text(f"#!/bin/sh\ntest -e {tmp_path}/back")
    script.chmod(0o755)
    supervisor = make('services = ["nginx"]')
    await supervisor.begin()
    await asyncio.sleep(0)
    assert (bool(supervisor.unconfigured), units.running) == (True, set())
    (tmp_path / "back").touch()
    await until(lambda: supervisor.serving)
    await end(supervisor)


@pytest.mark.parametrize("keys", ["", "max_loop = 3", 'loop_interval = "1d"'])
def test_a_module_that_is_written_anew_keeps_the_meaning_of_its_limit(make, keys):
    written = render_module(make(f'services = ["nginx"]\n{keys}').config)
    assert make(written).config.gives_up is bool(keys)
