# SPDX-License-Identifier: Apache-2.0
"""The activity log, driven as the data path drives it: after any crash its journal covers every difference."""

from __future__ import annotations

import contextlib
import errno
import os
import random
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest

from farmd.base.findings.catalogue.agent import UNMOUNTED_IN_CHECKPOINT
from farmd.base.findings.catalogue.replica import ACTIVITY_LOG_SILENT
from farmd.files.copying.beneath import pack
from farmd.mirror.activitylog import journal, log_manager
from farmd.mirror.activitylog.activitylog import ActivityLog, Batch, Bounds
from farmd.mirror.activitylog.extents import (
    Bitmap,
    EverythingMark,
    Extent,
    ExtentKind,
    JournalLine,
    LastSeen,
    Mark,
    extent_of_name,
)
from farmd.mirror.activitylog.journal import JOURNAL_BLOCK_BYTES, JournalDamaged
from farmd.mirror.activitylog.journal_file import HALF_BYTES, JournalFile, clear, load
from farmd.mirror.datapath.filesystem import DataEvent, EventKind, MirrorFileSystem
from tests.raising import raises_variant

MIRROR = bytes(range(16))
FOLDERS = [b"folder-%d" % number for number in range(2)]
LARGE = [Extent(ExtentKind.DATA, b"large-%d" % file, number) for file in range(2) for number in range(2)]
WHOLE = [Extent(ExtentKind.WHOLE, b"large-%d" % file) for file in range(2)]


def small(folder: bytes, file: int) -> Extent:
    return Extent(ExtentKind.DATA, folder + b"/small-%d" % file)


def names(bitmap: Bitmap, extent: Extent, mask: int) -> bool:
    """Whether the bitmap has every block of `mask` in `extent`."""
    if extent.kind is not ExtentKind.NAMES and Extent(ExtentKind.WHOLE, extent.handle) in bitmap.marks:
        return True
    mark = bitmap.marks.get(extent)
    return mark is not None and mask & ~(extent.full_mask if mark.compare else mark.mask) == 0


class DataPath:
    """The data path: tells extents once in a generation, and changes nothing before the journal has the lines."""

    def __init__(
        self, rng: random.Random, log: ActivityLog, spoil: Callable[[JournalLine], bool] = lambda _: False
    ) -> None:
        self.rng, self.log, self.spoil = rng, log, spoil
        self.paired = False
        self.number = 0
        self.reported: set[tuple[bool, Extent, int]] = set()
        self.differs: dict[Extent, int] = {}
        self.journal = Bitmap()
        self.taken = Batch()
        self.homes = {small(folder, file): folder for folder in FOLDERS for file in range(3)}
        self.homes |= {extent_of_name(folder, b"name-%d" % name): folder for folder in FOLDERS for name in range(3)}
        self.write()

    def write(self) -> None:
        """Lines reach the disk one by one; the power may go after each."""
        if self.log.wants_dump:
            self.journal = self.log.take_dump()
            self.check()
        for line in self.log.take_lines():
            if not self.spoil(line):
                self.journal.apply((line,))
            self.check()

    def covers(self, bitmap: Bitmap, extent: Extent, mask: int) -> bool:
        if bitmap.everything or names(bitmap, extent, mask):
            return True
        return extent in self.homes and names(bitmap, Extent(ExtentKind.NAMES, self.homes[extent]), 1)

    def check(self) -> None:
        for extent, mask in self.differs.items():
            assert self.covers(self.journal, extent, mask), f"{extent} {mask:x} is not covered"

    def coarse(self, extent: Extent) -> None:
        if (True, extent, 0) not in self.reported:
            self.reported.add((True, extent, 0))
            self.event()
            self.log.note_coarse(extent)
            self.write()

    def fine(self, extent: Extent, mask: int) -> None:
        if not self.paired and (extent.kind is ExtentKind.NAME or (False, extent, mask) not in self.reported):
            self.reported.add((False, extent, mask))
            self.event()
            self.log.note_fine(extent, mask)

    def event(self) -> None:
        self.number += 1
        self.log.begin_event(self.number)

    def change(self) -> None:
        extent = self.rng.choice([*LARGE, *WHOLE, *self.homes])
        mask = 1 << self.rng.randrange(4) if extent.kind is ExtentKind.DATA else 1
        self.coarse(Extent(ExtentKind.NAMES, self.homes[extent]) if extent in self.homes else extent)
        if extent not in WHOLE:
            self.fine(extent, mask)
        self.differs[extent] = self.differs.get(extent, 0) | mask
        self.check()

    def cool(self) -> None:
        self.reported.clear()
        self.log.cool()
        self.write()

    def checkpoint(self) -> None:
        """Both disks have what was reported before; changes go on until the answer is here."""
        number, self.differs, self.reported = self.number, {}, set()
        for _ in range(self.rng.randrange(3)):
            self.change()
        self.log.checkpointed(number)
        self.write()

    def lose(self) -> None:
        self.paired = False
        self.taken = Batch()
        self.reported.clear()
        self.event()
        self.log.peer_lost()
        self.write()

    def round(self) -> None:
        """Part of a failback: what is taken is made equal, then durable on both, or the connection breaks."""
        self.reported.clear()
        self.log.cool()
        self.taken.add(self.log.take())
        self.write()
        batch = self.taken
        taken = Bitmap({z: Mark(z, batch.fine.get(z, 0), z in batch.suspect) for z in batch.fine | batch.suspect})
        sent = {extent: mask for extent, mask in self.differs.items() if self.covers(taken, extent, mask)}
        assert self.log.everything or sent == self.differs, "memory knows less than the journal"
        before, self.differs = self.differs, {}
        for _ in range(self.rng.randrange(3)):
            self.change()
        since = self.differs
        self.differs = {extent: before.get(extent, 0) | since.get(extent, 0) for extent in before | since}
        what = self.rng.choice(("broken", "under way", "durable"))
        if what == "broken":
            self.taken = Batch()
            self.log.give_back()
        elif what == "durable" and not self.log.everything:
            self.differs = since
            self.taken = Batch()
            self.log.forget_sent()
        self.write()

    def attach(self) -> None:
        self.round()
        self.log.cool()
        self.log.take()
        self.write()
        self.paired = True
        self.reported.clear()
        self.event()
        self.log.attached()
        self.checkpoint()


@pytest.mark.parametrize("seed", range(30))
def test_whatever_differs_is_covered_at_every_write(seed: int) -> None:
    rng = random.Random(seed)
    path = DataPath(rng, ActivityLog(Bounds(extents=rng.choice((6, 1000)))))
    for _ in range(100):
        if rng.random() < 0.75:
            path.change()
        elif path.paired:
            rng.choice((path.checkpoint, path.lose, path.cool))()
        else:
            rng.choice((path.cool, path.round, path.attach))()
        path.check()


def test_a_line_that_is_not_written_is_noticed() -> None:
    def forget(line: JournalLine) -> bool:
        return isinstance(line, Mark) and line.extent.handle == b"large-0" and line.compare

    path = DataPath(random.Random(1), ActivityLog(Bounds()), forget)

    def go_on() -> None:
        for _ in range(200):
            path.change()

    with pytest.raises(AssertionError, match="is not covered"):
        go_on()


def test_what_a_crash_left_is_suspect_and_exact_blocks_are_not() -> None:
    exact, hot = Mark(LARGE[0], 0b101, False), Mark(LARGE[1], 0b1, True)
    folder = Mark(Extent(ExtentKind.NAMES, FOLDERS[0]), 0, True)
    bitmap = Bitmap()
    bitmap.apply((exact, hot, folder, LastSeen(b"large-0", FOLDERS[0], b"data")))
    log = ActivityLog(Bounds(), bitmap)
    batch = log.take()
    assert batch.fine == {LARGE[0]: 0b101}
    assert batch.suspect == {LARGE[1]: LARGE[1].full_mask, folder.extent: 1}
    assert batch.last_seen == {b"large-0": (FOLDERS[0], b"data")}


def test_too_much_becomes_everything_until_a_checkpoint() -> None:
    log = ActivityLog(Bounds(extents=3))
    for number in range(10):
        log.begin_event(number)
        log.note_coarse(Extent(ExtentKind.INODE, b"file-%d" % number))
    assert log.everything
    assert log.wants_dump
    assert log.take_dump().everything
    assert log.take_dump().marks == {}
    log.begin_event(20)
    log.attached()
    log.checkpointed(20)
    assert log.take_lines() == [EverythingMark(False)]
    assert not log.take_dump().everything


def test_what_is_inherited_is_everything_for_the_journal_alone() -> None:
    log = ActivityLog(Bounds(), Bitmap())
    log.mark_unsynced_data()
    log.note_coarse(LARGE[0])
    assert log.take_dump().everything
    assert not log.everything
    log.received_is_synced()
    assert EverythingMark(False) in log.take_lines()
    assert not log.take_dump().everything
    assert LARGE[0] in log.take_dump().marks


# ---- the file ----


def test_the_journal_keeps_names_and_places(tmp_path: Path) -> None:
    bitmap = Bitmap()
    name = bytes(range(1, 256)).replace(b"/", b"x")
    bitmap.apply(
        [
            Mark(extent_of_name(b"p" * 132, name), 1, False),
            Mark(LARGE[0], 3, False),
            LastSeen(b"large-0", b"parent", name),
        ]
    )
    clear(tmp_path / "journal", MIRROR, bitmap)
    assert load(tmp_path / "journal", MIRROR) == bitmap


def test_a_journal_of_another_mirror_or_none_is_damaged(tmp_path: Path) -> None:
    with pytest.raises(JournalDamaged):
        load(tmp_path / "journal", MIRROR)
    clear(tmp_path / "journal", MIRROR)
    with pytest.raises(JournalDamaged):
        load(tmp_path / "journal", bytes(16))
    clear(tmp_path / "journal", bytes(16))
    assert load(tmp_path / "journal", bytes(16)) == Bitmap()


def test_a_dump_follows_when_a_half_is_full(tmp_path: Path) -> None:
    file = JournalFile(tmp_path / "journal", MIRROR)
    file.begin(Bitmap())
    count = 0
    while not file.wants_dump:
        assert file.append([Mark(Extent(ExtentKind.INODE, b"h%d" % count), 1, False)])
        count += 1
    assert file.begin(file.read())
    file.close()
    assert len(load(tmp_path / "journal", MIRROR).marks) == count


def test_only_what_counts_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A promotion reads the journal: neither room that was never used nor what an older half says may cost time."""
    file = JournalFile(tmp_path / "journal", MIRROR)
    file.begin(Bitmap())
    for number in range(200):
        file.append([Mark(Extent(ExtentKind.INODE, b"h%d" % number), 1, False)])
    wanted = Bitmap()
    wanted.apply([Mark(Extent(ExtentKind.INODE, b"last"), 1, True)])
    file.begin(wanted)
    file.close()
    reads: list[int] = []

    def pread(fd: int, length: int, offset: int) -> bytes:
        data = original(fd, length, offset)
        reads.append(len(data))
        return data

    original = os.pread
    monkeypatch.setattr(os, "pread", pread)
    assert load(tmp_path / "journal", MIRROR) == wanted
    assert sum(reads) <= 3 * 64 * 1024


@pytest.mark.parametrize("torn", [0, 1, 2])
def test_a_dump_that_is_not_whole_leaves_the_older_half_in_force(tmp_path: Path, torn: int) -> None:
    """The newer half is looked at first; it does not count before its last block is there."""
    file = JournalFile(tmp_path / "journal", MIRROR)
    older, newer = Bitmap(), Bitmap()
    older.apply(Mark(Extent(ExtentKind.INODE, b"h%d" % number), 1, False) for number in range(300))
    newer.apply(Mark(Extent(ExtentKind.INODE, b"n%d" % number), 1, False) for number in range(600))
    file.begin(older)
    file.begin(newer)
    blocks = journal.begin(MIRROR, 2, newer)[0]
    assert len(blocks) > torn
    with (tmp_path / "journal").open("r+b") as raw:
        raw.seek(torn * JOURNAL_BLOCK_BYTES + 2048)  # generation 2 is in half 0
        raw.write(b"spoiled!" * 64)
    assert file.read() == older
    assert file.begin(newer)
    file.close()
    assert load(tmp_path / "journal", MIRROR) == newer


@pytest.mark.parametrize(("first", "count"), [(0, 1), (1, 1), (0, 8), (5, 1), (5, 8)])
def test_blocks_that_go_bad_before_later_lines_are_not_taken_for_torn(tmp_path: Path, first: int, count: int) -> None:
    """Changes have relied on them. Blocks 0 to 2 are the dump."""
    path, dumped = tmp_path / "journal", Bitmap()
    dumped.apply(Mark(Extent(ExtentKind.INODE, b"h%d" % number), 1, False) for number in range(600))
    with contextlib.closing(JournalFile(path, MIRROR)) as file:
        file.begin(Bitmap())
        file.begin(dumped)
        for number in range(11):
            file.append([Mark(Extent(ExtentKind.INODE, b"later%d" % number), 1, True)])
    with path.open("r+b") as raw:
        raw.seek(first * JOURNAL_BLOCK_BYTES)  # the second edition is in half 0
        raw.write(bytes(count * JOURNAL_BLOCK_BYTES))
    with pytest.raises(JournalDamaged, match=f"block {first} "):
        load(path, MIRROR)


@pytest.mark.parametrize("lost", [0, 5])
def test_blocks_of_a_torn_dump_are_not_taken_for_those_of_a_later_edition(tmp_path: Path, lost: int) -> None:
    """A crash keeps block `lost` of a long dump from the disk. The next run writes a short dump into the same half."""
    path, long = tmp_path / "journal", Bitmap()
    long.apply(Mark(Extent(ExtentKind.INODE, b"h%d" % number), 1, False) for number in range(3000))
    clear(path, MIRROR)
    clear(path, MIRROR, long)
    with path.open("r+b") as raw:
        raw.seek(lost * JOURNAL_BLOCK_BYTES)  # the second edition is in half 0
        raw.write(bytes(JOURNAL_BLOCK_BYTES))
    mark = Mark(LARGE[0], 1, True)
    with contextlib.closing(JournalFile(path, MIRROR)) as file:
        assert file.begin(file.read())
        assert file.append([mark])
    assert load(path, MIRROR).marks == {mark.extent: mark}


@pytest.mark.parametrize("cut", range(12))
def test_any_prefix_of_the_writes_is_a_journal(cut: int) -> None:
    """As if the power went between two sectors: what is whole is believed, and what follows is not."""
    halves = [bytearray(b"?" * (HALF_BYTES // 64)) for _ in range(2)]
    blocks, at = journal.begin(MIRROR, 1, Bitmap())
    for number in range(4):
        more, at = journal.append(MIRROR, at, [Mark(Extent(ExtentKind.INODE, b"h%d" % number), 1, True)])
        blocks += more
    data = b"".join(block.data for block in blocks)
    kept = data[: cut * 2048]
    halves[1][: len(kept)] = kept
    if len(kept) < JOURNAL_BLOCK_BYTES:
        with pytest.raises(JournalDamaged):
            journal.read(MIRROR, [journal.blocks_of(bytes(half)) for half in halves])
        return
    bitmap, _ = journal.read(MIRROR, [journal.blocks_of(bytes(half)) for half in halves])
    assert len(bitmap.marks) == min(len(kept) // JOURNAL_BLOCK_BYTES - 1, 4)


class SlowEvents:
    """A mounted data path whose marks come when the test wants it."""

    def __init__(self) -> None:
        self._waiting: list[DataEvent] = []
        self._bell, self._ring = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self.is_stuck = True

    def fileno(self) -> int:
        return self._bell

    def report(self, kind: EventKind, **more: Any) -> None:
        self._waiting.append(DataEvent(kind, 1, **more))
        os.write(self._ring, b"x")

    def events(self) -> list[DataEvent]:
        with contextlib.suppress(BlockingIOError):
            os.read(self._bell, 100)
        found, self._waiting = self._waiting, []
        return found

    def report_again(self) -> None:
        if not self.is_stuck:
            self.report(EventKind.REPORTING_AGAIN)

    def confirm(self, number: int) -> None:
        """Changes may begin."""


def test_a_failback_that_gave_up_waiting_takes_nothing_out_of_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its mark comes all the same, and what it took then would reach nobody."""
    monkeypatch.setattr(log_manager, "_WAIT_S", 0.05)
    path = SlowEvents()
    clear(tmp_path / "journal", MIRROR)
    keeper = log_manager.LogManager(
        cast(MirrorFileSystem, path), tmp_path / "journal", MIRROR, print, pytest.fail, print
    )
    path.report(EventKind.DATA, length=4096, handle=pack(1, b"file"))
    with raises_variant(ACTIVITY_LOG_SILENT):
        keeper.take()

    monkeypatch.undo()
    path.report(EventKind.REPORTING_AGAIN)
    path.is_stuck = False
    batch = keeper.take()
    keeper.close()

    assert list(batch.fine.values()) == [1]


@pytest.mark.parametrize("has_unsynced_data", [False, True])
def test_nothing_of_a_damaged_journal_is_believed_later(tmp_path: Path, has_unsynced_data: bool) -> None:
    """The journal was written under other exclusions, and the administrator goes back to those."""
    path, other = SlowEvents(), bytes(len(MIRROR))
    path.is_stuck = False
    for _ in range(2):  # Both halves.
        clear(file := tmp_path / "journal", MIRROR)
    keeper = log_manager.LogManager(
        cast(MirrorFileSystem, path), file, other, print, pytest.fail, print, has_unsynced_data=has_unsynced_data
    )
    with keeper.changing() as log:
        log.received_is_synced()
    keeper.close()

    assert load(file, other).everything
    with pytest.raises(JournalDamaged):
        load(file, MIRROR)


def test_nobody_waits_for_a_log_whose_disk_has_failed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The thread that would answer has ended. The node could not unmount meanwhile."""

    def fail(*_: object) -> bool:
        raise OSError(errno.EIO, "the disk")

    path, failed = SlowEvents(), threading.Event()
    path.is_stuck = False
    clear(file := tmp_path / "journal", MIRROR)
    keeper = log_manager.LogManager(cast(MirrorFileSystem, path), file, MIRROR, print, lambda _: failed.set(), print)
    with monkeypatch.context() as broken:
        broken.setattr(JournalFile, "append", fail)
        path.report(EventKind.DATA, length=4096, handle=pack(1, b"file"), waits=True)
        assert failed.wait(30)
        began_s = time.monotonic()
        with raises_variant(ACTIVITY_LOG_SILENT):
            keeper.take()
        assert time.monotonic() - began_s < 10
    keeper.close()


@pytest.mark.parametrize("disk_recovers", [True, False])
def test_what_changes_in_a_hot_extent_after_a_failed_write_stays_in_the_journal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, disk_recovers: bool
) -> None:
    """Nobody takes its fine event, and no change waits for one."""
    path, failed, handle = SlowEvents(), threading.Event(), pack(1, b"file")
    clear(file := tmp_path / "journal", MIRROR)
    keeper = log_manager.LogManager(cast(MirrorFileSystem, path), file, MIRROR, print, lambda _: failed.set(), print)
    with keeper.changing() as log:
        log.note_coarse(hot := Extent(ExtentKind.DATA, handle))
    monkeypatch.setattr(JournalFile, "_write", Mock(side_effect=OSError(errno.EIO, "the disk")))
    path.report(EventKind.DATA, length=4096, handle=pack(1, b"other"), waits=True)
    assert failed.wait(30)
    path.report(EventKind.DATA, length=4096, handle=handle)
    if disk_recovers:
        monkeypatch.undo()
    keeper.close()

    bitmap = load(file, MIRROR)
    assert bitmap.everything if disk_recovers else names(bitmap, hot, 1)


def test_a_log_that_is_closed_does_not_say_that_the_peer_was_lost(tmp_path: Path) -> None:
    path = SlowEvents()
    path.is_stuck = False
    clear(file := tmp_path / "journal", MIRROR)
    keeper = log_manager.LogManager(cast(MirrorFileSystem, path), file, MIRROR, print, pytest.fail, print)
    keeper.close()
    with raises_variant(UNMOUNTED_IN_CHECKPOINT):
        keeper.await_tally(lambda: True)
