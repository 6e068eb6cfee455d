# SPDX-License-Identifier: Apache-2.0
"""What was decided about modules, from the events of this node."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping

from farmd.daemon.runtime.events import KEEP, EventLog
from farmd.model.answers import DecisionData, EventData
from farmd.stories.book import MIRROR_ENDS, TROUBLES

_DECISIONS = 50
"""How many decisions are kept for each module."""


class DecisionLog:
    """Caches the decisions until a new event comes, because `status` and other nodes ask each second."""

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._known: Mapping[str, list[DecisionData]] = {}
        self._last_id = 0

    def of(self, module: str) -> list[DecisionData]:
        """The decisions about `module`, oldest first."""
        if self._last_id != self._events.last_id:
            self._known, self._last_id = decisions(self._events.since(0, KEEP)), self._events.last_id
        return self._known.get(module, [])


def decisions(events: Iterable[EventData]) -> dict[str, list[DecisionData]]:
    """By module, what was decided about it, and what its mirror did to it; oldest first, as `events` are."""
    found: defaultdict[str, list[DecisionData]] = defaultdict(list)
    for event in events:
        data, kind = event["data"], event["type"]
        name = data.get("mirror") if kind in MIRROR_ENDS else data.get("module")
        is_order = kind.startswith("module.") and kind.endswith("_requested")
        said = f"{data.get('by', 'somebody')} ordered it" if is_order else event["text"]
        if name and (kind in (*TROUBLES, *MIRROR_ENDS) or is_order):
            found[name].append(
                DecisionData(
                    at=event["at"],
                    rule=data.get("failover_rule", ""),
                    action=re.sub("[._-]", " ", kind.removeprefix("module.").removesuffix("_requested")),
                    cause=data.get("cause", said),
                    resources=data.get("resources", {}),
                )
            )
    return {name: each[-_DECISIONS:] for name, each in found.items()}
