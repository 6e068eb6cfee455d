# SPDX-License-Identifier: Apache-2.0
"""Calls between processes over a real unix socket, with one end that answers from a table."""

from __future__ import annotations

import asyncio
import stat
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

import pytest

from farmd.base.errors import DaemonUnreachable, FarmError, Refused
from farmd.base.net.rpc import Line, LineServer
from farmd.base.net.rpc_format import event_line


def answer(what: str, arguments: dict[str, Any]) -> dict[str, Any] | Awaitable[dict[str, Any]]:
    if what == "later":
        return _later(arguments["after_s"])
    if what == "echo":
        return {"echo": arguments["word"]}
    if what == "disk":
        return _disk()
    raise FarmError("the engine", f"it does not know {what}", "Ask for something else")


async def _later(after_s: float) -> dict[str, Any]:
    await asyncio.sleep(after_s)
    raise Refused("the engine", "it thought about it and will not", "Ask for something else", "stale")


async def _disk() -> dict[str, Any]:
    raise OSError(5, "Input/output error", "/srv/db")


async def test_answers_errors_and_events_cross_the_line(tmp_path: Path) -> None:
    server = LineServer(tmp_path / "engine.sock", answer)
    await server.start()
    assert stat.S_IMODE((tmp_path / "engine.sock").stat().st_mode) == 0o600
    link = await Line.connect(tmp_path / "engine.sock", "the engine")
    assert link is not None
    events: list[dict[str, Any]] = []
    listener = asyncio.create_task(link.listen(events.append))

    late = asyncio.create_task(link.ask("later", after_s=0.1))
    words = await asyncio.gather(*(link.ask("echo", word=word) for word in range(20)))
    assert [one["echo"] for one in words] == list(range(20))
    with pytest.raises(FarmError, match="it does not know nonsense"):
        await link.ask("nonsense")
    with pytest.raises(FarmError, match="/srv/db: Input/output error"):
        await link.ask("disk")
    assert not late.done(), "others are answered meanwhile"
    with pytest.raises(Refused, match="will not") as refused:
        await late
    assert refused.value.accept == "stale"
    server.publish({"type": "view.started", "text": "t", "data": {}})
    await link.ask("echo", word=1)
    assert events == [{"type": "view.started", "text": "t", "data": {}}]

    await server.close()
    await asyncio.wait_for(link.lost.wait(), 5)
    with pytest.raises(DaemonUnreachable):
        await link.ask("echo", word=1)
    await listener


async def test_a_caller_that_is_cancelled_while_the_process_ends_is_cancelled(tmp_path: Path) -> None:
    """A loop that asks again and again, and takes errors as they come, must end by it."""

    server = LineServer(tmp_path / "engine.sock", answer)
    await server.start()
    link = await Line.connect(tmp_path / "engine.sock", "the engine")
    assert link is not None
    listener = asyncio.create_task(link.listen(lambda _: None))
    caller = asyncio.create_task(link.ask("later", after_s=60))
    await link.ask("echo", word=1)
    listener.cancel()
    await link.lost.wait()
    caller.cancel()
    with pytest.raises(asyncio.CancelledError):
        await caller
    await server.close()


def test_no_engine_is_not_an_error(tmp_path: Path) -> None:
    assert asyncio.run(Line.connect(tmp_path / "engine.sock", "the engine")) is None


async def test_what_happens_while_nobody_listens_is_told_to_the_next_caller(tmp_path: Path) -> None:
    server = LineServer(tmp_path / "engine.sock", answer)
    await server.start()
    for number in range(300):
        server.publish({"number": number})
    events: list[dict[str, Any]] = []
    for _ in range(2):
        link = await Line.connect(tmp_path / "engine.sock", "the engine")
        assert link is not None
        listener = asyncio.create_task(link.listen(events.append))
        await link.ask("echo", word=1)
        link.close()
        await listener
    await server.close()
    assert [one["number"] for one in events] == list(range(100, 300)), "the newest ones, once"
    assert all("at" in one for one in events), "each with its own time"


async def test_the_last_event_of_a_dead_process_arrives_though_a_request_failed_first() -> None:
    line, theirs = await Line.pair("the child")
    heard: list[dict[str, Any]] = []
    with theirs:
        theirs.sendall(event_line({"type": "disk-failed"}))
    with pytest.raises(DaemonUnreachable):
        await line.ask("stats")
    await line.listen(heard.append)
    assert heard == [{"type": "disk-failed"}]
