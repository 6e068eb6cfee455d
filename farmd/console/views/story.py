# SPDX-License-Identifier: Apache-2.0
"""The page of a story: why something failed over. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any
from urllib.parse import quote

from farmd.console.texts import say, some
from farmd.console.views.board import Statement
from farmd.model.storydata import WHOLE_CLUSTER

_MOST_COLUMNS = 8


def answers(story: Mapping[str, Any]) -> list[Statement]:
    """What happened, how long clients waited, what is left to do."""
    if story["about"] == WHOLE_CLUSTER:
        icon, tone = ("down", "bad") if story["needs_help"] else ("served", "good")
        return [Statement(icon, tone, story["cause"], story["text"])]
    waited_ms = story["waited_ms"]
    if waited_ms is None:
        waited = Statement("ready", "warn", say("story.waited_unknown"))
    elif waited_ms == 0:
        waited = Statement("served", "good", say("story.waited_none"))
    else:
        waited = Statement("served", "good", say("story.waited", s=f"{waited_ms / 1000:.2f}"))
    if not story["is_over"]:
        after = Statement("ready", "warn", say("story.goes_on"))
    elif story["needs_help"]:
        after = Statement("next", "bad", say("story.needs_help"), say("story.needs_help_detail"))
    else:
        after = Statement("done", "good", say("story.over"))
    return [Statement("moved", "", story["cause"] or story["text"], story["cause"] and story["text"]), waited, after]


def folded(story: Mapping[str, Any]) -> Mapping[str, Any]:
    """The story with one column for all servers that had the same fate, if there are many."""
    columns, rows = story["columns"], story["rows"]
    if len(columns) <= _MOST_COLUMNS:
        return story
    alike: dict[tuple[str, ...], list[int]] = {}
    for i in range(len(columns)):
        alike.setdefault(tuple(row["cells"][i]["word"] for row in rows if row["cells"][i]), []).append(i)
    heads = [some([columns[i] for i in same]) for same in alike.values()]
    shown = [
        {**row, "who": some(row["who"].split(", ")), "cells": [row["cells"][same[0]] for same in alike.values()]}
        for row in rows
    ]
    return {**story, "columns": heads, "rows": shown, "silent": [some(story["silent"])] if story["silent"] else []}


def budget(parts: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Where the time went: each part begins where the last one ended. Shares in percent."""
    whole = sum(part["ms"] for part in parts) or 1
    found, at_ms = [], 0
    for part in parts:
        shares = {"from_share": round(100 * at_ms / whole, 1), "share": round(100 * part["ms"] / whole, 1)}
        found.append({**part, **shares})
        at_ms += part["ms"]
    return found


def report(story: Mapping[str, Any]) -> str:
    """The story as text, for a report or a mail."""
    at = datetime.fromisoformat(story["at"]).astimezone()
    lines = [f"{at:%Y-%m-%d %H:%M:%S %Z}", story["text"], ""]
    lines += [f"{row['at_ms']:>7} ms  {row['who']} {row['what']}".rstrip() for row in story["rows"]]
    if story["budget"]:
        lines += ["", f"{say('story.budget')}:"]
        lines += [f"{part['ms']:>7} ms  {part['what']}" for part in story["budget"]]
    return "\n".join(lines)


def href(story: str) -> str:
    """A story's page."""
    return f"/stories/{quote(story, safe='')}"
