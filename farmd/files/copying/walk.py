# SPDX-License-Identifier: Apache-2.0
"""Visits every name of a directory tree."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path


def walk(root: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the relative path and `lstat` of every name below `root`, in a fixed order, parents
    first. Raises OSError.
    """
    folders = [""]
    while folders:
        folder = folders.pop()
        for name in sorted(os.listdir(root / folder)):
            path = os.path.join(folder, name)
            status = os.lstat(os.path.join(root, path))
            yield path, status
            if stat.S_ISDIR(status.st_mode):
                folders.append(path)
