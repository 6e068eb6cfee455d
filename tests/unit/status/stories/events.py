# SPDX-License-Identifier: Apache-2.0
"""Events for the tests of stories, all within one minute."""

from __future__ import annotations

from collections.abc import Sequence

from farmd.model.answers import EventData
from farmd.status.stories.book import StoryBook
from farmd.status.stories.moments import FarmNames, Moment, moments_of

NODES = {0: "node1", 1: "node2", 2: "node3"}


NAMES = FarmNames(NODES, {"web.80-tcp": "web", "www": "default", "www6": "default"}, ["web"])


def event(number: int, at_ms: int, kind: str, text: str = "", **data: object) -> EventData:
    at = f"2026-12-17T03:12:{at_ms // 1000:02}.{at_ms % 1000:03}Z"
    return EventData(id=number, at=at, type=kind, text=text or kind, data=data)


def hear(me: str, events: Sequence[EventData]) -> tuple[StoryBook, list[Moment]]:
    book, moments = StoryBook(me), moments_of(me, events, NAMES)
    for one, moment in zip(events, moments, strict=True):
        book.hear(one["id"], moment)
    return book, moments


KILLED = [
    event(7, 100, "module.restart", "web restarts", module="web", cause="nginx was killed by SIGKILL"),
    event(8, 101, "module.share", "web gives away", module="web", cause="nginx was killed by SIGKILL", serves=False),
    event(9, 120, "share.given", "node1 gives its clients of web to node2", member=0, group="web", to=[1, 2]),
    event(10, 600, "module.state", "web is UP (Ready)", module="web"),
    event(
        11, 610, "module.share", "web takes its share", module="web", cause="the application is healthy", serves=True
    ),
]
