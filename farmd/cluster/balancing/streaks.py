# SPDX-License-Identifier: Apache-2.0
"""Notices that most of a node's requests fail, however few clients make them. Pure.

Behind a CDN or a gateway two addresses are all the traffic, so there are never enough clients to count.
"""

from __future__ import annotations

from collections import deque
from math import inf

from farmd.cluster.balancing.tallies import Symptom, Votes

COUNTED = (Symptom.ERROR, Symptom.LOGGED_ERROR, Symptom.LATE_2048_MS)
"""The ways in which a request can fail."""
LEAST_FAILURES = 20
_LEAST_FRACTION = 0.4
"""Less than half, because a browser asks for the icon after each failed page."""
_LEAST_S = 0.25
"""The broken pictures of one page fail all at once."""
_GOOD_ANSWERS = 10
"""This many good answers in a row end a streak."""
_PAUSE_S = 8.0
_MEMORY_S = 30.0
_STEADY_SLOTS = 4
_SLOT_S = 0.5
_STEADY_ANSWERS = 10
"""A node with this many good answers in each of its last slots has steady traffic. One visitor's comes in bursts."""


class FailureStreak:
    """The requests of one group on this node since they began to fail in one way."""

    def __init__(self) -> None:
        self._votes = Votes()
        self._began_s = 0.0
        self._failed_s = 0.0
        self._good_in_a_row = 0
        self._recent: deque[tuple[float, int]] = deque()
        self._served: deque[tuple[float, int]] = deque()
        """The good answers of the last `_STEADY_SLOTS`, by sample."""
        self._was_steady = False
        self._served_in_streak = 0

    @property
    def failures(self) -> int:
        """The number of failed requests in the last half minute, whether in a streak or not."""
        return sum(count for _, count in self._recent)

    @property
    def votes(self) -> Votes | None:
        """The failed and total requests of the streak once it is too long to be chance; otherwise None."""
        is_long = self._votes.bad >= LEAST_FAILURES and self._failed_s - self._began_s >= _LEAST_S
        return self._votes if is_long and self.failures >= LEAST_FAILURES else None

    @property
    def began_s(self) -> float:
        """The time at which the streak began, however short the streak is; infinite if there is no streak."""
        return self._began_s if self._votes.bad else inf

    @property
    def is_outage(self) -> bool:
        """Whether a steady flow of good answers has stopped with the streak. One broken page would let it go on."""
        return self.votes is not None and self._was_steady and 10 * self._served_in_streak <= self._votes.bad

    def add_sample(self, now_s: float, requests: Votes) -> None:
        """Count the requests of one sample, and end the streak if the failures have stopped or become rare."""
        while self._recent and now_s - self._recent[0][0] > _MEMORY_S:
            self._recent.popleft()
        while self._served and now_s - self._served[0][0] >= _STEADY_SLOTS * _SLOT_S:
            self._served.popleft()
        self._served.append((now_s, requests.total - requests.bad))
        self._served_in_streak += requests.total - requests.bad
        if requests.bad:
            self._recent.append((now_s, requests.bad))
            if not self._votes.bad:
                self._began_s = now_s
                self._was_steady = self._is_steady(now_s)
                self._served_in_streak = 0
            self._failed_s = now_s
        self._good_in_a_row = 0 if requests.bad else self._good_in_a_row + requests.total
        self._votes = Votes(self._votes.bad + requests.bad, self._votes.total + requests.total)
        has_stopped = self._good_in_a_row >= _GOOD_ANSWERS or now_s - self._failed_s > _PAUSE_S
        if has_stopped or self._votes.fraction < _LEAST_FRACTION:
            self.end()

    def end(self) -> None:
        """End the streak. Its failures still count in `failures`."""
        self._votes = Votes()

    def _is_steady(self, now_s: float) -> bool:
        slots = [0] * _STEADY_SLOTS
        for at_s, count in self._served:
            slots[int((now_s - at_s) / _SLOT_S)] += count
        return min(slots) >= _STEADY_ANSWERS
