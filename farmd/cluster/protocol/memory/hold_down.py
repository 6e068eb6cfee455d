# SPDX-License-Identifier: Apache-2.0
"""How long a node must be steadily heard before it is let in: longer with every failure, so that one bad node cannot
move everybody's buckets again and again."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Self

from farmd.config.farm.values import Timing

_FORGIVEN_AFTER = 10
"""A failure is forgotten after this many of the longest hold-downs."""


class HoldDown:
    """Counts failures of each node, or group, by its number, and says how long it is kept out for them."""

    def __init__(self, timing: Timing) -> None:
        self._first_ns = timing.hold_down_ns
        self._most_ns = timing.hold_down_max_ns
        self._failures: dict[int, tuple[int, int]] = {}

    def renumbered(self, timing: Timing, numbers: Mapping[int, int]) -> Self:
        """A copy in which `numbers` maps old numbers to new ones. Failures without a new number are forgotten."""
        made = type(self)(timing)
        made._failures = {numbers[old]: known for old, known in self._failures.items() if old in numbers}
        return made

    def failed(self, now_ns: int, node: int) -> None:
        """`node` fell out of the view."""
        self._failures[node] = (self._count(now_ns, node) + 1, now_ns)

    def needed_ns(self, now_ns: int, node: int) -> int:
        """How long `node` must have been steadily heard to be let in."""
        doublings = max(0, self._count(now_ns, node) - 1)
        return min(self._most_ns, self._first_ns << min(doublings, 32))

    def _count(self, now_ns: int, node: int) -> int:
        count, last_ns = self._failures.get(node, (0, now_ns))
        return 0 if now_ns - last_ns > _FORGIVEN_AFTER * self._most_ns else count
