# SPDX-License-Identifier: Apache-2.0
"""Phrases that messages of several packages have in common."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from farmd.base.terminal import printable

_STATE_WORDS = {"PRIM": "PRIMARY", "SECOND": "STANDBY", "secondary": "STANDBY"}


def listed(names: Sequence[str]) -> str:
    """Join `names` as in a sentence: `node1, node2 and node3`."""
    return " and ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)


def some_of(names: Sequence[str], most: int = 4) -> str:
    """Join at most `most` of `names` as in a sentence, and count the rest: `a, b, c, d and 96 more`."""
    return listed(names if len(names) <= most else [*names[:most], f"{len(names) - most} more"])


def counted(count: int, thing: str, things: str = "") -> str:
    """Format `count` with its noun: `1 client`, `2,000 clients`. `things` is the plural, if not `thing` plus s."""
    return f"{count:,} {thing if count == 1 else things or thing + 's'}"


def in_bytes(count: int) -> str:
    """Format `count` bytes in a decimal unit, such as `21.5 GB`."""
    for unit, size in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if count >= size:
            return f"{count / size:,.1f} {unit}"
    return f"{count} bytes"


def suggestion(word: str, known: Sequence[str], otherwise: str) -> str:
    """Return `Did you mean "..."?` if a name in `known` is close to `word`, else the sentence `otherwise`."""
    return f'Did you mean "{close}"?' if (close := closest(word, known)) else otherwise


def closest(word: str, known: Sequence[str]) -> str:
    """Return the name in `known` that the mistyped `word` most likely stands for; "" if none is close."""
    from difflib import get_close_matches

    close = get_close_matches(word, known, n=1) or [name for name in known if name.lower() == word.lower()]
    return close[0] if close else ""


def with_node_name(node: str, text: str) -> str:
    """Put the name `node` in place of "this node", "this server" and "this replica" in a text from that node.

    Only for showing it among the texts of other nodes. A text with other words stays as it is, and is still true.
    """
    return re.sub(r"\bthis (node|server)\b", node, text).replace("this replica", f"{node}'s replica")


def state_word(state: str) -> str:
    """Return the word that is shown for a module's state or a mirror's role, such as PRIMARY for PRIM.

    JSON keeps the released values.
    """
    return _STATE_WORDS.get(state, state.upper())


def said_of(subject: str, clause: str) -> str:
    """Attach `subject` to `clause`: in place of a leading "it", or else in front with a colon."""
    return f"{subject}{clause[2:]}" if clause.startswith("it ") else f"{subject}: {clause}"


def last_line(output: bytes) -> str:
    """Return the last line of a program's `output`, which mostly says why it ended; "" if there is none."""
    # A power cut may leave zeros in a log, in place of its last lines.
    lines = printable(output.replace(b"\0", b"\n").decode(errors="replace")).strip().splitlines()
    return lines[-1].strip() if lines else ""


def last_line_of(log: Path) -> str:
    """Return the last line of the file `log`; "" if it is empty or cannot be read."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, file.seek(0, 2) - 4096))
            return last_line(file.read())
    except OSError:
        return ""


def duration(seconds: float) -> str:
    """Format a time span in its two largest units: 0.41s, 12s, 3m12s, 2h05m, 4d03h."""
    if seconds < 10:
        return f"{max(seconds, 0.0):.3g}s"
    whole = int(seconds)
    minutes, hours, days = whole // 60, whole // 3600, whole // 86400
    if days:
        return f"{days}d{hours % 24:02}h"
    if hours:
        return f"{hours}h{minutes % 60:02}m"
    return f"{minutes}m{whole % 60:02}s" if minutes else f"{whole}s"


def paragraph(subject: str, cause: str, next_step: str) -> str:
    """Format an error as `subject: cause. Next step.`"""
    return f"{subject}: {_sentence(cause)} {_sentence(next_step)}".rstrip()


def _sentence(text: str) -> str:
    """Return `text` with a full stop at its end, unless it is empty or already ends a sentence."""
    return text if not text or text[-1] in ".!?" else f"{text}."
