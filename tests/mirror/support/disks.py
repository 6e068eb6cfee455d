# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/mirror/test_disks.py` shares with other tests."""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.mirror.support.nodes import MirrorNode
from tests.mirror.support.volatile import SICK

DISKS = {1: "256M", 2: "256M"}
TABLE = SICK * 50_000


@contextmanager
def sick(node: MirrorNode) -> Iterator[None]:
    """Its disk fails what `TABLE` has."""
    assert node.disk is not None
    mark = node.disk.image.with_suffix(".sick")
    mark.touch()
    try:
        yield
    finally:
        mark.unlink()


def write(path: Path, data: bytes) -> None:
    with path.open("wb", buffering=0) as file:
        file.write(data)
        os.fsync(file.fileno())


def on_disk(path: Path) -> bytes:
    """What the disk has, past the page cache."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECT)
    try:
        with mmap.mmap(-1, 1 << 20) as room:  # begins on a page
            return room[: os.preadv(fd, [room], 0)]
    finally:
        os.close(fd)
