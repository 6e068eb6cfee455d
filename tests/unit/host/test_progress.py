# SPDX-License-Identifier: Apache-2.0
"""A slow start goes on, and one that hangs is ended."""

import asyncio
from pathlib import Path

import pytest

from farmd.base.findings.catalogue.host import START_FAILED, START_HANGS
from farmd.host import progress
from farmd.host.launch import LastingProcess, PlainProcesses, launch
from farmd.host.progress import LONGEST_S, QUIET_S, StartProgress
from tests.raising import raises_kind

S = 1_000_000_000


def test_a_start_goes_on_while_it_works() -> None:
    start = StartProgress(0.0)
    assert (start.is_due(QUIET_S - 1), start.is_due(QUIET_S)) == (False, True)
    assert all(start.goes_on(turn * QUIET_S, turn * S) for turn in range(1, 6))
    assert not start.goes_on(6 * QUIET_S, 5 * S + 1000)
    assert start.verdict() == "it does not answer after 180 s, and has done no work for 30 s"


def test_an_endless_loop_is_given_up() -> None:
    start = StartProgress(0.0)
    assert not start.goes_on(LONGEST_S, 600 * S)
    assert start.verdict() == "it does not answer after 600 s, and is still busy"


async def test_a_process_is_ended_only_when_it_has_stopped_working(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "QUIET_S", 0.0)
    launcher, used = PlainProcesses(), [S, 2 * S, 3 * S, 3 * S]
    (tmp_path / "sleeper.py").write_text("import time; time.sleep(60)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    program = LastingProcess("sleeper", "sleeper", ())

    async def used_ns(_: LastingProcess) -> int:
        assert await launcher.runs(program)
        return used.pop(0)

    monkeypatch.setattr(launcher, "used_ns", used_ns)
    with raises_kind(START_HANGS):
        await launch(launcher, program, "sleeper", lambda: asyncio.sleep(0))
    assert (used, await launcher.runs(program)) == ([], False)


class UnitThatIsEnding(PlainProcesses):
    """Like systemd, it ignores a start while the last process runs."""

    async def start(self, program):
        if not await self.runs(program):
            await super().start(program)


async def test_a_start_while_the_last_process_ends_is_made_again_and_names_its_own_failure(tmp_path, monkeypatch):
    (tmp_path / "old.py").write_text("import time; time.sleep(0.5); print('stopped')")
    (tmp_path / "new.py").write_text("print('the directory is in use')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    launcher, log = UnitThatIsEnding(), tmp_path / "log"
    await launcher.start(LastingProcess("agent", "old", (), log))
    with raises_kind(START_FAILED, said="the directory is in use"):
        await launch(launcher, LastingProcess("agent", "new", (), log), "agent", lambda: asyncio.sleep(0))
