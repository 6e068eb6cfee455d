# SPDX-License-Identifier: Apache-2.0
"""A mirror's agent while its server shuts down."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

from farmd.base import programs
from farmd.config.mirror.reader import WANTED, Directory, MirrorConfig
from farmd.mirror.datapath import guard_mounts
from farmd.mirror.node import __main__ as program
from farmd.mirror.node.monitors import shutdown

LAST = """ 1 reboot.target start waiting
 2 shutdown.target start waiting
 3 networking.service stop waiting
 4 farm-mirror@m.service stop running
 5 farm-mirror@other.service stop running
"""
SLOW = LAST + "6 slow.service stop running\n7 next.service stop waiting\n"
BETWEEN, NEXT = (LAST + f"7 next.service stop {state}\n" for state in ("waiting", "running"))


def _agent(tmp_path: Path, *, has_module: bool = False, serves: bool = True) -> MagicMock:
    keys = str(tmp_path / ("mirror-keys/node-1" if has_module else "etc/mirror-keys/node-1"))
    config = MirrorConfig("m", "0" * 32, 1, (Directory("/srv"),), "192.0.2.1:7800", "192.0.2.2:7800", keys=keys)
    folder = tmp_path / "mirrors" / "m"
    folder.mkdir(parents=True)
    (folder / WANTED).touch()
    return MagicMock(config=config, folder=folder, submit=AsyncMock(), primary=MagicMock(is_mounted=serves))


@pytest.mark.parametrize(
    ("kind", "answers"),
    [
        ({}, [SLOW, SLOW, BETWEEN, NEXT, LAST, LAST]),
        ({}, ["4 farm-mirror@m.service stop running\n6 slow.service stop running\n"]),
        ({}, [SLOW, TimeoutError()]),
        ({"has_module": True}, []),
        ({"serves": False}, []),
    ],
    ids=["shutdown", "systemctl stop", "silent systemd", "module", "secondary"],
)
async def test_only_a_primary_without_a_module_waits_for_other_services(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: dict[str, bool], answers: list[object]
) -> None:
    agent, systemctl, told = _agent(tmp_path, **kind), MagicMock(side_effect=answers), MagicMock()
    monkeypatch.setattr(programs, "run", lambda *_: programs.CommandEnd(0, systemctl(), ""))
    monkeypatch.setattr(shutdown, "notify_systemd", told)
    monkeypatch.setattr(shutdown, "_POLL_S", 0)

    await program._stop_by_signal(agent)

    assert (systemctl.call_count, agent.submit.await_count) == (len(answers), 1)
    assert told.call_count == sum("shutdown.target" in str(answer) for answer in answers), "else systemd kills it"


@pytest.mark.parametrize("has_module", [True, False])
async def test_only_a_modules_mirror_offers_the_orders_of_a_module(tmp_path: Path, has_module: bool) -> None:
    agent = _agent(tmp_path, has_module=has_module, serves=False)
    await program._stop_by_signal(agent)
    text, notice = agent.publish_event.call_args.args[0].text, guard_mounts._notice(agent.config, agent.folder)
    assert ("`farmctl module " in text, "`farmctl mirror " in text) == (has_module, not has_module)
    assert ("`farmctl node promote " in notice) == (not has_module)


def test_the_next_agent_tells_once_how_the_last_one_resigned(tmp_path: Path) -> None:
    unheard = [{"type": f"mirror.{kind}", "text": kind, "at": "noon"} for kind in ("signalled", "cut-off", "resigned")]
    shutdown.keep_last_events(tmp_path, unheard)
    assert shutdown.take_last_events(tmp_path) == unheard[1:]
    assert shutdown.take_last_events(tmp_path) == []
