# SPDX-License-Identifier: Apache-2.0
"""A process that farmd keeps, and that does not answer."""

from __future__ import annotations

import asyncio
import os
import subprocess
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from farmd.base.errors import KernelError
from farmd.base.net.rpc import LineServer
from farmd.daemon.runtime import process as keptprocess
from farmd.daemon.runtime.process import KeptProcess
from farmd.host.launch import LastingProcess, PlainProcesses
from farmd.host.processes import is_ending
from tests.unit.waiting import until


def kept(socket: Path, tell, launcher=None) -> KeptProcess:
    """`tell` gets the kind of each event."""
    program = LastingProcess("", "", ())
    return KeptProcess("db", socket, program, launcher or PlainProcesses(), print, lambda event: tell(event.kind), "")


async def test_a_process_that_waits_for_its_disk_hangs_until_it_answers_and_is_not_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keptprocess, "_EVERY_S", 0.05)
    monkeypatch.setattr(keptprocess, "_ANSWER_S", 0.05)
    monkeypatch.setattr(keptprocess, "state_of", lambda _: "D")
    answers, told, path = asyncio.Event(), list[str](), tmp_path / "socket"

    async def answer() -> dict[str, Any]:
        await answers.wait()
        return {}

    server = LineServer(path, lambda *_: answer())
    await server.start()
    process = kept(path, told.append)
    await process.find(10)
    for hangs in (True, False):
        await until(lambda hangs=hangs: process.hangs is hangs)
        answers.set()
    process.hang_up()
    await server.close()
    assert told == ["found"], "this very process would have been killed"


async def test_a_process_whose_answers_all_come_late_does_not_hang(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So it looks to a farmd whose own loop is slow. Ending a healthy engine would reset connections."""
    monkeypatch.setattr(keptprocess, "_EVERY_S", 0.05)
    monkeypatch.setattr(keptprocess, "_ANSWER_S", 0.0)
    monkeypatch.setattr(keptprocess, "state_of", lambda _: "D")  # Else a mistake would kill this very process.
    hangs, path = list[bool](), tmp_path / "socket"

    asked = asyncio.Event()

    async def answer() -> dict[str, Any]:
        hangs.append(process.hangs)
        if len(hangs) > 6:
            asked.set()
        return {}

    server = LineServer(path, lambda *_: answer())
    await server.start()
    process = kept(path, print)
    await process.find(10)
    await asyncio.wait_for(asked.wait(), 30)
    process.hang_up()
    await server.close()
    assert not any(hangs)


@pytest.mark.parametrize("end", ["killed", "stopped", "power cut"])
async def test_a_process_that_died_while_farmd_was_down_is_reported_as_lost(tmp_path: Path, end: str) -> None:
    path = tmp_path / "socket"
    if end != "stopped":
        path.touch()
    if end == "power cut":
        os.utime(path, (0, 0))

    told = asyncio.Queue[str]()
    launcher = AsyncMock(start=AsyncMock(side_effect=KernelError("db", "it cannot be started", "")))
    process = kept(path, told.put_nowait, launcher)
    running = asyncio.create_task(process.run(lambda: True))
    kind = await asyncio.wait_for(told.get(), 30)
    running.cancel()
    assert kind == (keptprocess.MISSED if end == "killed" else "failed")


async def test_a_new_process_counts_as_started_whoever_sees_it_first(tmp_path: Path) -> None:
    told, path = list[str](), tmp_path / "socket"

    async with asyncio.timeout(30):
        server = LineServer(path, AsyncMock(return_value={}))

        async def launch(_: LastingProcess) -> None:
            await server.start()
            await process.ask("status", within_s=30)

        launcher = AsyncMock(start=launch, see_log=str)
        process = kept(path, told.append, launcher)
        line = await process.start()
        line.close()
        await line.lost.wait()
        await process.ask("status", within_s=30)
        process.hang_up()
        await server.close()
    assert told == ["started", "found"]


async def test_a_process_that_is_dying_is_not_taken_over_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its connection has ended, and its listening socket has not yet."""
    told, path = list[str](), tmp_path / "socket"

    server = LineServer(path, AsyncMock())
    await server.start()
    process = kept(path, told.append)
    await process.find(10)
    for is_dying in (False, True):
        monkeypatch.setattr(keptprocess, "is_ending", lambda _, is_dying=is_dying: is_dying)
        await asyncio.sleep(0)  # The line's listener begins.
        process.hang_up()
        assert await process.ended(10)
        await process.find(0.1)
    await server.close()
    assert told == ["found", "found"]


def test_the_kernel_says_that_a_process_is_ending() -> None:
    with subprocess.Popen(["sleep", "60"]) as child:
        assert not is_ending(child.pid)
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert is_ending(child.pid)
    assert not is_ending(child.pid)


async def test_a_process_that_another_caller_starts_during_a_pause_is_watched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keptprocess, "_PAUSE_S", 600.0)
    monkeypatch.setattr(keptprocess, "reap", AsyncMock())
    told, path = asyncio.Queue[str](), tmp_path / "socket"

    async with asyncio.timeout(10):
        launcher = AsyncMock(start=AsyncMock(side_effect=KernelError("db", "not now", "")))
        process = kept(path, told.put_nowait, launcher)
        running = asyncio.create_task(process.run(lambda: True))
        assert await told.get() == "failed"
        server = LineServer(path, lambda *_: {})
        await server.start()
        await process.ask("pulse", within_s=10)
        await server.close()
        assert [await told.get(), await told.get()] == ["found", "lost"]
        running.cancel()
