# SPDX-License-Identifier: Apache-2.0
"""Files move into an image and out of it, and the power may fail before any line of that."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from farmd.base.errors import FarmError, Refused
from farmd.config.mirror.reader import IMAGE_FILE
from farmd.mirror.datapath import packing
from farmd.mirror.datapath.packing import pack, refuse_half_removed, unpack
from tests.mirror.support.power import Disk
from tests.mirror.support.trees import differences

pytestmark = pytest.mark.root

SIZE = 16 << 20
_CUT = 9


@pytest.fixture
def files(tmp_path: Path) -> Path:
    """What must be there in the end."""
    top = tmp_path / "files"
    (top / "sub").mkdir(parents=True)
    (top / "sub/table").write_bytes(os.urandom(300_000))
    (top / "same").hardlink_to(top / "sub/table")
    (top / "link").symlink_to("sub")
    os.setxattr(top / "same", "user.mark", b"1")
    for path in (top, top / "sub", top / "same"):
        os.chown(path, 108, 109)
        path.chmod(0o2750)
    return top


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    made = Disk(tmp_path / "disk.img", tmp_path / "disk", "64M")
    made.make()
    yield made
    made.unmount()


def place(disk: Disk, files: Path) -> tuple[Path, Path]:
    """A directory with these files, and an empty folder for its mirror."""
    script = 'rm -rf data folder; mkdir folder; cp -a "$0" data; sync -f .'
    subprocess.run(["sh", "-ec", script, files], cwd=disk.point, check=True)
    return disk.point / "data", disk.point / "folder"


def lost(files: Path, backing: Path) -> list[str]:
    """What differs, but for the time of the directory itself: an image has come and gone there."""
    return [one for one in differences(files, backing) if not one.startswith("b'.' mtime")]


def is_cut(line: int, work: Callable[[], None]) -> bool:
    """Do `work` in a process that dies before so many of the lines that say its steps; whether it had so many."""
    lines, steps = count(), ("pack", "unpack", "_remove_copies")

    def trace(frame: FrameType, event: str, _: Any) -> Any:
        if event == "line" and next(lines) == line:
            os._exit(_CUT)
        return trace if frame.f_code.co_filename == packing.__file__ and frame.f_code.co_name in steps else None

    if (child := os.fork()) == 0:
        try:
            sys.settrace(trace)
            work()
            os._exit(0)
        finally:
            os._exit(1)
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert status in (0, _CUT)
    return status == _CUT


@pytest.mark.parametrize("way", ["in", "out"])
def test_no_file_is_lost_wherever_the_power_fails(disk: Disk, files: Path, way: str) -> None:
    backing, folder = place(disk, files)
    for line in count():
        if way == "out":
            pack(backing, SIZE, folder)
        was_cut = is_cut(line, lambda: pack(backing, SIZE, folder) if way == "in" else unpack(backing, folder))
        disk.lose()
        disk.mount()
        if way == "in" and line % 2:  # The order is given again, or else the mirror is removed.
            pack(backing, SIZE, folder)
            assert os.listdir(backing) == [IMAGE_FILE]
        if way == "out" and os.listdir(backing) != [IMAGE_FILE]:
            with pytest.raises(Refused, match="removal was interrupted"):
                refuse_half_removed(folder)
        unpack(backing, folder)
        assert lost(files, backing) == [], line
        if not was_cut:
            break
        place(disk, files)
    assert line > 12


def test_files_beside_an_image_are_not_taken_for_replicas(disk: Disk, files: Path) -> None:
    backing, folder = place(disk, files)
    pack(backing, SIZE, folder)
    (backing / "newer").touch()
    with pytest.raises(Refused, match="newer is beside the image"):
        pack(backing, SIZE, folder)
    with pytest.raises(Refused, match="newer is beside the image"):
        unpack(backing, folder)
    assert sorted(os.listdir(backing)) == [IMAGE_FILE, "newer"]


@pytest.mark.parametrize("owner", [0, 108])
def test_no_file_comes_out_of_the_image_into_one_that_a_user_has_open(disk: Disk, files: Path, owner: int) -> None:
    (files / "lost+found").mkdir()
    (files / "lost+found/key").touch()
    os.chown(files / "lost+found", owner, owner)
    backing, folder = place(disk, files)
    with (backing / "lost+found/key").open() as held:
        pack(backing, SIZE, folder)
        assert (backing / "lost+found").exists() == (owner == 0)
        with (backing / IMAGE_FILE).open("r+b") as image, packing._mounted_image(image.fileno()) as inside:
            (inside / "lost+found/key").write_text("secret")
        unpack(backing, folder)
        assert held.read() == ""
    assert (backing / "lost+found/key").read_text() == "secret"


def test_without_room_nothing_changes(disk: Disk, files: Path) -> None:
    (files / "large").write_bytes(os.urandom(SIZE))
    backing, folder = place(disk, files)
    with pytest.raises(Refused, match="image may also have to be larger"):
        pack(backing, SIZE, folder)
    assert lost(files, backing) == []

    pack(backing, 2 * SIZE, folder)
    with suppress(OSError), (disk.point / "filler").open("wb", buffering=0) as filler:
        while True:
            filler.write(bytes(1 << 20))
    with pytest.raises(Refused, match="Make room"):
        unpack(backing, folder)
    assert os.listdir(backing) == [IMAGE_FILE]


def test_attributes_for_which_an_image_has_no_room_are_not_lost(tmp_path: Path) -> None:
    """An ext4 holds some 4 KiB of them for a file. tmpfs, XFS and Btrfs hold more."""
    disk, value = tmp_path / "disk", bytes(20_000)
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64M", "tmpfs", disk], check=True)
    try:
        for name in ("data", "folder"):
            (disk / name).mkdir()
        (disk / "data/file").touch()
        os.setxattr(disk / "data/file", "trusted.large", value)
        with pytest.raises(FarmError, match="attribute"):
            pack(disk / "data", SIZE, disk / "folder")
        assert os.getxattr(disk / "data/file", "trusted.large") == value
    finally:
        subprocess.run(["umount", "-l", disk], check=True)
