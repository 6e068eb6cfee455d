# SPDX-License-Identifier: Apache-2.0
"""Compares the `Hello`s of two nodes that have connected, and decides which replica, if any, may overwrite the other.

A node is *restored* if its whole server was set back to an earlier state, record included (rule 10 in `core`).
"""

from __future__ import annotations

from enum import StrEnum

from farmd.mirror.protocol.messages import Hello
from farmd.model.mirror.generation import BLANK, Cause, Relation, knows, relation


class HandshakeResult(StrEnum):
    """What this node must do after it has compared its `Hello` with the peer's."""

    SOURCE = "source"
    """This node is primary, and may resync the peer's replica."""
    TARGET = "target"
    """The peer is primary, and will resync this node's replica."""
    WAIT = "wait"
    """Neither replica is touched now: nobody is primary, the arbiter must answer first, or the peer will step down."""
    STEP_DOWN = "step-down"
    """This node is primary, but the peer's replica is newer: the peer took over, or this node was restored.

    If this node acknowledges writes alone, the result is SPLIT_BRAIN instead.
    """
    SPLIT_BRAIN = "split-brain"
    """Each replica may have writes that the other does not know. The administrator chooses which counts."""
    FOREIGN = "foreign"
    """The peer belongs to another mirror, or has this node's own number."""


def shake_hands(mine: Hello, theirs: Hello, *, alone: bool) -> HandshakeResult:
    """Decide what the node that sent `mine` must do about the peer that sent `theirs`.

    `alone` says that the node acknowledges writes without its peer.
    """
    if mine.mirror != theirs.mirror or mine.node == theirs.node:
        return HandshakeResult.FOREIGN
    order = compare(mine, theirs)
    if order is Relation.DIVERGED:
        return HandshakeResult.SPLIT_BRAIN
    if mine.primary:
        return _as_primary(theirs, order, alone=alone)
    if theirs.primary:
        return HandshakeResult.WAIT if order is Relation.AHEAD else HandshakeResult.TARGET
    return HandshakeResult.WAIT


def compare(mine: Hello, theirs: Hello) -> Relation:
    """Return whether this node's replica (`mine`) equals, is ahead of, is behind or has diverged from the peer's.

    A replica that is not consistent is behind a consistent replica, even if it has the newer generation. Two replicas
    that are not consistent count as EQUAL. The exception is a consistent replica that was begun anew: see
    `_was_begun_anew`.
    """
    if _was_begun_anew(mine, theirs) or _was_begun_anew(theirs, mine):
        return Relation.DIVERGED
    if not theirs.consistent and mine.consistent:
        return Relation.AHEAD
    if not mine.consistent and theirs.consistent:
        return Relation.BEHIND
    if not mine.consistent and not theirs.consistent:
        return Relation.EQUAL
    order = relation(mine.generation, mine.history, theirs.generation, theirs.history)
    # A restored node lacks writes that its peer has. If the node has begun a generation after it was restored, it may
    # also have writes that the peer lacks: split brain.
    if mine.is_restored(theirs):
        return Relation.BEHIND if order in {Relation.EQUAL, Relation.BEHIND} else Relation.DIVERGED
    if theirs.is_restored(mine):
        return Relation.AHEAD if order in {Relation.EQUAL, Relation.AHEAD} else Relation.DIVERGED
    return order


def _was_begun_anew(candidate: Hello, other: Hello) -> bool:
    """Return whether a person made the replica `candidate` the mirror's first content, unrelated to that of `other`.

    This is true only if `candidate` is consistent and `other` is half-synced: `other` may have the only snapshot of the
    earlier content. A replica that was given up has no such protection.
    """
    if other.consistent or other.generation == BLANK:
        return False
    if not (candidate.consistent and candidate.history and candidate.history[0].cause is Cause.FIRST):
        return False
    if other.history:
        return not any(knows(other.history, entry.generation) for entry in candidate.history)
    # A comparison of everything has erased the history. A resync's source adopts its target's tally, so with tally 0
    # `candidate` cannot have begun that comparison.
    return candidate.tally == 0 and candidate.is_restored(other)


def _as_primary(theirs: Hello, standing: Relation, *, alone: bool) -> HandshakeResult:
    """Return what a primary must do about the peer that sent `theirs`: resync it, wait, step down or report a split
    brain.

    `standing` is how the primary's replica relates to the peer's. `alone` says that the primary acknowledges writes
    without its peer.
    """
    if standing is Relation.BEHIND:
        return HandshakeResult.SPLIT_BRAIN if alone else HandshakeResult.STEP_DOWN
    if theirs.primary:
        return HandshakeResult.SPLIT_BRAIN if standing is Relation.EQUAL else HandshakeResult.WAIT
    if theirs.claiming and standing is Relation.EQUAL:
        # The arbiter may have granted the peer's claim, and the peer may not know it yet.
        return HandshakeResult.WAIT
    return HandshakeResult.SOURCE
