# SPDX-License-Identifier: Apache-2.0
"""Counters made from events, and their memory across restarts.

The event log on disk is a ring: it forgets, and a counter must not. So totals are folded from the log, event by event,
and kept with the place up to which they count in a small file of their own, replaced as a whole. After a restart
counting goes on at that place: nothing is counted twice, and nothing is missed that the log still holds.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from farmd.base.files.state_file import StateFile
from farmd.model.answers import EventData
from farmd.model.runtime.events import EventType, ModuleEventType

PHASES = ("detect", "agree", "program")
"""The event of a failover has the length of each in nanoseconds: `detect_ns` and so on."""
BOUNDS_MS = (1, 2, 5, 10, 25, 50, 100, 250, 500, 750, 1000, 1500, 2500, 5000, 10000)
"""Upper bounds of the histogram's buckets; the timings promise takeovers around 350 and 600 ms."""
MOVED_HERE = "moved_here"
"""Counted beside the events: a standby has begun to serve. The event of a takeover says only that it has tried."""

_VERSION = 1


@dataclass(frozen=True, slots=True)
class Durations:
    """A histogram: observations by bucket (the last one has no bound), and their sum."""

    counts: tuple[int, ...] = (0,) * (len(BOUNDS_MS) + 1)
    sum_ns: int = 0

    def observe(self, duration_ns: int) -> Durations:
        """Return this histogram with the observation `duration_ns` added."""
        place = next((n for n, bound in enumerate(BOUNDS_MS) if duration_ns <= bound * 1_000_000), len(BOUNDS_MS))
        counts = tuple(count + (n == place) for n, count in enumerate(self.counts))
        return Durations(counts, self.sum_ns + duration_ns)


@dataclass(frozen=True, slots=True)
class Totals:
    """Events so far by type, takeover times by phase, and the last event that is in them."""

    last_id: int = 0
    last_at: str = ""
    counts: Mapping[str, int] = field(default_factory=dict)
    failovers: Mapping[str, Durations] = field(default_factory=lambda: dict.fromkeys(PHASES, Durations()))
    standbys: tuple[str, ...] = ()
    """The modules that would count as `MOVED_HERE`."""

    def fold(self, events: Iterable[EventData]) -> Totals:
        """Return these totals with the `events` added that they do not count yet; the same object if there is none.

        Ids that begin again mean a new log. Its events count if they are later than the last one counted.
        """
        new = [event for event in events if event["id"] > self.last_id or event["at"] > self.last_at]
        if not new:
            return self
        counts = Counter(self.counts)
        failovers = dict(self.failovers)
        standbys = set(self.standbys)
        for event in new:
            counts[event["type"]] += 1
            module = str(event["data"].get("module"))
            if event["type"] in (ModuleEventType.STANDBY, ModuleEventType.TAKES_OVER):
                standbys.add(module)
            elif event["type"] == ModuleEventType.SHARE and event["data"].get("serves") and module in standbys:
                standbys.remove(module)
                counts[MOVED_HERE] += 1
            for phase in PHASES:
                duration_ns = event["data"].get(f"{phase}_ns") if event["type"] == EventType.FAILOVER_DONE else None
                if isinstance(duration_ns, int) and duration_ns >= 0:
                    failovers[phase] = failovers[phase].observe(duration_ns)
        return Totals(new[-1]["id"], new[-1]["at"], dict(counts), failovers, tuple(sorted(standbys)))


class Memory:
    """Totals in a file, or, without one, for as long as this process lives."""

    def __init__(self, path: Path | None) -> None:
        self._file = StateFile(path, Totals(), _decode, _encode) if path else None

    def load(self) -> Totals:
        """Return the saved totals, or empty ones if the file is missing or unreadable. The event log is then counted
        anew.
        """
        return self._file.read() if self._file else Totals()

    def save(self, totals: Totals) -> None:
        """Write `totals` to the file atomically, if there is one. Raises OSError; the file is then as it was."""
        if self._file:
            self._file.save(totals)


def _encode(totals: Totals) -> str:
    return json.dumps({"version": _VERSION, "bounds_ms": BOUNDS_MS, **asdict(totals)})


def _decode(text: str) -> Totals:
    """Raises ValueError for another version of the file."""
    data = json.loads(text)
    if data["version"] != _VERSION:
        raise ValueError(f"version {data['version']}")
    totals = Totals(int(data["last_id"]), str(data["last_at"]), {k: int(n) for k, n in data["counts"].items()})
    totals = replace(totals, standbys=tuple(data.get("standbys", ())))
    if data["bounds_ms"] != list(BOUNDS_MS):
        return totals  # Written with other buckets: what was counted in them cannot be told apart any more.
    read = {
        name: Durations(tuple(histogram["counts"]), histogram["sum_ns"])
        for name, histogram in data["failovers"].items()
    }
    return replace(totals, failovers={**totals.failovers, **read})
