# SPDX-License-Identifier: Apache-2.0
"""Finds a person's drain in the events of release 43bfc5d9 and those before it, whose drains have no owners."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from farmd.client import Answer
from farmd.model.answers import EventData

EVENTS_PAGE = 1000
"""The most events that a node sends in one answer."""


def shows_persons_drain(events: Iterable[EventData], member: str, since: str, owner: str) -> bool:
    """Return whether `events` have a drain of `member` after the time `since`.

    The drains of the operation `owner` do not count: it gives its name as their reason.
    """
    drains = (event for event in events if event["type"] == "drain.requested" and event["at"] >= since)
    return any(drain["data"].get("member") == member and drain["data"].get("reason") != owner for drain in drains)


async def has_person_drained(get: Callable[[str], Awaitable[Answer[Any]]], member: str, since: str, owner: str) -> bool:
    """Return whether a node's events have a drain as `shows_persons_drain` seeks it. `get` asks it for a path."""
    after = 0
    while True:
        events = (await get(f"/v1/events?after={after}&limit={EVENTS_PAGE}")).data["events"]
        if (is_shown := shows_persons_drain(events, member, since, owner)) or len(events) < EVENTS_PAGE:
            return is_shown
        after = events[-1]["id"]
