# SPDX-License-Identifier: Apache-2.0
"""When a node may restart an application that runs on all nodes and still listens. Pure.

The views are the lock. A node *claims* a turn by giving its clients away, and has the turn when it sees a view in which
it alone has lost them. All nodes see the views in one order, so at most one of two simultaneous claims succeeds.
"""

from __future__ import annotations

from enum import StrEnum

from farmd.model.cluster.nodes import NodeId

_STAGGER_S = 0.5
"""Nodes claim this long after one another, so that claims seldom collide."""
_SETTLE_S = 1.5
"""A node without clients waits this long after clients have moved: the fault may be beginning or ending everywhere."""
_CLAIM_S = 3.0
"""If a claim has moved no clients by then, no other node can take them."""
_RETURN_S = 300.0
"""How long a node with clients waits for the return of one that has lost its own."""
_RETURN_IF_HUNG_S = 60.0


class Turn(StrEnum):
    """A node's next step towards restarting its application."""

    WAIT = "wait"
    CLAIM = "claim"
    RESTART = "restart"


class RestartTurns:
    """Decides when this node may restart a module, so that nodes restart one at a time. Times: seconds of one clock."""

    def __init__(self, me: NodeId) -> None:
        self._me = me
        self._serving: frozenset[NodeId] = frozenset()
        self._moved_s = 0.0
        self._out_since_s: dict[NodeId, float] = {}
        self._due_s: float | None = None
        self._claimed_s: float | None = None
        self._expected: frozenset[NodeId] = frozenset()
        """The nodes that serve if the claim succeeds."""

    def record_view(self, now_s: float, serving: frozenset[NodeId], out: frozenset[NodeId]) -> None:
        """Record which nodes the current view gives new clients (`serving`), and which are unavailable (`out`)."""
        if serving != self._serving:
            self._serving = serving
            self._moved_s = now_s
        self._out_since_s = {node: self._out_since_s.get(node, now_s) for node in out}

    def decide(self, now_s: float, *, is_due: bool, hangs: bool) -> Turn:
        """Return whether this node should wait, claim its turn by draining, or restart the application now.

        `is_due` says that a restart is wanted, and `hangs` that the application gives no answer at all.
        """
        if not is_due:
            return self._clear_claim(Turn.WAIT)
        if self._claimed_s is not None:
            if self._serving == self._expected:
                return self._clear_claim(Turn.RESTART)
            if self._serving - {self._me} != self._expected:
                return self._clear_claim(Turn.WAIT)
            if now_s - self._claimed_s < _CLAIM_S:
                return Turn.CLAIM
            return self._clear_claim(Turn.RESTART if hangs else Turn.WAIT)
        if self._due_s is None:
            self._due_s = now_s
        if now_s < self._earliest_s(self._due_s, hangs=hangs):
            return Turn.WAIT
        if self._serving == {self._me}:
            return self._clear_claim(Turn.RESTART) if hangs else Turn.WAIT
        self._claimed_s = now_s
        self._expected = self._serving - {self._me}
        return Turn.CLAIM

    def _earliest_s(self, due_s: float, *, hangs: bool) -> float:
        """Return the earliest time at which this node may drain itself for a restart that is due since `due_s`.

        Nodes are staggered, and wait for the return of a node that is out: five minutes, or one if the application
        `hangs`.
        """
        if self._me not in self._serving:
            return self._moved_s + _SETTLE_S
        patience_s = _RETURN_IF_HUNG_S if hangs else _RETURN_S
        free_s = max(due_s, self._moved_s, *(since_s + patience_s for since_s in self._out_since_s.values()))
        return free_s + _STAGGER_S * (sorted(self._serving).index(self._me) + 0.5)

    def _clear_claim(self, turn: Turn) -> Turn:
        """Forget the pending restart and this node's claim to be next, and return the decision `turn` unchanged."""
        self._due_s = None
        self._claimed_s = None
        return turn
