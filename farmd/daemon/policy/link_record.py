# SPDX-License-Identifier: Apache-2.0
"""Decides which hosts a node probes on one network, and what follows from their answers. Pure.

While all is well it asks one peer. If that misses an answer, the fault may be at either end, so it asks a third host,
too: another peer, a router or a client. A node that reaches none of them is cut off.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from itertools import cycle, islice

from farmd.model.network.rules import Address

_WINDOW = 120
"""So many results are kept of each host."""
_LOSSES = re.compile(r"(?<=\+)-{1,3}(?=\+)")
"""A longer silence is an outage, such as a peer's reboot."""
_LEAST_LOSSES = 4
_TRIES = 3
"""Questions in a round while nobody answers, so that chance does not make a lossy link look dead."""


class LinkRecord:
    """The results of the questions on one interface."""

    def __init__(self) -> None:
        self.peer: Address | None = None
        self._third: Address | None = None
        """Another host that answers."""
        self._results: dict[Address, str] = {}
        """Oldest first: + for an answer, - for none."""
        self._asked: list[Address] = []
        self._tried: set[Address] = set()
        self._silent_rounds = 0

    @property
    def needs_third(self) -> bool:
        """Whether the peer has missed an answer lately, and no other host is known to answer."""
        return "-" in self._results_of(self.peer) and self._third is None

    @property
    def is_dead(self) -> bool:
        """Whether no host has answered for two rounds of probes.

        One round does not show a dead link: perhaps only the peer was asked.
        """
        return self._silent_rounds > 1

    @property
    def hears_peer(self) -> bool:
        """Whether the peer has answered the last probe."""
        return self._results_of(self.peer).endswith("+")

    @property
    def misses_peer(self) -> bool:
        """Whether the peer has stopped answering."""
        return self._results_of(self.peer).endswith("-" * _TRIES)

    @property
    def has_third(self) -> bool:
        """Whether a host besides the peer answers, so that a `loss` is known to be at this node's end."""
        return self._third is not None

    @property
    def loss(self) -> float:
        """The fraction of recent probes that got no answer; 0 if those are few, or if a third host answers well."""
        return min(
            (_loss(self._results_of(host)) for host in (self.peer, self._third) if host is not None), default=0.0
        )

    def to_ask(self, peer: Address, others: Sequence[Address]) -> list[Address]:
        """Begin a round of probes, and return the hosts to probe: `peer` and, if it misses answers, some of `others`.

        `others` are hosts that may be in the network, the most likely first.
        """
        self.peer = peer
        if self._third == peer or "-" not in self._results_of(peer):
            self._third = None
        self._results = {host: self._results_of(host) for host in (peer, self._third) if host is not None}
        self._asked = list(self._results)
        if self.needs_third:
            if self._tried.issuperset(others):
                self._tried.clear()
            self._asked += islice((host for host in others if host not in self._tried), _TRIES - 1)
            self._tried.update(self._asked)
        else:
            self._tried.clear()
        return list(islice(cycle(self._asked), _TRIES)) if self.is_dead else self._asked

    def record_answers(self, answered: Collection[Address]) -> None:
        """Record which hosts have `answered` since `to_ask`. Answers to the kernel's own questions count too."""
        if not self._asked:
            return
        self._silent_rounds = 0 if answered else self._silent_rounds + 1
        for host in self._asked:
            self._results[host] = (self._results_of(host) + ("+" if host in answered else "-"))[-_WINDOW:]
        if self._third is None or self._results_of(self._third).endswith("-" * _TRIES):
            self._third = next((host for host in self._asked[1:] if host in answered), None)
        self._asked = []

    def _results_of(self, host: Address | None) -> str:
        """Return the recent results of `host`, oldest first: "+" for an answer, "-" for none."""
        return "" if host is None else self._results.get(host, "")


def _loss(results: str) -> float:
    """Return the fraction of probes in `results` that were lost in short gaps; 0 if there are too few such gaps."""
    losses = _LOSSES.findall(results)
    lost = sum(map(len, losses))
    return lost / (lost + results.count("+")) if len(losses) >= _LEAST_LOSSES else 0.0
