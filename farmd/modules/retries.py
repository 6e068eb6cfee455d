# SPDX-License-Identifier: Apache-2.0
"""When something that fails again and again is tried next, and when it counts as mended. Pure.

Times are seconds of any one clock.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf

MOST_REST_S = 20.0
"""The longest pause before a try. With the start itself, work resumes about 30 s after the cause has ended."""
STEADY_S = 10.0
"""After several failures, an application must run well at least this long to count as mended."""
_MOST_STEADY_S = 30.0
_FORGIVEN_S = 60.0
"""A failure after so long a good run is a first one."""
_GAP_GROWTH = 4


def rest_s(failures: int) -> float:
    """Return the pause after a try that has failed like so many earlier `failures` in a row."""
    return min(2.0 ** min(failures, 10), MOST_REST_S)


@dataclass(slots=True)
class RetryStreak:
    """The failures of one application or worker between which it has never run well for long.

    A process that ends a second after each start passes its check each time, so one pass does not end a streak.
    """

    count: int = 0
    cause: str = ""
    """That of the last failure."""
    began_s: float = 0.0
    _well_since_s: float = inf
    _steady_s: float = 0.0

    def add(self, cause: str, now_s: float, *, is_routine: bool = False) -> None:
        """Count a failure. One that `is_routine`, as a worker's end after its quota of jobs, is forgiven sooner."""
        well_s = max(now_s - self._well_since_s, 0.0)
        if not self.count or self.is_forgiven(now_s) or (is_routine and well_s >= STEADY_S):
            self.count, self.began_s = 0, now_s
        self.count += 1
        self.cause, self._well_since_s = cause, inf
        self._steady_s = max(STEADY_S, min(2 * well_s, _MOST_STEADY_S))  # The next run must outlast this one.

    def mark_well(self, now_s: float) -> None:
        """Record that all checks pass."""
        self._well_since_s = min(self._well_since_s, now_s)

    def is_forgiven(self, now_s: float) -> bool:
        """Return whether the present run has gone well for so long that its failure would be a first one."""
        return now_s - self._well_since_s >= _FORGIVEN_S

    def mended_in_s(self, now_s: float) -> float:
        """Return how long the present run must still go well for the streak to be over; infinity if none goes well."""
        return max(self._well_since_s + self._steady_s - now_s, 0.0) if self.count else 0.0


@dataclass(slots=True)
class GrowingGap:
    """Allows a step that disturbs, such as a move, at once for the first time, and then more and more seldom."""

    first_s: float
    most_s: float
    _gap_s: float = 0.0
    _taken_s: float = -inf

    def left_s(self, now_s: float) -> float:
        """Return the time until the next step is allowed; 0 if it is."""
        return max(self._taken_s + self._gap_s - now_s, 0.0)

    def take(self, now_s: float) -> None:
        """Record a step."""
        is_repeated = now_s - self._taken_s < 2 * self.most_s
        self._gap_s = min(_GAP_GROWTH * self._gap_s, self.most_s) if is_repeated else self.first_s
        self._taken_s = now_s

    def reset(self) -> None:
        """Forget the earlier steps."""
        self._gap_s, self._taken_s = 0.0, -inf
