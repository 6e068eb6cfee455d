# SPDX-License-Identifier: Apache-2.0
"""Reads a file with one address or network a line, as block lists are published."""

from __future__ import annotations

import re
from pathlib import Path

from farmd.base.errors import ConfigError, Problem
from farmd.config.text_file import decode_anyhow, naming_characters, read_bytes
from farmd.model.networks import pack_network

_MOST_BYTES = 32 << 20
_MOST_PROBLEMS = 10
_AROUND = " \t\r\xa0\ufeff\x1a\"',;"
"""Spaces, and what spreadsheets and joined files leave around a value."""
_COMMENT = re.compile(r"[#;](?<![^\s];)[^\n]*")
"""A semicolon right after an entry may stand before another one, which must not get lost."""
_STEP = "Write one such as 203.0.113.7 or 203.0.113.0/24 on each line, and # before a comment. Nothing was changed."


def read_networks(path: Path) -> list[str]:
    """Return the entries of a file, without comments after `#` or `;`. Raises ConfigError with the first bad lines."""
    text = decode_anyhow(read_bytes(path, "Name another file.", _MOST_BYTES))
    entries = []
    problems = []
    for number, line in enumerate(_COMMENT.sub("", text).split("\n"), 1):
        if not (entry := line.strip(_AROUND)):
            continue
        entries.append(entry)
        try:
            pack_network(entry)
        except ValueError as error:
            problem = Problem(str(path), number, line.index(entry) + 1, f"{entry[:60]!r} {error}", _STEP)
            problems.append(naming_characters(problem, text))
            if len(problems) == _MOST_PROBLEMS:
                break
    if problems:
        raise ConfigError(tuple(problems))
    return list(dict.fromkeys(entries))
