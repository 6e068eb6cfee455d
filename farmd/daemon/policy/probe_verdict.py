# SPDX-License-Identifier: Apache-2.0
"""Decides from single probes in which respects this node serves clients worse than another. Pure.

A *subject* is what is probed: a rule, by its index; the routers of one IP version; the networks of a group; or one port
of a VIP that has one owner.

A node gives away only what another node passes. So if one change of a firewall hits all nodes, no client moves. That
needs a fresh word of the others: a node that hears of a peer's first failure withdraws its own pass, and probes again.
And a failure counts only if it came after that word: when all nodes are repaired at once, one of them notices first.
"""

from __future__ import annotations

from collections.abc import Iterable, Set

from farmd.host.frames.client_probe import Outcome
from farmd.model.network.rules import MAX_GROUPS, MAX_RULES, Rule

ROUTERS = {4: MAX_RULES + 1, 6: MAX_RULES + 2}
NETWORKS = range(MAX_RULES + 3, MAX_RULES + 3 + MAX_GROUPS)
_PORTS = 1 << 16
_FAILURES = 3
_HOLD_S = 20.0
"""What is given away stays so for this long after the last pass elsewhere: the other node's farmd may be restarting."""


def network_subject(group: int) -> int:
    """Return the probe subject (a number) that stands for all networks in which `group` has VIPs."""
    return NETWORKS[group]


def port_subject(rule: Rule) -> int:
    """Return the probe subject (a number) that stands for `rule`, which is narrowed down to one port."""
    return rule.index * _PORTS + rule.port


def is_port(subject: int) -> bool:
    """Return whether `subject` stands for a single port, as made by `port_subject`."""
    return subject >= _PORTS


def rule_and_port(subject: int) -> tuple[int, int]:
    """Return the rule's index and the port of a `port_subject`."""
    return divmod(subject, _PORTS)


class ProbeVerdicts:
    """The results of the probes of this node's own subjects."""

    def __init__(self) -> None:
        self.outcomes: dict[int, Outcome] = {}
        """The last outcome of each subject."""
        self._failures: dict[int, int] = {}
        self._passed_elsewhere: Set[int] = frozenset()
        self._worse: dict[int, int] = {}
        """How many of a subject's last probes have failed while another node passed."""
        self._away_until_s: dict[int, float] = {}

    def record_outcome(self, subject: int, outcome: Outcome) -> None:
        """Record the `outcome` of a probe of `subject`."""
        self.outcomes[subject] = outcome
        self._failures[subject] = 0 if outcome is Outcome.ANSWERED else self._failures.get(subject, 0) + 1
        is_worse = outcome is not Outcome.ANSWERED and subject in self._passed_elsewhere
        self._worse[subject] = self._worse.get(subject, 0) + 1 if is_worse else 0

    def forget(self, subjects: Iterable[int]) -> None:
        """Drop the outcomes and failure counts of `subjects`, so that they count as not probed."""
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
        """Return the probe subjects that this node should give up, because they fail here and pass on another node.

        `passed_elsewhere` is remembered, and only failures after a subject appeared in it count. A failing subject
        stays in the result for `_HOLD_S` after its last pass elsewhere.
        """
        self._passed_elsewhere = passed_elsewhere
        self._worse = {subject: count for subject, count in self._worse.items() if subject in passed_elsewhere}
        # A network's next question is always on its way, so its first failure may be older than the other's pass.
        worse = (subject for subject, count in self._worse.items() if count >= (2 if subject in NETWORKS else 1))
        until_s = self._away_until_s | dict.fromkeys(worse, now_s + _HOLD_S)
        self._away_until_s = {subject: until_s[subject] for subject in self.failed if until_s.get(subject, 0) > now_s}
        return set(self._away_until_s)
