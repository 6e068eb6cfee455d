# SPDX-License-Identifier: Apache-2.0
"""A small file in which a controller remembers something for the next farmd."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Generic, TypeVar

from farmd.base.files.durable import replace_file
from farmd.base.files.writer import PatientWriter
from farmd.base.net.codec import from_json, to_json

T = TypeVar("T")


class StateFile(Generic[T]):
    """One value in one file. After a crash the file has the old value or the new one.

    Use either `write` or `try_write` on one file: they do not wait for each other.
    """

    def __init__(
        self, path: Path, default: T, decode: Callable[[str], T] = json.loads, encode: Callable[[T], str] = json.dumps
    ) -> None:
        """Describe the file at `path`, without reading it. `default` stands for a missing or damaged file.

        `decode` and `encode` convert between the file's text and the value. `decode` may raise any error that a text of
        the wrong shape leads to.
        """
        self.path = path
        self._default, self._decode, self._encode = default, decode, encode
        self._writing, self._disk = asyncio.Lock(), PatientWriter()

    @classmethod
    def of_type(cls, hint: type[T], path: Path, default: T) -> StateFile[T]:
        """Return a state file at `path` whose value has the type `hint`, stored as JSON by `farmd.base.net.codec`."""
        return cls(
            path, default, lambda text: from_json(hint, json.loads(text)), lambda new: json.dumps(to_json(new, hint))
        )

    def read(self) -> T:
        """Return the stored value, or the default if the file is missing or damaged."""
        try:
            return self._decode(self.path.read_text())
        except (OSError, ValueError, TypeError, LookupError, AttributeError):
            return self._default

    async def write(self, value: T) -> None:
        """Store `value`, and return when it is on the disk. Raises OSError."""
        data = self._encode(value).encode()
        async with self._writing:
            await asyncio.to_thread(replace_file, self.path, data)

    def try_write(self, value: T) -> None:
        """Write `value` to the file as a best effort: ignore errors, and do not wait for a disk that hangs."""
        with suppress(OSError):
            self._disk.do(partial(replace_file, self.path, self._encode(value).encode()))

    def try_remove(self) -> None:
        """Remove the file, without raising or waiting for a disk that hangs."""
        with suppress(OSError):
            self._disk.do(self.path.unlink)
