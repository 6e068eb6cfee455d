# SPDX-License-Identifier: Apache-2.0
"""The list of modification times that wait to be sent."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.root


def test_every_waiting_time_is_sent_although_files_keep_changing(tmp_path: Path) -> None:
    drop_unused = ["-O2", "-fwhole-program"]  # So the rest of the data path need not be linked.
    source = Path(__file__).parent / "support/times.c"
    subprocess.run(["gcc", *drop_unused, source, "-o", tmp_path / "times"], check=True)
    assert subprocess.check_output([tmp_path / "times"], text=True, timeout=60) == "70000 of 70000"
