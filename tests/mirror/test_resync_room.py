# SPDX-License-Identifier: Apache-2.0
"""What fits on the primary fits on the target, in both kinds of resync. Any user can make these files."""

from __future__ import annotations

import errno
import os
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.checksum import rig
from tests.mirror.support.logpair import LogPair
from tests.mirror.support.power import Disk
from tests.mirror.support.sharing import Xfs
from tests.mirror.support.trees import differences

pytestmark = pytest.mark.root

Trees = tuple[Path, Path, Callable[[], None]]
"""Where programs write, the target's replica, and a function that makes the replica equal and checks that."""


@contextmanager
def _mounted(disk: Disk) -> Iterator[Path]:
    disk.make()
    try:
        yield disk.point
    finally:
        disk.unmount()
        disk.image.unlink()


@pytest.fixture(params=["log", "comparison"])
def trees(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Trees]:
    with _mounted(Disk(tmp_path / "image", tmp_path / "disk", "64M")) as folder:
        if request.param == "log":
            with LogPair(folder=folder) as pair:

                def from_the_log() -> None:
                    pair.fail_back()
                    assert pair.differences() == []
                    pair.await_empty_log()
                    pair.part()

                yield pair.mount, pair.copy, from_the_log
            return
        source, target = folder / "source", folder / "target"
        source.mkdir()
        target.mkdir()

        def by_comparing() -> None:
            rig.run(source, target)
            assert differences(source, target) == []

        yield source, target, by_comparing


def test_attributes_that_have_swapped_their_sizes(trees: Trees) -> None:
    source, _, resync = trees
    for turn in (1, -1):
        for file, names in (("f", ("user.a", "user.b")), ("g", ("user.b", "user.a"))):
            (source / file).touch()
            for name, size in zip(names[::turn], (200, 3000), strict=True):
                os.setxattr(source / file, name, bytes(size))
        resync()


def test_what_was_moved_below_a_default_acl_that_a_directory_cannot_inherit(trees: Trees) -> None:
    source, _, resync = trees
    nobody = 2**32 - 1
    entries = [(1, nobody), *((2, 2000 + user) for user in range(300)), (4, nobody), (16, nobody), (32, nobody)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", tag, 7, who) for tag, who in entries)
    (source / "d").mkdir()
    os.setxattr(source / "d", "system.posix_acl_default", acl)
    resync()
    (source / "folder" / "below").mkdir(parents=True)
    (source / "file").write_bytes(b"x")
    os.mkfifo(source / "fifo")
    for name in ("folder", "file"):
        os.setxattr(source / name, "user.large", bytes(3000))
    for name in ("folder", "file", "fifo"):
        (source / name).rename(source / "d" / name)
    resync()


def test_small_holes_stay_holes_and_zeros_overwrite_data(trees: Trees) -> None:
    source, target, resync = trees
    with (source / "comb").open("wb", buffering=0) as file:
        for tooth in range(100):
            os.pwrite(file.fileno(), b"x", tooth * 65536 + tooth % 16 * 4096 + tooth % 2 * 4095)
        resync()
        assert (target / "comb").stat().st_blocks * 512 <= 110 * 4096
        os.pwrite(file.fileno(), bytes(40_000) + b"y", 65536)
    resync()


@pytest.mark.parametrize(
    ("name_bytes", "value_bytes", "fitting"), [(10, 65_000, 4), (250, 1, 260)], ids=["values", "names"]
)
def test_the_mount_takes_no_more_attributes_than_a_resync_carries(
    tmp_path: Path, name_bytes: int, value_bytes: int, fitting: int
) -> None:
    with _mounted(Xfs(tmp_path / "image", tmp_path / "disk", "320M")) as folder, LogPair(folder=folder) as pair:
        file, value = pair.mount / "file", os.urandom(value_bytes)
        file.touch()
        *names, one_more = (f"user.{number:0{name_bytes - 5}}" for number in range(fitting + 1))
        for name in names:
            os.setxattr(file, name, value)
        with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
            os.setxattr(file, one_more, value)
        os.setxattr(file, names[0], value + b"longer")
        assert os.getxattr(pair.backing / "file", names[0]) == value + b"longer"
        pair.fail_back()
        assert pair.differences() == []
        assert rig.verify(pair.backing, pair.copy) == set()
