# SPDX-License-Identifier: Apache-2.0
"""All texts of the console, read from one file so that they can be translated."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import Path

from farmd.base.clock import utc_text
from farmd.config.toml_text import read_text, tables

_FILE = Path(__file__).with_name("texts.toml")
_FEW = 3
"""The most names that a list shows in full."""


def _load_texts() -> Mapping[str, str]:
    by_table = tables(read_text(_FILE), _FILE)
    return {f"{table}.{name}": text for table, texts in by_table.items() for name, text in texts.items()}


TEXTS = _load_texts()


def say(key: str, /, **values: object) -> str:
    """Return the console's text for `key`, as `table.name`, with `values` filled in. Raises
    KeyError if there is none.
    """
    return TEXTS[key].format(**values)


def ended(text: str) -> str:
    """Return `text` with a full stop added, unless it ends in ".", "!" or "?"."""
    return text if text.endswith((".", "!", "?")) else f"{text}."


def abbreviated_list(names: Sequence[str]) -> str:
    """Join `names` with commas. Of more than three, give the first two and the number of the others."""
    if len(names) <= _FEW:
        return ", ".join(names)
    return say("count.more", names=", ".join(names[:2]), n=len(names) - 2)


def count(key: str, number: int) -> str:
    """Return `number` with the singular or plural text for `key`, such as `count.server` or `count.servers`."""
    return say(f"count.{key}" if number == 1 else f"count.{key}s", n=number)


def moment(at: str | None, now: str | None = None) -> str:
    """Format the RFC 3339 time `at` as the local time of day and its zone, with the date unless that is `now`'s.

    `now` defaults to the present. Return "" if `at` is None or empty.
    """
    if not at:
        return ""
    then = datetime.fromisoformat(at).astimezone()
    today = datetime.fromisoformat(now or utc_text()).astimezone().date()
    clock = then.strftime("%H:%M %Z")
    return clock if then.date() == today else f"{then.day} {say('month.' + str(then.month))}, {clock}"
