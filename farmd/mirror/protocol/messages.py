# SPDX-License-Identifier: Apache-2.0
"""The messages between the two nodes of a mirror. On the wire each one is JSON.

They keep their order, but may overtake data, which has another connection: see `commands.SendToPeer`.

The two nodes are upgraded one after the other, so a message may gain fields but never lose any. A new field has a
default, and an older release ignores it.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from farmd.model.generation import BLANK, MAX_HISTORY, Cause, Generation, History, HistoryEntry
from farmd.model.nodes import NodeId

RESTORED_GAP = 2
"""A node whose tally is at least this far behind is new, or *restored*: its whole server was set back to an earlier
state. No crash causes such a gap: see the module `tally`."""


class Plan(StrEnum):
    """How a resync finds out what differs."""

    LOG = "log"
    """From the activity logs of both nodes."""
    COMPARE = "compare"
    """By comparing everything: the logs do not cover the differences between these two copies."""


@dataclass(frozen=True, slots=True)
class Hello:
    """A node's role and the state of its copy. The node sends it on each new connection, and when a field changes."""

    mirror: bytes
    node: NodeId
    generation: Generation
    history: History
    consistent: bool
    """The copy has the mirror's data as they were at one moment, which may be long ago."""
    primary: bool
    claiming: bool
    """The node has an open claim. The arbiter may have granted it, and the node may not know that yet."""
    log_usable: bool
    """The node's activity log names everything in which its copy may differ."""
    full: bool = False
    """The node's disk has no room. A resync could overwrite half of the copy and then never end."""
    tally: int = 0
    """See the module `tally`."""
    hangs: bool = False
    """The node's disk hangs. The node does not become a target until the disk answers."""
    touched: bool = False
    """Programs may have changed the node's copy without the mirror."""

    def is_restored(self, other: Hello) -> bool:
        """Whether the sender is new or its server was restored: its tally is far behind the tally in `other`."""
        return self.tally + RESTORED_GAP <= other.tally


@dataclass(frozen=True, slots=True)
class BecomeTarget:
    """From the primary. The target records that its copy is half-synced, then answers `TargetReady`."""

    generation: Generation
    plan: Plan
    base: Generation
    """The generation that the target's copy has until `Done`. With `Plan.COMPARE` it is a temporary generation."""


@dataclass(frozen=True, slots=True)
class TargetReady:
    """From the target: begin the resync."""


@dataclass(frozen=True, slots=True)
class Done:
    """From the primary: everything is sent. From now on, operations wait for the peer as `AckMode` says.

    A secondary in sync gets it, too: when the primary has begun a new generation, or has found the register lost.
    """

    generation: Generation
    history: History


@dataclass(frozen=True, slots=True)
class Consistent:
    """From the target: everything is durable here, and I may be promoted with `generation`."""

    generation: Generation


@dataclass(frozen=True, slots=True)
class Resigned:
    """From the primary: I am not primary any more. `handover`: take over.

    The primary sends this message after a checkpoint, so the peer has all that was acknowledged. A primary whose disk
    has failed or hangs sends it without a checkpoint: then the peer has only what the `AckMode` promises.
    """

    generation: Generation
    handover: bool


MirrorMessage = Hello | BecomeTarget | TargetReady | Done | Consistent | Resigned
_TYPES: dict[str, type[MirrorMessage]] = {
    "hello": Hello,
    "become_target": BecomeTarget,
    "target_ready": TargetReady,
    "done": Done,
    "consistent": Consistent,
    "resigned": Resigned,
}
_TYPE_NAMES = {kind: name for name, kind in _TYPES.items()}


def encode(message: MirrorMessage) -> dict[str, object]:
    """The message, ready for JSON."""
    fields = {name: _plain(getattr(message, name)) for name in message.__dataclass_fields__}
    return {"type": _TYPE_NAMES[type(message)], **fields}


def decode(said: Any) -> MirrorMessage:
    """Read a peer's message from its JSON. Ignores unknown fields. Raises ValueError if the message is invalid."""
    try:
        fields = dict(said)
        kind = _TYPES[fields.pop("type")]
        return kind(**{name: _READERS[name](fields[name]) for name in kind.__dataclass_fields__ if name in fields})
    except (KeyError, TypeError) as error:
        raise ValueError(f"not a message: {error!r}") from error


def _plain(value: object) -> object:
    if isinstance(value, Generation):
        return [value.epoch, value.tag]
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, tuple):
        return [[_plain(entry.generation), entry.node, entry.at_s, entry.cause] for entry in value]
    return value


def _generation(value: Any) -> Generation:
    epoch, tag = value
    if not all(type(one) is int and 0 <= one < 1 << 64 for one in (epoch, tag)):
        raise ValueError(f"{value!r} is not a generation")
    return Generation(epoch, tag) if epoch or tag else BLANK


def _history(value: Any) -> History:
    if len(value) > MAX_HISTORY:
        raise ValueError(f"a history of {len(value)} generations")
    return tuple(
        HistoryEntry(_generation(one), NodeId(_int(node)), _int(at_s), Cause(cause)) for one, node, at_s, cause in value
    )


def _int(value: Any) -> int:
    if type(value) is not int:
        raise ValueError(f"{value!r} is not a number")
    return value


def _tally(value: Any) -> int:
    if not 0 <= _int(value) < 1 << 63:
        raise ValueError(f"{value!r} is not a tally")
    return int(value)


def _bool(value: Any) -> bool:
    if type(value) is not bool:
        raise ValueError(f"{value!r} is neither true nor false")
    return value


_READERS: dict[str, Any] = {
    "mirror": bytes.fromhex,
    "node": lambda value: NodeId(_int(value)),
    "generation": _generation,
    "base": _generation,
    "history": _history,
    "plan": Plan,
    "consistent": _bool,
    "primary": _bool,
    "claiming": _bool,
    "log_usable": _bool,
    "handover": _bool,
    "full": _bool,
    "tally": _tally,
    "hangs": _bool,
    "touched": _bool,
}
