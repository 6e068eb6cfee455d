# SPDX-License-Identifier: Apache-2.0
"""From single probes to a decision: which rules this node gives away. Pure.

A *subject* is what is probed: a rule, by its index, or the routers of one IP version.

A node gives away only what another node passes. So if one change of a firewall hits all nodes, no client moves. That
needs a fresh word of the others: a node that hears of a peer's first failure withdraws its own pass, and probes again.
And a failure counts only if it came after that word: when all nodes are repaired at once, one of them notices first.
"""

from __future__ import annotations

from collections.abc import Iterable, Set

from farmd.host.frames.client_probe import Outcome
from farmd.model.rules import MAX_RULES

ROUTERS = {4: MAX_RULES + 1, 6: MAX_RULES + 2}
_FAILURES = 3
_HOLD_S = 20.0
"""What is given away stays so for this long after the last pass elsewhere: the other node's farmd may be restarting."""


class ProbeVerdicts:
    """What this node knows of its own subjects."""

    def __init__(self) -> None:
        self.outcomes: dict[int, Outcome] = {}
        """The last of each subject."""
        self._failures: dict[int, int] = {}
        self._passed_elsewhere: Set[int] = frozenset()
        self._worse: set[int] = set()
        """The subjects whose last probe has failed while another node passed."""
        self._away_until_s: dict[int, float] = {}

    def note(self, subject: int, outcome: Outcome) -> None:
        """A probe has ended."""
        self.outcomes[subject] = outcome
        self._failures[subject] = 0 if outcome is Outcome.ANSWERED else self._failures.get(subject, 0) + 1
        is_worse = outcome is not Outcome.ANSWERED and subject in self._passed_elsewhere
        (self._worse.add if is_worse else self._worse.discard)(subject)

    def forget(self, subjects: Iterable[int]) -> None:
        """Nothing is known of these any more."""
        for subject in list(subjects):
            self.outcomes.pop(subject, None)
            self._failures.pop(subject, None)

    @property
    def passed(self) -> set[int]:
        """The subjects whose last probe was answered."""
        return {subject for subject, count in self._failures.items() if not count}

    @property
    def suspect(self) -> set[int]:
        """The subjects whose last probe has failed."""
        return self._failures.keys() - self.passed

    @property
    def failed(self) -> dict[int, Outcome]:
        """The subjects that have failed several times in a row, and how."""
        return {subject: self.outcomes[subject] for subject, count in self._failures.items() if count >= _FAILURES}

    def given_away(self, now_s: float, passed_elsewhere: Set[int]) -> set[int]:
        """The subjects for which another node is better than this one."""
        self._passed_elsewhere = passed_elsewhere
        self._worse &= passed_elsewhere
        until_s = self._away_until_s | dict.fromkeys(self._worse, now_s + _HOLD_S)
        self._away_until_s = {subject: until_s[subject] for subject in self.failed if until_s.get(subject, 0) > now_s}
        return set(self._away_until_s)
