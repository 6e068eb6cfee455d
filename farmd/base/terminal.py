# SPDX-License-Identifier: Apache-2.0
"""Makes other people's text safe to print: it stays text, and gives the terminal no commands."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import TypeVar, cast

_SEQUENCE = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b\n]*(?:\x07|\x1b\\)|\x1b[ -/]*[0-~]")
"""Colours and moves of the cursor, titles and links, and the short escapes (ECMA-48)."""
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
"""With surrogates: JSON can bring them, and UTF-8 cannot encode them."""

_T = TypeVar("_T")


def printable(text: str) -> str:
    """Return `text` without escape sequences. Other control characters but tab and newline are spelt out: `\\x07`."""
    lines = _SEQUENCE.sub("", text).replace("\r\n", "\n").replace("\r", "\n")
    return _CONTROL.sub(lambda match: ascii(match[0])[1:-1], lines)


def printable_line(text: str) -> str:
    """Return `text` as `printable` does, with a space for each line end, so that it cannot forge a line."""
    return " ".join(printable(text).splitlines())


def map_texts(change: Callable[[str], str], value: _T) -> _T:
    """Return a copy of a JSON value with `change` applied to each text in it. Keys stay as they are."""
    if isinstance(value, str):
        changed = change(value)
        return value if changed == value else cast(_T, changed)  # A StrEnum keeps its type.
    if isinstance(value, Mapping):
        return cast(_T, {key: map_texts(change, item) for key, item in value.items()})
    if isinstance(value, list | tuple):
        items = [map_texts(change, item) for item in value]
        return cast(_T, items if isinstance(value, list) else tuple(items))
    return value
