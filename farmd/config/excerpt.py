# SPDX-License-Identifier: Apache-2.0
"""Shows a ConfigError to a person: each problem, and below it the line it is about with a caret."""

from __future__ import annotations

import os
import re
from pathlib import Path

from farmd.base.errors import ConfigError, Problem
from farmd.base.terminal import printable
from farmd.config.text_file import decode_anyhow, read_bytes

MAX_WIDTH = 100
_TOKEN = re.compile(r"\"[^\"]*\"|'[^']*'|[^\s=,\[\]{}#\"']+|\S")
"""What to underline at a place: a string, a bare word, or a single character."""


def render(error: ConfigError, text: str | None = None) -> str:
    """Format all problems of `error`, each with its source line and a caret.

    `text` is the file's content as it was read. If it is None, the file is read again where possible.
    """
    sources: dict[str, list[str]] = {}
    blocks = []
    for problem in error.problems:
        if problem.file not in sources:
            sources[problem.file] = (text if text is not None else _read_or_empty(problem.file)).split("\n")
        blocks.append("\n".join([printable(str(problem)), *_excerpt(problem, sources[problem.file])]))
    return "\n".join(blocks)


def _excerpt(problem: Problem, lines: list[str]) -> list[str]:
    """Return the line of `lines` that `problem` is about, and a line of carets under its place.

    Returns [] if that line is missing or blank, or the place is too far to the right.
    """
    if not 1 <= problem.line <= len(lines):
        return []
    # Tabs and control characters would put the caret elsewhere, or worse, talk to the terminal.
    line = "".join(character if character.isprintable() else " " for character in lines[problem.line - 1].rstrip("\r"))
    if not line.strip() or problem.column > MAX_WIDTH:
        return []
    token = _TOKEN.match(line, problem.column - 1)
    width = max(1, min(len(token[0]) if token else 1, MAX_WIDTH - problem.column + 1))
    number = f"{problem.line:>5}"
    return [f"{number} | {line[:MAX_WIDTH]}", f"{'':>5} | {' ' * (problem.column - 1)}{'^' * width}"]


def _read_or_empty(file: str) -> str:
    try:
        return decode_anyhow(read_bytes(Path(file))) if os.path.isfile(file) else ""
    except ConfigError:
        return ""
