# SPDX-License-Identifier: Apache-2.0
"""Keeps the longest pauses that the engine has seen, day by day. `farmctl doctor` derives a timing from them."""

from __future__ import annotations

import json
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import astuple
from datetime import UTC, date, datetime, timedelta

from farmd.base.files.state_file import StateFile
from farmd.cluster.engine.longest_pauses import SeenPauses
from farmd.config.farm.values import ClusterConfig
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.model.answers import PauseData, TimingData

_KEPT = timedelta(days=30)
"""A pause older than this is forgotten, because its cause may be gone."""
_WRITE_S = 600.0
"""Longest time between two writes of the file. A crash loses at most this much of the observed time."""

PausesByDay = Mapping[date, SeenPauses]


def with_seen(days: PausesByDay, today: date, seen: SeenPauses) -> PausesByDay:
    """Return the history `days` with the engine's new pauses `seen` merged into the entry for `today`.

    The longest pauses are kept and the observed times added. Days older than `_KEPT` are dropped.
    """
    old = days.get(today, SeenPauses(0, 0, 0))
    merged = SeenPauses(
        old.observed_ns + seen.observed_ns, max(old.engine_ns, seen.engine_ns), max(old.heartbeat_ns, seen.heartbeat_ns)
    )
    return {day: pauses for day, pauses in days.items() if abs(today - day) < _KEPT} | {today: merged}


def _decode(text: str) -> PausesByDay:
    return {date.fromisoformat(day): SeenPauses(*map(int, numbers)) for day, numbers in json.loads(text).items()}


def _encode(days: PausesByDay) -> str:
    """Serialize the pauses by day as JSON. The inverse of `_decode`."""
    return json.dumps({str(day): astuple(pauses) for day, pauses in days.items()})


def _longest(by_day_ns: Mapping[date, int]) -> PauseData:
    day = max(by_day_ns, key=by_day_ns.__getitem__)
    return PauseData(milliseconds=-(-by_day_ns[day] // 1_000_000), day=str(day))


class PauseHistory(Controller):
    """Collects the engine's pauses, and shows the longest ones in `status`."""

    name = "timing"
    every_s = 10.0

    def __init__(self, config: ClusterConfig, take: Callable[[], Awaitable[SeenPauses]]) -> None:
        """Load the saved pauses. `take` returns the pauses that the engine has seen since its previous call."""
        super().__init__()
        self._timing, self._take = config.timing, take
        self._file: StateFile[PausesByDay] = StateFile(config.state_dir / "pauses.json", {}, _decode, _encode)
        self._days = self._written = self._file.read()
        self._written_s = time.monotonic()

    def after_run(self) -> None:
        """Save the pauses that have not been written to the state file yet."""
        if self._days != self._written:
            self._file.try_write(self._days)

    async def step(self) -> StepResult:
        """Add the pauses that the engine has seen since the last step, and return the longest for the status.

        The history is saved when today has a longer pause than before, and otherwise every `_WRITE_S` seconds.
        """
        seen, today = await self._take(), datetime.now(UTC).date()
        self._days = days = with_seen(self._days, today, seen)
        saved = self._written.get(today)
        is_longer = saved is None or seen.engine_ns > saved.engine_ns or seen.heartbeat_ns > saved.heartbeat_ns
        if is_longer or time.monotonic() - self._written_s > _WRITE_S:
            self._file.try_write(days)
            self._written, self._written_s = days, time.monotonic()
        data = TimingData(
            heartbeat_ms=self._timing.heartbeat_ms,
            lease_ms=self._timing.lease_ms,
            observed_seconds=sum(pauses.observed_ns for pauses in days.values()) // 10**9,
            engine_pause=_longest({day: pauses.engine_ns for day, pauses in days.items()}),
            heartbeat_delay=_longest({day: pauses.heartbeat_ns for day, pauses in days.items()}),
        )
        return StepResult(data=[data])
