# SPDX-License-Identifier: Apache-2.0
"""A real process that is stopped, or whose `health` command fails, does not pass the check of its unit."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.config.app.reader import parse_app
from farmd.host import cgroups, processes, systemd
from farmd.host.systemd import UnitState
from farmd.modules.apps import layout
from farmd.modules.apps.worker_health import read_note
from farmd.modules.checks import working
from farmd.modules.checks.probe import CheckFailed, StillStarting
from farmd.modules.checks.working import WorkingServiceCheck
from tests.unit.waiting import until

UNIT = "farm-app-shop@worker-mail"
LAUNCH = """
import os, pathlib, sys
from farmd.modules.apps.launch import start_health_check
from farmd.config.app.values import Worker
worker = Worker("mail", "", health=sys.argv[1], health_timeout_s=float(sys.argv[2]))
start_health_check(worker, pathlib.Path("note"), {**os.environ, "COLOUR": "blue"})
os.execvp("sleep", ["sleep", "600"])
"""


@pytest.fixture
def launch(monkeypatch, tmp_path):
    """Start a worker as the launcher does, and return its process and its check."""
    started = []
    monkeypatch.setattr(layout, "worker_health_file", lambda _: tmp_path / "note")
    monkeypatch.setattr(cgroups, "mount", lambda: tmp_path)
    monkeypatch.setattr(working, "OVERDUE_S", 0.0)
    monkeypatch.setattr(working, "FROZEN_S", 0.1)
    (tmp_path / "unit").mkdir()

    async def show(_):
        return UnitState("loaded", "active", "running", started[0].pid, "success", 0, 0, "/unit")

    async def launch(health="", timeout_s=600.0, is_frozen_by_farmd=lambda: False):
        argv = [sys.executable, "-c", LAUNCH, health, str(timeout_s)]
        started.append(await asyncio.to_thread(subprocess.Popen, argv, cwd=tmp_path))
        await until(lambda: processes.find(started[0].pid).name == "sleep")
        return started[0], WorkingServiceCheck(UNIT, is_frozen_by_farmd)

    monkeypatch.setattr(systemd, "show", show)
    yield launch
    for process in started:
        process.kill()
        process.wait()


def children_of(pid):
    return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()


async def passes(check):
    while True:
        with suppress(CheckFailed):
            return await check.poll()
        await check.changed()


async def failure(check):
    while True:
        try:
            await check.poll()
        except StillStarting:
            pass
        except CheckFailed as error:
            return str(error)
        await check.changed()


async def test_a_worker_is_healthy_only_while_its_command_passes(launch, tmp_path):
    worker, check = await launch('test "$COLOUR" = blue\ntest -e beat\ntrue', 1.5)
    with pytest.raises(CheckFailed):
        await check.poll()
    (tmp_path / "beat").touch()
    await passes(check)
    assert children_of(worker.pid) == []

    (tmp_path / "beat").unlink()
    assert "health check" in await failure(check)


async def test_a_command_that_hangs_fails_and_is_killed(launch, tmp_path):
    _, check = await launch("sleep 600 & echo $! >>pids; wait", 0.6)
    assert "gives no answer" in await failure(check)
    await until(lambda: processes.find(int((tmp_path / "pids").read_text().split()[0])) is None)


async def test_the_note_of_an_earlier_start_counts_for_nothing(launch, tmp_path):
    _, check = await launch()
    (tmp_path / "note").write_text(f"[{os.getpid()}, 0, 1, 1]")
    assert await check.poll()


@pytest.mark.parametrize("text", ["", "{}", "7", '[1, "2"]', "[1, 2, 3, 4, 5]", "[1, NaN]", "[" * 999, "\xff"])
def test_nonsense_is_no_note(tmp_path, text):
    (tmp_path / "note").write_bytes(text.encode("latin-1"))
    assert read_note(str(tmp_path / "note")) is None


@pytest.mark.parametrize("how", ["signal", "group"])
async def test_a_frozen_worker_fails_without_a_command_unless_farmd_has_frozen_it(launch, tmp_path, how):
    by_farmd = [True]
    worker, check = await launch(is_frozen_by_farmd=lambda: bool(by_farmd))
    if how == "signal":
        worker.send_signal(signal.SIGSTOP)
        await until(lambda: processes.state_of(worker.pid) == "T")
    else:
        (tmp_path / "unit/cgroup.events").write_text("populated 1\nfrozen 1\n")
    assert await check.poll()
    by_farmd.clear()
    assert await check.poll(), "a short stop is no failure"
    assert "is frozen" in await failure(check)


def test_a_timeout_needs_its_command():
    text = 'name = "shop"\nhosts = ["a.test"]\nweb.command = "a"\n[worker.mail]\ncommand = "b"\nhealth_timeout = "2m"\n'
    assert parse_app(f'{text}health = "true"').workers[0].health_timeout_s == 120
    with pytest.raises(ConfigError, match="health_timeout"):
        parse_app(text)
