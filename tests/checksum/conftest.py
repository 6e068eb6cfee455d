# SPDX-License-Identifier: Apache-2.0
"""The two directories that most tests compare."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.checksum.rig import empty_pair
from tests.mirror.support.scratch import scratch, tmp_path

__all__ = ["pair", "scratch", "tmp_path"]


@pytest.fixture
def pair(tmp_path: Path) -> tuple[Path, Path]:
    """Empty, source and target."""
    return empty_pair(tmp_path)
