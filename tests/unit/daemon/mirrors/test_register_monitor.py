# SPDX-License-Identifier: Apache-2.0
"""A server of a mirror module says so if it hears a voter, but that voter could not vote."""

from __future__ import annotations

import asyncio
from collections.abc import Container
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.cluster.engine.report import EngineReport
from farmd.config.module.values import ModuleConfig, ModuleMode, PairConfig
from farmd.daemon.mirrors import register_monitor
from farmd.model.cluster.nodes import MemberState
from farmd.registers.voters import VoterConnections
from tests.unit import farms
from tests.unit.hurried_loop import HurriedLoop, in_hurried_loop, turn_with_the_loop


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
        watch = register_monitor.RegisterMonitor(config, Path(), report, tell)
        running = asyncio.create_task(watch.run())
        await asyncio.sleep(0.5)
        for second in range(100):
            problems = (await watch.show()).problems
            shown = [(one["severity"], one["module"], "TCP port 4808 of node3" in one["text"]) for one in problems]
            assert shown == [("error", "db", True)] * (second in shown_s), second
            await asyncio.sleep(1)
        assert running.cancel()

    turn_with_the_loop(monkeypatch)
    monkeypatch.setattr(register_monitor, "refusal", refusal)
    monkeypatch.setattr(VoterConnections, "failure_of", AsyncMock(return_value=""))
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(story())
    assert tell.call_count == bool(shown_s)


@pytest.mark.parametrize("me", range(3))
@in_hurried_loop
async def test_a_voter_and_the_servers_of_the_module_name_its_bad_disk(
    monkeypatch: pytest.MonkeyPatch, me: int
) -> None:
    module = ModuleConfig("db", Path("db"), ModuleMode.MIRROR, pair=PairConfig(("node1", "node2"), ("/srv/db",)))
    config = replace(farms.config(), modules=(module,), me=farms.config().members[me])
    troubles = {config.members[2].id: "bad disk"}

    turn_with_the_loop(monkeypatch)
    monkeypatch.setattr(register_monitor, "refusal", AsyncMock(return_value=None))
    monkeypatch.setattr(VoterConnections, "failure_of", AsyncMock(side_effect=lambda one, _: troubles.get(one, "")))
    watch = register_monitor.RegisterMonitor(config, Path(), AsyncMock(return_value=farms.report(farms.view())), Mock())
    running = asyncio.create_task(watch.run())
    await asyncio.sleep(31)
    (problem,) = (await watch.show()).problems
    assert problem["severity"] == "error"
    assert problem["text"].endswith("node3 cannot vote on whose replica counts: bad disk")
    troubles.clear()
    await asyncio.sleep(5)
    assert (await watch.show()).problems == []
    assert running.cancel()
