# SPDX-License-Identifier: Apache-2.0
"""The journal's file when a bitmap does not fit into it."""

from __future__ import annotations

from pathlib import Path

import pytest

from farmd.mirror.activitylog import journal_file
from farmd.mirror.activitylog.extents import Bitmap, Extent, ExtentKind, Mark


def test_a_bitmap_that_is_too_large_becomes_everything(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path, mirror, large = tmp_path / "journal", bytes(16), Bitmap()
    large.apply(Mark(Extent(ExtentKind.DATA, b"handle", number), 1, compare=False) for number in range(5000))
    assert journal_file.clear(path, mirror, large)
    monkeypatch.setattr(journal_file, "_HALF_BLOCKS", 4)

    assert not journal_file.clear(path, mirror, large)

    assert journal_file.load(path, mirror) == Bitmap(everything=True)
