# SPDX-License-Identifier: Apache-2.0
"""Keeps the longest pauses that the engine has seen, day by day. `farmctl doctor` derives a timing from them."""

from __future__ import annotations

import json
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import astuple
from datetime import UTC, date, datetime, timedelta

from farmd.cluster.engine.longest_pauses import SeenPauses
from farmd.config.farm.values import ClusterConfig
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.daemon.runtime.state_file import StateFile
from farmd.model.answers import PauseData, TimingData

_KEPT = timedelta(days=30)
"""After this a pause is forgotten: its cause may be gone."""
_WRITE_S = 600.0
"""While no longer pause comes, a crash loses this much of the time that was observed."""

PausesByDay = Mapping[date, SeenPauses]


def with_seen(days: PausesByDay, today: date, seen: SeenPauses) -> PausesByDay:
    """`days` with what was seen today, and without the days that are too old."""
    old = days.get(today, SeenPauses(0, 0, 0))
    both = SeenPauses(
        old.observed_ns + seen.observed_ns, max(old.engine_ns, seen.engine_ns), max(old.heartbeat_ns, seen.heartbeat_ns)
    )
    return {day: one for day, one in days.items() if abs(today - day) < _KEPT} | {today: both}


def _decode(text: str) -> PausesByDay:
    return {date.fromisoformat(day): SeenPauses(*map(int, one)) for day, one in json.loads(text).items()}


def _encode(days: PausesByDay) -> str:
    return json.dumps({str(day): astuple(one) for day, one in days.items()})


def _longest(by_day_ns: Mapping[date, int]) -> PauseData:
    day = max(by_day_ns, key=by_day_ns.__getitem__)
    return PauseData(milliseconds=-(-by_day_ns[day] // 1_000_000), day=str(day))


class PauseHistory(Controller):
    """Collects the engine's pauses, and shows the longest ones in `status`."""

    name = "timing"
    every_s = 10.0

    def __init__(self, config: ClusterConfig, take: Callable[[], Awaitable[SeenPauses]]) -> None:
        super().__init__()
        self._timing, self._take = config.timing, take
        self._file: StateFile[PausesByDay] = StateFile(config.state_dir / "pauses.json", {}, _decode, _encode)
        self._days = self._written = self._file.read()
        self._written_s = time.monotonic()

    def after_run(self) -> None:
        """Save what the file lacks."""
        if self._days != self._written:
            self._file.try_write(self._days)

    async def step(self) -> StepResult:
        """Add what the engine has seen."""
        seen, today = await self._take(), datetime.now(UTC).date()
        self._days = days = with_seen(self._days, today, seen)
        known = self._written.get(today)
        is_longer = known is None or seen.engine_ns > known.engine_ns or seen.heartbeat_ns > known.heartbeat_ns
        if is_longer or time.monotonic() - self._written_s > _WRITE_S:
            self._file.try_write(days)
            self._written, self._written_s = days, time.monotonic()
        data = TimingData(
            heartbeat_ms=self._timing.heartbeat_ms,
            lease_ms=self._timing.lease_ms,
            observed_seconds=sum(one.observed_ns for one in days.values()) // 10**9,
            engine_pause=_longest({day: one.engine_ns for day, one in days.items()}),
            heartbeat_delay=_longest({day: one.heartbeat_ns for day, one in days.items()}),
        )
        return StepResult(data=[data])
