# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/mirror/test_resync.py` shares with other tests."""

from __future__ import annotations

import os
import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

MB = 1 << 20


@contextmanager
def _load(folder: Path) -> Iterator[list[int]]:
    """A program that writes as long as the block lasts: blocks of one file, files made, renamed and deleted."""
    stop, done = threading.Event(), list[int]()
    chance = random.Random(1)
    (folder / "busy").write_bytes(bytes(4 * MB))

    def write() -> None:
        with (folder / "busy").open("r+b", buffering=0) as file:
            while not stop.is_set():
                number = len(done)
                os.pwrite(file.fileno(), chance.randbytes(8192), chance.randrange(500) * 8192)
                path = folder / f"row-{number % 100}"
                path.write_bytes(chance.randbytes(500))
                if number % 3 == 0:
                    path.rename(folder / f"moved-{number % 40}")
                if number % 7 == 0:
                    (folder / f"moved-{chance.randrange(40)}").unlink(missing_ok=True)
                done.append(number)

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield done
    finally:
        stop.set()
        thread.join()
