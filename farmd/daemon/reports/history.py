# SPDX-License-Identifier: Apache-2.0
"""Each node's connections and shares of clients: a number per second for 15 minutes, per 10 s for 6 hours."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Any

from starlette.requests import Request

from farmd.base.files.state_file import StateFile
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.daemon.runtime.routes import ApiRoute, Query
from farmd.model.cluster.buckets import BUCKETS
from farmd.model.cluster.nodes import SILENT
from farmd.model.cluster.view import NO_BALLOT, View

FINE_S, COARSE_S = 900, 21600
_STEP = 10
_RESTART_S = 60
"""A series is continued if it was saved less than this long ago: farmd restarts for each change and upgrade."""

NodeNumbers = Mapping[str, int]
"""Numbers by node; without the nodes that did not answer."""


class NodeSeries:
    """A time series of numbers by node, held in memory. Reads no clock: `add` is called once a second."""

    def __init__(self) -> None:
        self._fine: deque[NodeNumbers] = deque(maxlen=FINE_S)
        self._coarse: deque[NodeNumbers] = deque(maxlen=COARSE_S // _STEP)
        self._count = 0

    def add(self, now: NodeNumbers) -> None:
        """Append `now`, each node's number for the current second. The long series keeps each ten seconds' maximum."""
        self._fine.append(now)
        self._count += 1
        if self._count % _STEP == 0:
            self._coarse.append(_max_by_node(list(self._fine)[-_STEP:]))

    def points(self, seconds: int, count: int) -> tuple[list[NodeNumbers], int]:
        """Return the last `seconds` as at most `count` points, oldest first, and the seconds per point.

        Each point holds the maxima of its interval.
        """
        is_fine = seconds <= FINE_S
        samples = list(self._fine if is_fine else self._coarse)[-(seconds if is_fine else seconds // _STEP) :]
        width = max(1, -(-len(samples) // count))
        points = [_max_by_node(samples[at : at + width]) for at in range(0, len(samples), width)]
        return points, width if is_fine else width * _STEP

    def packed(self) -> list[list[tuple[int, NodeNumbers]]]:
        """Return the fine and the coarse series for `unpack`, run-length encoded because shares seldom change."""
        return [
            [(len(list(repeats)), numbers) for numbers, repeats in groupby(series)]
            for series in (self._fine, self._coarse)
        ]

    def unpack(self, packed: Sequence[Sequence[tuple[int, NodeNumbers]]]) -> None:
        """Restore both series from the run-length encoding that the method `packed` returned."""
        for series, runs in zip((self._fine, self._coarse), packed, strict=True):
            for count, numbers in runs:
                series.extend([numbers] * count)


def _max_by_node(moments: list[NodeNumbers]) -> NodeNumbers:
    if all(moment is moments[0] for moment in moments):
        return moments[0]  # Reuse the object to save memory: shares seldom change, and a large farm has many.
    names = {name for moment in moments for name in moment}
    return {name: max(moment.get(name, 0) for moment in moments) for name in sorted(names)}


class ConnectionHistory(Controller):
    """Records each node's connections and share of clients every second."""

    name = "history"
    every_s = 1.0

    def __init__(self, config: FarmConfig, report: Callable[[], Awaitable[EngineReport]]) -> None:
        """Declare the route, and continue the series that the previous farmd saved if they are under a minute old.

        `report` fetches the engine's current report.
        """
        super().__init__()
        self.routes = (ApiRoute("/v1/history", "ConnectionHistory", self._answer),)
        self._names = {member.id: member.name for member in config.nodes}
        self._report = report
        self._groups = config.groups
        self._connections, self._shares = NodeSeries(), NodeSeries()
        self._file = StateFile[list[Any]](config.run_dir / "history.json", [[], []])
        with suppress(OSError, ValueError, TypeError):
            if time.time() - self._file.path.stat().st_mtime < _RESTART_S:
                connections, shares = self._file.read()
                self._connections.unpack(connections)
                self._shares.unpack(shares)
        self._now: NodeNumbers = {}
        """Percent of clients, by group and node (`web/node1`), as the view with this ballot says."""
        self._ballot = NO_BALLOT

    def after_run(self) -> None:
        """Save the history of connections and shares to a file, so that a restarted farmd continues it."""
        self._file.try_write([self._connections.packed(), self._shares.packed()])

    async def step(self) -> StepResult:
        """Record the connections and shares from the engine's current report."""
        self._record_sample(await self._report())
        return StepResult()

    def _record_sample(self, report: EngineReport) -> None:
        """Append each node's connections and share of clients in `report` to the two series."""
        # A silent node counts as having no connections.
        counts = ((peer.id, 0 if peer.state in SILENT else peer.connections) for peer in report.peers)
        named_counts = ((self._names.get(node), count) for node, count in counts)
        self._connections.add({name: count for name, count in named_counts if name is not None and count is not None})
        if report.view is not None:
            self._shares.add(self._shares_in(report.view))

    def _shares_in(self, view: View) -> NodeNumbers:
        """Return each node's percentage of each group's buckets in `view`, keyed "GROUP/NODE". Cached per ballot."""
        if view.ballot != self._ballot:
            self._ballot = view.ballot
            self._now = {
                f"{group.name}/{name}": round(100 * owners.count(node) / BUCKETS)
                for group, owners in zip(self._groups, view.owners, strict=False)
                for node, name in self._names.items()
            }
        return self._now

    async def _answer(self, request: Request) -> Mapping[str, Any]:
        """Return the history of each node's connections or, with `group`, of its share of that group's clients."""
        query = Query(request, {"seconds", "points", "group"})
        seconds = query.number("seconds", int, FINE_S, low=1, high=COARSE_S)
        count = query.number("points", int, 60, low=1, high=FINE_S)
        group = request.query_params.get("group", "")
        points, step_s = (self._shares if group else self._connections).points(seconds, count)
        if group:
            points = [
                {name.removeprefix(f"{group}/"): share for name, share in point.items() if name.startswith(f"{group}/")}
                for point in points
            ]
        return {"seconds": seconds, "step_seconds": step_s, "points": points}
