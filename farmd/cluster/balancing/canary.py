# SPDX-License-Identifier: Apache-2.0
"""Judges a node with a new release against the others, over the whole time of its trial. Pure.

It counts clients, not requests: one client's requests fail together, but a hash has dealt the clients to the nodes.
So if the release makes no difference, the failed clients are spread as by a draw, and Fisher's exact test applies.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import exp, lgamma

from farmd.cluster.balancing.outliers import FEW_CLIENTS, PROOF, RELAPSE, Evidence, find_evidence
from farmd.cluster.balancing.tallies import ERRORS, Symptom, Votes, pooled, timeless
from farmd.model.measured.statuses import StatusCounts
from farmd.model.measured.traffic import Outcomes
from farmd.model.rolling import CanaryData

_CHANCE = 1e-4
"""For one look. A trial looks twice a second, and all its looks together fail about one good release in a thousand."""


class TrialClients:
    """The clients of one group on one node since a trial began."""

    def __init__(self) -> None:
        self._seen = [0] * len(Symptom)
        self._bad = [0] * len(Symptom)
        self.statuses = StatusCounts()

    def add(self, symptoms: Mapping[Symptom, Outcomes]) -> None:
        """Add one sample of the clients' outcomes. A later quick answer clears a client's slowness, but not its error.

        Slowness may be due to a cold cache.
        """
        for symptom, outcomes in symptoms.items():
            forgiven = 0 if symptom in ERRORS else outcomes.good
            self._bad[symptom] = self._bad[symptom] & ~forgiven | outcomes.bad
            self._seen[symptom] |= outcomes.good | outcomes.bad

    def votes(self) -> list[Votes]:
        """Return, for each `Symptom`, how many clients have had it and how many were seen."""
        return [Votes(bad.bit_count(), seen.bit_count()) for bad, seen in zip(self._bad, self._seen, strict=True)]


def judge_canary(
    own: Mapping[str, list[Votes]], peers: Sequence[Mapping[str, list[Votes]]], voter: str = "client"
) -> CanaryData:
    """Judge a canary node by comparing its clients' outcomes `own` with those of all `peers` together.

    Both are by group. `voter` is the noun, such as "client", for the result's sentences.
    """
    verdict = CanaryData(clients=0, is_conclusive=False, failure="", slowness="")
    own_errors, other_errors = Votes(), Votes()
    for group, votes in own.items():
        theirs = pooled(peer[group] for peer in peers if group in peer)
        verdict["clients"] += _clients(votes)
        verdict["is_conclusive"] |= _clients(votes) >= RELAPSE.clients and _clients(theirs) >= FEW_CLIENTS
        if unlikely := [symptom for symptom in ERRORS if is_no_chance(votes[symptom], theirs[symptom])]:
            verdict["failure"] = _comparison(unlikely[0], votes[unlikely[0]], theirs[unlikely[0]], voter)
        # Hangs; and errors for most of a few clients, which need less proof.
        elif evidence := find_evidence(timeless(votes), [timeless(theirs)], RELAPSE, only_failures=True):
            verdict["failure"] = _text(evidence, theirs, voter)
        elif evidence := find_evidence(timeless(votes), [timeless(theirs)], PROOF):
            verdict["slowness"] = _text(evidence, theirs, voter)
        shown = _shown_errors(votes, theirs)
        own_errors, other_errors = _sum(own_errors, votes[shown]), _sum(other_errors, theirs[shown])
    verdict["own_failed"], verdict["own_judged"] = own_errors
    verdict["others_failed"], verdict["others_judged"] = other_errors
    verdict["summary"] = _summary(own_errors, other_errors, voter, is_conclusive=verdict["is_conclusive"])
    return verdict


def without_statuses(trials: Mapping[str, TrialClients]) -> list[str]:
    """Return the groups that have answered clients without visible HTTP statuses, so that errors would go unseen."""
    return [group for group, trial in trials.items() if trial.statuses.answers and not trial.statuses.are_seen]


def _clients(votes: Sequence[Votes]) -> int:
    """Return the number of clients seen: the largest total among the `votes` of all symptoms."""
    return max(of_symptom.total for of_symptom in votes)


def is_no_chance(own: Votes, others: Votes) -> bool:
    """Return whether `own` has significantly more bad votes than `others`, by Fisher's exact test."""
    if own.fraction <= others.fraction:
        return False
    both = _sum(own, others)
    all_draws = _log_choices(both.total, own.total)
    chance = 0.0
    for bad in range(own.bad, min(both.bad, own.total) + 1):
        chance += exp(_log_choices(both.bad, bad) + _log_choices(both.total - both.bad, own.total - bad) - all_draws)
        if chance > _CHANCE:
            return False
    return True


def _log_choices(total: int, chosen: int) -> float:
    """Return the natural logarithm of the binomial coefficient: `total` choose `chosen`."""
    return lgamma(total + 1) - lgamma(chosen + 1) - lgamma(total - chosen + 1)


def _sum(first: Votes, second: Votes) -> Votes:
    return Votes(first.bad + second.bad, first.total + second.total)


def _shown_errors(own: Sequence[Votes], others: Sequence[Votes]) -> Symptom:
    """Return the error symptom to report: the kernel's or the access log's, whichever has more failed clients.

    Both see the errors of plain HTTP, so they do not add up.
    """
    return max(ERRORS, key=lambda symptom: (own[symptom].bad, others[symptom].bad, own[symptom].total))


def _summary(own: Votes, others: Votes, voter: str, *, is_conclusive: bool) -> str:
    """Return the sentence that compares the canary's errors (`own`) with those of the `others`.

    `voter` is the noun for what was counted, such as "client". A caveat is added if there was too little traffic (not
    `is_conclusive`), or if the canary's error rate is the higher one.
    """
    numbers = _comparison(Symptom.ERROR, own, others, voter)
    if not is_conclusive:
        return f"{numbers}: too little traffic to judge the release"
    return f"{numbers}: that may be chance" if own.fraction > others.fraction else numbers


def _text(evidence: Evidence, others: Sequence[Votes], voter: str) -> str:
    """Return the sentence that compares the canary's `evidence` with the `others`' votes on the same symptom.

    `voter` is the noun for what was counted, such as "client".
    """
    symptom = evidence.criterion.symptom
    return _comparison(symptom, evidence.votes, others[symptom], voter)


def _comparison(symptom: Symptom, own: Votes, others: Votes, voter: str) -> str:
    """Return a phrase such as "3 of its 40 clients got errors, against 0 of 90 on the other nodes".

    `own` counts the canary's clients. `voter` is the singular noun for what was counted, such as "client".
    """
    own_part = f"{own.bad} of its {own.total} {voter}{'' if own.total == 1 else 's'}{_percent(own)}"
    return f"{own_part} {symptom.text}, against {others.bad} of {others.total}{_percent(others)} on the other nodes"


def _percent(votes: Votes) -> str:
    """Format the share of bad `votes` as " (12 %)"; empty below 0.1 %."""
    return f" ({100 * votes.fraction:.{0 if votes.fraction >= 0.1 else 1}f} %)" if votes.fraction >= 0.001 else ""
