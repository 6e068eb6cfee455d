# SPDX-License-Identifier: Apache-2.0
"""Splits valid TOML into the pieces that an edit cuts or replaces: sections, lines, and items in brackets. Pure."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum

from farmd.config.positions import Path
from farmd.config.toml_text import TOKEN, tables


class EntryKind(StrEnum):
    """How an entry is written."""

    SECTION = "section"
    """A `[table]` or `[[table]]` up to its last value. Comments below that belong to the next one."""
    LINE = "line"
    ITEM = "item"
    """A part of an array or inline table."""


@dataclass(frozen=True, slots=True)
class TomlEntry:
    """One piece of the text, by offsets."""

    kind: EntryKind
    path: Path
    holder: Path
    """The section, inline table or array in which it stands. With a dotted key, that is not its parent."""
    start: int
    value_start: int
    end: int
    keys: tuple[slice, ...] = ()
    """The parts of its key."""
    comma: int | None = None
    """The comma after an item."""


def scan(text: str) -> list[TomlEntry]:
    """Return the entries of `text` in their order. `tables` must have accepted it."""
    return sorted(_Scanner(text).document(), key=lambda entry: entry.start)


class _Scanner:
    def __init__(self, text: str) -> None:
        self._tokens = [token for token in TOKEN.finditer(f"{text}\n") if token.lastgroup != "comment"]
        self._at = 0
        self._found: list[TomlEntry] = []
        self._last_index: dict[Path, int] = {}

    def document(self) -> list[TomlEntry]:
        self._lines(())
        while self._peek():
            start = self._start()
            path = self._header()
            header_end = self._end()
            end = self._lines(path) or header_end
            self._found.append(TomlEntry(EntryKind.SECTION, path, (), start, header_end, end))
        return self._found

    def _header(self) -> Path:
        self._take("[")
        is_array = self._take("[")
        path: Path = ()
        for name in self._key()[0]:
            path = (*path, self._last_index[path], name) if path in self._last_index else (*path, name)
        self._take("]")
        if not is_array:
            return path
        self._take("]")
        self._last_index[path] = self._last_index.get(path, -1) + 1
        return (*path, self._last_index[path])

    def _lines(self, holder: Path) -> int:
        """Read up to the next header, and return the end of the last value; 0 if there is none."""
        end = 0
        while self._skip_line_ends() not in ("[", ""):
            self._found.append(self._entry(EntryKind.LINE, holder))
            end = self._end()
        return end

    def _entry(self, kind: EntryKind, holder: Path, index: int | None = None) -> TomlEntry:
        start = self._start()
        steps, keys = self._key() if index is None else ((index,), ())
        self._take("=")
        path = (*holder, *steps)
        value_start = self._start()
        if self._take("["):
            self._items(path, "]")
        elif self._take("{"):
            self._items(path, "}")
        else:
            while self._peek() not in (",", "]", "}", "\n"):  # A fraction or a date has several tokens.
                self._at += 1
        return TomlEntry(kind, path, holder, start, value_start, self._end(), keys)

    def _items(self, holder: Path, bracket: str) -> None:
        index = 0
        while self._skip_line_ends() != bracket:
            item = self._entry(EntryKind.ITEM, holder, index if bracket == "]" else None)
            self._skip_line_ends()
            self._found.append(replace(item, comma=self._end() - 1) if self._take(",") else item)
            index += 1
        self._take(bracket)

    def _key(self) -> tuple[Path, tuple[slice, ...]]:
        names: list[str] = []
        spans = []
        while not names or self._take("."):
            token = self._tokens[self._at]
            names.append(token[0] if token.lastgroup == "word" else tables(f"key = {token[0]}")["key"])
            spans.append(slice(*token.span()))
            self._at += 1
        return tuple(names), tuple(spans)

    def _skip_line_ends(self) -> str:
        """Move to the next token that is no line end, and return it."""
        while self._peek() == "\n":
            self._at += 1
        return self._peek()

    def _take(self, token: str) -> bool:
        is_next = self._peek() == token
        self._at += is_next
        return is_next

    def _peek(self) -> str:
        return self._tokens[self._at][0] if self._at < len(self._tokens) else ""

    def _start(self) -> int:
        return self._tokens[self._at].start()

    def _end(self) -> int:
        return self._tokens[self._at - 1].end()
