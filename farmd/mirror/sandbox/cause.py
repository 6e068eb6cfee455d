# SPDX-License-Identifier: Apache-2.0
"""Picks from an application's log the words that say why it failed. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence

from farmd.base.privacy import private

_GRAVE = re.compile(r"\b(fatal|panic|emerg|crit(ical)?)\b|\[error\]|error:|level=error", re.IGNORECASE)
_BAD = re.compile(
    r"error|denied|in use|unknown|unrecognized|invalid|no such|not found|not exist|cannot|can't|could not|unable"
    r"|fail|refused|unreachable|line \d",
    re.IGNORECASE,
)
_HARMLESS = re.compile(r"\b(warn(ing)?|note|info)\b", re.IGNORECASE)
_TIME = re.compile(r"^\d{4}-\d\d-\d\d[ T]+[\d:.,]+Z?( [A-Z]{3,4}(?= \[))?( \[\d+\])? ")
_PATH = re.compile(r"(?<![\w./:])(?:/[\w.@+-]*\w)+")
_MOST_CHARACTERS = 300


def cause_in(lines: Sequence[str]) -> str:
    """Return the log `lines` that best explain a failure, joined; "" if none looks like an error.

    Those are the first fatal line with the errors next to it, or else the first two errors.
    """
    bad = [index for index, line in enumerate(lines) if _BAD.search(line) and not _HARMLESS.search(line)]
    grave = next((index for index, line in enumerate(lines) if _GRAVE.search(line)), None)
    chosen = bad[:2] if grave is None else sorted({grave, *(index for index in bad if grave - 2 <= index <= grave + 1)})
    return "; ".join(dict.fromkeys(quoted(_TIME.sub("", lines[index])) for index in chosen))


def quoted(line: str) -> str:
    """Return a program's line in a form that fits into a finding, marked as private."""
    return private(" ".join(line.split())[:_MOST_CHARACTERS])


def paths_in(text: str) -> tuple[str, ...]:
    """Return the absolute paths that occur in `text`, each once."""
    return tuple(dict.fromkeys(_PATH.findall(text)))
