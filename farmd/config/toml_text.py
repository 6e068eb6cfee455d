# SPDX-License-Identifier: Apache-2.0
"""TOML for its readers and its editor: text from a file, tables from text, and where each entry stands."""

from __future__ import annotations

import json
import re
import tomllib
from dataclasses import dataclass, replace
from datetime import date, time
from enum import StrEnum
from itertools import islice
from pathlib import Path as FilePath
from typing import TYPE_CHECKING, Any

from farmd.base.errors import ConfigError, Problem
from farmd.config.positions import EntryPart, Path, Place, ValidationError
from farmd.config.text_file import decode, naming_characters, read_bytes

if TYPE_CHECKING:
    from collections.abc import Iterable


MAX_DEPTH = 16
"""Brackets within each other, and parts of a dotted key. tomllib needs the stack for those, and memory for these."""
MAX_WORD = 256
"""Characters of a key or a number that stands without quotes."""
MAX_WORDS = 50_000
"""Keys, values and brackets. A farm.toml with 64 members and 1000 rules has about 15,000."""
MAX_PROBLEMS = 100
"""So many errors of one file are reported. Each costs a search for its place, and for what was meant."""
_TOKEN = re.compile(
    r"""
    (?P<comment>\#[^\n]*)
    | (?P<string>
        \"{3}[^"\\]*(?:(?:\\.|"(?!""))[^"\\]*)*"{0,5} | '{3}.*?(?:'{3,5}|\Z)
        | "[^"\\\n]*(?:\\.[^"\\\n]*)*"? | '[^'\n]*'?
    )
    | (?P<word>[\w+-]+)
    | [][{}.,=\n]
    """,
    re.VERBOSE | re.DOTALL,
)


def read_text(path: FilePath, missing: str = "Write one, or name another file.") -> str:
    """Read and decode the configuration file `path`. Raises ConfigError if it is unreadable, too long or no text.

    `missing` is the error's next step if the file does not exist.
    """
    return decode(read_bytes(path, missing), path)


def tables(text: str, path: FilePath = FilePath("farm.toml")) -> dict[str, Any]:
    """Parse the TOML `text` into a dict. Raises ConfigError with the place of the first error in the file `path`."""
    _check_limits(text, path)
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError((naming_characters(_syntax_problem(str(error), text, path), text),)) from None


def config_error(errors: Iterable[ValidationError], text: str, path: FilePath) -> ConfigError:
    """Build a ConfigError from validation `errors`, each with its line and column in `text`, sorted by place."""
    try:
        tables(text)
    except ConfigError:  # The file was edited meanwhile: better no place than no report.
        offsets = {}
    else:
        offsets = _offsets(text)
    problems = []
    for validation_error in islice(errors, MAX_PROBLEMS):
        # A key that is missing is reported at the table that should have it.
        above = (
            (validation_error.path[:depth], EntryPart.VALUE) for depth in range(len(validation_error.path), -1, -1)
        )
        known = [
            offsets[candidate]
            for candidate in ((validation_error.path, validation_error.part), *above)
            if candidate in offsets
        ]
        place = Place.at(text, known[0]) if known else Place(0, 0)
        problem = Problem(str(path), place.line, place.column, validation_error.cause, validation_error.next_step)
        problems.append(naming_characters(problem, text))
    return ConfigError(tuple(sorted(problems, key=lambda problem: (problem.line, problem.column))))


def _offsets(text: str) -> dict[tuple[Path, EntryPart], int]:
    """Return the offset in the valid TOML `text` of each key and each value, by (path, part).

    A table without braces is at the place where its name first stands.
    """
    offsets: dict[tuple[Path, EntryPart], int] = {((), EntryPart.VALUE): 0}
    for entry in scan(text):
        path = entry.path
        if entry.kind is not EntryKind.SECTION:
            offsets[path, EntryPart.VALUE] = entry.value_start
        keys = list(entry.keys)
        while keys:
            key = keys.pop() if isinstance(path[-1], str) else keys[-1]
            for part in EntryPart:
                offsets.setdefault((path, part), key.start)
            path = path[:-1]
    return offsets


def inline(value: object) -> str:
    """Return a value as TOML on one line."""
    if isinstance(value, dict):
        pairs = ", ".join(f"{key_text(key)} = {inline(inner)}" for key, inner in value.items())
        return f"{{ {pairs} }}" if value else "{}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(inline, value))}]"
    if isinstance(value, float | date | time):
        return str(value)
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")  # Only JSON allows DEL as it is.


def key_text(key: str) -> str:
    """Return a key as TOML, in quotes if it needs them."""
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else inline(key)


def _check_limits(text: str, path: FilePath) -> None:
    """Raise ConfigError if `text` would overload tomllib: it is nested too deeply, or has too many
    or too long words.
    """
    depth = dots = words = 0
    for token in _TOKEN.finditer(text):
        kind, first = token.lastgroup, text[token.start()]
        depth = max(0, depth + (first in "[{") - (first in "]}"))
        dots = dots + (first == ".") if kind or first == "." else 0
        words += kind in ("word", "string") or first in "[{"
        if depth > MAX_DEPTH:
            cause = f"more than {MAX_DEPTH} brackets are open"
        elif dots >= MAX_DEPTH:
            cause = f"a key has more than {MAX_DEPTH} parts"
        elif kind == "word" and token.end() - token.start() > MAX_WORD:
            cause = f"a key or a number has more than {MAX_WORD} characters"
        elif words > MAX_WORDS:
            cause = f"the file has more than {MAX_WORDS:,} keys and values"
        else:
            continue
        place, step = Place.at(text, token.start()), "Check that this is the right file."
        raise ConfigError((Problem(str(path), place.line, place.column, cause, step),))


def _syntax_problem(message: str, text: str, path: FilePath) -> Problem:
    """Convert tomllib's error `message` about `text`, from the file `path`, to a problem with a place and a next step.

    The place comes from the end of the message, such as "(at line 3, column 1)".
    """
    what, _, where = message.rpartition(" (at ")
    if match := re.fullmatch(r"line (\d+), column (\d+)\)", where):
        line, column = int(match[1]), int(match[2])
    else:
        lines = text.splitlines() or [""]
        line, column = len(lines), len(lines[-1]) + 1
    cause = f"this is not TOML: {(what or message)[0].lower()}{(what or message)[1:]}"
    step = "Correct the line; strings need quotes."
    if "overwrite a value" in message:
        step = "Write the name once; a table that may come again has two brackets each time, as [[vip]]."
    elif re.search(r"(?i)=\s*(true|false)\b", "".join(text.split("\n")[line - 1 : line])):
        step = "Correct the line; true and false are in lower case."
    return Problem(str(path), line, column, cause, step)


class EntryKind(StrEnum):
    """How an entry is written."""

    SECTION = "section"
    """A `[table]` or `[[table]]` up to its last value. Comments below that belong to the next one."""
    LINE = "line"
    ITEM = "item"
    """A part of an array or inline table."""


@dataclass(frozen=True, slots=True)
class TomlEntry:
    """A section, a key with its value, or an item in a TOML text, located by offsets."""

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
    """Finds the offsets of all entries in a valid TOML text."""

    def __init__(self, text: str) -> None:
        self._tokens = [token for token in _TOKEN.finditer(f"{text}\n") if token.lastgroup != "comment"]
        self._at = 0
        self._entries: list[TomlEntry] = []
        self._last_index: dict[Path, int] = {}

    def document(self) -> list[TomlEntry]:
        """Scan the whole text, and return all its sections, lines and items, inner ones before those that hold them."""
        self._scan_lines(())
        while self._peek():
            start = self._next_start()
            path, keys = self._scan_header()
            header_end = self._previous_end()
            end = self._scan_lines(path) or header_end
            self._entries.append(TomlEntry(EntryKind.SECTION, path, (), start, header_end, end, keys))
        return self._entries

    def _scan_header(self) -> tuple[Path, tuple[slice, ...]]:
        """Consume a `[table]` or `[[table]]` header; return its path with array indexes, and the spans of its keys."""
        self._accept("[")
        is_array = self._accept("[")
        path: Path = ()
        names, keys = self._scan_key()
        for name in names:
            path = (*path, self._last_index[path], name) if path in self._last_index else (*path, name)
        self._accept("]")
        if not is_array:
            return path, keys
        self._accept("]")
        self._last_index[path] = self._last_index.get(path, -1) + 1
        return (*path, self._last_index[path]), keys

    def _scan_lines(self, holder: Path) -> int:
        """Scan the `key = value` lines of the table `holder`, up to the next header.

        Returns the offset at which the last value ends; 0 if there is none.
        """
        end = 0
        while self._skip_line_ends() not in ("[", ""):
            self._entries.append(self._scan_entry(EntryKind.LINE, holder))
            end = self._previous_end()
        return end

    def _scan_entry(self, kind: EntryKind, holder: Path, index: int | None = None) -> TomlEntry:
        """Consume one `key = value` in `holder`, or its array item number `index`, and return it as an entry of `kind`.

        The items nested in the value are recorded; the entry itself is not.
        """
        start = self._next_start()
        steps, keys = self._scan_key() if index is None else ((index,), ())
        self._accept("=")
        path = (*holder, *steps)
        value_start = self._next_start()
        if self._accept("["):
            self._scan_items(path, "]")
        elif self._accept("{"):
            self._scan_items(path, "}")
        else:
            while self._peek() not in (",", "]", "}", "\n"):  # A fraction or a date has several tokens.
                self._at += 1
        return TomlEntry(kind, path, holder, start, value_start, self._previous_end(), keys)

    def _scan_items(self, holder: Path, bracket: str) -> None:
        """Scan the items of the array or inline table `holder`, up to and including its closing `bracket`."""
        index = 0
        while self._skip_line_ends() != bracket:
            item = self._scan_entry(EntryKind.ITEM, holder, index if bracket == "]" else None)
            self._skip_line_ends()
            self._entries.append(replace(item, comma=self._previous_end() - 1) if self._accept(",") else item)
            index += 1
        self._accept(bracket)

    def _scan_key(self) -> tuple[Path, tuple[slice, ...]]:
        """Consume a possibly dotted key, and return its unquoted parts and their spans in the text."""
        names: list[str] = []
        spans = []
        while not names or self._accept("."):
            token = self._tokens[self._at]
            names.append(token[0] if token.lastgroup == "word" else tables(f"key = {token[0]}")["key"])
            spans.append(slice(*token.span()))
            self._at += 1
        return tuple(names), tuple(spans)

    def _skip_line_ends(self) -> str:
        while self._peek() == "\n":
            self._at += 1
        return self._peek()

    def _accept(self, token: str) -> bool:
        is_next = self._peek() == token
        self._at += is_next
        return is_next

    def _peek(self) -> str:
        return self._tokens[self._at][0] if self._at < len(self._tokens) else ""

    def _next_start(self) -> int:
        return self._tokens[self._at].start()

    def _previous_end(self) -> int:
        return self._tokens[self._at - 1].end()
