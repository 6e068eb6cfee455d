# SPDX-License-Identifier: Apache-2.0
"""Decides where one proxy sends requests, and which nodes it leaves out for failing them. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from math import inf

from farmd.cluster.balancing.canary import is_no_chance
from farmd.cluster.balancing.tallies import Votes
from farmd.model.cluster.nodes import NodeId
from farmd.model.measured.proxy import NO_REQUESTS, RequestCounts

DRAWS = 100
"""Each request draws a number below this, which may decide on its first choice."""
RECENT_S = 10.0
_WINDOWS_S = (RECENT_S, 60.0)
"""The short one is quick, and the long one has enough requests on a quiet site."""
_EJECTED_FROM = 0.1
"""A node that fails a smaller part of its requests is only reported."""
_EJECTED_S = (10.0, 20.0, 40.0, 60.0)
_FORGIVEN_S = 300.0


@dataclass(frozen=True, slots=True)
class ProxyRouting:
    """What farmd tells a running HAProxy."""

    weights: Mapping[NodeId, int] = field(default_factory=dict)
    """The nodes that get requests. With the weight 0, only those for which they are the first choice."""
    first_choices: Mapping[int, NodeId | None] = field(default_factory=dict)
    """By draw; None: the least busy node. The draws that are missing go to the own node, unless that is busy."""


def route(weights: Mapping[NodeId, int], ejected: Collection[NodeId], me: NodeId, *, has_canary: bool) -> ProxyRouting:
    """Return the routing of the proxy on the node `me`, for the view's `weights` and without the `ejected` nodes.

    At least half of the serving nodes stay, however many are `ejected`. With `has_canary`, unequal weights are kept to
    by a random draw, so that the lightest node gets no more than its share.
    """
    serving = {node: weight for node, weight in sorted(weights.items()) if weight}
    for node in [node for node in ejected if node in serving][: len(serving) // 2]:
        del serving[node]
    if len(set(serving.values())) < 2:
        return ProxyRouting(serving)
    if not has_canary:
        own_draws = DRAWS * serving.get(me, 0) // max(serving.values())
        return ProxyRouting(serving, dict.fromkeys(range(own_draws, DRAWS)))
    # An idle node is always the least busy, so only the draw can keep a canary to its share.
    first_choices: dict[int, NodeId | None] = {}
    passed = 0
    lightest_first = sorted(serving, key=serving.__getitem__)
    for node in lightest_first:
        passed += serving[node]
        first_choices |= dict.fromkeys(range(len(first_choices), round(DRAWS * passed / sum(serving.values()))), node)
    return ProxyRouting(serving | {lightest_first[0]: 0}, first_choices)


@dataclass(frozen=True, slots=True)
class RepeatedFailures:
    """A node's share of requests that had to be retried, while clearly fewer have failed on the other nodes."""

    votes: Votes
    at_s: float
    ejected_until_s: float = -inf
    ejections: int = 0


class NodeOutliers:
    """Finds the nodes that fail clearly more requests than the others, by one proxy's counters.

    Only failures that were retried count against a node. So a page that fails everywhere counts against none: its
    retries fail on the others.
    """

    def __init__(self) -> None:
        self.totals: dict[NodeId, RequestCounts] = {}
        self._history: deque[tuple[float, Mapping[NodeId, RequestCounts]]] = deque()
        self._failures: dict[NodeId, RepeatedFailures] = {}
        self._counted_from_s: dict[NodeId, float] = {}

    def add(self, now_s: float, news: Mapping[NodeId, RequestCounts], waiting: Mapping[NodeId, int]) -> None:
        """Add each node's request counts since the last call (`news`), and judge the nodes that had retries.

        `waiting` is the number of requests that each node has now.
        """
        self.totals = self.totals | {node: self.totals.get(node, NO_REQUESTS) + new for node, new in news.items()}
        if not self._history or now_s - self._history[-1][0] >= 0.9:
            self._history.append((now_s, self.totals))
        while len(self._history) > 1 and now_s - self._history[0][0] > _WINDOWS_S[-1]:
            self._history.popleft()
        for node, new in news.items():
            if new.repeated and node not in self.ejected(now_s):
                self._judge(node, now_s, sum(waiting.values()) - waiting.get(node, 0))

    def since(self, from_s: float) -> tuple[float, dict[NodeId, RequestCounts]]:
        """Return the time of the first reading from `from_s` on, and each node's request counts since then."""
        readings = (reading for reading in self._history if reading[0] >= from_s)
        at_s, before = next(readings, (from_s, self.totals))
        return at_s, {node: total - before.get(node, NO_REQUESTS) for node, total in self.totals.items()}

    def ejected(self, now_s: float) -> list[NodeId]:
        """Return the nodes that should get no requests now."""
        return [node for node, failures in self._failures.items() if now_s < failures.ejected_until_s]

    def recent_failures(self, node: NodeId, now_s: float) -> RepeatedFailures | None:
        """Return the retried failures of `node`, or None once `RECENT_S` have passed since them and its ejection."""
        record = self._failures.get(node)
        return record if record and now_s < max(record.at_s, record.ejected_until_s) + RECENT_S else None

    def forgive(self, node: NodeId, now_s: float) -> None:
        """Forget the past failures of `node`, because its application is being changed or restarted."""
        self._failures.pop(node, None)
        self._counted_from_s[node] = now_s

    def _judge(self, node: NodeId, now_s: float, waiting_elsewhere: int) -> None:
        """Record failures against `node` if its share of retries exceeds the others' failures beyond chance.

        A large share also ejects the node. `waiting_elsewhere` is the number of requests under way on other nodes; they
        count as failed there.
        """
        for window_s in _WINDOWS_S:
            counts = self.since(max(now_s - window_s, self._counted_from_s.get(node, -inf)))[1]
            node_counts = counts.pop(node)
            others = sum(counts.values(), NO_REQUESTS)
            votes = Votes(node_counts.repeated, node_counts.ended)
            # A retry that is under way may still fail.
            if is_no_chance(votes, Votes(others.failed + waiting_elsewhere, others.ended + waiting_elsewhere)):
                self._record_failures(node, now_s, votes)
                if votes.fraction >= _EJECTED_FROM:
                    return

    def _record_failures(self, node: NodeId, now_s: float, votes: Votes) -> None:
        """Record the failures of `node`, and eject it for a growing time if their share is at least `_EJECTED_FROM`.

        `votes` counts the node's retried requests out of all that have ended.
        """
        before = self._failures.get(node)
        if before is None or now_s - before.at_s > _FORGIVEN_S:
            before = RepeatedFailures(votes, now_s)
        if votes.fraction < _EJECTED_FROM:
            self._failures[node] = RepeatedFailures(votes, now_s, before.ejected_until_s, before.ejections)
            return
        until_s = now_s + _EJECTED_S[min(before.ejections, len(_EJECTED_S) - 1)]
        self._failures[node] = RepeatedFailures(votes, now_s, until_s, before.ejections + 1)
        self._counted_from_s[node] = until_s - 1
