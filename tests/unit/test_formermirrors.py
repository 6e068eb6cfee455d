# SPDX-License-Identifier: Apache-2.0
"""A module of mode `mirror` goes out of the configuration: what becomes of its application."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from farmd.base.errors import Refused
from farmd.daemon import formermirrors
from farmd.modules import memory

RAN = memory.ModuleMemory(wanted=True)


def _module_was_removed(tmp_path: Path, before: memory.ModuleMemory) -> None:
    earlier = tmp_path / "modules" / ".earlier" / "db" / "1"
    earlier.mkdir(parents=True)
    pair = 'mode = "mirror"\nnodes = ["node1", "node2"]\ndirectories = ["/srv/db"]\n'
    earlier.joinpath("module.toml").write_text(f'{pair}services = ["postgresql"]\n')
    memory.save(tmp_path / "state" / "db", before)


@pytest.mark.parametrize(
    ("before", "history", "runs"),
    [
        (RAN, [], True),  # Its mirror had not begun: its directories are as they were.
        (RAN, [{"node": 2}, {"node": 1}], True),
        (RAN, [{"node": 1}, {"node": 2}], False),  # The other server has the newest data, and goes on.
        (memory.ModuleMemory(wanted=False, trouble="failed 4 times"), [{"node": 1}], True),
        (memory.ModuleMemory(wanted=False), [{"node": 1}], False),  # Somebody has stopped it.
    ],
)
def test_an_application_that_nobody_has_stopped_goes_on_without_its_mirror(
    before: memory.ModuleMemory, history: list[Any], runs: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    done: list[str] = []

    def note(what: str) -> AsyncMock:
        return AsyncMock(side_effect=lambda *_: done.append(what))

    monkeypatch.setattr(
        formermirrors, "systemd", MagicMock(**{one: note(one) for one in ("stop", "start", "end_override")})
    )
    monkeypatch.setattr(formermirrors, "_DROP_S", 0.0)
    _module_was_removed(tmp_path, before)
    kept = ["db"]
    mirrors = AsyncMock(of_modules=lambda _: kept)
    mirrors.status.return_value = {"role": "primary", "node": 1, "history": history}
    refusals = [Refused("mirror db", "a shell is in it", "Leave it")]

    def drop(name: str) -> bool:
        done.append("drop")
        if refusals:
            raise refusals.pop()
        kept.remove(name)
        return True

    mirrors.drop.side_effect = drop
    tell = MagicMock()

    asyncio.run(
        formermirrors.FormerMirrors(mirrors, tmp_path, (), tmp_path / "farm.toml", tmp_path / "state", tell).drop()
    )

    # It is stopped once only: whatever keeps the mirror there may do so for days.
    attempt = ["end_override", "drop"]  # Its units get their own settings back, also where they do not run.
    assert done == (["stop", *attempt, "start", *attempt] if runs else attempt * 2)
    assert tell.call_args_list[0].args[1] == "module.mirror_stays"


@pytest.mark.parametrize("has_files", [True, False])
def test_an_application_is_not_started_while_its_files_are_in_an_image(
    has_files: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(formermirrors, "systemd", units := AsyncMock())
    mirrors = AsyncMock(drop=AsyncMock(return_value=has_files))
    former = formermirrors.FormerMirrors(mirrors, tmp_path, (), tmp_path / "farm.toml", tmp_path, MagicMock())
    asyncio.run(former._drop("db", ["redis"]))
    assert units.start.called == has_files


@pytest.mark.parametrize("was_primary", [True, False])
def test_after_a_reload_during_the_removal_the_application_starts_where_it_ran(
    was_primary: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(formermirrors, "systemd", units := AsyncMock())
    monkeypatch.setattr(formermirrors, "_DROP_S", 0.0)
    _module_was_removed(tmp_path, RAN)
    kept = ["db"]
    mirrors = AsyncMock(of_modules=lambda _: kept)

    def run_farmd() -> None:
        former = formermirrors.FormerMirrors(mirrors, tmp_path, (), tmp_path / "farm.toml", tmp_path / "state", Mock())
        asyncio.run(former.drop())

    mirrors.status.return_value = {"role": "waiting", "node": 1, "history": [{"node": 1 if was_primary else 2}]}
    mirrors.drop.side_effect = asyncio.CancelledError
    with pytest.raises(asyncio.CancelledError):
        run_farmd()
    assert not units.start.called

    mirrors.status.return_value = {"role": "stopped", "node": 1}
    mirrors.drop.side_effect = lambda _: bool(kept.pop())
    run_farmd()
    assert units.start.called == was_primary
