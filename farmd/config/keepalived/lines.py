# SPDX-License-Identifier: Apache-2.0
"""The lines of a keepalived.conf as one node sees them: comments, `include`, `@node`, `$NAME`, `~SEQ` and `~LST`."""

from __future__ import annotations

import glob
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from farmd.base.errors import ConfigError, Problem
from farmd.config.text_file import decode_anyhow, read_bytes

USUAL_FOLDER = Path("/etc/keepalived")
_MOST_LINES, _MOST_DEPTH, _MOST_CHARACTERS, _MOST_PATTERNS = 100_000, 40, 4096, 256
_NAME = r"[A-Za-z_][A-Za-z0-9_]*"
_DEFINITION = re.compile(rf"\$({_NAME})=[ \t]*(.*)")
_USE = re.compile(rf"\$\{{({_NAME})\}}|\$({_NAME})(?=[ \t,)]|$)")
_INCLUDE = re.compile(r"include([rmwba]?)[ \t]+(.+)")
_LOOP = re.compile(r"~(SEQx?|LST)[ \t]*\(([^)]*)\)[ \t]*(.*)")
_ESCAPED = {"${_HASH}": "#", "${_BANG}": "!"}


@dataclass(frozen=True, slots=True)
class ConfLine:
    """A line without its comment, and where it was written."""

    file: Path
    number: int
    code: str

    def error(self, cause: str, next_step: str) -> ConfigError:
        """Return a ConfigError with `cause` and `next_step` that points at this line."""
        return ConfigError((Problem(str(self.file), self.number, 1, cause, next_step),))


class ConfLines:
    """Reads one node's file. It may be a copy: its folder stands for `home`, the folder that it has on its node."""

    def __init__(self, path: Path, config_id: str, home: Path = USUAL_FOLDER) -> None:
        """Prepare to read the keepalived.conf at `path`, whose folder stands for the folder `home` on its node.

        `config_id` is the name with which `@name` conditions are compared.
        """
        self._path, self._id, self._home = path, config_id, home
        self._values: dict[str, str | list[ConfLine]] = {"_INSTANCE": config_id}
        self._open_files: list[Path] = []
        self._count = 0
        self.unmatched: list[ConfLine] = []
        """Includes of a file that is not there. keepalived goes on without it."""
        self.conditions: dict[str, ConfLine] = {}
        """Each name behind an `@`, and its first line."""

    def read(self) -> list[ConfLine]:
        """Return the file's lines after expanding includes, conditions, parameters and loops. Raises ConfigError."""
        return list(self._expand_file(self._path, 0))

    def _expand_file(self, path: Path, depth: int) -> Iterator[ConfLine]:
        """Yield the expanded lines of the file `path`, without comments. `depth` is the level of nesting."""
        texts = decode_anyhow(read_bytes(path, "Name a keepalived.conf.")).replace("\r", "").split("\n")
        # An empty line ends a definition of several lines, and a comment does not.
        lines = [
            ConfLine(path, number, code)
            for number, text in enumerate(texts, 1)
            if (code := _strip_comment(text)) or not text
        ]
        for line in lines:
            if "\N{REPLACEMENT CHARACTER}" in line.code:
                raise line.error("the line is not UTF-8", "Save the file as UTF-8.")
        self._open_files.append(path)
        yield from self._expand_lines(iter(lines), depth)
        self._open_files.pop()

    def _expand_lines(self, lines: Iterable[ConfLine], depth: int) -> Iterator[ConfLine]:
        """Expand each of `lines`, and yield the resulting lines. `depth` is the level of nesting."""
        rest = iter(lines)
        for line in rest:
            yield from self._expand_line(line, rest, depth)

    def _expand_line(self, line: ConfLine, rest: Iterator[ConfLine], depth: int) -> Iterator[ConfLine]:
        """Yield what `line` expands to, after its condition, parameters, loop or include. Raises ConfigError.

        `depth` is the level of nesting, which is limited.

        A parameter's definition yields nothing, and takes its continuation lines from `rest`.
        """
        self._count += 1
        text = line.code
        if self._count > _MOST_LINES:
            raise line.error(f"the file grows to more than {_MOST_LINES} lines", "Import only a part of it.")
        if depth > _MOST_DEPTH or len(text) > _MOST_CHARACTERS:
            cause = f"this line is nested more than {_MOST_DEPTH} times, or has more than {_MOST_CHARACTERS} characters"
            raise line.error(cause, "Look for a parameter that contains itself.")
        if text.startswith("@"):
            name, tail, *_ = (*text[1:].split(maxsplit=1), "", "")
            self.conditions.setdefault(name.removeprefix("^"), line)
            if (name.removeprefix("^") == self._id) is not name.startswith("^"):
                yield from self._expand_line(replace(line, code=tail), rest, depth + 1)
        elif directive := _DEFINITION.fullmatch(text):
            self._values[directive[1]] = (
                _definition_body(replace(line, code=directive[2]), rest) if text.endswith("\\") else directive[2]
            )
        elif text.startswith(("~SEQ", "~LST")):
            yield from self._expand_loop(line, depth)
        elif (directive := _USE.fullmatch(text)) and isinstance(
            body := self._values.get(directive[1] or directive[2]), list
        ):
            yield from self._expand_lines(body, depth + 1)
        elif (filled := _USE.sub(self._parameter_value, text)) != text:
            yield from self._expand_line(replace(line, code=filled.strip(" \t")), rest, depth + 1)
        elif directive := _INCLUDE.fullmatch(text):
            for path in self._included_files(line, directive[1], directive[2].strip('"')):
                yield from self._expand_file(path, depth + 1)
        elif text:
            for name, character in _ESCAPED.items():
                text = text.replace(name, character)
            yield replace(line, code=text)

    def _parameter_value(self, use: re.Match[str]) -> str:
        """Return the value of the `$NAME` matched by `use`. An undefined or multi-line parameter stays as it is."""
        name = use[1] or use[2]
        if name == "_PWD" and name not in self._values:
            folder, copy = self._open_files[-1].absolute().parent, self._path.absolute().parent
            return str(self._home / folder.relative_to(copy) if folder.is_relative_to(copy) else folder)
        value = self._values.get(name)
        return value if isinstance(value, str) else use[0]

    def _expand_loop(self, line: ConfLine, depth: int) -> Iterator[ConfLine]:
        """Yield the body of the `~SEQ` or `~LST` loop in `line`, expanded once for each value. Raises ConfigError.

        `depth` is the level of nesting.
        """
        try:
            if not (loop := _LOOP.fullmatch(line.code)):
                raise ValueError
            inside = _USE.sub(self._parameter_value, loop[2])
            for values in (
                _list_values(inside) if loop[1] == "LST" else _sequence_values(inside, is_hex=loop[1] == "SEQx")
            ):
                self._values |= values
                yield from self._expand_line(replace(line, code=loop[3]), iter(()), depth + 1)
        except ValueError:
            step = "Write it as ~SEQ(N, 1, 4) or ~LST(N, a, b), before the text to repeat."
            raise line.error("this loop cannot be read", step) from None

    def _included_files(self, line: ConfLine, variant: str, pattern: str) -> Iterator[Path]:
        """Yield the files that the include `pattern` in `line` matches. Raise ConfigError if a file includes itself.

        An include that should have matched is added to `unmatched`. `variant` is the letter after `include`, if any.
        """
        folder = self._open_files[-1].parent
        if Path(pattern).is_relative_to(self._home):
            folder, pattern = self._path.parent, str(Path(pattern).relative_to(self._home))
        names = (
            name for alternative in _expand_braces(pattern) for name in sorted(glob.glob(alternative, root_dir=folder))
        )
        paths = [folder / name for name in names if (folder / name).is_file()]
        if not paths and (variant in ("m", "w", "a") or not glob.has_magic(pattern)):
            self.unmatched.append(line)
        elif not paths and not list(glob.glob(str(Path(pattern).parent), root_dir=folder)):
            self.unmatched.append(line)  # Probably only the main file was copied.
        for path in paths:
            if any(map(path.samefile, self._open_files)):
                raise line.error(f"{path} includes itself", "Narrow the pattern, or remove this line.")
            yield path


def _strip_comment(text: str) -> str:
    """Return the line `text` without its comment, which `#` or `!` begins outside of double quotes.

    A backslash at the end stays, even behind a comment.
    """
    kept, is_quoted = "", False
    for piece in re.findall(r"\\.|.", text):
        if piece in ("#", "!") and not is_quoted:
            return kept.strip(" \t") + "\\" * text.endswith("\\")
        is_quoted ^= piece == '"'
        kept += piece[1] if piece in ("\\#", "\\!") and not is_quoted else piece
    return kept.strip(" \t")


def _definition_body(first: ConfLine, rest: Iterator[ConfLine]) -> list[ConfLine]:
    """Return the lines of a multi-line definition: `first`, and those of `rest` up to one without a final backslash."""
    lines = [first]
    while lines[-1].code.endswith("\\") and (following := next(rest, None)):
        lines.append(following)
    return [replace(line, code=line.code.removesuffix("\\").rstrip(" \t")) for line in lines]


def _sequence_values(text: str, *, is_hex: bool) -> Iterator[dict[str, str]]:
    """Yield `{name: value}` for each round of a `~SEQ` whose arguments `text` are `N, [start, [step,]] end`.

    With `is_hex` the values are hexadecimal. Raises ValueError if `text` is malformed.
    """
    name, *words = (word.strip() for word in text.split(","))
    *before, end = (int(word, 8 if re.fullmatch("-?0[0-7]+", word) else 0) for word in words)
    if len(before) > 2:
        raise ValueError
    start = before[0] if before else 1 if end >= 0 else -1
    step = before[1] if len(before) == 2 else 1 if end >= start else -1
    for number in range(start, end + (1 if step > 0 else -1), step):
        yield {name: f"{number:x}" if is_hex else str(number)}


def _list_values(text: str) -> Iterator[dict[str, str]]:
    """Yield the variables' values for each round of a `~LST` with the arguments `N, a, b` or `{N, M}, {a, b}, {c, d}`.

    Raises ValueError if `text` is malformed.
    """
    groups = re.findall(r"\{([^}]*)\}", text) if text.lstrip().startswith("{") else text.split(",")
    names, *rows = ([word.strip() for word in group.split(",")] for group in groups)
    for row in rows:
        yield dict.fromkeys(names, "") | dict(zip(names, row, strict=False))


def _expand_braces(pattern: str) -> list[str]:
    """Expand the shell-style braces `{a,b}` in `pattern` into separate patterns, at most `_MOST_PATTERNS`."""
    done: list[str] = []
    waiting = [pattern]
    while waiting and len(done) < _MOST_PATTERNS:
        candidate = waiting.pop(0)
        if braces := re.search(r"\{([^{}]*)\}", candidate):
            waiting[:0] = [
                candidate[: braces.start()] + part + candidate[braces.end() :] for part in braces[1].split(",")
            ]
        else:
            done.append(candidate)
    return list(dict.fromkeys(done))
