# SPDX-License-Identifier: Apache-2.0
"""The mark of a package update, and a standby's scratch directories."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from farmd.mirror.datapath import guard_mounts, package_update
from farmd.mirror.datapath.kernel_mounts import unmount_all

pytestmark = pytest.mark.root


def test_the_mark_ends_with_the_package_manager(tmp_path: Path) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as manager:
        package_update.begin(tmp_path, manager.pid)
        assert package_update.manager(tmp_path) == manager.pid
    assert package_update.manager(tmp_path) == 0


def test_what_is_written_to_scratch_is_thrown_away_and_the_guard_stays(tmp_path: Path) -> None:
    (path := tmp_path / "data").mkdir()
    try:
        guard_mounts._mount_guard(tmp_path, path, "notice")
        assert not package_update.is_scratch(path)
        package_update.mount_scratch(tmp_path, path)
        (path / "ibdata1").write_text("1")
        assert package_update.is_scratch(path)
        assert guard_mounts.is_guarded(path)

        package_update.drop_scratch(path)

        assert [file.name for file in path.iterdir()] == [guard_mounts.NOTICE]
    finally:
        unmount_all(path)
    assert list(path.iterdir()) == []
