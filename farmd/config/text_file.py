# SPDX-License-Identifier: Apache-2.0
"""The one way from a file that a person has saved to its text: size, encoding, line ends, misleading characters."""

from __future__ import annotations

import json
import re
import unicodedata
from pathlib import Path

from farmd.base.errors import ConfigError, Problem, reason
from farmd.base.files.user_tree import open_file

MAX_BYTES = 1 << 20
"""A farm.toml with 64 members and 1000 rules has about 150 kB."""
_LINE_END = re.compile(r"\r+\n?")
_NOT_PLAIN = re.compile(r"[^\t\n\r -~]")
_QUOTES = "\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb\u00b4\u2032\u2033"
_DASHES = "\u2010\u2011\u2012\u2013\u2014\u2212"


def read_bytes(path: Path, missing: str = "Write one, or name another file.", most: int = MAX_BYTES) -> bytes:
    """Return the content of the file `path`. Raises ConfigError if it cannot be read, or has more than `most` bytes.

    `missing` is the error's next step if the file does not exist.
    """
    try:
        with open_file(path) as file:
            data = file.read(most + 1)
    except FileNotFoundError:
        raise ConfigError.of_file(path, "there is no such file", missing) from None
    except OSError as error:
        cause = f"it cannot be read: {reason(error)}"
        raise ConfigError.of_file(path, cause, "Check its path and permissions.") from error
    if len(data) > most:
        raise ConfigError.of_file(path, f"it has more than {most >> 20} MiB", f"Check that this is a {path.name}.")
    return data


def decode(data: bytes, path: Path) -> str:
    """Decode `data`, the content of `path`, as UTF-8, UTF-16 or UTF-32. Raises ConfigError instead of guessing.

    Lines end in LF or CRLF. CRLF stays, because revisions have stored it and are compared with what is read here.
    """
    encoding = encoding_of(data)
    try:
        return _normalize_text(data.decode(encoding))
    except UnicodeDecodeError as error:
        before = _normalize_text(data[: error.start].decode(encoding, "replace"))
        line, column = before.count("\n") + 1, len(before) - before.rfind("\n")
        cause = f"byte 0x{data[error.start]:02x} is not {encoding.upper()}"
        raise ConfigError((Problem(str(path), line, column, cause, "Save the file as UTF-8."),)) from None


def decode_anyhow(data: bytes) -> str:
    """Like `decode`, but a byte that is no Unicode becomes U+FFFD. For files in whose comments that does no harm."""
    return _normalize_text(data.decode(encoding_of(data), "replace"))


def encoding_of(data: bytes) -> str:
    """Return the encoding of Unicode that the first bytes of `data` show. A byte order mark stays in UTF-8's text."""
    return json.detect_encoding(data).removesuffix("-sig")


def odd_character(text: str, *, typographic: bool = True) -> str:
    """Describe the first invisible character in `text`, for a message; "" if there is none.

    With `typographic`, typographic quotes and dashes count, too.
    """
    for match in _NOT_PLAIN.finditer(text):
        char = match[0]
        name = f"U+{ord(char):04X} ({unicodedata.name(char, 'control character').lower()})"
        if not char.isprintable():
            return f"the invisible character {name}"
        if typographic and char in _QUOTES + _DASHES:
            return f"the typographic {'quote' if char in _QUOTES else 'dash'} {name}"
    return ""


def naming_characters(problem: Problem, text: str) -> Problem:
    """Return `problem` with a hint added if its line in `text` has an invisible or typographic character.

    Such a character is mostly the real cause.
    """
    lines = text.split("\n", problem.line)
    line = lines[problem.line - 1] if 0 < problem.line <= len(lines) else ""
    end = line.find(" #", problem.column)  # A comment after the place causes nothing.
    if not (odd := odd_character(line if end < 0 else line[:end])):
        return problem
    step = f"Type that part again, with plain spaces, hyphens and straight quotes. {problem.next_step}"
    return Problem(problem.file, problem.line, problem.column, f"{problem.cause}; the line has {odd}", step)


def _normalize_text(text: str) -> str:
    """Return `text` without a byte order mark, with each lone CR as LF and a doubly converted CRLF as one CRLF."""
    return _LINE_END.sub(_line_end, text.lstrip("\ufeff"))


def _line_end(match: re.Match[str]) -> str:
    """Return the line ends that replace the matched run of CRs: one CRLF if an LF follows, else one LF for each."""
    return "\r\n" if match[0].endswith("\n") else "\n" * len(match[0])
