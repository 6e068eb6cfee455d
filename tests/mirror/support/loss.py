# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/mirror/test_loss.py` shares with other tests."""

from __future__ import annotations

import threading
from pathlib import Path


class Writer(threading.Thread):
    """One write, whose end can be waited for."""

    def __init__(self, path: Path, data: bytes = b"written") -> None:
        super().__init__(daemon=True)
        self._path, self._data = path, data
        self.error: OSError | None = None

    def run(self) -> None:
        try:
            self._path.write_bytes(self._data)
        except OSError as error:
            self.error = error
