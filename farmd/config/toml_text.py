# SPDX-License-Identifier: Apache-2.0
"""What the readers of TOML files have in common: text from a file, tables from text, and places for mistakes."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path as FilePath
from typing import TYPE_CHECKING, Any

from farmd.base.errors import ConfigError, Problem, reason
from farmd.config.positions import Mistake, Place, Positions

if TYPE_CHECKING:
    from collections.abc import Iterable


MAX_BYTES = 1 << 20
"""A farm.toml with 64 members and 1000 rules has about 150 kB."""


def read_text(path: FilePath, missing: str = "Write one, or name another file.") -> str:
    """The text of a configuration file. Raises ConfigError for one that cannot be read, is too long or is not UTF-8."""
    try:
        with path.open("rb") as file:
            data = file.read(MAX_BYTES + 1)
    except FileNotFoundError:
        raise ConfigError.of_file(path, "there is no such file", missing) from None
    except OSError as error:
        cause = f"it cannot be read: {reason(error)}"
        raise ConfigError.of_file(path, cause, "Check its path and permissions.") from error
    if len(data) > MAX_BYTES:
        raise ConfigError.of_file(path, f"it has more than {MAX_BYTES >> 20} MiB", f"Check that this is a {path.name}.")
    try:
        return data.decode("utf-8-sig")  # Some editors mark a file as UTF-8.
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        column = error.start - (data.rfind(b"\n", 0, error.start) + 1) + 1
        cause = f"byte 0x{data[error.start]:02x} is not UTF-8"
        raise ConfigError((Problem(str(path), line, column, cause, "Save the file as UTF-8."),)) from None


def tables(text: str, path: FilePath = FilePath("farm.toml")) -> dict[str, Any]:
    """`text` as TOML. Raises ConfigError with the place of the first mistake."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError((_syntax_problem(str(error), text, path),)) from None


def config_error(found: Iterable[Mistake], text: str, path: FilePath) -> ConfigError:
    """All mistakes of a file with their places, by line."""
    positions = _positions(text)
    problems = []
    for mistake in found:
        place = positions.find(mistake.path, mistake.part) if positions else Place(0, 0)
        problems.append(Problem(str(path), place.line, place.column, mistake.cause, mistake.next_step))
    return ConfigError(tuple(sorted(problems, key=lambda problem: (problem.line, problem.column))))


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
    return Problem(str(path), line, column, cause, step)


def _positions(text: str) -> Positions | None:
    """None if this text is beyond the position finder, which reads TOML 1.0: better no place than no report."""
    try:
        return Positions(text)
    except (ImportError, ValueError):
        return None
