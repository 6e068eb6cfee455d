# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/checksum/test_long_paths.py` shares with other tests."""

from __future__ import annotations

import os
from pathlib import Path

DEEPEST = ["d" * 255] * 128
"""The longest path that fits into PATH_BYTES."""


def link_in_the_deepest_directory(root: Path, file: Path, depth: int = len(DEEPEST)) -> None:
    fd = os.open(root, os.O_RDONLY)
    for name in DEEPEST[:depth]:
        os.mkdir(name, dir_fd=fd)
        above, fd = fd, os.open(name, os.O_RDONLY, dir_fd=fd)
        os.close(above)
    os.link(file, "far", dst_dir_fd=fd)
    os.close(fd)
