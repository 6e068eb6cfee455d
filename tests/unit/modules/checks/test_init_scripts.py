# SPDX-License-Identifier: Apache-2.0
"""A unit from an init script stays active whatever becomes of its daemons. Only systemd is a stand-in here."""

import asyncio
import subprocess
from types import SimpleNamespace

import pytest

from farmd.host import cgroups, systemd
from farmd.modules.checks.probe import CheckFailed
from farmd.modules.checks.service import ServiceCheck


@pytest.fixture
def unit(tmp_path, monkeypatch):
    script = tmp_path / "init.d/old"
    script.parent.mkdir()
    (tmp_path / "old.service").write_text(f"[Unit]\nSourcePath={script}\n")
    daemons = [subprocess.Popen(["sleep", "600"]) for _ in range(2)]

    async def systemctl(*_):
        sub = "running" if daemons else "exited"
        return f"Type=forking\nActiveState=active\nSubState={sub}\nControlGroup=/old\nMainPID=0\n"

    def kill(count, label="", status=0):
        script.write_text(f'#!/bin/sh\ncase "$1" in\n  {label}) exit {status};;\n  *) exit 3;;\nesac\n')
        script.chmod(0o755)
        for _ in range(count):
            daemons[-1].kill()
            daemons.pop().wait()

    monkeypatch.setattr(systemd, "_FROM_INIT_SCRIPTS", tmp_path)
    monkeypatch.setattr(systemd, "_systemctl", systemctl)
    monkeypatch.setattr(systemd, "present", lambda: False)
    monkeypatch.setattr(cgroups, "processes_in", lambda _: [one.pid for one in daemons])
    yield SimpleNamespace(kill=kill, first_pid=daemons[0].pid)
    kill(len(daemons))


async def passes(check):
    try:
        return bool(await check.poll())
    except CheckFailed:
        return False


@pytest.mark.parametrize(
    ("killed", "label", "status", "expected"),
    [(2, "start", 0, False), (2, "status", 0, False), (1, "status", 1, False), (1, "status", 0, True)],
)
async def test_the_end_of_a_daemon_fails_the_check_unless_the_service_goes_on(unit, killed, label, status, expected):
    check = ServiceCheck("old")
    assert await check.poll() == f"old runs as process {unit.first_pid}"
    unit.kill(killed, label, status)
    await asyncio.wait_for(check.changed(), 30)
    assert [await passes(check), await passes(check)] == [expected, expected]


@pytest.mark.parametrize(
    ("label", "status", "expected"),
    [("status", 0, True), ("'status'|check", 3, False), ("status", 4, True), ("start", 0, True)],
)
async def test_the_script_is_asked_if_no_daemon_was_ever_seen(unit, label, status, expected):
    unit.kill(2, label, status)
    assert await passes(ServiceCheck("old")) is expected
