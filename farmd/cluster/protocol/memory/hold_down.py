# SPDX-License-Identifier: Apache-2.0
"""How long a node must be steadily heard before it is let in: longer with every failure, so that one bad node cannot
move everybody's buckets again and again."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Self

from farmd.config.farm.values import Timing


class HoldDown:
    """Counts the failures of each node or group, by number, and computes how long it is kept out for them."""

    def __init__(self, timing: Timing) -> None:
        self._first_ns = timing.hold_down_ns
        self._most_ns = timing.longest_hold_down_ns
        self._forgiven_ns = 10 * timing.hold_down_max_ns
        self._failures: dict[int, tuple[int, int]] = {}

    def renumbered(self, timing: Timing, numbers: Mapping[int, int]) -> Self:
        """Return a copy under `timing` whose failures are renumbered by `numbers`, from old to new number.

        The failures of nodes or groups that are not in `numbers` are forgotten.
        """
        copy = type(self)(timing)
        copy._failures = {numbers[old]: failures for old, failures in self._failures.items() if old in numbers}
        return copy

    def record_failure(self, now_ns: int, node: int) -> None:
        """Count a failure of `node`, which lengthens its next hold-down."""
        self._failures[node] = (self._count(now_ns, node) + 1, now_ns)

    def needed_ns(self, now_ns: int, node: int) -> int:
        """Return how long `node` must be steadily heard before it is let in. The time doubles with each failure."""
        doublings = max(0, self._count(now_ns, node) - 1)
        return min(self._most_ns, self._first_ns << min(doublings, 32))

    def _count(self, now_ns: int, node: int) -> int:
        """Return the number of failures of `node`; 0 once the last is old enough to be forgiven."""
        count, last_ns = self._failures.get(node, (0, now_ns))
        return 0 if now_ns - last_ns > self._forgiven_ns else count
