# SPDX-License-Identifier: Apache-2.0
"""Where a key or a value stands in a TOML text."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

Path = tuple[str | int, ...]
"""The way to a value: keys of tables and indices of arrays, as in `("rule", 0, "port")`."""


class EntryPart(StrEnum):
    """Which part of a TOML entry is meant: its key or its value."""

    KEY = "key"
    VALUE = "value"


@dataclass(frozen=True, slots=True)
class ValidationError:
    """An error in a configuration file, at the key or the value that `path` leads to in the file's tree."""

    path: Path
    cause: str
    next_step: str
    part: EntryPart = EntryPart.VALUE


@dataclass(frozen=True, slots=True)
class Place:
    """Line and column, both from 1."""

    line: int
    column: int

    @classmethod
    def at(cls, text: str, offset: int) -> Place:
        """Return the line and column of the character at `offset` in `text`."""
        return cls(text.count("\n", 0, offset) + 1, offset - text.rfind("\n", 0, offset))
