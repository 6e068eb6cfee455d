# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/mirror/test_memory.py` shares with other tests."""

from __future__ import annotations

import subprocess
from pathlib import Path


def preload_library(name: str, folder: Path) -> str:
    source, library = Path(__file__).with_name(f"{name}.c"), folder / f"{name}.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-O1", "-Wall", "-Werror", source, "-o", library], check=True)
    return str(library)
