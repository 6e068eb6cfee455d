# SPDX-License-Identifier: Apache-2.0
"""Judges a node with a new release against the others, over the whole time of its trial. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from farmd.balancing.outliers import FEW_CLIENTS, PROOF, RELAPSE, find_evidence
from farmd.balancing.tallies import Symptom, Votes, pooled, timeless
from farmd.model.rolling import CanaryData
from farmd.model.statuses import StatusCounts
from farmd.model.traffic import Outcomes

_ERRORS = (Symptom.ERROR, Symptom.LOGGED_ERROR)


class TrialClients:
    """The clients of one group on one node since a trial began."""

    def __init__(self) -> None:
        self._seen = [0] * len(Symptom)
        self._bad = [0] * len(Symptom)
        self.statuses = StatusCounts()

    def add(self, symptoms: Mapping[Symptom, Outcomes]) -> None:
        """Take in one sample. A quick answer makes up for a cold cache, but a good page not for a broken one."""
        for symptom, outcomes in symptoms.items():
            forgiven = 0 if symptom in _ERRORS else outcomes.good
            self._bad[symptom] = self._bad[symptom] & ~forgiven | outcomes.bad
            self._seen[symptom] |= outcomes.good | outcomes.bad

    def votes(self) -> list[Votes]:
        """Return the votes by `Symptom`."""
        return [Votes(bad.bit_count(), seen.bit_count()) for bad, seen in zip(self._bad, self._seen, strict=True)]


def judge_canary(own: Mapping[str, list[Votes]], peers: Sequence[Mapping[str, list[Votes]]]) -> CanaryData:
    """Compare the canary's votes with those of all peers together. Both are by group."""
    found = CanaryData(clients=0, is_conclusive=False, failure="", slowness="")
    for group, votes in own.items():
        theirs = pooled(peer[group] for peer in peers if group in peer)
        found["clients"] += _clients(votes)
        found["is_conclusive"] |= _clients(votes) >= RELAPSE.clients and _clients(theirs) >= FEW_CLIENTS
        if evidence := find_evidence(timeless(votes), [timeless(theirs)], RELAPSE, only_failures=True):
            found["failure"] = evidence.text
        elif evidence := find_evidence(timeless(votes), [timeless(theirs)], PROOF):
            found["slowness"] = evidence.text
    return found


def without_statuses(trials: Mapping[str, TrialClients]) -> list[str]:
    """Return the groups that have answered clients, and whose error pages would have passed for good ones."""
    return [group for group, trial in trials.items() if trial.statuses.answers and not trial.statuses.are_seen]


def _clients(votes: Sequence[Votes]) -> int:
    return max(one.total for one in votes)
