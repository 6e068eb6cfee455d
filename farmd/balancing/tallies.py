# SPDX-License-Identifier: Apache-2.0
"""Counts how a node's recent clients have fared. Pure.

Each bucket has one vote, its latest outcome. So one client counts once, however many requests it makes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum
from typing import NamedTuple

from farmd.model.buckets import ALL_BUCKETS
from farmd.model.traffic import GroupSample, Outcomes


class Symptom(IntEnum):
    """What a client may suffer. The numbers are places in a `NodeReport`."""

    LATE_32_MS = 0
    LATE_64_MS = 1
    LATE_128_MS = 2
    LATE_256_MS = 3
    LATE_512_MS = 4
    LATE_1024_MS = 5
    LATE_2048_MS = 6
    UNANSWERED = 7
    """It has waited for 64 ms, and has had no answer since."""
    ERROR = 8
    LOGGED_ERROR = 9
    """An access log says so. It names no buckets, so there an address has the vote."""

    @property
    def deadline_ms(self) -> int:
        """The time in the name of a LATE symptom."""
        return 32 << self

    @property
    def text(self) -> str:
        """What follows "its clients"."""
        if self >= Symptom.UNANSWERED:
            return "got no answer" if self is Symptom.UNANSWERED else "got errors"
        wait_ms = self.deadline_ms
        return f"waited over {wait_ms // 1000} s" if wait_ms > 1000 else f"waited over {wait_ms} ms"


class Window(IntEnum):
    """How far back a tally looks. Short windows are quick, and long ones have enough clients on a quiet site."""

    INSTANT = 0
    SECOND = 1
    SECONDS = 2
    MINUTE = 3


_SLOTS = {Window.INSTANT: (0.15, 0.0), Window.SECOND: (0.95, 0.15), Window.SECONDS: (8, 1), Window.MINUTE: (64, 8)}
"""A window's length in seconds, and that of the slots in which it forgets."""


class Votes(NamedTuple):
    """So many clients had a symptom, of so many."""

    bad: int = 0
    total: int = 0

    @property
    def fraction(self) -> float:
        """0 without clients."""
        return self.bad / self.total if self.total else 0.0


Tallies = tuple[tuple[Votes, ...], ...]
"""By `Symptom`, then by `Window`."""
NO_TALLIES: Tallies = ((Votes(),) * len(Window),) * len(Symptom)


def pooled(nodes: Iterable[Sequence[Votes]]) -> list[Votes]:
    """Add up the votes of several nodes. Each has them by `Symptom`."""
    each = list(nodes)
    return [Votes(sum(one[at].bad for one in each), sum(one[at].total for one in each)) for at in Symptom]


def timeless(votes: Sequence[Votes]) -> Tallies:
    """Return tallies that have the same votes in every window."""
    return tuple((one,) * len(Window) for one in votes)


def symptoms_of(sample: GroupSample | None, logged: Outcomes) -> dict[Symptom, Outcomes]:
    """Return what the filter and the access logs have seen, without symptoms that no client was tested for."""
    found = {Symptom.LOGGED_ERROR: logged}
    if sample is not None:
        found |= {one: sample.by_deadline[one.deadline_ms] for one in Symptom if one <= Symptom.LATE_2048_MS}
        answered = sample.by_result.good | sample.by_result.bad
        found[Symptom.UNANSWERED] = Outcomes(answered, found[Symptom.LATE_64_MS].bad & ~answered)
        found[Symptom.ERROR] = sample.by_result
    return {symptom: one for symptom, one in found.items() if one.good or one.bad}


class RecentClients:
    """The clients of one group on this node."""

    def __init__(self) -> None:
        self._bad = [0] * len(Symptom)
        self._slots: dict[Window, list[tuple[float, list[int]]]] = {window: [] for window in Window}
        """When each slot began, and the buckets that were seen in it, by symptom."""

    def add(self, now_s: float, symptoms: Mapping[Symptom, Outcomes]) -> None:
        """Take in one sample."""
        for window, slots in self._slots.items():
            length_s, slot_s = _SLOTS[window]
            while slots and now_s - slots[0][0] > length_s:
                del slots[0]
            if symptoms and (not slots or now_s - slots[-1][0] > slot_s):
                slots.append((now_s, [0] * len(Symptom)))
        for symptom, outcomes in symptoms.items():
            self._bad[symptom] = self._bad[symptom] & ~outcomes.good | outcomes.bad
            for slots in self._slots.values():
                slots[-1][1][symptom] |= outcomes.good | outcomes.bad

    def tallies(self, own: int) -> Tallies:
        """Count in the buckets `own`. The long polls that stay behind in others would make a small share look slow."""
        if not self._slots[Window.MINUTE]:
            return NO_TALLIES
        return tuple(tuple(self._count(symptom, window, own) for window in self._slots) for symptom in Symptom)

    def _count(self, symptom: Symptom, window: Window, own: int) -> Votes:
        seen = 0
        for _, slot in self._slots[window]:
            seen |= slot[symptom]
        seen &= ALL_BUCKETS if symptom is Symptom.LOGGED_ERROR else own
        return Votes((seen & self._bad[symptom]).bit_count(), seen.bit_count())
