# SPDX-License-Identifier: Apache-2.0
"""A quick pass believes a memo only where that cannot hide a change."""

from __future__ import annotations

import mmap
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from farmd.files.copying.checksum import DifferenceKind, Options, PassMode, Reads
from tests.checksum.command import Outcome
from tests.checksum.rig import (
    FRAME_ENTRIES,
    FRAME_SCANNED,
    before_frame,
    disk,
    empty_pair,
    proxied,
    run,
    run_over,
    tmpfs,
)
from tests.checksum.trees import differences

pytestmark = pytest.mark.root

FILES = 50
SIZE = 10_000
LARGE = 2 << 20


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[tuple[Path, Path]]:
    """Two directories on an ext4 of their own, in sync, with memos; what is older than the clock's grain is known."""
    with disk(tmp_path, 256) as mount:
        source, target = empty_pair(mount)
        for number in range(FILES):
            (source / f"f{number}").write_bytes(os.urandom(SIZE))
        time.sleep(0.1)
        run(source, target, memo=mount / "memo")
        yield source, target


def quick(pair: tuple[Path, Path]) -> Outcome:
    source, target = pair
    return run(source, target, Options(target, reads=Reads.QUICK), source.parent / "memo")


def test_what_is_known_is_not_read(pair: tuple[Path, Path]) -> None:
    outcome = quick(pair)
    assert (outcome.progress.bytes_hashed, outcome.progress.files_seen) == (0, FILES)


def test_a_file_with_names_in_two_directories_is_known_after_one_pass(pair: tuple[Path, Path]) -> None:
    for root in pair:
        (root / "folder").mkdir()
        (root / "large").write_bytes(b"x" * (4 << 20))
        os.utime(root / "large", ns=(0, 10**18))
        os.link(root / "large", root / "folder/further")
    time.sleep(0.1)
    quick(pair)
    for hidden in ("large", "further"):  # whichever name the next pass meets
        options = Options(pair[1], mode=PassMode.VERIFY, reads=Reads.QUICK, excluded=(hidden,))
        assert run(*pair, options, pair[0].parent / "memo").progress.bytes_hashed == 0


def test_one_changed_file_alone_is_read(pair: tuple[Path, Path]) -> None:
    (pair[0] / "f3").write_bytes(os.urandom(SIZE))
    outcome = quick(pair)
    assert outcome.progress.files_differing == 1
    assert outcome.progress.bytes_hashed <= 3 * SIZE
    assert differences(*pair) == []


def test_a_file_whose_write_may_be_under_way_is_read_again(pair: tuple[Path, Path]) -> None:
    """Its data may come after this pass has read it, and its ctime would not move again."""
    source, target = pair
    settled_ns = time.time_ns()
    (source / "f3").write_bytes(os.urandom(SIZE))
    time.sleep(0.1)
    run(source, target, Options(target, reads=Reads.QUICK, settled_ns=settled_ns), source.parent / "memo")
    assert 0 < quick(pair).progress.bytes_hashed <= 3 * SIZE
    assert quick(pair).progress.bytes_hashed == 0


def quick_while(pair: tuple[Path, Path], act: Callable[[bytes], object]) -> Outcome:
    """`act` sees each piece that the source sends before the target does: so it acts between a list and its files."""

    def acting(_: int, data: bytes) -> bytes:
        act(data)
        return data

    with proxied(acting) as (ours, theirs):
        return run_over(*pair, Options(pair[1], reads=Reads.QUICK), pair[0].parent / "memo", ours, theirs)


def append(path: Path) -> None:
    with path.open("ab") as file:
        file.write(b"more")


def changing(outcome: Outcome) -> set[bytes]:
    return {one.path for one in outcome.findings if one.kind is DifferenceKind.CHANGING}


def test_a_busy_file_does_not_have_its_neighbours_read_again(pair: tuple[Path, Path]) -> None:
    """So a database has its files, and its writes wait while the last pass of a resync reads."""
    (pair[0] / "table").write_bytes(os.urandom(LARGE))
    append(pair[0] / "log")
    time.sleep(0.1)
    for _ in range(2):
        outcome = quick_while(pair, lambda _: append(pair[0] / "log"))
        assert changing(outcome) == {b"log"}
        assert outcome.progress.bytes_hashed < LARGE
    assert quick(pair).progress.bytes_hashed < SIZE
    assert differences(*pair) == []


def test_a_file_that_was_away_whenever_it_was_asked_for_is_not_known(pair: tuple[Path, Path]) -> None:
    """Its folder is renamed meanwhile, so the file keeps its stamp on the source."""
    folder, away = pair[0] / "folder", pair[0].parent / "away"
    folder.mkdir()

    def hide(data: bytes) -> None:
        if away.exists():
            away.rename(folder)
        if b"table" in data:
            folder.rename(away)

    def stays_away() -> bool:
        """False if the end of a list came in a piece of its own: that brings the folder back before the request."""
        (folder / "table").write_bytes(os.urandom(LARGE))
        time.sleep(0.1)
        return changing(quick_while(pair, hide)) == {b"folder/table"}

    assert any(stays_away() for _ in range(100))
    quick(pair)
    assert differences(*pair) == []


def test_a_neighbour_that_changes_after_its_round_is_compared_again(pair: tuple[Path, Path]) -> None:
    """Also if it keeps its size and its time."""
    table, lists = pair[0] / "table", []
    table.write_bytes(os.urandom(LARGE))
    times = table.stat().st_atime_ns, table.stat().st_mtime_ns
    append(pair[0] / "log")
    time.sleep(0.1)

    def act(data: bytes) -> None:
        if b"table" in data:
            append(pair[0] / "log")
            lists.append(data)
            if len(lists) == 2:  # The second list still has the old version, the third has the new one.
                table.write_bytes(os.urandom(LARGE))
                os.utime(table, ns=times)

    quick_while(pair, act)
    assert len(lists) == 3
    assert (pair[1] / "table").read_bytes() == table.read_bytes()


@pytest.mark.parametrize("end", [0, 1])
def test_a_change_with_the_old_size_and_time_is_seen(pair: tuple[Path, Path], end: int) -> None:
    for number in range(20):
        path = pair[end] / f"f{number}"
        times = path.stat().st_atime_ns, path.stat().st_mtime_ns
        path.write_bytes(os.urandom(SIZE))
        os.utime(path, ns=times)
    quick(pair)
    assert differences(*pair) == []


def test_changes_right_after_a_sync_are_seen_twenty_times_of_twenty(pair: tuple[Path, Path]) -> None:
    source, target = pair
    for _ in range(20):
        (source / "f1").write_bytes(os.urandom(SIZE))
        quick(pair)
        assert (target / "f1").read_bytes() == (source / "f1").read_bytes()


def test_stores_through_a_mapping_are_seen(pair: tuple[Path, Path]) -> None:
    """The page is dirty and mapped when the pass begins; the store after the pass must still move ctime."""
    source, target = pair
    with (source / "f2").open("r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        for value in range(5):
            memory[5] = value
            quick(pair)
            memory[6] = value + 100
            quick(pair)
            assert (target / "f2").read_bytes() == memory[:]


def test_an_attribute_that_changed_is_seen(pair: tuple[Path, Path]) -> None:
    os.setxattr(pair[0] / "f4", b"user.k", b"v")
    quick(pair)
    assert os.getxattr(pair[1] / "f4", b"user.k") == b"v"


@pytest.mark.parametrize("size", [SIZE, LARGE], ids=["small", "large"])
@pytest.mark.parametrize("name", ["f", "below/f"])
@pytest.mark.parametrize("frame", [FRAME_SCANNED, FRAME_ENTRIES], ids=["after the walk", "after the listing"])
def test_a_directory_that_is_swapped_during_a_pass_and_back_after_it_is_read_again(
    pair: tuple[Path, Path], frame: int, name: str, size: int
) -> None:
    """To rename a directory moves no ctime below it."""
    source, target = pair
    current, old, new = source / "current", source.parent / "old", source.parent / "new"
    for folder in (current, new):
        (folder / name).parent.mkdir(parents=True)
        (folder / name).write_bytes(os.urandom(size))
    time.sleep(0.1)
    quick(pair)
    (target / "current" / name).write_bytes(bytes(size))  # so that this directory alone is listed

    with proxied(before_frame(frame, 1, lambda: (current.rename(old), new.rename(current)))) as sockets:
        run_over(source, target, Options(target, reads=Reads.QUICK), source.parent / "memo", *sockets)
    assert (target / "current" / name).read_bytes() == (current / name).read_bytes()
    current.rename(new)
    old.rename(current)

    quick(pair)
    assert differences(*pair) == []
    assert quick(pair).progress.bytes_hashed == 0


def test_a_new_name_during_a_pass_keeps_its_neighbours_known(pair: tuple[Path, Path]) -> None:
    source, target = pair
    (target / "f0").unlink()  # so that the directory is listed
    with proxied(before_frame(FRAME_SCANNED, 1, (source / "new").touch)) as sockets:
        run_over(source, target, Options(target, reads=Reads.QUICK), source.parent / "memo", *sockets)
    assert (target / "new").exists()
    assert quick(pair).progress.bytes_hashed == 0


def test_memos_that_are_not_of_one_run_are_not_believed(pair: tuple[Path, Path]) -> None:
    memo = pair[0].parent / "memo.source"
    kept = memo.read_bytes()
    (pair[0] / "f5").write_bytes(os.urandom(SIZE))
    quick(pair)
    memo.write_bytes(kept)
    assert quick(pair).progress.bytes_hashed >= FILES * SIZE


def test_after_a_new_mount_nothing_is_believed(pair: tuple[Path, Path]) -> None:
    mount = pair[0].parent
    subprocess.run(["umount", str(mount)], check=True)
    subprocess.run(["mount", "-o", "loop", str(mount.parent / "image"), str(mount)], check=True)
    assert quick(pair).progress.bytes_hashed >= FILES * SIZE


def test_a_torn_or_foreign_memo_is_no_memo(pair: tuple[Path, Path]) -> None:
    memo = pair[0].parent / "memo.target"
    for damaged in (memo.read_bytes()[:-7], b"nonsense" * 100, b""):
        memo.write_bytes(damaged)
        assert quick(pair).complete
        assert differences(*pair) == []


def test_tmpfs_is_never_believed(tmp_path: Path) -> None:
    """Its mapped stores move no time."""
    with tmpfs(tmp_path):
        source, target = empty_pair(tmp_path)
        (source / "f").write_bytes(os.urandom(SIZE))
        time.sleep(0.1)
        for _ in range(2):
            outcome = run(source, target, Options(target, reads=Reads.QUICK), tmp_path / "memo")
            assert outcome.progress.added_to_memo == 0
        assert outcome.progress.bytes_hashed == SIZE
