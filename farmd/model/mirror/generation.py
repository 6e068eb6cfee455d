# SPDX-License-Identifier: Apache-2.0
"""Generations: names for states of the mirror's data, by which two nodes see whose replica is newer.

Every promotion begins a new generation, and so does every primary that goes on without its peer. A new generation has a
higher epoch than the generation before it. Its tag is random: if an administrator promotes both nodes by mistake, both
begin a generation with the same epoch, and the tags show that the two differ. DRBD's generation identifiers do the
same.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from farmd.model.cluster.nodes import NodeId

MAX_HISTORY = 64
"""How many generations a node remembers. If the peer's generation is older than all of them, that is a split brain."""


@dataclass(frozen=True, slots=True, order=True)
class Generation:
    """Names the data from one granted claim to the next.

    A generation with epoch 0 and a tag is *temporary*: a target has it while a resync compares everything.
    """

    epoch: int
    tag: int
    """64 bits, 0 only in BLANK."""

    def __str__(self) -> str:
        return f"{self.epoch}-{self.tag:016x}" if self.tag else f"{self.epoch}"


BLANK = Generation(0, 0)
"""The generation of a *blank* replica, which is new or was given up. Its files, if any, do not count."""


class Cause(StrEnum):
    """Why a generation began."""

    FIRST = "first"
    """The administrator named this node's files as the mirror's first content."""
    PROMOTED = "promoted"
    ALONE = "alone"
    """A node that was already primary was granted a new claim, for example to go on without its peer."""
    FORCED = "forced"
    """A forced claim began the generation: the administrator overruled the register, or promoted a half-synced replica.

    Also used in this case: 1. a primary's peer has no replica, so the primary claims by force; 2. it gives up its role;
    3. the arbiter's grant arrives.
    """


@dataclass(frozen=True, slots=True)
class HistoryEntry:
    """One generation of a node's replica: who began it, when and why."""

    generation: Generation
    node: NodeId
    """The node that began it."""
    at_s: int
    """When it began, in seconds of that node's CLOCK_REALTIME. Only people read it."""
    cause: Cause


History = tuple[HistoryEntry, ...]
"""Oldest first. The last entry is the generation of the data, unless that is BLANK or temporary."""


class Relation(StrEnum):
    """How this node's replica relates to the peer's."""

    EQUAL = "equal"
    """Both replicas have the same generation. `handshake.compare` also says so if neither replica is consistent."""
    AHEAD = "ahead"
    """This node's replica is a later state of the peer's replica. `handshake.compare` also says so if only the peer's
    replica is not consistent. That replica may still have newer writes: see `MirrorState.newer_peer`."""
    BEHIND = "behind"
    """The peer's replica is a later state of this node's replica. `handshake.compare` also says so if only this node's
    replica is not consistent, even if it has the newer generation."""
    DIVERGED = "diverged"
    """Split brain: each replica has a generation that the other does not know, or a node has begun one after its whole
    server was restored to an earlier state (rule 10 in `core`)."""


def relation(mine: Generation, my_history: History, theirs: Generation, their_history: History) -> Relation:
    """Compare two replicas by their generations and histories."""
    if mine == theirs:
        return Relation.EQUAL
    if theirs == BLANK or knows(my_history, theirs):
        return Relation.AHEAD
    if mine == BLANK or knows(their_history, mine):
        return Relation.BEHIND
    return Relation.DIVERGED


def newer(mine: Generation | None, theirs: Generation | None) -> str:
    """Return which replica has the higher epoch: `this`, `peer` or `neither`.

    Pass None for a replica that is not consistent. The replicas must not have diverged.
    """
    own_epoch, peer_epoch = (0 if generation is None else generation.epoch for generation in (mine, theirs))
    return "neither" if own_epoch == peer_epoch else "this" if own_epoch > peer_epoch else "peer"


def knows(history: History, generation: Generation) -> bool:
    """Return whether `history` contains `generation`."""
    return any(entry.generation == generation for entry in history)


def extended(history: History, entry: HistoryEntry) -> History:
    """Return `history` with `entry` appended, dropping the oldest entry if there are too many."""
    return (*history, entry)[-MAX_HISTORY:]
