# SPDX-License-Identifier: Apache-2.0
"""Says whether a node's clients fare clearly worse than those of most peers. Pure.

Nothing is bad by itself: long polls, a slow database and a broken page look the same on every node.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import log

from farmd.cluster.balancing.tallies import ERRORS, HANGS, Symptom, Tallies, Votes, Window


@dataclass(frozen=True, slots=True)
class Criterion:
    """One way to be worse than the peers."""

    symptom: Symptom
    of_peers: Symptom
    """Peers must meet a shorter deadline. Otherwise 65 ms would be clearly worse than 63 ms."""
    windows: tuple[Window, ...]
    least_fraction: float
    percent: int
    """The share drops to this at once. From there, and with 100, it drops by one step."""
    lasts_s: float = 0.0
    is_failure: bool = False
    """Clients get no page, and not only a late one."""
    counts_requests: bool = False
    """The votes are those of a streak, and not of clients."""


_ALL = tuple(Window)
CRITERIA = (
    Criterion(Symptom.ERROR, Symptom.ERROR, _ALL, 0.1, 2, is_failure=True),
    Criterion(Symptom.LOGGED_ERROR, Symptom.LOGGED_ERROR, _ALL, 0.1, 2, is_failure=True),
    Criterion(Symptom.LATE_2048_MS, Symptom.LATE_512_MS, _ALL[1:], 0.1, 2, is_failure=True),
    Criterion(Symptom.LATE_1024_MS, Symptom.LATE_256_MS, _ALL[1:], 0.2, 2, is_failure=True),
    # The peers look at their sockets at other moments.
    Criterion(Symptom.UNREAD, Symptom.UNREAD, _ALL[1:], 0.5, 2, lasts_s=1.0, is_failure=True),
    Criterion(Symptom.UNANSWERED, Symptom.LATE_32_MS, _ALL[:1], 0.95, 2),
    Criterion(Symptom.LATE_512_MS, Symptom.LATE_128_MS, _ALL[1:], 0.3, 8),
    Criterion(Symptom.LATE_256_MS, Symptom.LATE_64_MS, _ALL[1:], 0.3, 8),
    # Chance makes such queues on a busy node, but does not keep them.
    *(
        Criterion(Symptom(late), Symptom(late - 1), _ALL[2:], 0.6, 100, lasts_s=3.0)
        for late in range(Symptom.LATE_2048_MS, Symptom.LATE_32_MS, -1)
    ),
)
"""The gravest first."""


@dataclass(frozen=True, slots=True)
class Certainty:
    """How much evidence is needed."""

    clients: int
    g_value: float


PROOF = Certainty(8, 24)
"""A browser opens up to six connections. Equal nodes reach this G value once in a million comparisons."""
RELAPSE = Certainty(3, 12)
"""For a node that has been found worse before, and has few clients."""
DOUBT = Certainty(1, 0)
"""Enough to keep a node from getting more clients. With a small share of a quiet site, it may have only one."""
FEW_CLIENTS = 5
"""A window with fewer clients says nothing of a trend."""


@dataclass(frozen=True, slots=True)
class Evidence:
    """How a node is worse."""

    criterion: Criterion
    votes: Votes
    peers_fraction: float

    @property
    def text(self) -> str:
        """A sentence for messages that says how many clients or requests had the symptom."""
        if self.criterion.counts_requests:
            return f"{self.votes.bad} of its last {self.votes.total} requests {self.criterion.symptom.text}"
        others = f"against {100 * self.peers_fraction:.0f} % on the other nodes"
        return f"{self.votes.bad} of its last {self.votes.total} clients {self.criterion.symptom.text}, {others}"


def find_evidence(
    own: Tallies, peers: Sequence[Tallies], certainty: Certainty, *, only_failures: bool = False
) -> Evidence | None:
    """Return the gravest way in which a node's tallies `own` are worse than those of most `peers`; else None.

    `certainty` sets how many affected clients and how much significance are needed. With `only_failures`, mere slowness
    is ignored.
    """
    for criterion in (candidate for candidate in CRITERIA if candidate.is_failure or not only_failures):
        windows = own[criterion.symptom]
        for window in criterion.windows:
            votes = windows[window]
            if votes.bad < certainty.clients or votes.fraction < criterion.least_fraction or _is_over(windows, window):
                continue
            better = sum(_is_worse(votes, peer, criterion.of_peers, window, certainty) for peer in peers)
            if 2 * better > len(peers):
                from statistics import median  # Slow to import, and `farmctl status` seldom gets here.

                return Evidence(criterion, votes, median(peer[criterion.symptom][window].fraction for peer in peers))
    return None


def find_relapse(own: Tallies, peers: Sequence[Tallies], before: Criterion) -> Evidence | None:
    """Return evidence if a node fails again by the criterion `before`; otherwise None. One client is enough.

    The peers need no clients for that, but it does not count if half of them fail in this way, too.
    """
    windows = own[before.symptom]
    votes = windows[Window.SECONDS]
    if votes.fraction < 0.5 or _is_over(windows, Window.SECONDS):
        return None
    fractions = sorted(peer[before.symptom][Window.SECONDS].fraction for peer in peers)
    if not fractions or (usual := fractions[len(fractions) // 2]) >= votes.fraction / 2:
        return None
    return Evidence(replace(before, counts_requests=False), votes, usual)


def streak_evidence(symptom: Symptom, requests: Votes) -> Evidence:
    """Return evidence that most `requests` of a node fail with `symptom`. No peers are compared."""
    return Evidence(Criterion(symptom, symptom, (), 0.0, 2, is_failure=True, counts_requests=True), requests, 0.0)


def failure_in(own: Tallies) -> Symptom | None:
    """Return the symptom with which a node has failed at least half of its latest clients, however few; else None.

    No peers are compared.
    """
    for symptom in (*ERRORS, *HANGS):
        if own[symptom][Window.SECONDS].fraction >= 0.5:
            return symptom
    return None


def _is_over(windows: Sequence[Votes], window: Window) -> bool:
    """Return whether a symptom has passed: the latest clients fared much better than those of the whole `window`.

    `windows` has one node's votes on that symptom, for each `Window`.
    """
    fraction = windows[window].fraction
    return any(
        votes.total * fraction >= FEW_CLIENTS / 2 and votes.fraction < fraction / 2 for votes in windows[1:window]
    )


def _is_worse(own: Votes, peer: Tallies, symptom: Symptom, window: Window, certainty: Certainty) -> bool:
    """Return whether the votes `own` are significantly worse than those of `peer` for `symptom`, by a G-test.

    The peer's worst window counts: a common fault does not begin or end on all nodes in the same moment.
    """
    if symptom is Symptom.UNREAD and peer[Symptom.LATE_1024_MS][Window.SECONDS].fraction >= 0.5:
        return False
    windows = peer[symptom][: max(window, Window.SECONDS) + 1]
    recent = [votes for votes in windows if votes.total >= FEW_CLIENTS]
    if not recent:  # Empty queues are sure without any clients to count.
        return symptom is Symptom.UNREAD and not windows[-1].bad
    fraction = max(window_votes.fraction for window_votes in recent)
    if own.fraction < min(4 * fraction, fraction + 0.5):
        return False
    total = recent[-1].total
    pooled = _likelihood(own.bad + fraction * total, own.total + total)
    return 2 * (_likelihood(*own) + _likelihood(fraction * total, total) - pooled) >= certainty.g_value


def _likelihood(bad: float, total: float) -> float:
    """Return the binomial log-likelihood of `bad` out of `total` at the rate `bad / total`, for the G-test."""
    return sum(count * log(count / total) for count in (bad, total - bad) if count > 0)
