# SPDX-License-Identifier: Apache-2.0
"""The one editor of TOML text. Comments, layout and line ends stay. Pure.

Each edit is made twice: in the text, and in the parsed values. The new text counts only if it parses to those values.

tomlkit cannot do this job. It gathers alternating `[[vip]]` and `[[rule]]` tables, and their comments stay behind. A
stored revision is compared byte for byte with the file, from which an edit removes `[node]`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from farmd.base.errors import ConfigError
from farmd.base.findings.catalogue.mirror_changes import KEY_NOT_REWRITTEN
from farmd.config.positions import EntryPart, Path
from farmd.config.toml_text import EntryKind, TomlEntry, inline, key_text, scan, tables

_MARK = "\ufeff"
_SPACE = " \t\r\n"


@dataclass(frozen=True, slots=True)
class Set:
    """An edit that gives `path` a value, whether it has one or not."""

    path: Path
    value: object


@dataclass(frozen=True, slots=True)
class Append:
    """An edit that adds a value to an array, which may be missing. A new `[[table]]` goes to the end of the file."""

    path: Path
    value: object
    written: str = ""
    """The `[[table]]` as another file has it, with its comments: see `section_text`."""


@dataclass(frozen=True, slots=True)
class Remove:
    """An edit that removes a key, a table or an item of an array, if it exists. Later items move up."""

    path: Path
    as_comment: bool = False
    """Comment a key on its own line out, instead of deleting it."""


@dataclass(frozen=True, slots=True)
class Rename:
    """An edit that changes a string, or the key of a single value, and keeps its kind of quotes."""

    path: Path
    name: str
    part: EntryPart


TomlEdit = Set | Append | Remove | Rename


def edit(text: str, *edits: TomlEdit, file: str = "farm.toml") -> str:
    """Return `text` after the edits, which are made in order.

    Raises ConfigError if `text` is not TOML, and FarmError about `file` if anything else would change.
    """
    if not edits:
        return text
    mark = _MARK if text.startswith(_MARK) else ""
    body = text.removeprefix(mark).rstrip(_SPACE)
    # The file ends as it did: a revision that ended otherwise would come back from the disk as somebody's edit.
    ending = text[len(mark + body) :] if body else "\n"
    newline = "\r\n" if text.partition("\n")[0].endswith("\r") else "\n"
    expected = values_of(text)
    for change in edits:
        draft = _Draft(body + newline if body else "", newline)
        _apply_edit(change, draft, expected)
        body = draft.text.rstrip(_SPACE)
        _verify_edit(body, expected, change.path, file)
    return mark + body + ending


def with_spellings(text: str, values: Mapping[Path, object]) -> str:
    """Return the TOML `text` with each scalar at a path in `values` replaced by the value given there.

    Lines end in LF afterwards: the digests of revisions rest on that. Raises ConfigError if `text` is not TOML, and
    FarmError if anything else would change.
    """
    text = text.replace("\r\n", "\n")
    expected = values_of(text)
    for entry in reversed(scan(text)):
        if entry.path in values and not isinstance(_value_at(expected, entry.path), dict | list):
            _value_at(expected, entry.path[:-1])[entry.path[-1]] = values[entry.path]
            text = text[: entry.value_start] + inline(values[entry.path]) + text[entry.end :]
    _verify_edit(text, expected, next(iter(values), ()), "the file")
    return text


def values_of(text: str) -> dict[str, Any]:
    """Parse the TOML `text`, which may begin with a byte order mark, into a dict. Raises ConfigError."""
    return tables(text.removeprefix(_MARK))


def parses_to(text: str, values: Mapping[str, Any]) -> bool:
    """Return whether `text` is valid TOML that parses to exactly `values`."""
    with suppress(ConfigError):
        return _is_same_value(values_of(text), values)
    return False


def section_text(text: str, path: Path) -> str:
    """Return the lines of the table `path` in the valid `text`; "" if it has no header."""
    draft = _Draft(f"{text.removeprefix(_MARK)}\n", "\n")
    return "".join(
        draft.text[draft.line_span(entry)] for entry in draft.entries_under(path) if entry.kind is EntryKind.SECTION
    )


def _verify_edit(text: str, meant: Mapping[str, Any], path: Path, file: str) -> None:
    """Raise FarmError about the key `path` in `file` unless the edited `text` parses to the values `meant`."""
    if not parses_to(text, meant):
        raise KEY_NOT_REWRITTEN.error(file=file, key=_dotted(path))


def _apply_edit(change: TomlEdit, draft: _Draft, meant: dict[str, Any]) -> None:
    """Apply one edit twice: to the text in `draft`, and to the parsed values `meant`."""
    path = change.path
    old = _value_at(meant, path)
    match change:
        case Set():
            draft.set(path, old, change.value)
            _parent(meant, path)[path[-1]] = _deep_copy(change.value)
        case Append():
            draft.append(path, change.value, change.written)
            _parent(meant, path)[path[-1]] = [*(old or ()), _deep_copy(change.value)]
        case Rename():
            draft.rename(path, change.name, change.part)
            parent = _parent(meant, path)
            if change.part is EntryPart.KEY:
                parent[change.name] = parent.pop(path[-1])
            else:
                parent[path[-1]] = change.name
        case Remove() if old is not None:
            draft.remove(path, as_comment=change.as_comment)
            del _parent(meant, path)[path[-1]]
            # A table that only dotted keys made ends with the last of them, and so does an array of [[tables]].
            while (path := path[:-1]) and not _value_at(meant, path) and not draft.entries_under(path):
                del _parent(meant, path)[path[-1]]


def _value_at(values: Any, path: Path) -> Any:
    """Return the value at `path` in the nested tables and arrays `values`, or None if there is none."""
    try:
        for step in path:
            values = values[step]
    except LookupError:
        return None
    return values


def _parent(values: Any, path: Path) -> Any:
    """Return the table or array in `values` that holds `path`, creating missing tables on the way."""
    for step in path[:-1]:
        values = values.setdefault(step, {}) if isinstance(step, str) else values[step]
    return values


def _deep_copy(value: object) -> object:
    if isinstance(value, dict):
        return {key: _deep_copy(inner) for key, inner in value.items()}
    return list(map(_deep_copy, value)) if isinstance(value, list | tuple) else value


def _is_same_value(first: object, other: object) -> bool:
    """Return whether two TOML values are equal in both type and content."""
    # For `==`, true is 1, and nan is not nan.
    return json.dumps(first, sort_keys=True, default=repr) == json.dumps(other, sort_keys=True, default=repr)


def _dotted(path: Path) -> str:
    """Return the keys in `path` as a dotted TOML key, without array indexes."""
    return ".".join(key_text(step) for step in path if isinstance(step, str))


def _render_section(header: str, values: Mapping[str, object]) -> str:
    """Return the text of a TOML table: its `header`, then a `key = value` line for each of `values`."""
    return f"{header}\n" + "".join(f"{key_text(key)} = {inline(value)}\n" for key, value in values.items())


class _Draft:
    """A TOML text that is being edited in place. Its last line has a line end."""

    def __init__(self, text: str, newline: str) -> None:
        self.text = text
        self._newline = newline

    def entries_under(self, path: Path) -> list[TomlEntry]:
        """Return the entry at `path` and all entries nested in it."""
        return [entry for entry in scan(self.text) if entry.path[: len(path)] == path]

    def line_span(self, entry: TomlEntry) -> slice:
        """Return the slice of the text that covers the whole lines on which `entry` stands."""
        return slice(self.text.rfind("\n", 0, entry.start) + 1, self.text.index("\n", entry.end) + 1)

    def set(self, path: Path, old: object, new: object) -> None:
        """Change the value at `path` from `old` to `new` in the text, or add the key if it is missing.

        In a table with a header, only the keys that differ are rewritten.
        """
        if _is_same_value(old, new):
            return
        if entry := self._value_entry(path):
            self._splice(entry.value_start, entry.end, inline(new))
            return
        if isinstance(old, dict) and isinstance(new, dict):
            for key, value in new.items():
                self.set((*path, key), old.get(key), value)
            for key in (key for key in old if key not in new):
                self.remove((*path, key))
        else:
            self.remove(path)
        if not self.entries_under(path):
            self._add_key(path, new)

    def append(self, path: Path, value: object, written: str) -> None:
        """Append `value` to the array at `path` in the text, creating the array if needed.

        If the value becomes a new `[[table]]`, a non-empty `written` is used as its text.
        """
        if array := self._value_entry(path):
            self._add_item(array, inline(value))
        elif isinstance(value, dict) and len(path) == 1:
            self._add_section(written or _render_section(f"[[{_dotted(path)}]]", value))
        else:
            self._add_key(path, [value])

    def rename(self, path: Path, name: str, part: EntryPart) -> None:
        """Replace the key or the string value at `path`, as `part` says, by `name`. The kind of quotes is kept."""
        if entry := self._value_entry(path):
            span = entry.keys[-1] if part is EntryPart.KEY else slice(entry.value_start, entry.end)
            old = self.text[span]
            quotes = old.removesuffix(old.lstrip("\"'"))
            self._splice(span.start, span.stop, f"{quotes}{name}{quotes}" if quotes else key_text(name))

    def remove(self, path: Path, *, as_comment: bool = False) -> None:
        """Remove the entry at `path` with everything in it from the text.

        With `as_comment`, a key that has its own lines is commented out instead.
        """
        outermost = [candidate for candidate in self.entries_under(path) if len(candidate.holder) < len(path)]
        for entry in reversed(outermost):
            lines = self.line_span(entry)
            if entry.kind is EntryKind.ITEM:
                self._remove_item(entry)
            elif entry.kind is EntryKind.SECTION:
                self.text = self.text[: lines.start] + self.text[lines.stop :].lstrip("\r\n")
            else:
                self._splice(
                    lines.start, lines.stop, re.sub(r"(?m)^(?=.)", "#", self.text[lines]) if as_comment else ""
                )

    def _add_section(self, section: str) -> None:
        """Append the table text `section` to the end of the file, after a blank line."""
        self._splice(len(self.text), len(self.text), f"\n{section}" if self.text else section)

    def _add_key(self, path: Path, value: object) -> None:
        """Add the missing key `path` with `value` to the innermost existing table that holds it, or in a new table."""
        holders = [entry for entry in scan(self.text) if entry.path == path[: len(entry.path)]]
        holder = max(holders, key=lambda entry: len(entry.path), default=None)
        holder_path = holder.path if holder else ()
        pair = f"{_dotted(path[len(holder_path) :])} = {inline(value)}"
        if holder and holder.kind is not EntryKind.SECTION:
            self._add_item(holder, pair)
        elif len(path) > 1 and not self.entries_under(path[:1]):
            self._add_section(_render_section(f"[{_dotted(path[:-1])}]", {str(path[-1]): value}))
        elif last := next(reversed(self._children(holder_path)), holder):
            self._add_line(last, pair)
        else:
            self._splice(0, 0, f"{pair}\n")

    def _add_line(self, after: TomlEntry, line: str) -> None:
        end = self.line_span(after).stop
        self._splice(end, end, f"{self._line_prefix(after)}{line}\n")

    def _add_item(self, holder: TomlEntry, item: str) -> None:
        """Append the text `item` to the array or inline table `holder`, in the layout of its last item."""
        last = next(reversed(self._children(holder.path)), None)
        if last is None:
            self._splice(holder.value_start + 1, holder.value_start + 1, item)
        elif not self._has_own_lines(last):
            self._splice(last.end, last.end, f", {item}")
        elif last.comma:
            self._add_line(last, f"{item},")
        else:
            self._add_line(last, item)
            self._splice(last.end, last.end, ",")

    def _remove_item(self, entry: TomlEntry) -> None:
        """Remove the item `entry` from its array or inline table, along with its comma."""
        # The removal of the next item may have taken this one's comma.
        *earlier, item = (sibling for sibling in self._children(entry.holder) if sibling.start <= entry.start)
        if self._has_own_lines(item):
            lines = self.line_span(item)
            self._splice(lines.start, lines.stop, "")
        elif item.comma:
            between = self.text[item.end : item.comma].strip(" \t")
            self.text = self.text[: item.start] + between + self.text[item.comma + 1 :].lstrip(" \t")
        elif earlier and (comma := earlier[-1].comma):
            self._splice(comma, item.end, self.text[comma + 1 : item.start].rstrip(" \t"))
        else:
            self._splice(item.start, item.end, "")

    def _has_own_lines(self, item: TomlEntry) -> bool:
        """Return whether `item` shares its lines with nothing but its own comma and a comment."""
        after = self.text[item.end : self.line_span(item).stop].partition("#")[0].strip()
        return not self._line_prefix(item).strip() and after == ("," if item.comma else "")

    def _line_prefix(self, entry: TomlEntry) -> str:
        return self.text[self.line_span(entry).start : entry.start]

    def _value_entry(self, path: Path) -> TomlEntry | None:
        """Return the key or item at exactly `path`; None if it is missing or is a table with a header."""
        return next(
            (entry for entry in self.entries_under(path) if entry.path == path and entry.kind is not EntryKind.SECTION),
            None,
        )

    def _children(self, holder: Path) -> list[TomlEntry]:
        """Return the keys or items that stand directly in the table or array at the path `holder`."""
        return [
            entry
            for entry in self.entries_under(holder)
            if entry.holder == holder and entry.kind is not EntryKind.SECTION
        ]

    def _splice(self, start: int, end: int, new: str) -> None:
        self.text = self.text[:start] + re.sub(r"\r?\n", self._newline, new) + self.text[end:]
