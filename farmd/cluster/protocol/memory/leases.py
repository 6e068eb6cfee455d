# SPDX-License-Identifier: Apache-2.0
"""The arithmetic of leases: what a voter promises, and what the node that gets the promise may conclude from it.

That node counts from before it sent (`Lease`), a voter from after it received (`Promises`), and the voter's span is
longer by twice the clock error. So a promise outlasts every lease that rests on it, whatever the network did.
"""

from __future__ import annotations

from collections.abc import Callable
from collections.abc import Set as AbstractSet

from farmd.cluster.protocol.values.settings import NEVER_NS
from farmd.model.cluster.nodes import BootId, NodeId
from farmd.model.cluster.view import NO_VOTER_SET, Ballot, VoterSet

_KEPT_SENDS = 256


class Promises:
    """The promises that this voter has given: to which engine run of which node, until when, under which ballot.

    Promises are kept by incarnation, so that a stray message of an old incarnation can neither shorten nor release the
    promise to a new one. An engine and its successors count as one incarnation (`Heartbeat.line`).
    """

    def __init__(self, length_ns: int = 0) -> None:
        """Start without promises. `length_ns` is how long each promise will last."""
        self.length_ns = length_ns
        """How long a promise lasts. It follows from the adopted view's lease, by which the
        supported nodes count too.
        """
        self.given: dict[tuple[NodeId, BootId], tuple[int, Ballot]] = {}
        """The end and the ballot of each promise, by node and boot id."""

    def give(self, arrived_ns: int, node: NodeId, boot: BootId, ballot: Ballot) -> None:
        """Promise to support the engine run `boot` of `node` under `ballot`, until `length_ns` after `arrived_ns`.

        `arrived_ns` is when that engine's heartbeat arrived.

        A promise never gets shorter, even if `timing` does: a lease may still rest on it.
        """
        before_ns, _ = self.given.get((node, boot), (NEVER_NS, ballot))
        self.given[node, boot] = (max(before_ns, arrived_ns + self.length_ns), ballot)

    def forget(self, node: NodeId, boot: BootId) -> None:
        """Drop the promise to the engine run `boot` of `node`, which has closed its filter for good."""
        self.given.pop((node, boot), None)

    def forbids(self, now_ns: int, node: NodeId, line: AbstractSet[BootId]) -> bool:
        """Return whether a promise to an engine of `node` whose boot id is not in `line` is still running."""
        return any(
            promised_node == node and boot not in line and until > now_ns
            for (promised_node, boot), (until, _) in self.given.items()
        )

    def until(self, node: NodeId) -> int:
        """Return when the last promise to `node` expires; NEVER_NS if there is none."""
        latest = NEVER_NS
        for (promised_node, _), (until, _) in self.given.items():
            if promised_node == node and until > latest:
                latest = until
        return latest

    def blocking(self, now_ns: int, ballot: Ballot, moved: Callable[[NodeId, BootId], bool]) -> int:
        """Return until when promises under older ballots forbid a lease under `ballot`; NEVER_NS if none does (rule 6).

        Expired promises are dropped. `moved(node, boot)` tells whether that engine has adopted exactly `ballot`, and so
        has released its old buckets.
        """
        self.given = {key: given for key, given in self.given.items() if given[0] > now_ns}
        return max(
            (until for key, (until, under) in self.given.items() if under < ballot and not moved(*key)),
            default=NEVER_NS,
        )

    def remaining(self, now_ns: int) -> tuple[tuple[NodeId, int], ...]:
        """Return (node, microseconds left, rounded up) for each node to which a promise is still running."""
        left: dict[NodeId, int] = {}
        for (node, _), (until, _) in self.given.items():
            if until > now_ns:
                left[node] = max(left.get(node, 0), (until - now_ns) // 1000 + 1)
        return tuple(sorted(left.items()))


class Lease:
    """This node's right to serve: a deadline that a majority of voters has promised to respect (rule 3)."""

    def __init__(self, length_ns: int = 0, voter_set: VoterSet = NO_VOTER_SET) -> None:
        """Start without a lease. A lease lasts `length_ns`, and needs the echoes of a quorum of `voter_set`."""
        self._length_ns = length_ns
        self._voter_set, self._voters = voter_set, voter_set.voters
        self._sent: dict[int, int] = {}
        self._echoed: dict[NodeId, int] = {}
        self.deadline_ns = 0
        """The end of the lease (CLOCK_BOOTTIME); 0 while there is no lease."""
        self.proven = False
        """The deadline rests on echoes under the view adopted now."""

    def record_sending(self, seq: int, now_ns: int) -> None:
        """Record the time at which heartbeat `seq` is sent. `now_ns` must have been read before the sending."""
        self._sent[seq] = now_ns
        if len(self._sent) > _KEPT_SENDS:
            del self._sent[next(iter(self._sent))]

    def sent_ns(self, seq: int) -> int | None:
        """Return when heartbeat `seq` was sent; None if it is not among the last `_KEPT_SENDS`."""
        return self._sent.get(seq)

    def echoed(self, now_ns: int, voter: NodeId, seq: int, clear: bool) -> bool:
        """Count the echo of heartbeat `seq` by `voter`. Returns True if the deadline moved or became proven.

        Only a voter whose older promises are over counts (`clear`, rule 6), and the lease runs from when the heartbeat
        was sent, never from now.
        """
        if not clear or voter not in self._voters:
            return False
        return self._extend(now_ns, voter, self._sent.get(seq))

    def _extend(self, now_ns: int, voter: NodeId, from_ns: int | None) -> bool:
        """Record that `voter` echoed the heartbeat sent at `from_ns`, and extend the deadline if a quorum has.

        Returns True if the deadline moved or became proven.
        """
        if from_ns is None or from_ns <= self._echoed.get(voter, NEVER_NS):
            return False
        self._echoed[voter] = from_ns
        if self.proven and from_ns + self._length_ns <= self.deadline_ns:
            return False  # A quorum has echoed this heartbeat already.
        if not self._voter_set.quorum(self._echoed.keys()):
            return False
        deadline = self._voter_set.reached(self._echoed) + self._length_ns
        if deadline <= now_ns:
            return False
        moved = deadline > self.deadline_ns or not self.proven
        self.deadline_ns = max(self.deadline_ns, deadline)
        self.proven = True
        return moved

    def new_view(self, voter_set: VoterSet, length_ns: int) -> None:
        """Switch to a new view's `voter_set` and lease length `length_ns`, and forget all echoes.

        The deadline stands, but only new echoes extend it (rule 5).
        """
        self._voter_set, self._voters, self._length_ns = voter_set, voter_set.voters, length_ns
        self._echoed.clear()
        self.proven = False

    def self_made(self, deadline_ns: int) -> None:
        """Extend the lease to `deadline_ns` without any voter's promise, because this node serves alone."""
        self.deadline_ns = max(self.deadline_ns, deadline_ns)
        self.proven = True

    def set_back(self, by_ns: int) -> None:
        """Move the deadline and all recorded times `by_ns` earlier, because this node's clock has missed that time."""
        self._sent = {seq: at_ns - by_ns for seq, at_ns in self._sent.items()}
        self._echoed = {voter: at_ns - by_ns for voter, at_ns in self._echoed.items()}
        if self.deadline_ns:
            self.deadline_ns = max(1, self.deadline_ns - by_ns)

    def close(self) -> None:
        """End the lease, and forget all echoes."""
        self._echoed.clear()
        self.deadline_ns = 0
        self.proven = False
