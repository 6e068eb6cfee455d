# SPDX-License-Identifier: Apache-2.0
"""Counts how a node's recent clients have fared. Pure.

Each bucket has one vote, its latest outcome. So one client counts once, however many requests it makes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum
from typing import NamedTuple

from farmd.model.cluster.buckets import ALL_BUCKETS
from farmd.model.measured.traffic import GroupSample, Outcomes


class Symptom(IntEnum):
    """A way in which a client can be served badly. The numbers are positions in a `NodeReport`."""

    LATE_32_MS = 0
    LATE_64_MS = 1
    LATE_128_MS = 2
    LATE_256_MS = 3
    LATE_512_MS = 4
    LATE_1024_MS = 5
    LATE_2048_MS = 6
    UNANSWERED = 7
    """The client has waited for 64 ms, and has had no answer since."""
    ERROR = 8
    LOGGED_ERROR = 9
    """An access log says so. It names no buckets, so there an address has the vote."""
    UNREAD = 10
    """For a second the application has not accepted its connection, or not read its data."""

    @property
    def deadline_ms(self) -> int:
        """The wait in milliseconds that the name of this LATE symptom gives."""
        return 32 << self

    @property
    def text(self) -> str:
        """The phrase that describes the symptom after "its clients", such as "got errors"."""
        if self is Symptom.UNREAD:
            return "were not accepted, or their data not read"
        if self >= Symptom.UNANSWERED:
            return "got no answer" if self is Symptom.UNANSWERED else "got errors"
        wait_ms = self.deadline_ms
        return f"waited over {wait_ms // 1000} s" if wait_ms > 1000 else f"waited over {wait_ms} ms"


ERRORS = (Symptom.ERROR, Symptom.LOGGED_ERROR)
HANGS = (Symptom.LATE_1024_MS, Symptom.LATE_2048_MS, Symptom.UNREAD)
"""With these or with `ERRORS`, a client gets no page, and not only a late one."""
_PAGE_S = 2.0
"""An answer this soon after an error, such as the icon, belongs to the page that has failed."""


class Window(IntEnum):
    """How far back a tally looks. Short windows are quick, and long ones have enough clients on a quiet site."""

    INSTANT = 0
    SECOND = 1
    SECONDS = 2
    MINUTE = 3


_SLOTS = {Window.INSTANT: (0.15, 0.0), Window.SECOND: (0.95, 0.15), Window.SECONDS: (8, 1), Window.MINUTE: (64, 8)}
"""A window's length in seconds, and that of the slots in which it forgets."""


class Votes(NamedTuple):
    """How many clients had a symptom (`bad`), out of how many (`total`)."""

    bad: int = 0
    total: int = 0

    @property
    def fraction(self) -> float:
        """The share of the clients that had the symptom; 0 without clients."""
        return self.bad / self.total if self.total else 0.0


Tallies = tuple[tuple[Votes, ...], ...]
"""By `Symptom`, then by `Window`."""
NO_TALLIES: Tallies = ((Votes(),) * len(Window),) * len(Symptom)


def pooled(nodes: Iterable[Sequence[Votes]]) -> list[Votes]:
    """Add up the votes of several nodes. Each has them by `Symptom`."""
    sums = [Votes()] * len(Symptom)
    for node in nodes:
        for symptom, votes in zip(Symptom, node, strict=True):
            sums[symptom] = Votes(sums[symptom].bad + votes.bad, sums[symptom].total + votes.total)
    return sums


def timeless(votes: Sequence[Votes]) -> Tallies:
    """Return tallies in which every time window has the same `votes`, given by symptom."""
    return tuple((symptom_votes,) * len(Window) for symptom_votes in votes)


def symptoms_of(
    sample: GroupSample | None, logged: Outcomes, unread: Outcomes | None = None
) -> dict[Symptom, Outcomes]:
    """Return the clients' outcomes by symptom, from the filter's `sample`, the access logs and the sockets.

    `logged` has the errors in the access logs, and `unread` the clients whose connection or data the application has
    not taken. Symptoms that no client was tested for are left out.
    """
    by_symptom = {Symptom.LOGGED_ERROR: logged, Symptom.UNREAD: unread or Outcomes()}
    if sample is not None:
        by_symptom |= {late: sample.by_deadline[late.deadline_ms] for late in Symptom if late <= Symptom.LATE_2048_MS}
        answered = sample.by_result.good | sample.by_result.bad
        by_symptom[Symptom.UNANSWERED] = Outcomes(answered, by_symptom[Symptom.LATE_64_MS].bad & ~answered)
        by_symptom[Symptom.ERROR] = sample.by_result
        by_symptom[Symptom.UNREAD] = Outcomes(
            by_symptom[Symptom.UNREAD].good | answered, by_symptom[Symptom.UNREAD].bad
        )
    return {symptom: outcomes for symptom, outcomes in by_symptom.items() if outcomes.good or outcomes.bad}


class RecentClients:
    """The clients of one group on this node."""

    def __init__(self) -> None:
        self._bad = [0] * len(Symptom)
        self._errors: dict[Symptom, deque[tuple[float, int]]] = {symptom: deque() for symptom in ERRORS}
        """The samples of the last `_PAGE_S` that had errors: when, and in which buckets."""
        self._since_errors = dict.fromkeys(ERRORS, 0)
        """The buckets that were seen since errors began, for as long as most of them have failed."""
        self._slots: dict[Window, list[tuple[float, list[int]]]] = {window: [] for window in Window}
        """When each slot began, and the buckets that were seen in it, by symptom."""

    def add(self, now_s: float, symptoms: Mapping[Symptom, Outcomes]) -> None:
        """Record one sample of the clients' outcomes by symptom, and forget those that are too old."""
        for window, slots in self._slots.items():
            length_s, slot_s = _SLOTS[window]
            while slots and now_s - slots[0][0] > length_s:
                del slots[0]
            if symptoms and (not slots or now_s - slots[-1][0] > slot_s):
                slots.append((now_s, [0] * len(Symptom)))
        for symptom, outcomes in symptoms.items():
            bad = self._with_their_pages(now_s, symptom, outcomes.bad)
            self._bad[symptom] = self._bad[symptom] & ~outcomes.good | bad
            for slots in self._slots.values():
                slots[-1][1][symptom] |= outcomes.good | outcomes.bad
            if symptom in ERRORS and (outcomes.bad or self._since_errors[symptom]):
                seen = self._since_errors[symptom] & self._seen(symptom, Window.SECONDS) | outcomes.good | outcomes.bad
                do_most_fail = 2 * (seen & self._bad[symptom]).bit_count() >= seen.bit_count()
                self._since_errors[symptom] = seen if do_most_fail else 0

    def tallies(self, own: int) -> Tallies:
        """Return the votes of the recent clients, by symptom and time window.

        `own` is the bitmap of this node's buckets. Failures count in all buckets, but slowness only in those: the queue
        that stays behind in the others would make a small share look slow. Without any buckets nothing counts: the node
        is out already, for a reason that has its own end.
        """
        if not self._slots[Window.MINUTE]:
            return NO_TALLIES
        return tuple(tuple(self._count(symptom, window, own) for window in self._slots) for symptom in Symptom)

    def since_errors(self, tallies: Tallies) -> Tallies:
        """Return `tallies` with only the clients since the errors began in the errors' window of some seconds.

        Else the good answers from before a fault outvote it for seconds, on a node with too few clients for a shorter
        window.
        """
        narrowed = list(tallies)
        for symptom in ERRORS:
            seen = self._since_errors[symptom] & self._seen(symptom, Window.SECONDS)
            if seen and tallies[symptom][Window.SECONDS].total:
                windows = list(tallies[symptom])
                windows[Window.SECONDS] = Votes((seen & self._bad[symptom]).bit_count(), seen.bit_count())
                narrowed[symptom] = tuple(windows)
        return tuple(narrowed)

    def _seen(self, symptom: Symptom, window: Window) -> int:
        """Return the bitmap of the buckets that were tested for `symptom` in `window`."""
        seen = 0
        for _, slot in self._slots[window]:
            seen |= slot[symptom]
        return seen

    def _with_their_pages(self, now_s: float, symptom: Symptom, bad: int) -> int:
        """Record the bitmap `bad` of buckets with `symptom`, and return it plus those that had it within `_PAGE_S`.

        A good answer so soon after an error belongs to the page that has failed. For a symptom that is no error, `bad`
        is returned as it is.
        """
        if (errors := self._errors.get(symptom)) is None:
            return bad
        while errors and now_s - errors[0][0] > _PAGE_S:
            errors.popleft()
        if bad:
            errors.append((now_s, bad))
        for _, buckets in errors:
            bad |= buckets
        return bad

    def _count(self, symptom: Symptom, window: Window, own: int) -> Votes:
        """Return how many of the buckets seen in `window` last had `symptom`, and how many were seen.

        Slowness counts only in the bitmap `own` of this node's buckets. Errors and hangs count in all buckets, unless
        `own` is empty.
        """
        seen = self._seen(symptom, window)
        seen &= ALL_BUCKETS if own and (symptom in ERRORS or symptom in HANGS) else own
        return Votes((seen & self._bad[symptom]).bit_count(), seen.bit_count())
