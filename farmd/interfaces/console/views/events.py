# SPDX-License-Identifier: Apache-2.0
"""Events of all nodes as one list for people. Pure."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime

from farmd.base.phrases import with_node_name
from farmd.interfaces.console.seen import Seen
from farmd.interfaces.console.texts import say
from farmd.interfaces.console.views import story as storypage
from farmd.model.answers import EventData

_SAME_S = 3.0
"""If two nodes report the same within this time, it is one thing that happened."""
_MEASURED = re.compile(r"(?<![\d.])\d+\.\d+(?![\d.])")
"""Matches a measured number, which differs between the nodes that report one event."""
_ROUTINE = (
    "clients.answered",
    "config.accepted",
    "config.in-force",
    "engine.found",
    "engine.replaced",
    "engine.stalled",
    "engine.started",
    "engine.succeeded",
    "failover.done",
    "filter.attached",
    "mirror.primary",
    "mirror.process.found",
    "mirror.process.started",
    "mirror.resigned",
    "mirror.resync.started",
    "mirror.secondary",
    "mirror.started",
    "module.adopted",
    "module.clients_woken",
    "module.rolled",
    "module.routed",
    "module.share",
    "module.standby",
    "module.state",
    "module.stray",
    "module.takes_over",
    "request.done",
    "share.",
    "user.logged_in",
    "user.logged_out",
    "view.started",
    "weight.changed",
)
"""Prefixes of the event types that are only steps of a command, a change or a story, which is reported as a whole."""
_BAD = ("failed", "lost", "stalled", "trouble", "silent", "rejected", "not-kept")
_GOOD = ("joined", "regained", "back", "mended", "heard", "ready")


@dataclass(frozen=True, slots=True)
class EventLine:
    """One line: when, on which nodes, what, and who asked for it."""

    at: datetime
    """In this server's time zone."""
    mark: str
    nodes: str
    text: str
    by: str
    why: str
    """The story's page, if there is one."""


KINDS: Mapping[str, Callable[[EventLine], bool]] = {
    "failures": lambda line: line.mark == "down" or bool(line.why),
    "people": lambda line: bool(line.by),
}
"""The filters of the events page, by name."""


def latest(seen: Seen, limit: int) -> list[EventLine]:
    """Return the newest `limit` events of all nodes, without routine ones, newest first."""
    events = {
        node: [event for event in log if not event["type"].startswith(_ROUTINE)] for node, log in seen.events.items()
    }
    return event_lines(replace(seen, events=events), limit=limit)


def event_lines(seen: Seen, find: str = "", limit: int = 200, only: str = "") -> list[EventLine]:
    """Return the newest `limit` events of all nodes as lines for a page, newest first.

    An event that several nodes report becomes one line. `find` has words that a line must all contain, and `only` names
    a filter in `KINDS`, such as "failures".
    """
    events, farms = seen.events, seen.farm_modules
    merged: list[tuple[datetime, list[str], EventData]] = []
    recent: dict[tuple[str, str, str], tuple[datetime, list[str], EventData]] = {}
    every = (
        (datetime.fromisoformat(event["at"]), node, event)
        for node, node_events in events.items()
        for event in node_events
    )
    for at, node, event in sorted(every, key=lambda entry: entry[0]):
        about = event["data"].get("mirror") or event["data"].get("module")
        # What runs on one node at a time may go to the other one soon after.
        node_key = node if about and about not in farms else ""
        key = (event["type"], _merge_key(event), node_key)
        known = recent.get(key)
        if known is not None and (at - known[0]).total_seconds() <= _SAME_S and node not in known[1]:
            known[1].append(node)
            continue
        recent[key] = (at, [node], event)
        merged.append(recent[key])
    made = (_line(seen, at, nodes, event) for at, nodes, event in reversed(merged))
    words = find.casefold().split()
    matching = (
        line for line in made if all(word in f"{line.nodes} {line.text} {line.by}".casefold() for word in words)
    )
    wanted = filter(KINDS.get(only), matching)
    return [line for line, _ in zip(wanted, range(limit), strict=False)]


def _merge_key(event: EventData) -> str:
    """Return a text that is equal for the same `event` on different nodes: its content without measured numbers.

    That is its code and values, or its text if it has no code.
    """
    if "code" not in (data := event["data"]):
        return _MEASURED.sub("", event["text"])
    values = data.get("values", {})
    return repr(
        (data["code"], [(name, values[name]) for name in sorted(values) if not isinstance(values[name], float)])
    )


def grouped_by_day(day_lines: Iterable[EventLine]) -> list[tuple[str, list[EventLine]]]:
    """Group event lines by their date, and return each date as text with its lines."""
    grouped: dict[str, list[EventLine]] = {}
    for line in day_lines:
        grouped.setdefault(f"{line.at.day} {say(f'month.{line.at.month}')} {line.at.year}", []).append(line)
    return list(grouped.items())


def _line(seen: Seen, at: datetime, nodes: list[str], event: EventData) -> EventLine:
    """Convert `event`, which `nodes` reported at `at`, to a line for the page, marked as bad, good or neutral."""
    last = event["type"].rpartition(".")[2].replace("_", "-")
    mark = "down" if any(word in last for word in _BAD) else "served" if any(word in last for word in _GOOD) else ""
    by, story = str(event["data"].get("by", "")), str(event["data"].get("story", ""))
    named = "" if len(nodes) == len(seen.events) > 1 else ", ".join(nodes)
    text = event["text"] if len(nodes) > 1 else with_node_name(nodes[0], event["text"])
    values = {**event["data"].get("values", {}), **event["data"]}.values()
    text = seen.sentence(text, *(value for value in values if isinstance(value, str)))
    return EventLine(at.astimezone(), mark, named, text, by, storypage.href(story) if story else "")
