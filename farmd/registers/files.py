# SPDX-License-Identifier: Apache-2.0
"""Registers in a folder on a disk that both servers mount. Locks and renames must work across both servers."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import TypeVar

from farmd.base.files.durable import replace_file
from farmd.base.files.handles import scoped
from farmd.registers.store import StoredValue, no_answer

T = TypeVar("T")


class FolderStore:
    """Implements `farmd.registers.store.RegisterStore`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def read(self, name: str) -> StoredValue:
        """See `RegisterStore`."""
        return self._locked(name, lambda path: _stored(path))

    def swap(self, name: str, old: StoredValue, new: bytes) -> StoredValue | None:
        """See `RegisterStore`. The value is on the disk on return."""

        def change(path: Path) -> StoredValue | None:
            if _stored(path) != old:
                return None
            replace_file(path, new)
            return _stored(path)

        return self._locked(name, change)

    def _locked(self, name: str, action: Callable[[Path], T]) -> T:
        path = self._folder / name
        try:
            with scoped(os.open(f"{path}.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)) as fd:
                fcntl.flock(fd, fcntl.LOCK_EX)
                return action(path)
        except OSError as error:
            raise no_answer(f"file:{self._folder}", error) from error


def _stored(path: Path) -> StoredValue:
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return StoredValue()
    return StoredValue(data, sha256(data).hexdigest())
