# SPDX-License-Identifier: Apache-2.0
"""One scrape: ask farmd, fold the events, hand out the metrics. Each part may fail alone."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from prometheus_client import CollectorRegistry
from prometheus_client.metrics_core import Metric
from prometheus_client.process_collector import ProcessCollector

from farmd.base.errors import FarmError
from farmd.client import Client
from farmd.model.answers import EventData
from farmd.status.metrics.families import ExporterFacts, Reading, Scrape, families
from farmd.status.metrics.totals import Memory, Totals

MEMORY_FILE = "metrics.json"
"""In the state folder: the totals made from events."""
_PEERS_S = 1.0
_PAGE = 1000
"""Events in one answer: the most that the API gives."""

_log = logging.getLogger(__name__)
_T = TypeVar("_T")


def registry_of(client: Client, facts: ExporterFacts, state_dir: Path | None) -> CollectorRegistry:
    """Return a new Prometheus registry with the cluster's and this process's metrics. `state_dir` keeps the totals."""
    memory = Memory(None if state_dir is None else state_dir / MEMORY_FILE)
    # auto_describe would scrape once at registration, before there is anything to scrape.
    registry = CollectorRegistry(auto_describe=False)
    registry.register(FarmCollector(client, facts, memory))
    ProcessCollector(registry=registry)
    return registry


class FarmCollector:
    """A Prometheus collector that asks farmd afresh on each scrape. Concurrent scrapes wait for each other."""

    def __init__(self, client: Client, facts: ExporterFacts, memory: Memory) -> None:
        self._client = client
        self._facts = facts
        self._memory = memory
        self._totals = memory.load()
        self._failing: set[str] = set()
        self._lock = threading.Lock()

    def collect(self) -> Iterator[Metric]:
        """Read farmd's status, counters and events, and return the current metric families."""
        readings: list[Reading] = []
        with self._lock:
            status = self._measured(readings, "status", lambda: self._client.status().data)
            counters = self._measured(readings, "counters", lambda: self._client.counters().data)
            totals = self._measured(readings, "events", self._update_totals)
        others = self._client.other_statuses(status, _PEERS_S) if status else None
        return families(Scrape(status, counters, totals, tuple(readings), others), self._facts)

    def _update_totals(self) -> Totals:
        """Add the events since the last scrape to the totals, save those if they changed, and return them."""
        before = self._totals
        while (totals := self._totals.fold(self._events(self._totals.last_id))) is not self._totals:
            self._totals = totals
        if self._totals is not before:
            with suppress(OSError):  # The event log, in the same folder, has said that it cannot be written.
                self._memory.save(self._totals)
        return self._totals

    def _events(self, after: int) -> Sequence[EventData]:
        return self._client.events(after, _PAGE).data["events"]

    def _measured(self, readings: list[Reading], collector: str, read: Callable[[], _T]) -> _T | None:
        """Return the result of `read`, or None if it raises, and append its success and duration to `readings`.

        `collector` names this part of the scrape. Only the first failure in a row is logged.

        The rest of a scrape is worth having without that part.
        """
        begin = time.perf_counter()
        result: _T | None = None
        try:
            result = read()
            self._failing.discard(collector)
        except Exception as error:
            if collector not in self._failing:  # Once is enough: a scrape comes every few seconds.
                _log.warning("metrics: %s: %s", collector, error, exc_info=not isinstance(error, FarmError))
            self._failing.add(collector)
        readings.append(Reading(collector, result is not None, time.perf_counter() - begin))
        return result
