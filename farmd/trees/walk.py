# SPDX-License-Identifier: Apache-2.0
"""Visits every name of a directory tree."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path


def walk(root: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Every name below `root`, always in the same order, a folder before what is in it. Raises OSError."""
    folders = [""]
    while folders:
        folder = folders.pop()
        for name in sorted(os.listdir(root / folder)):
            path = os.path.join(folder, name)
            about = os.lstat(os.path.join(root, path))
            yield path, about
            if stat.S_ISDIR(about.st_mode):
                folders.append(path)
