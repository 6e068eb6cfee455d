# SPDX-License-Identifier: Apache-2.0
"""The messages between the two nodes of a mirror. On the wire each one is JSON.

They keep their order, but may overtake data, which has another connection: see `commands.SendToPeer`.
"""

from __future__ import annotations

from enum import StrEnum
from functools import partial
from typing import Annotated, Any

from farmd.base.net.codec import SPARSE, WireForm, from_json, to_json
from farmd.base.net.declared import Declared
from farmd.model.cluster.nodes import NodeId
from farmd.model.mirror.generation import MAX_HISTORY, Cause, Generation, History, HistoryEntry

RESTORED_GAP = 2
"""A node whose tally is at least this far behind is new, or *restored*: its whole server was set back to an earlier
state. No crash causes such a gap: see the module `tally`."""


class Plan(StrEnum):
    """How a resync finds out what differs."""

    LOG = "log"
    """From the activity logs of both nodes."""
    COMPARE = "compare"
    """By comparing everything: the logs do not cover the differences between these two replicas."""


def _unsigned(value: object, bits: int) -> int:
    """Return `value` if it is an unsigned integer of at most `bits` bits. Raises ValueError otherwise."""
    if type(value) is not int or not 0 <= value < 1 << bits:
        raise ValueError(f"{value!r} is not a number of {bits} bits")
    return value


def _read_history(rows: Any) -> History:
    """Decode a history of generations from its JSON `rows`. Raises ValueError if it is too long."""
    if len(rows) > MAX_HISTORY:
        raise ValueError(f"a history of {len(rows)} generations")
    return tuple(HistoryEntry(*from_json(_HISTORY_ROW, row, is_strict=True)) for row in rows)


def _write_history(history: History) -> list[Any]:
    """Encode a `history` of generations as JSON rows. The inverse of `_read_history`."""
    return [to_json((entry.generation, entry.node, entry.at_s, entry.cause), _HISTORY_ROW) for entry in history]


_Generation = Annotated[
    Generation,
    WireForm(
        lambda generation: [generation.epoch, generation.tag],
        lambda row: Generation(*(_unsigned(number, 64) for number in row)),
    ),
]
_Mark = Annotated[int, WireForm(int, partial(_unsigned, bits=32))]
_HISTORY_ROW: Any = tuple[_Generation, NodeId, int, Cause]
_History = Annotated[History, WireForm(_write_history, _read_history)]


class CoreMessage(Declared):
    """A message from one node's core to the other's."""

    IS_STRICT = True


class Hello(CoreMessage, name="hello"):
    """A node's role and the state of its replica. The node sends it on each new connection, and when a field
    changes."""

    mirror: bytes
    node: NodeId
    generation: _Generation
    history: _History
    consistent: bool
    """The replica has the mirror's data as they were at one moment, which may be long ago."""
    primary: bool
    claiming: bool
    """The node has an open claim. The arbiter may have granted it, and the node may not know that yet."""
    log_usable: bool
    """The node's activity log names everything in which its replica may differ."""
    full: bool = False
    """The node's disk has no room. A resync could overwrite half of the replica and then never end."""
    tally: Annotated[int, WireForm(int, partial(_unsigned, bits=63))] = 0
    """See the module `tally`."""
    hangs: bool = False
    """The node's disk hangs. The node does not become a target until the disk answers."""
    touched: bool = False
    """Programs may have changed the node's replica without the mirror."""
    mark: Annotated[_Mark, SPARSE] = 0
    """The node's durable `NodeMarks.shared`. Release 7227c079 sends none."""
    seen: Annotated[_Mark, SPARSE] = 0
    """The node's `NodeMarks.seen`: the `mark` that it remembers of its peer."""

    def is_restored(self, other: Hello) -> bool:
        """Return whether this message's sender is new, or its server was set back to an earlier state.

        That shows in its `tally`, a counter that both nodes raise together: it is two or more behind that in the peer's
        message `other`. Or its `mark` is lower than the peer remembers it.
        """
        return self.tally + RESTORED_GAP <= other.tally or 0 < self.mark < other.seen


class BecomeTarget(CoreMessage, name="become_target"):
    """From the primary. The target records that its replica is half-synced, then answers `TargetReady`."""

    generation: _Generation
    plan: Plan
    base: _Generation
    """The generation that the target's replica has until `Done`. With `Plan.COMPARE` it is a temporary generation."""


class TargetReady(CoreMessage, name="target_ready"):
    """From the target: begin the resync."""


class Done(CoreMessage, name="done"):
    """From the primary: everything is sent. From now on, operations wait for the peer as `AckMode` says.

    A secondary in sync gets it, too: when the primary has begun a new generation, or has found the register lost.
    """

    generation: _Generation
    history: _History


class Consistent(CoreMessage, name="consistent"):
    """From the target: everything is durable here, and I may be promoted with `generation`."""

    generation: _Generation


class Resigned(CoreMessage, name="resigned"):
    """From the primary: I am not primary any more. `handover`: take over.

    The primary sends this message after a checkpoint, so the peer has all that was acknowledged. A primary whose disk
    has failed or hangs sends it without a checkpoint: then the peer has only what the `AckMode` promises.
    """

    generation: _Generation
    handover: bool


MirrorMessage = Hello | BecomeTarget | TargetReady | Done | Consistent | Resigned


def decode(data: Any) -> MirrorMessage:
    """Decode a peer's message from its parsed JSON, ignoring unknown fields. Raises ValueError if it is invalid."""
    try:
        message = CoreMessage.decode(data)
    except (KeyError, TypeError) as error:
        raise ValueError(f"not a message: {error!r}") from error
    if not isinstance(message, MirrorMessage):
        raise ValueError(f"not a message: {data['type']!r}")
    return message
