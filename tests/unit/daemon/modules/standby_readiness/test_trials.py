# SPDX-License-Identifier: Apache-2.0
"""Trials of a standby: who may ask for one, what is kept of it, and that a clone is what the directory was."""

from __future__ import annotations

import asyncio
import os
import time
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.clock import seconds_until
from farmd.base.errors import ConfigError, Refused
from farmd.base.findings.catalogue.module_commands import NOT_A_STANDBY, STANDBY_TEST_RUNNING
from farmd.base.findings.catalogue.replica import CLONE_DISK_FULL, NO_ROOM_FOR_CLONE
from farmd.base.findings.catalogue.trials import DRILL_NOT_ISOLATED, NO_STANDBY_TEST, TRIAL_GAVE_WAY
from farmd.base.net.rpc_format import answer_line
from farmd.base.privacy import private
from farmd.config.mirror.reader import IMAGE_FILE, TRIAL_RESULT, TRIAL_RUNNING, TRIAL_WANTED
from farmd.config.module.reader import parse_module
from farmd.daemon.modules.standby_readiness import trial
from farmd.daemon.modules.standby_readiness.trial import StandbyTrial
from farmd.daemon.modules.status import module_findings
from farmd.files.copying.native import PIECE_BYTES
from farmd.host.launch import PlainProcesses
from farmd.mirror.node.local.clone import DirectoryClone, ImageClone, check_room
from farmd.mirror.sandbox.cause import cause_in
from farmd.mirror.sandbox.job import BackupJob
from farmd.modules.kinds.choosing import workload_of
from farmd.modules.machine import ModuleState, Readiness
from tests.raising import raises_kind, raises_variant
from tests.unit.hurried_loop import in_hurried_loop

MODULE = """\
mode = "mirror"
nodes = ["node1", "node2"]
directories = ["/srv/db"]
services = ["{service}"]
"""
AUTO = 'trial = "auto"\n'
GOOD = {"good": True, "seconds": 1.25, "said": "42 rows", "paused_ms": 20}
BAD = {"good": False, "said": "FATAL: no"}
STANDBY = ModuleState.SECOND, Readiness.READY
BEGIN = datetime(2026, 8, 1, 3, 0)
HOUR_S = 3600


class TrialStage(PlainProcesses):
    """A standby whose clock is the event loop's. This launcher stands for the process of a trial."""

    def __init__(self, folder, monkeypatch, more=AUTO):
        super().__init__()
        self.now_s = asyncio.get_running_loop().time
        self.folder = folder
        self.result = GOOD
        self.settings = "first"
        self.takes_s = 1
        self.starts_s = []
        self.events = []
        self.clock = SimpleNamespace(monotonic=self.now_s, time=lambda: BEGIN.timestamp() + self.now_s())
        stamps = Mock(of_standby=AsyncMock(side_effect=lambda _: self.settings), of_files=AsyncMock(return_value=""))
        monkeypatch.setattr(trial, "time", self.clock)
        monkeypatch.setattr(trial, "datetime", SimpleNamespace(now=lambda: BEGIN + timedelta(seconds=self.now_s())))
        monkeypatch.setattr(trial, "StampReader", lambda *_: stamps)
        monkeypatch.setattr(trial, "replace_file", Path.write_bytes)
        monkeypatch.setattr(asyncio, "to_thread", AsyncMock(side_effect=lambda work, *more: work(*more)))
        config = parse_module(MODULE.format(service="db") + more, folder / "db/module.toml")
        config.scripts.mkdir(parents=True, exist_ok=True)
        (config.scripts / "trial").write_text("#!/bin/sh\n")
        self.keeper = Mock(config=config, displayed_state=STANDBY, serving=False, machine=Mock(runs=False))
        self.keeper.workload = workload_of(config)
        self.keeper.scripts.environment = {}
        self.keeper.first_mark = folder / "first"
        self.nodes = Mock(others=())
        self.keeper.placement.is_updated = lambda: False
        self.restart()

    def restart(self):
        def emit(kind, *_):
            self.events.append(kind.removeprefix("module.trial_"))

        cluster = Mock(modules=(), local_address_for=str)
        self.trial = StandbyTrial(self.keeper, Mock(directories=()), self.folder, self, self.nodes, cluster, emit)

    async def start(self, _):
        if (wanted := self.folder / TRIAL_WANTED).exists():
            wanted.rename(self.folder / TRIAL_RUNNING)
            self.starts_s.append(self.now_s())
        await asyncio.sleep(self.takes_s)
        (self.folder / TRIAL_RESULT).write_bytes(answer_line(1, self.result))
        os.utime(self.folder / TRIAL_RESULT, (self.clock.time(),) * 2)
        (self.folder / TRIAL_RUNNING).unlink()

    async def trials_within(self, seconds):
        before = len(self.starts_s)
        until_s = self.now_s() + seconds
        while self.now_s() < until_s:
            await self.trial.step()
            await asyncio.sleep(10 if seconds < HOUR_S else 60)
        return len(self.starts_s) - before

    def findings(self):
        module = {"name": "db", "mode": "mirror", "state": "SECOND", "wanted": True, "serving": False, "checks": []}
        module |= {"trouble": "", "waits_for": "", "trial": self.trial.last}
        return [(one.kind.code, one.kind.severity) for one in module_findings(module)]


@in_hurried_loop
async def test_a_standby_is_tried_at_first_after_each_change_and_daily(tmp_path, monkeypatch):
    stage = TrialStage(tmp_path, monkeypatch)
    assert await stage.trials_within(600) == 1
    stage.restart()
    assert await stage.trials_within(600) == 0
    assert stage.trial.last["text"].endswith("answered after 1.2 s: 42 rows")

    stage.settings = "second"
    assert await stage.trials_within(30) == 1

    stage.keeper.configure_mock(displayed_state=(ModuleState.PRIM, Readiness.READY), serving=True)
    stage.keeper.subscribe.call_args.args[0]()
    assert await stage.trials_within(600) == 0
    with raises_kind(NOT_A_STANDBY):
        await stage.trial.begin()
    stage.keeper.configure_mock(displayed_state=STANDBY, serving=False)
    assert await stage.trials_within(60) == 1

    assert [await stage.trials_within(hours * HOUR_S) for hours in (23, 2)] == [0, 1]


@pytest.mark.parametrize("has_release", [False, True])
@in_hurried_loop
async def test_a_backup_brings_a_drill_only_once_the_standby_has_the_release(tmp_path, monkeypatch, has_release):
    stage = TrialStage(tmp_path, monkeypatch)
    stage.keeper.workload.has_release = AsyncMock(return_value=has_release)
    backups = stage.trial.backups = AsyncMock(is_asked=False, conclude=Mock(return_value=0))
    backups.standbys_job.return_value = BackupJob("true", 60)
    await stage.trials_within(600)
    assert stage.starts_s
    assert ("passed" in stage.events) == has_release


@pytest.mark.parametrize(("more", "minutes"), [("", []), ('trial_at = "03:30"\n', [31, 31 + 1440])])
@in_hurried_loop
async def test_a_module_without_the_key_is_tried_only_at_its_time(tmp_path, monkeypatch, more, minutes):
    stage = TrialStage(tmp_path, monkeypatch, more)
    stage.result = BAD
    await stage.trials_within(25 * HOUR_S)
    assert [at_s / 60 for at_s in stage.starts_s] == pytest.approx(minutes, abs=1)
    assert stage.events == ["failed"] * len(minutes)
    assert stage.findings() == [("standby-test-failed", "warning")] * bool(minutes)
    assert await stage.trial.known_failure() == ""


@in_hurried_loop
async def test_a_failure_is_logged_once_and_stays_until_a_trial_passes(tmp_path, monkeypatch):
    stage = TrialStage(tmp_path, monkeypatch)
    for stage.result in (BAD, CLONE_DISK_FULL.error(directory="/srv", reserve=0.1)):
        assert await stage.trials_within(1000) > 0
        assert stage.findings() == [("standby-test-failed", "error")]
        assert "FATAL: no" in await stage.trial.known_failure()
    stage.result = GOOD
    assert await stage.trials_within(1000) == 1
    assert (stage.findings(), stage.events) == ([], ["failed", "passed"])


@in_hurried_loop
async def test_no_trial_passes_while_the_primary_has_data_outside_the_mirror(tmp_path, monkeypatch):
    stage = TrialStage(tmp_path, monkeypatch)
    primary = {"stamp": "1", "has_unreplicated": False, "unreplicated": []}
    stage.nodes.configure_mock(others=["node1"], call=AsyncMock(return_value=Mock(data=primary)))
    for problems in ([], [{"code": "writes-not-mirrored"}], []):
        primary.update(has_unreplicated=bool(problems), unreplicated=problems)
        assert await stage.trials_within(1000) == 1
        last = stage.trial.last
        assert (last["good"], bool(last["passed_at"])) == (not problems, not problems)
        assert (stage.findings(), await stage.trial.known_failure()) == ([], ""), "the primary reports the cause"


@in_hurried_loop
async def test_the_sandbox_is_doubted_only_until_the_application_has_once_passed_in_it(tmp_path, monkeypatch):
    stage = TrialStage(tmp_path, monkeypatch)
    doubtful = BAD | {"doubt": "a drill has no network"}
    for stage.result, findings in (
        (TRIAL_GAVE_WAY.error(), []),
        (doubtful, [("standby-not-tried", "warning")]),
        (GOOD, []),
        (doubtful, [("standby-test-failed", "error")]),
    ):
        stage.settings += "+"
        assert await stage.trials_within(30)
        assert stage.findings() == findings


@in_hurried_loop
async def test_settings_that_change_all_the_time_do_not_keep_the_standby_busy(tmp_path, monkeypatch):
    stage = TrialStage(tmp_path, monkeypatch)
    stage.takes_s = 600
    while stage.now_s() < 24 * HOUR_S:
        stage.settings += "+"
        await stage.trials_within(300)
    assert 0.08 < len(stage.starts_s) * stage.takes_s / stage.now_s() < 0.12


@in_hurried_loop
async def test_a_trial_that_cannot_start_has_not_passed(tmp_path, monkeypatch):
    (tmp_path / TRIAL_RESULT).write_bytes(answer_line(1, GOOD))  # As release f4aa1ade has left it.
    stage = TrialStage(tmp_path, monkeypatch, "")
    await stage.trial.step()
    assert stage.trial.last["passed_at"]

    monkeypatch.setattr(stage, "start", AsyncMock(side_effect=Refused("the unit", "it is masked", "Unmask it")))
    await stage.trial.begin()
    with raises_kind(STANDBY_TEST_RUNNING):
        await stage.trial.begin()
    await stage.trial.step()
    assert (stage.events[-1], stage.trial.last["good"]) == ("failed", False)
    assert "it is masked" in stage.trial.last["text"]


@in_hurried_loop
async def test_a_module_that_can_have_no_trial_says_why_and_has_no_problem(tmp_path, monkeypatch):
    stage = TrialStage(tmp_path, monkeypatch)
    stage.keeper.config = replace(stage.keeper.config, services=())
    stage.keeper.scripts.has = lambda _: False
    with raises_kind(NO_STANDBY_TEST):
        await stage.trial.begin()
    assert await stage.trials_within(600) == 0
    assert (stage.findings(), stage.events) == ([], [])
    assert "no systemd services" in stage.trial.last["impossible"]


@in_hurried_loop
async def test_a_standby_whose_drill_cannot_be_isolated_is_untried_until_it_has_served(tmp_path, monkeypatch):
    stage = TrialStage(tmp_path, monkeypatch)
    assert await stage.trials_within(600) == 1
    stage.settings, stage.result = "second", DRILL_NOT_ISOLATED.error(module="db", hindrance="web has a device")
    assert await stage.trials_within(2 * HOUR_S) == 1
    await stage.trial.begin()
    await stage.trial.step()
    last = stage.trial.last
    assert (bool(last["impossible"]), last["passed_at"], last["has_served"]) == (True, "", False)
    assert (stage.findings(), stage.events) == ([], ["passed", "failed"])

    stage.keeper.configure_mock(displayed_state=(ModuleState.PRIM, Readiness.READY), serving=True)
    stage.keeper.subscribe.call_args.args[0]()
    stage.keeper.configure_mock(displayed_state=STANDBY, serving=False)
    stage.restart()
    assert await stage.trials_within(600) == 1
    assert (bool(stage.trial.last["impossible"]), stage.trial.last["has_served"]) == (True, True)

    stage.settings, stage.result = "third", GOOD
    assert await stage.trials_within(600) == 1
    assert (stage.trial.last["impossible"], bool(stage.trial.last["passed_at"])) == ("", True)


@pytest.mark.parametrize(
    ("log", "cause"),
    [
        ("starting\nready", ""),
        ("Warning: cannot use io_uring\nshop.conf line 3: oops\nbye", "shop.conf line 3: oops"),
        (
            "unknown zone\na\nb\ninvalid x\n2026-08-01 03:00:00.1 UTC [7] FATAL:  no\nFATAL: later",
            "invalid x; FATAL: no",
        ),
    ],
)
def test_the_cause_is_the_first_grave_line_of_the_log(log, cause):
    assert cause_in(log.splitlines()) == "; ".join(map(private, cause.split("; ")))


@pytest.mark.parametrize("seed", range(5))
def test_rounds_that_read_only_written_pieces_miss_no_change(tmp_path, seed):
    """Files also change between the report of the pieces and the round, as they do until the stream is paused."""
    chance = Random(seed)
    source = tmp_path / "source"
    source.mkdir()
    clone = DirectoryClone(source, tmp_path / "place")
    clone.shares = False
    pieces = set()

    def change():
        path = source / chance.choice("abc")
        at = chance.randrange(20 * PIECE_BYTES)
        path.touch()
        match chance.choice(("write", "write", "write", "cut", "move", "remove")):
            case "write":
                data = chance.randbytes(chance.randrange(1, 3 * PIECE_BYTES))
                with path.open("r+b") as file:
                    os.pwrite(file.fileno(), data, at)
                pieces.update(range(at // PIECE_BYTES, (at + len(data) - 1) // PIECE_BYTES + 1))
            case "cut":
                os.truncate(path, at)
            case "move":
                path.rename(source / chance.choice("abc"))
            case "remove":
                path.unlink()

    for late_changes in (4, 0) * 20:
        for _ in range(4):
            change()
        clone.note_written(pieces, time.time_ns())
        pieces.clear()
        for _ in range(late_changes):
            change()
        clone.copy_changes()
        is_equal = contents(clone.place) == contents(source)
        assert is_equal or late_changes


def test_a_module_says_at_what_time(tmp_path: Path) -> None:
    text = MODULE.format(service="db")
    pair = parse_module(text + 'trial_at = "03:30"\n', tmp_path / "db/module.toml").pair
    assert pair is not None
    assert pair.trial_at == "03:30"
    with pytest.raises(ConfigError, match="trial_at"):
        parse_module(text + 'trial_at = "3 o\'clock"\n', tmp_path / "db/module.toml")
    assert seconds_until("03:30", datetime(2026, 8, 1, 3, 0)) == 1800
    assert seconds_until("03:30", datetime(2026, 8, 1, 3, 30)) == 86400


def test_a_clone_lacks_what_is_excluded_and_needs_no_room_for_it(tmp_path: Path) -> None:
    (tmp_path / "data/cache").mkdir(parents=True)
    for name in ("rows", "server.pid", "cache/page"):
        (tmp_path / "data" / name).write_text("text")
    whole = DirectoryClone(tmp_path / "data", tmp_path / "whole")
    clone = DirectoryClone(tmp_path / "data", tmp_path / "clone", ("*.pid", "cache"))

    clone.copy_changes()

    assert os.listdir(clone.place) == ["rows"]
    assert clone.shares or clone.needs_bytes < whole.needs_bytes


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
    room = SimpleNamespace(f_bavail=1.5 * (1 << 20), f_frsize=1, f_blocks=0, f_favail=0, f_files=0)
    monkeypatch.setattr("farmd.mirror.node.local.clone.os.statvfs", lambda _: room)

    check_room(clones[:1])
    with raises_variant(NO_ROOM_FOR_CLONE):
        check_room(clones)
    room.f_blocks = 1 << 30
    with raises_variant(CLONE_DISK_FULL, reserve=0.1):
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
        def _copy(self, path: str, about: os.stat_result, *, is_new: bool) -> bool:
            if path == "folder/file" and swapped == "pipe":
                (source / path).unlink()
                os.mkfifo(source / path)
            elif path == "folder/file":
                (source / swapped).rename(tmp_path / "away")
                (source / swapped).symlink_to(outside / swapped)
            return super()._copy(path, about, is_new=is_new)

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
