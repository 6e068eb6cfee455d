# SPDX-License-Identifier: Apache-2.0
"""A value in two slots: power cuts, failed writes and damage."""

from __future__ import annotations

import errno
import os
from itertools import product
from pathlib import Path

import pytest

from farmd.base.files import slots
from farmd.base.files.slots import read_slots, write_slots


class _PowerCut(Exception):
    pass


def _write_and_fail(path: Path, value: bytes, cut: tuple[int, int], error: Exception) -> None:
    """`cut`: which write fails, and after how many bytes."""
    offsets: list[int] = []

    def write(fd: int, data: bytes, offset: int) -> None:
        fails = len(offsets) == cut[0]
        offsets.append(offset)
        os.pwrite(fd, data[: cut[1]] if fails else data, offset)
        if fails:
            raise error

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(slots, "write_all", write)
        with pytest.raises(type(error)):
            write_slots(path, value)


def test_each_of_two_power_cuts_leaves_the_value_before_it_or_the_new_one(tmp_path: Path) -> None:
    path = tmp_path / "value"
    for cuts in product(product((0, 1), (0, 5, 4096)), repeat=2):
        write_slots(path, b"old")
        for value, cut in zip((b"second", b"the third"), cuts, strict=True):
            before = read_slots(path)
            _write_and_fail(path, value, cut, _PowerCut())
            assert read_slots(path) in (before, value)


@pytest.mark.parametrize("write", [0, 1])
def test_a_value_that_the_disk_refused_is_not_read(tmp_path: Path, write: int) -> None:
    write_slots(tmp_path / "value", b"old")
    _write_and_fail(tmp_path / "value", b"new", (write, 4096), OSError(errno.EIO, "failed"))
    assert read_slots(tmp_path / "value") == b"old"


@pytest.mark.parametrize("at", [7, 4096 + 7])
def test_a_damaged_slot_brings_no_older_value_back(tmp_path: Path, at: int) -> None:
    """A voter would forget its promise."""
    path = tmp_path / "value"
    write_slots(path, b"old")
    write_slots(path, b"new")
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)
    assert read_slots(path) == b"new"
    data[at - 4096] ^= 1
    path.write_bytes(data)
    with pytest.raises(ValueError, match="damaged"):
        read_slots(path)
