# SPDX-License-Identifier: Apache-2.0
"""The percentage of its node's weight that a passing check prints, as an agent of HAProxy's `agent-check` does."""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Callable

from farmd.base.privacy import unmarked
from farmd.modules.checks.probe import ModuleProbe

_RUNS = 5
_DEAD_BAND = 10
"""In percentage points."""


def percentage_in(line: str) -> int:
    """Return the percentage in the last word of `line` like `40%`, rounded up and at most 100; 100 if none."""
    words = [word for word in re.split(r"[\s,]+", line) if re.fullmatch(r"[0-9]+(\.[0-9]+)?%", word)]
    return math.ceil(min(float(words[-1][:-1]), 100)) if words else 100


class SteadyPercentage:
    """Follows the lowest of the last few numbers, but not its jitter: each change costs a view. Pure."""

    def __init__(self) -> None:
        self.percent = 100
        self._last: deque[int] = deque(maxlen=_RUNS)

    def add(self, printed: int) -> int:
        """Record the percentage that one run has `printed`, and return the steadied percentage.

        That follows the lowest of the last `_RUNS` values, if it differs by `_DEAD_BAND`, if either is 0, or if all
        runs agree.
        """
        self._last.append(printed)
        lowest = min(self._last)
        is_far = abs(lowest - self.percent) >= _DEAD_BAND
        if is_far or 0 in (lowest, self.percent) or self._last.count(lowest) == _RUNS:
            self.percent = lowest
        return self.percent


class PercentageCheck(ModuleProbe):
    """A script or command whose percentage goes to `on_change`. A run that fails changes nothing."""

    def __init__(self, check: ModuleProbe, on_change: Callable[[int], None]) -> None:
        """Wrap `check`, and call `on_change` with the steadied percentage that it prints, whenever that changes."""
        self._check = check
        self.keeps_time = check.keeps_time
        self._on_change = on_change
        self._steady = SteadyPercentage()

    async def poll(self) -> str:
        """Run the wrapped check, pass a changed percentage to `on_change`, and return the check's last line."""
        line = await self._check.poll()
        before = self._steady.percent
        if self._steady.add(percentage_in(unmarked(line))) != before:
            self._on_change(self._steady.percent)
        return line

    async def changed(self) -> None:
        """Wait for the wrapped check's hint of a change."""
        await self._check.changed()

    def expire(self) -> None:
        """Keep the wrapped check's next poll from using an earlier result."""
        self._check.expire()
