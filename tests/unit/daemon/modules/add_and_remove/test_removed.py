# SPDX-License-Identifier: Apache-2.0
"""A module of mode `mirror` goes out of the configuration: what becomes of its application."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from farmd.base.clock import boot_id
from farmd.base.errors import Refused, TimedOut
from farmd.daemon.modules.add_and_remove import removed
from farmd.daemon.runtime.controller import UNTIL_WOKEN
from farmd.mirror.protocol.record import MirrorRecord, encode_slot
from farmd.model.cluster.nodes import NodeId
from farmd.model.mirror.generation import Cause, Generation, HistoryEntry
from farmd.modules import memory
from tests.unit.fake_agent import FakeAgent

WAITED = memory.ModuleMemory(boot=boot_id(), wanted=True)
RAN = replace(WAITED, ran_in=boot_id())
DISPLACED = replace(WAITED, displaced_in=boot_id())
BLANK = MirrorRecord(bytes(16), NodeId(1))
HALF_COPIED = replace(BLANK, generation=Generation(0, 7))


def _led_by(*nodes: int) -> MirrorRecord:
    """The record of node 1 after these nodes were primary."""
    history = tuple(
        HistoryEntry(Generation(at, 7), NodeId(node), 0, next(iter(Cause))) for at, node in enumerate(nodes, 1)
    )
    return replace(BLANK, generation=history[-1].generation, consistent=True, history=history)


def _mirrors(tmp_path: Path, record: MirrorRecord | None) -> AsyncMock:
    """A server's mirrors: only `db`, whose agent runs and knows of no takeover."""
    home, kept = tmp_path / "mirror", ["db"]
    home.mkdir()
    (home / "mirror.toml").touch()
    if record is not None:
        (home / "record").write_bytes(encode_slot(record, 0))
    mirrors = FakeAgent()
    mirrors.of_modules, mirrors.folder, mirrors.kept = lambda _: kept, lambda _: home, kept
    history = [{"node": one.node} for one in record.history] if record else []
    mirrors.status.return_value = {"role": "primary", "wanted": True, "node": 1, "history": history}
    mirrors.is_replaced.return_value = False
    mirrors.drop.side_effect = lambda _: bool(kept.pop())
    return mirrors


def _run_farmd(mirrors: AsyncMock, tmp_path: Path) -> Mock:
    """Returns what has got the events."""
    tell = Mock()
    former = removed.RemovedMirrors(mirrors, tmp_path, (), tmp_path / "farm.toml", tmp_path / "state", tell)

    async def until_all_are_gone() -> None:
        while await former.poll() != UNTIL_WOKEN:
            pass

    asyncio.run(until_all_are_gone())
    return tell


@pytest.fixture
def units(monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    monkeypatch.setattr(removed, "systemd", systemd := AsyncMock())
    return systemd


def _module_was_removed(tmp_path: Path, before: memory.ModuleMemory) -> None:
    earlier = tmp_path / "modules" / ".earlier" / "db" / "1"
    earlier.mkdir(parents=True)
    pair = 'mode = "mirror"\nnodes = ["node1", "node2"]\ndirectories = ["/srv/db"]\n'
    earlier.joinpath("module.toml").write_text(f'{pair}services = ["postgresql"]\n')
    memory.save(tmp_path / "state" / "db", before)


@pytest.mark.parametrize(
    ("before", "record", "runs"),
    [
        (DISPLACED, BLANK, True),  # Its mirror had not begun: its directories are as they were.
        (DISPLACED, None, True),
        (replace(DISPLACED, wanted=None), BLANK, True),  # Its script `config` has failed.
        (WAITED, BLANK, False),  # It never ran on this server.
        (RAN, BLANK, False),  # Somebody has given this replica up.
        (DISPLACED, HALF_COPIED, False),
        (DISPLACED, _led_by(1), True),
        (RAN, _led_by(2, 1), True),
        (RAN, _led_by(1, 2), False),  # The other server has the newest data, and goes on.
        (replace(RAN, ran_in="the boot before"), _led_by(1), False),
        (replace(RAN, wanted=False, trouble="failed 4 times"), _led_by(1), True),
        (replace(RAN, wanted=False), _led_by(1), False),  # Somebody has stopped it.
    ],
)
def test_an_application_that_nobody_has_stopped_goes_on_without_its_mirror(
    before: memory.ModuleMemory,
    record: MirrorRecord | None,
    runs: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    done: list[str] = []

    def note(what: str) -> AsyncMock:
        return AsyncMock(side_effect=lambda *_: done.append(what))

    monkeypatch.setattr(removed, "systemd", MagicMock(**{one: note(one) for one in ("stop", "start", "end_override")}))
    _module_was_removed(tmp_path, before)
    mirrors = _mirrors(tmp_path, record)
    refusals = [Refused("mirror db", "a shell is in it", "Leave it")]

    def drop(name: str) -> bool:
        done.append("drop")
        if refusals:
            raise refusals.pop()
        mirrors.kept.remove(name)
        return True

    mirrors.drop.side_effect = drop

    tell = _run_farmd(mirrors, tmp_path)

    # It is stopped once only: whatever keeps the mirror there may do so for days.
    attempt = ["end_override", "drop"]  # Its units get their own settings back, also where they do not run.
    assert done == (["stop", *attempt, "start", *attempt] if runs else attempt * 2)
    assert tell.call_args_list[0].args[1] == "module.mirror_stays"


@pytest.mark.parametrize("has_files", [True, False])
async def test_an_application_is_not_started_while_its_files_are_in_an_image(
    has_files: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(removed, "systemd", units := AsyncMock())
    mirrors = AsyncMock(drop=AsyncMock(return_value=has_files), folder=lambda _: tmp_path)
    former = removed.RemovedMirrors(mirrors, tmp_path, (), tmp_path / "farm.toml", tmp_path, MagicMock())
    await former._remove_mirror("db", ["redis"])
    assert units.start.called == has_files


@pytest.mark.parametrize(("last", "is_replaced", "runs"), [(1, False, True), (2, True, False), (1, True, False)])
def test_after_a_reload_during_the_removal_the_application_starts_where_it_ran(
    last: int, is_replaced: bool, runs: bool, tmp_path: Path, units: AsyncMock
) -> None:
    _module_was_removed(tmp_path, RAN)
    mirrors = _mirrors(tmp_path, _led_by(last))
    mirrors.is_replaced.return_value = is_replaced
    drop, mirrors.drop.side_effect = mirrors.drop.side_effect, asyncio.CancelledError
    with pytest.raises(asyncio.CancelledError):
        _run_farmd(mirrors, tmp_path)
    assert not units.start.called

    mirrors.status.return_value = {"role": "stopped", "wanted": False, "node": 1}
    mirrors.drop.side_effect = drop
    _run_farmd(mirrors, tmp_path)
    assert units.start.called == runs


@pytest.mark.parametrize(("before", "record"), [(RAN, _led_by(1)), (DISPLACED, BLANK)])
@pytest.mark.parametrize("is_replaced", [True, False])
def test_a_server_that_is_cut_off_waits_until_the_register_answers(
    before: memory.ModuleMemory, record: MirrorRecord, is_replaced: bool, tmp_path: Path, units: AsyncMock
) -> None:
    _module_was_removed(tmp_path, before)
    mirrors = _mirrors(tmp_path, record)
    mirrors.is_replaced.side_effect = [TimedOut("mirror db", "no voter answers", "Wait"), is_replaced]
    told = _run_farmd(mirrors, tmp_path)
    assert units.start.called != is_replaced
    assert "`farmctl mirror stop db`" in told.call_args_list[0].args[2]


def test_a_replica_whose_agent_has_died_is_not_started(tmp_path: Path, units: AsyncMock) -> None:
    _module_was_removed(tmp_path, RAN)
    mirrors = _mirrors(tmp_path, _led_by(1))
    mirrors.status.return_value = {"role": "stopped", "wanted": True, "node": 1}
    _run_farmd(mirrors, tmp_path)
    assert not units.start.called


def test_stop_scripts_run_before_the_mirror_ends(tmp_path: Path, units: AsyncMock) -> None:
    _module_was_removed(tmp_path, RAN)
    mirrors, dropped_before = _mirrors(tmp_path, _led_by(1)), []
    stop = AsyncMock(side_effect=lambda _: dropped_before.append(mirrors.drop.called))
    former = removed.RemovedMirrors(mirrors, tmp_path, (), tmp_path / "farm.toml", tmp_path / "state", Mock(), (), stop)
    asyncio.run(former.poll())
    assert dropped_before == [False]
    units.start.assert_awaited_once_with("postgresql")
