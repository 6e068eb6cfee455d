# SPDX-License-Identifier: Apache-2.0
"""All that the console says, from one file, so that others can translate it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import Path

from farmd.base.clock import utc_text
from farmd.config.toml_text import read_text, tables

_FILE = Path(__file__).with_name("texts.toml")
_FEW = 3
"""So many servers are named one by one."""


def _read() -> Mapping[str, str]:
    found = tables(read_text(_FILE), _FILE)
    return {f"{table}.{name}": text for table, texts in found.items() for name, text in texts.items()}


TEXTS = _read()


def say(key: str, /, **values: object) -> str:
    """The sentence `table.name` with its values. KeyError if there is none."""
    return TEXTS[key].format(**values)


def ended(text: str) -> str:
    """`text` with a full stop, unless it has its own end."""
    return text if text.endswith((".", "!", "?")) else f"{text}."


def some(names: Sequence[str]) -> str:
    """All of them, or of many the first two and how many more there are."""
    if len(names) <= _FEW:
        return ", ".join(names)
    return say("count.more", names=", ".join(names[:2]), n=len(names) - 2)


def count(key: str, number: int) -> str:
    """One of a pair such as `count.server` and `count.servers`, with the number."""
    return say(f"count.{key}" if number == 1 else f"count.{key}s", n=number)


def moment(at: str | None, now: str | None = None) -> str:
    """A time as people here say it: today's by the clock, others with their day."""
    if not at:
        return ""
    then = datetime.fromisoformat(at).astimezone()
    today = datetime.fromisoformat(now or utc_text()).astimezone().date()
    clock = then.strftime("%H:%M")
    return clock if then.date() == today else f"{then.day} {say('month.' + str(then.month))}, {clock}"
