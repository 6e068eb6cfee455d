# SPDX-License-Identifier: Apache-2.0
"""A server of a mirror module says so if it hears a voter, but does not reach its registers."""

from __future__ import annotations

import asyncio
from collections.abc import Container
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from farmd.cluster.engine.report import EngineReport
from farmd.config.module import ModuleConfig, ModuleMode, PairConfig
from farmd.daemon import registerwatch
from farmd.model.nodes import MemberState
from tests.unit import farms
from tests.unit.test_trials import HurriedLoop


@pytest.mark.parametrize(
    ("me", "closed_s", "off_s", "shown_s"),
    [
        (0, range(10, 60), (), range(40, 60)),
        (0, range(85), range(10, 60), ()),
        (0, {*range(25), *range(30, 55)}, (), ()),
        (1, range(100), (), ()),
    ],
    ids=["a firewall", "a reboot", "two restarts", "a server without the module"],
)
def test_only_a_port_that_stays_closed_while_heartbeats_come_is_an_error(
    monkeypatch: pytest.MonkeyPatch, me: int, closed_s: Container[int], off_s: Container[int], shown_s: Container[int]
) -> None:
    module = ModuleConfig("db", Path("db"), ModuleMode.MIRROR, pair=PairConfig(("node1", "node3"), ("/srv/db",)))
    config = replace(farms.config(), modules=(module,), me=farms.config().members[me])
    loop, tell = HurriedLoop(), Mock()

    async def refusal(address: object, port: int, _: float) -> OSError | None:
        return TimeoutError() if (str(address), port) == ("10.77.0.13", 4808) and int(loop.time()) in closed_s else None

    async def report() -> EngineReport:
        well = farms.report(farms.view())
        state = MemberState.FAILED if int(loop.time()) in off_s else MemberState.UP
        return replace(well, peers=(*well.peers[:2], replace(well.peers[2], state=state)))

    async def story() -> None:
        watch = registerwatch.RegisterWatch(config, report, tell)
        running = asyncio.create_task(watch.run())
        await asyncio.sleep(0.5)
        for second in range(100):
            problems = (await watch.show()).problems
            shown = [(one["severity"], one["module"], "TCP port 4808 of node3" in one["text"]) for one in problems]
            assert shown == [("error", "db", True)] * (second in shown_s), second
            await asyncio.sleep(1)
        assert running.cancel()

    monkeypatch.setattr(registerwatch, "refusal", refusal)
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(story())
    assert tell.call_count == bool(shown_s)
