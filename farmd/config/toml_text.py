# SPDX-License-Identifier: Apache-2.0
"""What the readers of TOML files have in common: text from a file, tables from text, and places for mistakes."""

from __future__ import annotations

import json
import re
import tomllib
from datetime import date, time
from itertools import islice
from pathlib import Path as FilePath
from typing import TYPE_CHECKING, Any

from farmd.base.errors import ConfigError, Problem
from farmd.config.positions import Mistake, Place, Positions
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
"""So many mistakes of one file are reported. Each costs a search for its place, and for what was meant."""
TOKEN = re.compile(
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
    """The text of a configuration file. Raises ConfigError for one that cannot be read, is too long or is no text."""
    return decode(read_bytes(path, missing), path)


def tables(text: str, path: FilePath = FilePath("farm.toml")) -> dict[str, Any]:
    """`text` as TOML. Raises ConfigError with the place of the first mistake."""
    _check_limits(text, path)
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError((naming_characters(_syntax_problem(str(error), text, path), text),)) from None


def config_error(found: Iterable[Mistake], text: str, path: FilePath) -> ConfigError:
    """The mistakes of a file with their places, by line."""
    positions = _positions(text)
    problems = []
    for mistake in islice(found, MAX_PROBLEMS):
        place = positions.find(mistake.path, mistake.part) if positions else Place(0, 0)
        problem = Problem(str(path), place.line, place.column, mistake.cause, mistake.next_step)
        problems.append(naming_characters(problem, text))
    return ConfigError(tuple(sorted(problems, key=lambda problem: (problem.line, problem.column))))


def inline(value: object) -> str:
    """Return a value as TOML on one line."""
    if isinstance(value, dict):
        pairs = ", ".join(f"{key_text(key)} = {inline(one)}" for key, one in value.items())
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
    """One pass that refuses what would cost tomllib too much."""
    depth = dots = words = 0
    for token in TOKEN.finditer(text):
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
    """tomllib's sentence, its place moved to the front: "Expected '=' after a key ... (at line 3, column 1)"."""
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


def _positions(text: str) -> Positions | None:
    """None if this text is beyond the position finder, which reads TOML 1.0: better no place than no report."""
    try:
        return Positions(text)
    except (ImportError, ValueError):
        return None
