# SPDX-License-Identifier: Apache-2.0
"""A resync beside an application that writes."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from farmd.mirror.resync.pace import Pace
from tests.mirror.support.nodes import TwoNodes, begin, equal, mutated
from tests.mirror.support.writing import writing

pytestmark = [pytest.mark.root, pytest.mark.lab]
FLOOR_BYTES_S = Pace().floor_bytes_s

# Each latency that the data path reports counts as too long: on a busy machine the real ratio is chance.
# A verify lasts while the file `hold` is there.
SLOW_WRITES = """
import asyncio, os
from farmd.mirror.node.replication.resync import Resync
from farmd.mirror.resync.pace import Latency

async def run_pass(*arguments, run=Resync.run_pass, **more):
    while os.path.exists({hold!r}):
        await asyncio.sleep(0.05)
    return await run(*arguments, **more)

Resync.run_pass = run_pass
Latency.times = property(lambda latency: 1.0 if latency.now_ns is None else 10.0)
"""


def is_throttled(status: dict[str, Any]) -> bool:
    return status["pace"] is not None and status["pace"]["rate_bytes_s"] == FLOOR_BYTES_S


def begin_failback(nodes: TwoNodes, lasting_s: int) -> None:
    begin(nodes)
    nodes.two.ctl("stop")
    (nodes.one.data / "large").write_bytes(os.urandom(lasting_s * 2 * FLOOR_BYTES_S))
    nodes.one.api().order_mirror("m", "resync", {"rate_bytes_s": 2 * FLOOR_BYTES_S})
    nodes.two.start()


def test_slow_writes_throttle_a_failback_and_a_verify(tmp_path: Path) -> None:
    hold = tmp_path / "hold"
    with mutated(tmp_path, SLOW_WRITES.format(hold=str(hold))), TwoNodes("tht") as nodes:
        one = nodes.one
        begin_failback(nodes, lasting_s=10)
        with writing(one):
            one.wait("throttling the failback", is_throttled)
        one.wait("showing progress", lambda status: status["resync"].get("bytes_sent", 0) > 0)
        one.ctl("resync", "--limit", "0")
        assert one.wait_in_sync()["last_resync"]["plan"] == "log"
        equal(nodes, one)
        one.wait("without work", lambda status: status["pace"] is None)

        hold.touch()
        one.api().order_mirror("m", "verify", {})
        with writing(one):
            one.wait("throttling the verify", is_throttled)


def test_the_throttle_can_be_switched_off() -> None:
    with TwoNodes("tho", slowdown=0) as nodes:
        begin_failback(nodes, lasting_s=3)
        with writing(nodes.one):
            assert nodes.one.wait("through", lambda status: status["in_sync"] or status["pace"])["pace"] is None
