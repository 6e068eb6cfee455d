# SPDX-License-Identifier: Apache-2.0
"""Files that are replaced in a folder where somebody else may write."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from farmd.base.files.durable import replace_file


def test_a_link_at_the_temporary_name_is_not_followed(tmp_path: Path) -> None:
    victim, record = tmp_path / "victim", tmp_path / "record"
    victim.write_text("of the host")
    (tmp_path / f"record.new.{os.getpid()}").symlink_to(victim)

    replace_file(record, b"new")

    assert (victim.read_text(), record.read_text()) == ("of the host", "new")


def test_a_failed_replacement_leaves_no_file_behind(tmp_path: Path) -> None:
    (tmp_path / "record").mkdir()
    with pytest.raises(IsADirectoryError):
        replace_file(tmp_path / "record", b"new")
    assert [path.name for path in tmp_path.iterdir()] == ["record"]
