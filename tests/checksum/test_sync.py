# SPDX-License-Identifier: Apache-2.0
"""A sync makes trees equal, whatever is in them; a verify names exactly what is not."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from farmd.base.errors import BadRequest
from farmd.files.copying.checksum import Options, PassMode, Reads
from tests.checksum.rig import LONG, run, verify
from tests.checksum.trees import Maker, differences

pytestmark = pytest.mark.root


@pytest.mark.parametrize("seed", range(12 if LONG else 3))
@pytest.mark.rotates(3)
def test_random_trees_become_equal(pair: tuple[Path, Path], seed: int) -> None:
    source, target = pair
    maker = Maker(seed)
    maker.grow(source, 60)
    maker.grow(target, 40)
    run(source, target)
    assert differences(source, target) == []
    assert verify(source, target) == set()
    for _ in range(3):
        maker.change(source, 12)
        maker.change(target, 4)
        expected = differences(source, target)
        assert bool(verify(source, target)) == bool(expected)
        run(source, target)
        assert differences(source, target) == []


@pytest.mark.parametrize("seed", range(100, 105 if LONG else 102))
def test_random_trees_with_memos_become_equal_in_quick_passes(pair: tuple[Path, Path], seed: int) -> None:
    source, target = pair
    memo = source.parent / "memo"
    maker = Maker(seed)
    maker.grow(source, 60)
    run(source, target, memo=memo)
    for _ in range(5):
        maker.change(source, 8)
        maker.change(target, 3)
        run(source, target, Options(target, reads=Reads.QUICK), memo)
        assert differences(source, target) == []


def test_only_blocks_that_differ_travel(pair: tuple[Path, Path]) -> None:
    source, target = pair
    data = os.urandom(10_000_000)
    (source / "big").write_bytes(data)
    run(source, target)
    with (source / "big").open("r+b") as file:
        file.seek(5_000_000)
        file.write(b"changed")
    outcome = run(source, target)
    assert outcome.progress.bytes_differing == 65536
    assert outcome.progress.bytes_received < 100_000
    assert differences(source, target) == []


def test_a_first_sync_from_a_seeded_copy_moves_only_what_differs(pair: tuple[Path, Path]) -> None:
    source, target = pair
    for number in range(20):
        data = os.urandom(300_000)
        (source / f"f{number}").write_bytes(data)
        (target / f"f{number}").write_bytes(data[:-1] + b"x" if number == 7 else data)
    outcome = run(source, target)
    assert outcome.progress.bytes_differing <= 65536
    assert differences(source, target) == []


def test_a_huge_sparse_file_stays_sparse_and_costs_nothing(pair: tuple[Path, Path]) -> None:
    source, target = pair
    with (source / "sparse").open("wb") as file:
        file.truncate(1 << 40)
        file.seek(700_000_000_123)
        file.write(b"in the middle")
    run(source, target)
    info = (target / "sparse").stat()
    assert (info.st_size, info.st_blocks * 512 < 1 << 20) == (1 << 40, True)
    with (target / "sparse").open("rb") as file:
        file.seek(700_000_000_123)
        assert file.read(13) == b"in the middle"
    os.truncate(source / "sparse", 1 << 39)
    run(source, target)
    assert (target / "sparse").stat().st_size == 1 << 39
    assert verify(source, target) == set()


def test_empty_files_of_the_greatest_size_take_no_time(pair: tuple[Path, Path]) -> None:
    """Any user can make them. With one request for each 256 MiB they would take minutes."""
    source, target = pair
    for number in range(100):
        (source / str(number)).touch()
        os.truncate(source / str(number), (1 << 44) - 4096)
    began = time.monotonic()
    run(source, target)
    assert verify(source, target) == set()
    assert time.monotonic() - began < 20


def test_a_hole_that_was_punched_is_punched_at_the_target(pair: tuple[Path, Path]) -> None:
    source, target = pair
    (source / "f").write_bytes(os.urandom(4 << 20))
    run(source, target)
    os.truncate(source / "f", 0)
    os.truncate(source / "f", 4 << 20)
    run(source, target)
    assert (target / "f").read_bytes() == bytes(4 << 20)
    assert (target / "f").stat().st_blocks * 512 < 1 << 20


def test_verify_names_each_kind_and_changes_nothing(pair: tuple[Path, Path]) -> None:
    source, target = pair
    for name in ("same", "data", "meta", "missing", "type", "a", "b"):
        (source / name).write_text(name[:1] if name == "data" else "text")
        os.utime(source / name, ns=(0, 10**18))
    run(source, target)
    (source / "missing").rename(source / "renamed")
    (target / "data").write_text("x")
    os.utime(target / "data", ns=(0, (source / "data").stat().st_mtime_ns))
    (target / "meta").chmod(0o600)
    (target / "type").unlink()
    (target / "type").mkdir()
    (source / "b").unlink()
    os.link(source / "a", source / "b")
    before = [(path.name, path.lstat()) for path in sorted(target.iterdir())]

    found = verify(source, target)

    assert found >= {("LINKS", b"a"), ("LINKS", b"b")}
    assert found - {("META", b""), ("LINKS", b"a"), ("LINKS", b"b")} == {
        ("MISSING", b"renamed"),
        ("EXTRA", b"missing"),
        ("DATA", b"data"),
        ("META", b"meta"),
        ("TYPE", b"type"),
    }
    assert [(path.name, path.lstat()) for path in sorted(target.iterdir())] == before


def test_hard_links_are_not_written_through(pair: tuple[Path, Path]) -> None:
    """A name of the target's file outside of the directory must keep its contents."""
    source, target = pair
    (source / "f").write_text("new")
    outside = target.parent / "outside"
    outside.write_text("old")
    os.link(outside, target / "f")
    run(source, target)
    assert ((target / "f").read_text(), outside.read_text()) == ("new", "old")


def test_links_that_changed_partners_are_rejoined(pair: tuple[Path, Path]) -> None:
    source, target = pair
    for root, partners in ((source, (("a", "b"), ("c", "d"))), (target, (("a", "c"), ("b", "d")))):
        for first, second in partners:
            (root / first).write_text("same")
            os.link(root / first, root / second)
            os.utime(root / first, ns=(0, 10**18))
    os.utime(source, ns=(0, 10**18))
    assert {kind for kind, _ in verify(source, target)} >= {"LINKS"}
    run(source, target)
    assert differences(source, target) == []


def test_deep_paths_and_many_names(pair: tuple[Path, Path]) -> None:
    source, target = pair
    deep = source.joinpath(*["d" * 100] * 30)
    deep.mkdir(parents=True)
    (deep / "leaf").write_text("leaf")
    for number in range(2000):
        (source / f"name{number}").touch()
    run(source, target)
    assert differences(source, target) == []
    (source / ("d" * 100)).rename(source / "moved")
    run(source, target)
    assert differences(source, target) == []


def into_the_deep(top: Path, levels: int, *, make: bool = False) -> int:
    """A descriptor of the directory so many levels below `top`; the kernel takes no path that is so long."""
    fd = os.open(top, os.O_RDONLY)
    for _ in range(levels):
        if make:
            os.mkdir("d" * 200, dir_fd=fd)
        below = os.open("d" * 200, os.O_RDONLY, dir_fd=fd)
        os.close(fd)
        fd = below
    return fd


def write_at(folder: int, text: str) -> None:
    with open("bottom", "w", opener=lambda name, flags: os.open(name, flags, 0o600, dir_fd=folder)) as file:
        file.write(text)
    os.close(folder)


def test_a_tree_that_is_deeper_than_any_path_is_compared_copied_and_deleted(pair: tuple[Path, Path]) -> None:
    source, target = pair
    (source / "top").mkdir()
    write_at(into_the_deep(source / "top", 40, make=True), "right")
    run(source, target)
    write_at(into_the_deep(target / "top", 40), "wrong")
    assert {kind for kind, _ in verify(source, target)} == {"DATA"}
    run(source, target)
    assert verify(source, target) == set()

    subprocess.run(["rm", "-r", source / "top"], check=True)
    run(source, target)
    assert os.listdir(target) == []


def test_what_is_too_deep_to_be_compared_is_named_and_can_be_deleted(pair: tuple[Path, Path]) -> None:
    source, target = pair
    for top in pair:
        (top / "top").mkdir()
        os.close(into_the_deep(top / "top", 400, make=True))
    assert "UNREADABLE" in {kind for kind, _ in verify(source, target)}
    subprocess.run(["rm", "-r", source / "top"], check=True)
    run(source, target)
    assert os.listdir(target) == []


def test_a_tree_whose_own_path_is_nearly_the_longest_is_deleted(pair: tuple[Path, Path]) -> None:
    source, target = pair
    os.close(into_the_deep(source, 163, make=True))  # 32,762 bytes
    bottom = into_the_deep(target, 163, make=True)
    try:
        os.mkdir("x", dir_fd=bottom)
        os.mkdir("x/folder", dir_fd=bottom)
        run(source, target)
        assert os.listdir(bottom) == []
    finally:
        os.close(bottom)


def test_diff_tells_how_much_a_sync_moves(pair: tuple[Path, Path]) -> None:
    source, target = pair
    (source / "f").write_bytes(os.urandom(1_000_000))
    outcome = run(source, target, Options(target, mode=PassMode.DIFF, probe_bytes=1 << 20))
    assert outcome.progress.bytes_differing >= 1_000_000
    assert outcome.progress.probe_ns > 0
    assert list(target.iterdir()) == []
    assert run(source, target).progress.bytes_differing <= outcome.progress.bytes_differing + 65536


def test_a_root_that_is_no_directory_is_said_at_once(tmp_path: Path) -> None:
    with pytest.raises(BadRequest, match="No such file"):
        run(tmp_path, tmp_path / "absent")


def test_the_copy_counts_as_whole_until_the_first_change(pair: tuple[Path, Path], tmp_path: Path) -> None:
    source, target = pair
    before, options = tmp_path / "before", Options(target, before=tmp_path / "before")
    (source / "folder").mkdir()
    (source / "file").write_text("one")
    run(source, target)
    changes: list[Callable[[], object]] = [
        lambda: None,
        lambda: (source / "file").write_text("two"),
        lambda: (source / "file").write_text("longer"),
        lambda: (source / "file").chmod(0o600),
        lambda: (source / "folder/new").write_text("new"),
        lambda: (source / "folder/new").unlink(),
        lambda: (source / "folder").chmod(0o700),
        lambda: (source / "link").hardlink_to(source / "file"),
    ]
    for number, change in enumerate(changes):
        before.write_text("whole")
        change()
        run(source, target, options)
        assert before.read_text() == ("" if number else "whole"), f"change {number}"
