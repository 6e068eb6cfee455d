# SPDX-License-Identifier: Apache-2.0
"""Events of all nodes with their times on one clock: stories are made of them. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from farmd.model.answers import EventData


@dataclass(frozen=True, slots=True)
class Moment:
    """An event of one node. `at_ms` is UTC since 1970, by the clock of the node that writes the story."""

    node: str
    at_ms: int
    kind: str
    text: str
    data: Mapping[str, Any] = field(default_factory=dict)
    """The event's data, with the names of nodes instead of their numbers."""
    late_ms: int = 0
    """How much later its farmd heard of it: that farmd did not run at the time."""

    @property
    def module(self) -> str:
        """The module that the event is about; "" if it is about none."""
        return str(self.data.get("module", ""))

    @property
    def mirror(self) -> str:
        """The mirror that reports the event, which has the name of its module; "" if it comes from none."""
        return str(self.data.get("mirror", ""))

    @property
    def member(self) -> str:
        """The node that the event is about, which need not be the node that reports it; "" if it names none."""
        return str(self.data.get("member", ""))

    @property
    def cause(self) -> str:
        """Why the event happened, as a clause to follow "because"; "" if the event does not say."""
        return str(self.data.get("cause", ""))

    @property
    def serves(self) -> bool:
        """Whether the event says that its node serves the module from now on."""
        return bool(self.data.get("serves"))

    @property
    def failover_ms(self) -> int:
        """The total time of the three phases of a `FAILOVER_DONE` event, in milliseconds."""
        return sum(int(self.data[name]) for name in ("detect_ns", "agree_ns", "program_ns")) // 1_000_000


@dataclass(frozen=True, slots=True)
class FarmNames:
    """The names that events do not contain: of nodes, groups and modules."""

    nodes: Mapping[int, str]
    """Each node's name, by its number."""
    groups: Mapping[str, str]
    """The name of each rule's group, by the rule's name."""
    modules: Collection[str]
    """The modules' names. Each module has a group of its own name. Rules of farm.toml belong to no module."""


def moments_of(node: str, events: Iterable[EventData], names: FarmNames, ahead_ms: int = 0) -> list[Moment]:
    """Convert the `events` of `node` to moments on this node's clock, with names in place of node numbers.

    The clock of `node` is `ahead_ms` ahead of this node's.
    """
    moments = []
    for event in events:
        data = dict(event["data"])
        if "member" in data:
            data["member"] = names.nodes.get(data["member"], "")
        if data.get("rule") in names.groups:
            data["group"] = names.groups[data["rule"]]
            data |= {"module": data["group"]} if data["group"] in names.modules else {}
        for key in ("members", "to"):
            if key in data:
                data[key] = [names.nodes[number] for number in data[key] if number in names.nodes]
        heard_ms = utc_ms(event["at"])
        late_ms = max(0, heard_ms - utc_ms(data["at"])) if "at" in data else 0
        moments.append(Moment(node, heard_ms - late_ms - ahead_ms, event["type"], event["text"], data, late_ms))
    return moments


def utc_ms(text: str) -> int:
    """Parse the RFC 3339 time `text` to milliseconds since 1970."""
    return round(datetime.fromisoformat(text).timestamp() * 1000)


def utc_of_ms(at_ms: int) -> datetime:
    """Convert milliseconds since 1970 to a datetime in UTC."""
    return datetime.fromtimestamp(at_ms / 1000, UTC)


def span(ms: float) -> str:
    """Format a duration of `ms` for a sentence: 12 ms, 0.48 s, 4 min, 3.5 h.

    For a column of farmctl, use `farmd.base.phrases.duration`.
    """
    if ms < 100:
        return f"{max(round(ms), 1)} ms"
    if ms < 99_500:  # Above, two digits round to 1e+02.
        return f"{ms / 1000:.2g} s"
    return f"{ms / 60_000:.0f} min" if ms < 7_200_000 else f"{ms / 3_600_000:.1f} h"
