# SPDX-License-Identifier: Apache-2.0
"""Reads the env files that people write, and writes those that systemd reads. Pure.

Shells, systemd, Docker and the dotenv libraries each read such a file differently. This reader takes what they agree
on, and refuses what it would have to guess. No error quotes the file, which holds secrets.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from farmd.base.errors import ConfigError, Problem
from farmd.config.text_file import decode

VARIABLE_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,127}")
_SKIPPED = re.compile(r"(?:\s+|[#;][^\n]*)*")
_ASSIGNMENT = re.compile(rf"(?:export[ \t]+)?({VARIABLE_NAME.pattern})[ \t]*=")
_BLANKS = re.compile(r"[ \t]*")
_QUOTED_PART = re.compile(r"""'(?P<single>[^']*)'|"(?P<double>(?:[^"\\]|\\.)*)"|\\(?P<quote>')""", re.DOTALL)
_LINE_END = re.compile(r"[ \t]*(?:#[^\n]*)?(?:\n|\Z)")
_COMMENT = re.compile(r"[ \t]#.*")
_REFERENCE = re.compile(
    r"""(?<!\\)(?:
        \$\{[A-Za-z_]\w*(?::?[-?+=][^}]*)?\}
        | \$[A-Z_][A-Z0-9_]+\b | ^\$[A-Za-z_]\w*(?:$|/)
        | \$\([A-Za-z/<][^)]*\) | `[A-Za-z/][^`]*`
    )""",
    re.VERBOSE,
)
"""`${NAME}`, `$NAME` and `$(command)`. A `$` among lower-case letters is mostly a part of a random password."""
_ESCAPES = {"n": "\n", "r": "\r", "t": "\t", "\n": "", '"': '"', "\\": "\\", "$": "$", "`": "`"}
_TYPOGRAPHIC_QUOTES = ("\u2018", "\u201a", "\u201c", "\u201e")


class _Unclear(Exception):
    """A line that cannot be read without guessing. Its arguments are the cause and the next step."""


def parse_env_file(data: bytes, path: Path) -> dict[str, str]:
    """Return the variables in `data`, the content of the env file `path`. Of two with one name, the last counts.

    Raises ConfigError with the line of the first mistake.
    """
    text = decode(data, path).replace("\r\n", "\n")
    variables = {}
    position = _end_of(_SKIPPED, text, 0)
    while position < len(text):
        try:
            if (assignment := _ASSIGNMENT.match(text, position)) is None:
                raise _Unclear(
                    "this is not NAME=VALUE",
                    "A name has letters, digits and _. Put a value of several lines in quotes.",
                )
            variables[assignment[1]], end = _read_value(text, assignment.end())
        except _Unclear as unclear:
            raise ConfigError((Problem(str(path), text.count("\n", 0, position) + 1, 1, *unclear.args),)) from None
        position = _end_of(_SKIPPED, text, end)
    return variables


def render_for_systemd(variables: Mapping[str, str]) -> str:
    """Return the text of an `EnvironmentFile` from which systemd reads exactly `variables`.

    Between double quotes, systemd keeps every character but the four that a backslash escapes (systemd.exec(5)).
    """
    lines = []
    for name, value in sorted(variables.items()):
        escaped = re.sub(r'["\\`$]', r"\\\g<0>", value)
        lines.append(f'{name}="{escaped}"\n')
    return "".join(lines)


def _end_of(pattern: re.Pattern[str], text: str, position: int) -> int:
    match = pattern.match(text, position)
    return match.end() if match else position


def _read_value(text: str, position: int) -> tuple[str, int]:
    """Return the value that begins at `position` in `text`, and the position of its end. Raises `_Unclear`."""
    start = _end_of(_BLANKS, text, position)
    if text.startswith(("'", '"'), start):
        return _read_quoted(text, start)
    if text.startswith(_TYPOGRAPHIC_QUOTES, start):
        raise _Unclear("the value begins with a typographic quote", "Type straight quotes around it.")
    line = text[position:].partition("\n")[0]
    value = _COMMENT.sub("", line).strip(" \t")
    _refuse_reference(value)
    return value, position + len(line)


def _read_quoted(text: str, position: int) -> tuple[str, int]:
    """Return the quoted value at `position` in `text`, and the position of its end. Raises `_Unclear`.

    Parts in quotes may follow each other, which is how shells write a quote within quotes.
    """
    value = ""
    while part := _QUOTED_PART.match(text, position):
        if part["double"] is None:
            value += part["quote"] or part["single"]
        else:
            _refuse_reference(part["double"])
            value += re.sub(r"(?s)\\(.)", lambda escape: _ESCAPES.get(escape[1], escape[0]), part["double"])
        position = part.end()
    if not _LINE_END.match(text, position):
        raise _Unclear(
            "the value's closing quote is missing, or text follows it",
            'Close the quote at the end of the value. Within double quotes, write \\" for one.',
        )
    return value, position


def _refuse_reference(value: str) -> None:
    """Raise `_Unclear` if `value` has a variable or a command, which some tools replace and others do not."""
    if _REFERENCE.search(value):
        raise _Unclear(
            "the value has $NAME or $(COMMAND), and farmd replaces no variables and runs no commands",
            "Write the whole value. If these characters belong to it, put it in single quotes.",
        )
