# SPDX-License-Identifier: Apache-2.0
"""Follows why each module of this node does not serve, and since when. Pure.

`farmd.status.diagnosis.planned` tells by that a start or a planned move from an outage.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from farmd.model.gaps import PLANNED_S, GapCause, GapData

_TAIL_S = 5.0
"""A module that serves again gets its clients only with the next view."""


@dataclass(frozen=True, slots=True)
class ModuleSeen:
    """A module on this node, after its supervisor has begun."""

    is_wanted: bool
    serves: bool = False
    runs: bool = False
    stands_by: bool = False
    has_failed: bool = False
    is_unwell: bool = False
    """The last poll of a check has failed, and no planned work explains it. That is usual during a start."""


@dataclass(frozen=True, slots=True)
class Gap:
    """Times are seconds of CLOCK_BOOTTIME."""

    cause: GapCause
    since_s: float
    until_s: float | None = None
    """When to forget it; None while this node is expected to serve."""


class GapBook:
    """The gaps of this node's modules."""

    def __init__(self, stored: Mapping[str, Gap], are_new: Mapping[str, bool], now_s: float) -> None:
        """Go on with the gaps that the last farmd has `stored`, so that a restart does not prolong an excuse.

        `are_new` says for each module whether it has never begun on this node.
        """
        self.gaps: dict[str, Gap] = {}
        self._seen: dict[str, ModuleSeen] = {}
        for name, is_new in are_new.items():
            gap = stored.get(name)
            if gap is None or (gap.until_s is not None and (is_new or gap.until_s < now_s)):
                gap = Gap(GapCause.NEW if is_new else GapCause.START, now_s)
            self.gaps[name] = gap

    def observe(self, name: str, seen: ModuleSeen, now_s: float) -> None:
        """Begin, end or keep the gap of the module `name`."""
        before, self._seen[name] = self._seen.get(name), seen
        gap = self.gaps.get(name)
        is_open = gap is not None and gap.until_s is None
        if seen.serves:
            if is_open:
                self._end(name, now_s)
        elif seen.has_failed:
            self.fail(name, now_s)
        elif before is not None and before.serves:
            if not is_open:
                self.gaps[name] = Gap(GapCause.FAILURE if seen.is_unwell else GapCause.STOP, now_s)
        elif not seen.runs and (seen.stands_by or not seen.is_wanted):
            if gap is not None and is_open:
                # A standby's own start says nothing about the service. Any other gap goes on at the other node.
                self.gaps[name] = replace(gap, until_s=now_s + (0 if gap.cause is GapCause.START else PLANNED_S))
        elif not is_open and (seen.runs or (before is not None and not before.is_wanted)):
            is_new = gap is not None and gap.cause is GapCause.NEW and now_s - gap.since_s < PLANNED_S
            self.gaps[name] = Gap(GapCause.NEW if is_new else GapCause.START, now_s)

    def fail(self, name: str, now_s: float) -> None:
        """Record that the module `name` has failed. That lasts until it serves, stands by, or is stopped."""
        gap = self.gaps.get(name)
        if gap is None or gap.cause is not GapCause.FAILURE or gap.until_s is not None:
            self.gaps[name] = Gap(GapCause.FAILURE, now_s)

    def data(self, now_s: float) -> Iterator[GapData]:
        """Yield the gaps for the status."""
        for name, gap in self.gaps.items():
            if gap.until_s is None or now_s < gap.until_s:
                yield GapData(module=name, cause=gap.cause, seconds=round(now_s - gap.since_s, 3))

    def _end(self, name: str, now_s: float) -> None:
        gap = self.gaps.pop(name)
        if gap.cause is not GapCause.FAILURE:
            self.gaps[name] = replace(gap, until_s=now_s + _TAIL_S)
        if gap.cause is not GapCause.NEW:
            return
        # Modules that are added together share the processors. Each that comes up shows that the line moves.
        for other, waiting in self.gaps.items():
            if waiting.cause is GapCause.NEW and now_s - waiting.since_s < PLANNED_S and waiting.until_s is None:
                self.gaps[other] = replace(waiting, since_s=now_s)
