# SPDX-License-Identifier: Apache-2.0
"""Traffic over time: each node's recorded history, and a viewer's copy of the histories of all nodes. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import zip_longest
from typing import Any, NamedTuple

from farmd.model.answers import TrafficHistoryData

ALL_SERVICES = ""
"""The name under which a history has the sum of all services."""
POINTS = 180
STEPS_S = (5, 120)
"""So the two histories of a node go back 15 minutes and 6 hours."""


class TrafficPoint(NamedTuple):
    """The traffic of one step. A recorder holds counts, and gives out rates a second."""

    requests: float = 0
    size_bytes: float = 0
    errors: float = 0
    waited_s: float = 0

    @property
    def response_s(self) -> float | None:
        """The mean response time; None without an answer."""
        return self.waited_s / self.requests if self.requests else None


TrafficSeries = Sequence[TrafficPoint | None]
"""Oldest first. The last point is of now, and None is unknown."""


def sum_of_points(points: Iterable[TrafficPoint]) -> TrafficPoint:
    """Return the field-by-field sum of the traffic `points`; all zeros if there are none."""
    return TrafficPoint(*map(sum, zip(*points, strict=True)))


def sum_of_series(series: Iterable[TrafficSeries]) -> TrafficSeries:
    """Add up the traffic `series` of several nodes point by point, aligned at their newest points.

    A point of the sum is None only if it is unknown on all nodes.
    """
    moments = zip_longest(*(node_series[::-1] for node_series in series))
    return [sum_of_points(filter(None, points)) if any(points) else None for points in moments][::-1]


class TrafficRecorder:
    """One node's last `POINTS` steps. An idle service takes no memory."""

    def __init__(self, step_s: int, packed: Sequence[Any] = ()) -> None:
        """Record in steps of `step_s`, continuing from an earlier result of the method `packed`.

        Raises ValueError, TypeError or AttributeError if `packed` is anything else.
        """
        self.step_s = step_s
        self._steps = {
            int(number): (float(seconds), {name: TrafficPoint(*map(float, point)) for name, point in points.items()})
            for number, seconds, points in packed
        }

    def add(self, now_s: float, seconds: float, counts: Mapping[str, TrafficPoint]) -> None:
        """Record each service's traffic in the `seconds` before `now_s`."""
        number = int(now_s // self.step_s)
        if number not in self._steps:
            self._steps = {old: step for old, step in self._steps.items() if number - POINTS <= old < number}
        measured_s, points = self._steps.get(number, (0.0, {}))
        for name, count in counts.items():
            for key in (name, ALL_SERVICES):
                points[key] = sum_of_points((points.get(key, TrafficPoint()), count))
        self._steps[number] = (measured_s + seconds, points)

    def count(self, service: str, now_s: float, seconds: int) -> TrafficPoint:
        """Return a service's counts in the steps that cover the last `seconds`."""
        numbers = range(int((now_s - seconds) // self.step_s), int(now_s // self.step_s) + 1)
        return sum_of_points(
            self._steps[number][1].get(service, TrafficPoint()) for number in numbers if number in self._steps
        )

    def rates(self, service: str) -> Iterator[TrafficPoint]:
        """Yield a service's rates in each step in which it had traffic."""
        for measured_s, points in self._steps.values():
            if service in points:
                yield TrafficPoint(*(count / measured_s for count in points[service]))

    def as_data(self, now_s: float, seconds: int, service: str | None = None) -> TrafficHistoryData:
        """Return the rates of the completed steps in the `seconds` before `now_s`, as the API's traffic history.

        It has the series of `service`; with None, that of each service and their sum. A step that was not measured is
        None.
        """
        end = int(now_s // self.step_s)
        first = max(end - seconds // self.step_s, min(self._steps, default=end))
        steps = [self._steps.get(number) for number in range(first, end)]
        names = {ALL_SERVICES}.union(*(step[1] for step in steps if step)) if service is None else {service}

        def rates(name: str, measured_s: float, points: Mapping[str, TrafficPoint]) -> list[float]:
            """Return the rates per second of the service `name` in one step, rounded to four digits."""
            return [float(f"{count / measured_s:.4g}") for count in points.get(name, TrafficPoint())]

        series = {name: [rates(name, *step) if step else None for step in steps] for name in sorted(names)}
        return {"step_seconds": self.step_s, "services": series}

    def packed(self) -> list[Any]:
        """Return all steps as JSON values."""
        return [(number, *step) for number, step in self._steps.items()]


class ClusterHistory:
    """The last history that each node has given. That of a dead node stays, and moves into the past."""

    def __init__(self) -> None:
        self._given: dict[str, tuple[float, TrafficHistoryData]] = {}

    def update(self, node: str, history: TrafficHistoryData, now_s: float) -> None:
        """Store the `history` that `node` has sent at `now_s`, replacing its previous one."""
        self._given[node] = (now_s, history)

    def of(self, service: str) -> dict[str, TrafficSeries]:
        """Return the traffic series of `service` on each node, by node name.

        The series are aligned in time: that of a node which has stopped reporting ends with None for each missed step.
        """
        given = dict(self._given)
        newest_s = max((at_s for at_s, _ in given.values()), default=0.0)
        by_node: dict[str, TrafficSeries] = {}
        for node, (at_s, history) in given.items():
            services = history["services"]
            points = services.get(service) or [point and [0.0] for point in services.get(ALL_SERVICES, ())]
            known = [TrafficPoint(*point[: len(TrafficPoint._fields)]) if point else None for point in points]
            missed = min(POINTS, int((newest_s - at_s) // history["step_seconds"]))
            by_node[node] = [*known, *[None] * missed][-POINTS:]
        return by_node
