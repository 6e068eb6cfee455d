# SPDX-License-Identifier: Apache-2.0
"""Trials of a standby: who may ask for one, what is kept of it, and that a clone is what the directory was."""

from __future__ import annotations

import asyncio
import json
import os
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.clock import seconds_until
from farmd.base.errors import ConfigError, Refused
from farmd.base.net.rpc_format import answer_line
from farmd.config.mirror.reader import IMAGE_FILE, TRIAL_RESULT, TRIAL_RUNNING, TRIAL_WANTED
from farmd.config.module.reader import parse_module
from farmd.config.module.values import ModuleConfig
from farmd.daemon.modules.trial import StandbyTrial
from farmd.findings.catalogue.module_commands import NO_STANDBY_TEST, NOT_A_STANDBY, STANDBY_TEST_RUNNING
from farmd.findings.catalogue.replica import CLONE_DISK_FULL, NO_ROOM_FOR_CLONE
from farmd.host.launch import LastingProcess, PlainProcesses
from farmd.mirror.node.local.clone import DirectoryClone, ImageClone, check_room
from farmd.modules.machine import ModuleState, Readiness
from tests.raising import raises_kind, raises_variant
from tests.unit.hurried_loop import HurriedLoop, in_hurried_loop

MODULE = """\
mode = "mirror"
nodes = ["node1", "node2"]
directories = ["/srv/db"]
services = ["{service}"]
"""
AT = "2026-08-01T03:30:02.000Z"
ENDED = {"good": True, "seconds": 1.25, "said": "42 rows", "paused_ms": 20}


def keeper_of(config: ModuleConfig) -> Any:
    """What a trial needs of a module's keeper, on the secondary."""
    scripts = SimpleNamespace(has=lambda _: False, environment={"PATH": "/bin"})
    standing = ModuleState.SECOND, Readiness.READY
    return SimpleNamespace(config=config, scripts=scripts, state="SECOND (Ready)", standing=standing)


class TrialStage(PlainProcesses):
    """One node of a module; its launcher stands for the process of a trial, which a crash may end."""

    def __init__(self, folder: Path, service: str = "postgresql@15-main", more: str = "") -> None:
        config = parse_module(MODULE.format(service=service) + more, folder / "db/module.toml")
        super().__init__()
        self.keeper = keeper_of(config)
        self.folder, self.ended = folder, dict(ENDED)
        self.crashes = 0
        self.told: asyncio.Queue[tuple[str, str]] = asyncio.Queue()
        self.trial = StandbyTrial(self.keeper, folder, self, lambda kind, text, *_: self.told.put_nowait((kind, text)))

    async def start(self, _: LastingProcess) -> None:
        if (wanted := self.folder / TRIAL_WANTED).exists():
            assert "pg_controldata" in json.loads(wanted.read_text())["script"]
            wanted.rename(self.folder / TRIAL_RUNNING)
        if self.crashes:
            self.crashes -= 1
            return
        (self.folder / TRIAL_RESULT).write_bytes(answer_line(1, self.ended))
        os.utime(self.folder / TRIAL_RESULT, (datetime.fromisoformat(AT).timestamp(),) * 2)
        (self.folder / TRIAL_RUNNING).unlink()

    async def last_words(self, _: LastingProcess) -> str | None:
        return "it was killed"


async def test_a_trial_is_told_and_kept(tmp_path: Path) -> None:
    async with asyncio.timeout(30):
        stage = TrialStage(tmp_path)
        stage.trial.begin()
        with pytest.raises(Refused, check=STANDBY_TEST_RUNNING.matches):
            stage.trial.begin()
        runs = asyncio.create_task(stage.trial.run())
        text = "started on a clone of its standby's replica and answered after 1.2 s: 42 rows"
        assert await stage.told.get() == ("module.trial_passed", text)
        assert stage.trial.last == {"at": AT, "good": True, "text": f"db {text}", "running": False}

        stage.ended |= {"good": False, "said": "FATAL: no"}
        stage.trial.begin()
        assert await stage.told.get() == (
            "module.trial_failed",
            "did not start on a clone of its standby's replica: FATAL: no",
        )
        runs.cancel()
        assert TrialStage(tmp_path).trial.last["text"].endswith("FATAL: no"), "also after a restart of farmd"


@pytest.mark.parametrize("is_full", [False, True], ids=["with room", "on a full disk"])
async def test_a_trial_that_cannot_start_has_not_passed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_full: bool
) -> None:
    async with asyncio.timeout(30):
        (tmp_path / TRIAL_RESULT).write_bytes(answer_line(1, ENDED))
        stage = TrialStage(tmp_path)
        monkeypatch.setattr(stage, "start", AsyncMock(side_effect=Refused("the unit", "it is masked", "Unmask it")))
        stage.trial.begin()
        if is_full:
            monkeypatch.setattr("farmd.daemon.modules.trial.replace_file", Mock(side_effect=OSError))
        await stage.trial.poll()
        assert [stage.told.get_nowait()[0] for _ in range(stage.told.qsize())] == ["module.trial_failed"]
        assert not stage.trial.last["good"]
        assert stage.trial.last["text"].endswith("it is masked")


@pytest.mark.parametrize("is_standby", [True, False])
@in_hurried_loop
async def test_a_standby_is_tried_each_night(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_standby: bool) -> None:
    now_s = asyncio.get_running_loop().time
    clock = SimpleNamespace(now=lambda: datetime(2026, 8, 1, 3, 0) + timedelta(seconds=now_s()))
    monkeypatch.setattr("farmd.daemon.modules.trial.datetime", clock)
    stage, minutes = TrialStage(tmp_path, more='trial_at = "03:30"\n'), []
    if not is_standby:
        stage.keeper.standing = ModuleState.PRIM, Readiness.READY
    runs = asyncio.create_task(stage.trial.run())
    with suppress(TimeoutError):
        async with asyncio.timeout(3 * 86400):
            while await stage.told.get():
                minutes.append(int(now_s() // 60))
    runs.cancel()
    assert minutes == [30, 30 + 1440, 30 + 2880] * is_standby


def test_only_a_standby_is_tried_and_only_if_somebody_says_how(tmp_path: Path) -> None:
    stage = TrialStage(tmp_path, service="something")
    with raises_kind(NO_STANDBY_TEST):
        stage.trial.begin()
    stage.keeper.standing = ModuleState.PRIM, Readiness.READY
    with pytest.raises(Refused, check=NOT_A_STANDBY.matches):
        stage.trial.begin()


def test_a_module_says_at_what_time(tmp_path: Path) -> None:
    text = MODULE.format(service="db")
    pair = parse_module(text + 'trial_at = "03:30"\n', tmp_path / "db/module.toml").pair
    assert pair is not None
    assert pair.trial_at == "03:30"
    with pytest.raises(ConfigError, match="trial_at"):
        parse_module(text + 'trial_at = "3 o\'clock"\n', tmp_path / "db/module.toml")
    assert seconds_until("03:30", datetime(2026, 8, 1, 3, 0)) == 1800
    assert seconds_until("03:30", datetime(2026, 8, 1, 3, 30)) == 86400


@pytest.mark.parametrize(
    ("service", "at", "state", "told"),
    [
        ("postgresql@15-main", "03:30", ModuleState.SECOND, ["module.trial_passed"] * 2),
        ("something", "03:30", ModuleState.SECOND, ["module.trial_failed"] * 2),
        ("postgresql@15-main", "03:30", ModuleState.PRIM, []),
        ("postgresql@15-main", "02:30", ModuleState.SECOND, ["module.trial_passed"]),
        ("postgresql@15-main", "", ModuleState.SECOND, []),
    ],
)
def test_the_standby_is_tried_once_each_night(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, service: str, at: str, state: ModuleState, told: list[str]
) -> None:
    """From 03:00 until 04:00 of the next day."""
    stage = TrialStage(tmp_path, service, f'trial_at = "{at}"\n' if at else "")
    stage.keeper.standing = state, Readiness.READY

    def now() -> datetime:
        return datetime(2026, 8, 1, 3, 0) + timedelta(seconds=asyncio.get_running_loop().time())

    monkeypatch.setattr("farmd.daemon.modules.trial.datetime", SimpleNamespace(now=now))
    with asyncio.Runner(loop_factory=HurriedLoop) as runner, pytest.raises(TimeoutError):
        runner.run(asyncio.wait_for(stage.trial.run(), 25 * 3600))
    assert [stage.told.get_nowait()[0] for _ in range(stage.told.qsize())] == told


def test_each_round_of_a_clone_replicas_what_has_changed(tmp_path: Path) -> None:
    source, place = tmp_path / "source", tmp_path / "place"
    (source / "inner").mkdir(parents=True)
    for name in ("same", "changed", "gone", "inner/moved"):
        (source / name).write_bytes(os.urandom(5000))
    (source / "link").symlink_to("same")
    (source / "private").write_text("x")
    (source / "private").chmod(0o600)

    clone = DirectoryClone(source, place)
    clone.copy_changes()
    assert contents(place) == contents(source)

    with (source / "changed").open("r+b") as file:
        file.seek(4000)
        file.write(b"new")
        file.truncate(4500)
    (source / "gone").unlink()
    (source / "inner/moved").rename(source / "moved")
    (source / "inner").rmdir()
    (source / "inner").write_text("a file now")
    clone.copy_changes()
    assert contents(place) == contents(source)


def test_a_mount_point_is_copied_though_the_disk_beside_it_shares_blocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("farmd.mirror.node.local.clone.mkdir_and_test_sharing", lambda place: place.mkdir() is None)
    with TemporaryDirectory(dir="/dev/shm") as mounted:
        (Path(mounted) / "table").write_text("rows")
        clone = DirectoryClone(Path(mounted), tmp_path / "place")
        clone.copy_changes()
        assert contents(tmp_path / "place") == contents(Path(mounted))


def test_clones_on_one_disk_need_room_for_all_of_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else the last one fills the disk on which the mirror writes."""
    monkeypatch.setattr("farmd.mirror.node.local.clone.mkdir_and_test_sharing", lambda place: place.mkdir() is not None)
    clones = []
    for name in ("data", "log"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "file").write_bytes(bytes(1 << 20))
        clones.append(DirectoryClone(tmp_path / name, tmp_path / f"{name}.trial"))
    room = SimpleNamespace(f_bavail=1.5 * (1 << 20), f_frsize=1, f_blocks=0)
    monkeypatch.setattr("farmd.mirror.node.local.clone.os.statvfs", lambda _: room)

    check_room(clones[:1])
    with raises_variant(NO_ROOM_FOR_CLONE):
        check_room(clones)
    room.f_blocks = 1 << 30
    with raises_variant(CLONE_DISK_FULL, reserve=0.05):
        check_room(clones[:1])


def contents(folder: Path) -> dict[str, Any]:
    """By name: mode, and what is in it."""
    return {
        str(path.relative_to(folder)): (
            path.lstat().st_mode,
            os.readlink(path) if path.is_symlink() else path.read_bytes() if path.is_file() else None,
        )
        for path in folder.rglob("*")
    }


def test_a_clone_deletes_nothing_through_a_link_that_has_replaced_a_folder(tmp_path: Path) -> None:
    source, outside = tmp_path / "source", tmp_path / "outside"
    for folder in (source / "folder", outside):
        folder.mkdir(parents=True)
        (folder / "file").write_text("text")
    clone = DirectoryClone(source, tmp_path / "place")
    clone.copy_changes()
    (source / "folder").rename(tmp_path / "moved")
    (source / "folder").symlink_to(outside)

    clone.copy_changes()

    assert (clone.place / "folder").readlink() == outside
    assert (outside / "file").read_text() == "text"


@pytest.mark.parametrize("swapped", ["folder", "folder/file", "pipe"])
def test_a_clone_reads_nothing_outside_if_a_user_swaps_a_name_under_it(tmp_path: Path, swapped: str) -> None:
    source, outside = tmp_path / "source", tmp_path / "outside"
    for top, text in ((source, "rows"), (outside, "secret")):
        (top / "folder").mkdir(parents=True)
        (top / "folder/file").write_text(text)

    class Overtaken(DirectoryClone):
        def _copy(self, path: str, about: os.stat_result, *, is_new: bool) -> None:
            if path == "folder/file" and swapped == "pipe":
                (source / path).unlink()
                os.mkfifo(source / path)
            elif path == "folder/file":
                (source / swapped).rename(tmp_path / "away")
                (source / swapped).symlink_to(outside / swapped)
            super()._copy(path, about, is_new=is_new)

    Overtaken(source, tmp_path / "place").copy_changes()

    assert not (tmp_path / "place/folder/file").exists()


def test_a_clone_of_an_image_reads_nothing_through_a_symlink_in_the_images_place(tmp_path: Path) -> None:
    (tmp_path / "source").mkdir()
    (tmp_path / "outside").write_text("secret")
    (tmp_path / "source" / IMAGE_FILE).symlink_to(tmp_path / "outside")
    clone = ImageClone(tmp_path / "source", tmp_path / "place")

    with pytest.raises(OSError, match=r"Invalid argument|symbolic links"):
        clone.copy_changes()

    assert os.listdir(clone.place) == []


def test_a_clone_keeps_the_files_that_moved_into_a_new_folder_of_the_same_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("farmd.mirror.node.local.clone._YOUNG_NS", 0)
    source, place = tmp_path / "source", tmp_path / "place"
    (source / "a/sub").mkdir(parents=True)
    (source / "a/sub/file").write_text("rows")
    clone = DirectoryClone(source, place)
    clone.copy_changes()

    (source / "b").mkdir()
    (source / "a/sub").rename(source / "b/sub")
    (source / "b").rename(source / "a")
    clone.copy_changes()

    assert contents(place) == contents(source)


def test_a_clone_of_a_sparse_file_takes_the_room_that_was_estimated_and_reads_no_holes(tmp_path: Path) -> None:
    (tmp_path / "source").mkdir()
    with (tmp_path / "source/file").open("wb", buffering=0) as file:
        for number in range(20):
            os.pwrite(file.fileno(), b"x", number << 20)
        clone = DirectoryClone(tmp_path / "source", tmp_path / "place")
        clone.shares = False
        clone.copy_changes()
        assert (clone.place / "file").stat().st_blocks <= 2 * os.fstat(file.fileno()).st_blocks

        file.truncate(1)
        file.truncate(1 << 43)
        clone.copy_changes()
    with (clone.place / "file").open("rb") as cloned:
        assert [os.pread(cloned.fileno(), 2, at) for at in (0, 1 << 20, (1 << 43) - 1)] == [b"x\0", b"\0\0", b"\0"]


def test_a_cloned_file_has_its_time_and_extended_attributes(tmp_path: Path) -> None:
    file = tmp_path / "source/file"
    file.parent.mkdir()
    file.write_text("rows")
    os.setxattr(file, "user.a", b"b")
    os.utime(file, (5, 5))
    clone = DirectoryClone(file.parent, tmp_path / "place")
    clone.copy_changes()

    assert ((clone.place / "file").stat().st_mtime, os.getxattr(clone.place / "file", "user.a")) == (5, b"b")
