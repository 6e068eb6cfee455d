# SPDX-License-Identifier: Apache-2.0
"""An engine takes another one's place, and the farm goes on in the same view under a lease that never ended."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest

from farmd.base.errors import DaemonUnreachable, FarmError
from farmd.base.net.codec import from_json
from farmd.base.net.rpc import Line
from farmd.cluster.engine.report import EngineReport
from farmd.host.launch import reap
from tests.support.cluster.surprises import engine
from tests.unit.alone import write_farm

pytestmark = pytest.mark.timeout(120)


async def line_to(path: Path, other_than: int = 0) -> Line:
    async with asyncio.timeout(60):
        while True:
            if (link := await Line.connect(path, "the engine")) is not None:
                if link.pid != other_than:
                    return link
                link.close()
            await asyncio.sleep(0.005)


async def report(link: Line, *, serves: bool = False) -> EngineReport:
    async with asyncio.timeout(60):
        while True:
            found = from_json(EngineReport, (await link.ask("report"))["report"])
            if not serves or (found.deadline_ns > found.at_ns and all(bitmaps.own for bitmaps in found.bitmaps)):
                return found
            await asyncio.sleep(0.05)


def test_the_successor_goes_on_with_view_bitmaps_and_lease(tmp_path: Path) -> None:
    async def scene() -> None:
        link = await line_to(tmp_path / "engine.sock")
        listener = asyncio.create_task(link.listen(lambda _: None))
        before = await report(link, serves=True)
        with pytest.raises(DaemonUnreachable):
            await link.ask("hand-over", within_s=60, path="")
        await listener
        successor = await line_to(tmp_path / "engine.sock", link.pid)
        listener = asyncio.create_task(successor.listen(lambda _: None))
        after = await report(successor)
        print(f"silent for {(after.at_ns - before.at_ns) / 1e6:.0f} ms, loading included")
        assert (after.view, after.bitmaps, after.started) == (before.view, before.bitmaps, True)
        assert after.view_since_ns == before.view_since_ns
        assert after.deadline_ns > after.at_ns, "the lease has ended"
        assert after.boot != before.boot
        await asyncio.sleep(1)
        assert (await report(successor)).view == before.view
        with suppress(FarmError):
            await successor.ask("request", kind="leave")
        await listener
        await reap(successor.pid)

    with engine(write_farm(tmp_path), 2):
        asyncio.run(scene())
