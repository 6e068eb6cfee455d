# SPDX-License-Identifier: Apache-2.0
"""How the previous release uses a `file:` store. During an upgrade one node still does."""

from __future__ import annotations

import fcntl
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path

from farmd.base.files.durable import replace_file
from farmd.base.files.handles import scoped
from farmd.registers.store import RegisterStore, StoredValue


class PreviousFolderStore:
    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def read(self, name: str) -> StoredValue:
        with self._locked(name):
            return self._stored(name)

    def swap(self, name: str, old: StoredValue, new: bytes) -> StoredValue | None:
        with self._locked(name):
            if self._stored(name) != old:
                return None
            replace_file(self._folder / name, new)
            return self._stored(name)

    @contextmanager
    def _locked(self, name: str) -> Iterator[None]:
        with scoped(os.open(self._folder / f"{name}.lock", os.O_RDWR | os.O_CREAT, 0o600)) as fd:
            fcntl.flock(fd, fcntl.LOCK_EX)
            yield

    def _stored(self, name: str) -> StoredValue:
        try:
            data = (self._folder / name).read_bytes()
        except FileNotFoundError:
            return StoredValue()
        return StoredValue(data, sha256(data).hexdigest())


def add_one_by_one(store: RegisterStore, name: str, times: int) -> None:
    """Raise the number with which the register begins. If two swaps win at once, it ends too low."""
    while times:
        held = store.read(name)
        number = int(held.data.partition(b" ")[0] or 0)
        times -= store.swap(name, held, f"{number + 1} {secrets.token_hex(4)}".encode()) is not None
