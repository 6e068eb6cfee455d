# SPDX-License-Identifier: Apache-2.0
"""The longest pauses that the engine has seen since farmd last asked. They say which timing this node would keep."""

from __future__ import annotations

from dataclasses import dataclass

from farmd.config.farm.values import LEASE_MS
from farmd.model.cluster.nodes import BootId, NodeId

_OUTAGE_NS = LEASE_MS[-1] * 1_000_000
"""No timing rides out a longer silence, so it is a failure and says nothing about timings."""


@dataclass(frozen=True, slots=True)
class SeenPauses:
    """The longest delays that the engine saw during the last `observed_ns`."""

    observed_ns: int
    engine_ns: int
    """The engine ran this much later than it wanted to."""
    heartbeat_ns: int
    """A peer's heartbeat came this much later than it was due."""


class LongestPauses:
    """Tracks the longest delays of the engine and of peers' heartbeats. Pure.

    The engine looks only when it wakes, so it may see up to one heartbeat less than a pause has lasted.
    """

    def __init__(self, now_ns: int, interval_ns: int) -> None:
        """Start observing at `now_ns`. `interval_ns` is the time between two heartbeats."""
        self._since_ns = self._steady_ns = now_ns
        self._interval_ns = interval_ns
        self._engine_ns = self._heartbeat_ns = 0
        self._heard: dict[NodeId, tuple[BootId, int]] = {}

    def set_interval(self, now_ns: int, interval_ns: int) -> None:
        """Adopt a new heartbeat interval. Late heartbeats are ignored for a moment, as peers may
        still use the old one.
        """
        if interval_ns != self._interval_ns:
            self._steady_ns = now_ns + 2 * max(interval_ns, self._interval_ns)
            self._interval_ns = interval_ns

    def woke(self, late_ns: int) -> None:
        """Record that the engine woke `late_ns` later than it was due."""
        if self._engine_ns < late_ns < _OUTAGE_NS:
            self._engine_ns = late_ns

    def heard(self, peer: NodeId, line: BootId, at_ns: int) -> None:
        """Record a heartbeat of `peer` that arrived at `at_ns`, and how late it was.

        `line` is `Heartbeat.line`. It changes when the peer restarts, and the silence before that is no pause.
        """
        former_line, before_ns = self._heard.get(peer, (None, 0))
        self._heard[peer] = line, at_ns
        late_ns = at_ns - before_ns - self._interval_ns
        if self._heartbeat_ns < late_ns < _OUTAGE_NS and line == former_line and before_ns >= self._steady_ns:
            self._heartbeat_ns = late_ns

    def take(self, now_ns: int) -> SeenPauses:
        """Return the longest pauses since the last call, and start a new observation."""
        seen = SeenPauses(now_ns - self._since_ns, self._engine_ns, self._heartbeat_ns)
        self._since_ns, self._engine_ns, self._heartbeat_ns = now_ns, 0, 0
        return seen
