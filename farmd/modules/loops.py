# SPDX-License-Identifier: Apache-2.0
"""Counts what a module did because of failures, so that it moves or pauses when restarts do not help. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True)
class LoopCounter:
    """Allows `max_loop` actions within `interval_s`; an interval of 0 allows all. Times: seconds of one clock."""

    max_loop: int
    interval_s: float
    _at: list[float] = field(default_factory=list)
    in_a_row: int = 0
    """How many actions were counted since the application was last healthy."""

    def count(self, now_s: float) -> int:
        """Return the number of recovery actions, such as restarts, within the last `interval_s`."""
        self._at = [at for at in self._at if now_s - at < self.interval_s]
        return len(self._at)

    def is_used_up(self, now_s: float) -> bool:
        """Return whether another recovery action would exceed `max_loop`. Always False if `interval_s` is 0."""
        return self.interval_s != 0 and self.count(now_s) >= self.max_loop

    def allow(self, now_s: float) -> bool:
        """Count one more recovery action. Return False, without counting, if it would exceed `max_loop`."""
        if self.interval_s == 0:
            return True
        if self.is_used_up(now_s):
            return False
        self._at.append(now_s)
        self.in_a_row += 1
        return True

    def record_recovery(self) -> None:
        """Record that the application is healthy again, so that all actions against that fault count as one."""
        if self.in_a_row:
            del self._at[-self.in_a_row : -1]
        self.in_a_row = 0

    def reset(self) -> None:
        """Forget all counted actions, as after an operator's command."""
        self._at.clear()
        self.in_a_row = 0

    @property
    def too_many(self) -> str:
        """The reason why `allow` has refused another action, as the end of a sentence."""
        if self.in_a_row >= self.max_loop:
            return f"after {self.in_a_row} restarts that did not help"
        return f"after more failures within {self.interval_s / 3600:.3g} h than max_loop = {self.max_loop} allows"

    def ages_s(self, now_s: float) -> list[float]:
        """Return how many seconds ago each counted action was, for the module's state file."""
        return [now_s - at for at in self._at if now_s - at < self.interval_s]

    def restore(self, ages_s: list[float], now_s: float) -> None:
        """Restore the counted actions from their ages, as stored in the module's state file."""
        self._at = sorted(now_s - age for age in ages_s)
