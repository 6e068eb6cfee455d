# SPDX-License-Identifier: Apache-2.0
"""The page of a story: why something failed over. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any
from urllib.parse import quote

from farmd.interfaces.console.seen import Seen
from farmd.interfaces.console.texts import abbreviated_list, say
from farmd.interfaces.console.views.board import Statement
from farmd.model.cluster.nodes import SILENT, MemberState
from farmd.model.storydata import WHOLE_CLUSTER

_MOST_COLUMNS = 8
_SAME_FAULT_S = 10.0
"""A node that is lost within this time of a story's beginning belongs to the story."""


def answers(seen: Seen, story: Mapping[str, Any]) -> list[Statement]:
    """Return the headline statements of the page of `story`, farmd's account of a failover.

    They say what happened, how long clients waited, and what is left to do. A story about the whole cluster gets a
    single statement.
    """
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
    elif away := _still_away(seen, story):
        after = Statement("ready", "warn", say("story.goes_on"), say("story.still_away", nodes=abbreviated_list(away)))
    else:
        after = Statement("done", "good", say("story.over"))
    return [Statement("moved", "", story["cause"] or story["text"], story["cause"] and story["text"]), waited, after]


def _still_away(seen: Seen, story: Mapping[str, Any]) -> list[str]:
    """Return the nodes that `story` has lost, and that have not come back since."""
    began = datetime.fromisoformat(story["at"])
    away = []
    for member in seen.status["members"]:
        if member["state"] not in (*SILENT, MemberState.UNFIT):
            continue
        after_s = (datetime.fromisoformat(member["since"]) - began).total_seconds() if member["since"] else 0.0
        # A story is revised when a silent node returns. `since` is later if farmd has restarted meanwhile.
        has_not_reported = member["name"] in story["silent"] and after_s > -_SAME_FAULT_S
        if has_not_reported or (member["name"] in story["nodes"] and abs(after_s) < _SAME_FAULT_S):
            away.append(member["name"])
    return away


def with_merged_columns(story: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return `story` with the columns of nodes that had the same outcome merged, if it has too many columns."""
    columns, rows = story["columns"], story["rows"]
    if len(columns) <= _MOST_COLUMNS:
        return story
    alike: dict[tuple[str, ...], list[int]] = {}
    for i in range(len(columns)):
        alike.setdefault(tuple(row["cells"][i]["word"] for row in rows if row["cells"][i]), []).append(i)
    heads = [abbreviated_list([columns[i] for i in same]) for same in alike.values()]
    shown = [
        {
            **row,
            "who": abbreviated_list(row["who"].split(", ")),
            "cells": [row["cells"][same[0]] for same in alike.values()],
        }
        for row in rows
    ]
    return {
        **story,
        "columns": heads,
        "rows": shown,
        "silent": [abbreviated_list(story["silent"])] if story["silent"] else [],
    }


def budget(parts: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the consecutive phases `parts` of a failover, each with its place on a bar chart added.

    Each part has its duration as `ms`. The added `from_share` and `share` are its start and length, in percent of the
    total.
    """
    whole = sum(part["ms"] for part in parts) or 1
    phases, at_ms = [], 0
    for part in parts:
        shares = {"from_share": round(100 * at_ms / whole, 1), "share": round(100 * part["ms"] / whole, 1)}
        phases.append({**part, **shares})
        at_ms += part["ms"]
    return phases


def report(story: Mapping[str, Any]) -> str:
    """Format `story` as plain text for a report or a mail: its time, summary, timeline and phases."""
    at = datetime.fromisoformat(story["at"]).astimezone()
    lines = [f"{at:%Y-%m-%d %H:%M:%S %Z}", story["text"]]
    lines += [*(f"Then: {echo['text']}" for echo in story.get("echoes", ())), ""]
    lines += [f"{row['at_ms']:>7} ms  {row['who']} {row['what']}".rstrip() for row in story["rows"]]
    if story["budget"]:
        lines += ["", f"{say('story.budget')}:"]
        lines += [f"{part['ms']:>7} ms  {part['what']}" for part in story["budget"]]
    return "\n".join(lines)


def href(story: str) -> str:
    """Return the URL of the page of the story with the id `story`."""
    return f"/stories/{quote(story, safe='')}"
