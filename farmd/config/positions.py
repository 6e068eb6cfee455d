# SPDX-License-Identifier: Apache-2.0
"""Where a key or a value stands in a TOML text."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

Path = tuple[str | int, ...]
"""The way to a value: keys of tables and indices of arrays, as in `("rule", 0, "port")`."""


class EntryPart(StrEnum):
    """What of an entry is meant."""

    KEY = "key"
    VALUE = "value"


@dataclass(frozen=True, slots=True)
class ValidationError:
    """One thing wrong, and where: `path` in the file's tree, its key or its value."""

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
        """The place of the character `offset` of `text`."""
        return cls(text.count("\n", 0, offset) + 1, offset - text.rfind("\n", 0, offset))
