# SPDX-License-Identifier: Apache-2.0
"""Keeps a few busy addresses, such as a CDN's, off one node that cannot carry them together. Pure.

A weight cannot do that: it moves buckets by their number, so two addresses may go from node to node together. Here a
node gives the bucket of an address to the peer with the fewest clients. That ends the address's sessions, so it
happens only

- when the node sheds its clients anyway, because most of their requests fail;
- in the address's first seconds on this node, if nearly all requests wait in a queue;
- if half of the requests wait over a second.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Mapping, Sequence
from math import inf
from typing import NamedTuple

from farmd.cluster.balancing.core import FULL, ShareState
from farmd.cluster.balancing.outliers import PROOF
from farmd.cluster.balancing.reports import NodeReport
from farmd.cluster.balancing.tallies import Symptom, Votes, Window
from farmd.model.measured.traffic import Outcomes


class QueueSign(NamedTuple):
    """How many of the answers in a time window must have come late."""

    symptom: Symptom
    window_s: float
    least_fraction: float


_SHORT_QUEUE = QueueSign(Symptom.LATE_64_MS, 0.35, 0.9)
"""The pictures of a browser's first page come at once, so they make no such sign."""
_LONG_QUEUE = QueueSign(Symptom.LATE_1024_MS, 1.0, 0.5)
WAITS = (_SHORT_QUEUE.symptom, _LONG_QUEUE.symptom)
"""The symptoms for which `Crowding` needs counts of answers."""
_LEAST_ANSWERS = 20
_LEAST_SAMPLES = 3
_NEW_S = 3.0
_START_S = 1.0
"""An address that is seen this soon after farmd's start may have had its sessions here for long."""
_SETTLE_S = 2.0
_FRESH_S = 1.0


class BucketMove(NamedTuple):
    """The decision to give `bucket` to the peer `node`, and the reason for messages."""

    bucket: int
    node: int
    cause: str


class _Sample(NamedTuple):
    at_s: float
    active: int
    """The buckets that have had an answer, or a request that waits."""
    arrived: int
    """Those of them that were not active before, since this node owns them."""
    requests: Mapping[Symptom, Votes]


class Crowding:
    """The busy addresses of one group on this node."""

    def __init__(self) -> None:
        self.relieved_s = -inf
        """When this node has last given an address away because of a queue."""
        self._samples: deque[_Sample] = deque()
        self._began_s = inf
        self._own = 0
        self._known = 0

    def observe(
        self, now_s: float, own: int, symptoms: Mapping[Symptom, Outcomes], requests: Mapping[Symptom, Votes]
    ) -> None:
        """Record one sample. `own` is the bitmap of this node's buckets, and `requests` has the counts for `WAITS`."""
        self._began_s = min(self._began_s, now_s)
        outcomes = symptoms.get(Symptom.UNANSWERED, Outcomes())
        active = (outcomes.good | outcomes.bad) & own
        arrived = active & ~self._known if now_s - self._began_s > _START_S else 0
        self._own = own
        self._known = self._known & own | active
        self._samples.append(_Sample(now_s, active, arrived, requests))
        while now_s - self._samples[0].at_s > _NEW_S:
            self._samples.popleft()

    def next_moves(
        self, state: ShareState, own: NodeReport, peers: Sequence[NodeReport], takers: Collection[int]
    ) -> list[BucketMove]:
        """Return the buckets that this node should give away now.

        It has just decided on `state`, by its report `own` and those of its `peers`. `takers` are the peers whose
        weights let them take a busy address.
        """
        if not own.has_sessions or own.percent < FULL:
            return []
        full = [peer for peer in peers if peer.percent == FULL and own.at_s - peer.at_s < _FRESH_S]
        fit = [peer for peer in full if peer.node in takers and peer.symptom is None]
        clients = Counter({peer.node: _clients(peer) for peer in fit})
        if not clients:
            return []
        if state.evidence is None:
            return self._relieve(own, full, clients)
        if state.percent < FULL and state.evidence.criterion.counts_requests:
            return self._hand_out(own.at_s, clients, state.evidence.text)
        return []

    def _hand_out(self, now_s: float, clients: Counter[int], cause: str) -> list[BucketMove]:
        """Return a move for each busy address, to the peer that has the fewest `clients` by then."""
        moves = []
        for bucket in self._busy_buckets(self._window(now_s, _LONG_QUEUE)):
            taker = _least_busy(clients)
            clients[taker] += 1
            moves.append(BucketMove(bucket, taker, cause))
        return moves

    def _relieve(self, own: NodeReport, peers: Sequence[NodeReport], clients: Counter[int]) -> list[BucketMove]:
        """Return one move if this node has a queue, and a peer with few `clients` has room; else none."""
        if _clients(own) >= PROOF.clients:  # One bucket of many would change nothing.
            return []
        if own.at_s - self.relieved_s < _SETTLE_S:
            return []
        taker = _least_busy(clients)
        for sign in (_SHORT_QUEUE, _LONG_QUEUE):
            samples = self._window(own.at_s, sign)
            answers = _answers(samples, sign.symptom)
            if answers.total < _LEAST_ANSWERS or answers.fraction < sign.least_fraction:
                continue
            busy = self._busy_buckets(samples)
            # The taker then has no more than this node, so no address goes back and forth.
            if clients[taker] + 2 > len(busy) or _is_common(peers, len(busy)):
                continue
            movable = [bucket for bucket in busy if self._is_new(bucket)]
            if sign is _LONG_QUEUE:
                movable = movable or busy
            if movable:
                self.relieved_s = own.at_s
                cause = f"{answers.bad} of its last {answers.total} requests {sign.symptom.text}"
                return [BucketMove(movable[0], taker, cause)]
        return []

    def _window(self, now_s: float, sign: QueueSign) -> list[_Sample]:
        samples = [sample for sample in self._samples if now_s - sample.at_s < sign.window_s]
        return samples if len(samples) >= _LEAST_SAMPLES else []

    def _is_new(self, bucket: int) -> bool:
        return any(sample.arrived >> bucket & 1 for sample in self._samples)

    def _busy_buckets(self, samples: Sequence[_Sample]) -> list[int]:
        """Return this node's buckets that were active in most `samples`."""
        counts = Counter[int]()
        for sample in samples:
            active = sample.active & self._own
            while active:
                bucket = active.bit_length() - 1
                counts[bucket] += 1
                active ^= 1 << bucket
        return [bucket for bucket, count in counts.items() if 2 * count > len(samples)]


def _clients(report: NodeReport) -> int:
    return report.tallies[Symptom.ERROR][Window.SECOND].total


def _least_busy(clients: Counter[int]) -> int:
    return min(sorted(clients), key=clients.__getitem__)


def _answers(samples: Sequence[_Sample], symptom: Symptom) -> Votes:
    counts = [sample.requests.get(symptom, Votes()) for sample in samples]
    return Votes(sum(votes.bad for votes in counts), sum(votes.total for votes in counts))


def _is_common(peers: Sequence[NodeReport], busy: int) -> bool:
    """Return whether a peer with fewer clients than this node's `busy` addresses is slow too, as for a database."""
    slow = (peer for peer in peers if peer.tallies[_LONG_QUEUE.symptom][Window.SECOND].fraction >= 0.5)
    return any(_clients(peer) < busy for peer in slow)
