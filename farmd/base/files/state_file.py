# SPDX-License-Identifier: Apache-2.0
"""A small file in which a process remembers something for the next one."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Generic, TypeVar

from farmd.base.files.durable import replace_file
from farmd.base.lack import is_lack
from farmd.base.net.codec import from_json, to_json

if TYPE_CHECKING:
    import asyncio

    from farmd.base.files.writer import PatientWriter

T = TypeVar("T")


class StateFile(Generic[T]):
    """One value in one file. After a crash the file has the old value or the new one.

    Use only one of `save`, `write` and `try_write` on one file: they do not wait for each other.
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

    @classmethod
    def of_type(cls, hint: type[T], path: Path, default: T, *, is_strict: bool = False) -> StateFile[T]:
        """Return a state file at `path` whose value has the type `hint`, stored as JSON by `farmd.base.net.codec`."""
        return cls(
            path,
            default,
            lambda text: from_json(hint, json.loads(text), is_strict=is_strict),
            lambda new: json.dumps(to_json(new, hint)),
        )

    @staticmethod
    def optional(hint: type[T], path: Path) -> StateFile[T | None]:
        """Like `of_type`, with the default None."""
        return StateFile[T | None].of_type(hint, path, None)

    def load(self) -> T:
        """Return the stored value, or the default if the file is missing or damaged. Raises OSError for its disk."""
        try:
            return self._decode(self.path.read_text())
        except (FileNotFoundError, ValueError, TypeError, LookupError, AttributeError):
            return self._default

    def read(self) -> T:
        """Like `load`, for what a process can do without: a file that its disk does not give counts as missing.

        Raises OSError only for lack of descriptors or memory. The default would then be written over a good file.
        """
        try:
            return self.load()
        except OSError as error:
            if is_lack(error):
                raise
            return self._default

    def save(self, value: T) -> None:
        """Store `value`, and return when it is on the disk. Raises OSError."""
        replace_file(self.path, self._encode(value).encode())

    async def write(self, value: T) -> None:
        """Like `save`, without blocking the event loop."""
        import asyncio  # Too slow for the start of farmctl.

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

    @cached_property
    def _writing(self) -> asyncio.Lock:
        import asyncio

        return asyncio.Lock()

    @cached_property
    def _disk(self) -> PatientWriter:
        from farmd.base.files.writer import PatientWriter

        return PatientWriter()
