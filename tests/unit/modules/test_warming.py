# SPDX-License-Identifier: Apache-2.0
"""Which files farmd keeps in a standby's memory."""

from __future__ import annotations

import asyncio
import os
import shutil
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from farmd.host import systemd
from farmd.modules import warming

pytestmark = pytest.mark.root


def test_root_runs_ldd_only_on_programs_that_no_user_can_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A program can name a library that `ldd` runs."""
    theirs = shutil.copy("/bin/true", tmp_path)
    os.chown(theirs, 65534, 65534)
    monkeypatch.setattr(systemd, "programs", AsyncMock(return_value=[theirs, "/bin/true"]))

    files = asyncio.run(warming._program_files(["app"]))

    assert {os.path.realpath("/bin/true"), theirs} & files == {os.path.realpath("/bin/true")}
    assert any("libc" in name for name in files)


def test_what_farmd_may_not_read_is_no_error(tmp_path: Path) -> None:
    """farmd has no right to read other users' files."""
    (tmp_path / "app").touch(0o700)
    os.seteuid(65534)
    try:
        found = systemd._programs(f"{{ path={tmp_path}/app ; }}")
    finally:
        os.seteuid(0)
    assert found == []
