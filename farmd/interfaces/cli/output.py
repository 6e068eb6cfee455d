# SPDX-License-Identifier: Apache-2.0
"""Formats answers: aligned tables, relative times, JSON. Colour only stresses what the words say anyway.

stdout carries data and nothing else; warnings, errors and progress go to stderr.
"""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any

from farmd.base.envelope import envelope as envelope  # Verbs say things in the form of the API's answers, too.
from farmd.base.phrases import duration

_COLOURS = {"red": "31", "green": "32", "yellow": "33", "bold": "1"}


@dataclass(frozen=True, slots=True)
class Style:
    """Colours words if `colour` is set, else leaves them as they are."""

    colour: bool = False

    def __call__(self, text: str, name: str | None) -> str:
        """Return `text` in the colour `name` (red, green, yellow or bold); unchanged if `name` is None or colour is
        off.
        """
        return f"\x1b[{_COLOURS[name]}m{text}\x1b[0m" if self.colour and name else text


def wants_colour(environment: Mapping[str, str], no_color: bool) -> bool:
    """Return whether stdout may carry colour: it is a terminal, and colour is not switched off
    (https://no-color.org).
    """
    return not (no_color or environment.get("NO_COLOR") or environment.get("TERM") == "dumb") and sys.stdout.isatty()


class ReaderGone(Exception):
    """The program that read our stdout has closed it. Not an OSError, so that no `except OSError` catches it."""


HeldLines = list[Callable[[], None]]
"""Lines that were held back. Each call prints one, to the stream that it was meant for."""

_captured: ContextVar[HeldLines | None] = ContextVar("captured", default=None)


@contextlib.contextmanager
def captured() -> Iterator[HeldLines]:
    """Hold back what this thread passes to `say` and `print_note` during the `with` block.

    Yields a list that gains a function for each line; calling that function prints the line.
    """
    held: HeldLines = []
    token = _captured.set(held)
    try:
        yield held
    finally:
        _captured.reset(token)


def say(text: str) -> None:
    """Print a line of data to stdout. Raises ReaderGone if the pipe is closed."""
    if (held_lines := _captured.get()) is not None:
        held_lines.append(partial(say, text))
        return
    try:
        print(text, flush=True)
    except BrokenPipeError as error:
        raise ReaderGone from error


def print_note(text: str) -> None:
    """Print a remark for people to stderr."""
    if (held_lines := _captured.get()) is not None:
        held_lines.append(partial(print_note, text))
        return
    print(text, file=sys.stderr, flush=True)


def warn(warnings: Sequence[str]) -> None:
    """Print the warnings of an answer to stderr."""
    for warning in warnings:
        print_note(f"farmctl: warning: {warning}")


def say_json(value: Any, *, stream: bool = False) -> None:
    """Print `value` as JSON to stdout: indented, or on one line if it is part of a stream or of
    several nodes' answers.
    """
    say(json.dumps(value, ensure_ascii=False, indent=None if stream or _captured.get() is not None else 2))


def table(
    head: Sequence[str],
    rows: Sequence[Sequence[str]],
    *,
    right: Sequence[str] = (),
    style: Style | None = None,
    colours: Mapping[str, str] | None = None,
) -> str:
    """Format `rows` under `head` as a text table with columns two spaces apart.

    The columns named in `right` are right-aligned. A cell whose text is a key of `colours` gets that colour.

    An empty cell becomes "-", so that every line has as many fields as the head.
    """
    style, colours = style or Style(), colours or {}
    cells = [list(head), *([cell or "-" for cell in row] for row in rows)]
    widths = [max(len(line[column]) for line in cells) for column in range(len(head))]
    lines = []
    for number, line in enumerate(cells):
        parts = []
        for name, width, cell in zip(head, widths, line, strict=True):
            blank = " " * (width - len(cell))
            shown = style(cell, colours.get(cell)) if number else cell
            parts.append(blank + shown if name in right else shown + blank)
        lines.append("  ".join(parts).rstrip())
    return "\n".join(lines)


def age(at: str | None, now: str) -> str:
    """Return as text how long before `now` the moment `at` was (both RFC 3339); "" if `at` is None."""
    if at is None:
        return ""
    seconds = (datetime.fromisoformat(now) - datetime.fromisoformat(at)).total_seconds()
    return duration(float(int(seconds)))


def local_clock(at: str, form: str = "%H:%M:%S") -> str:
    """Format `at` (RFC 3339) in this machine's time zone with the strftime pattern `form`; by
    default the time of day.
    """
    return datetime.fromisoformat(at).astimezone().strftime(form)
