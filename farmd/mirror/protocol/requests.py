# SPDX-License-Identifier: Apache-2.0
"""The requests that the administrator, farmd (for a module) or the agent itself can give a mirror's node."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum


class Accept(IntEnum):
    """Which loss the administrator accepts with a promotion. INCONSISTENT includes STALE."""

    NOTHING = 0
    FIRST = 1
    """This node's files, whatever they are, become the mirror's first content."""
    STALE = 2
    """The peer may have acknowledged writes that this replica lacks. They are lost."""
    INCONSISTENT = 3
    """This replica is half-synced: a mixture of old and new files."""

    @property
    def word(self) -> str:
        """The word that people give to `--accept`."""
        return self.name.lower()


@dataclass(frozen=True, slots=True)
class Promote:
    """Become primary."""

    accept: Accept = Accept.NOTHING
    has_snapshot: bool = False
    """This replica is half-synced, but has a snapshot from before the resync. With `Accept.STALE` the agent
    restores the copy from the snapshot first."""
    differs: bool = False
    """A verify has found that this replica differs from the last primary's. `Accept.STALE` overrules that."""
    by_person: bool = True
    """False: farmd gave this request by itself, to start a module. See `execution._refusal_for_peers_files`."""
    is_peer_off: bool = False
    """Somebody vouches that the peer is not primary, or accepts a second one. No `accept` includes this."""


@dataclass(frozen=True, slots=True)
class Demote:
    """Resign as primary. If the replicas were in sync, they stay so. `handover`: the peer becomes primary."""

    handover: bool = False
    force: bool = False
    """Do not wait for a disk that hangs. The replicas are then as after a crash.

    `--force` also lets the primary resign while programs use the directory. This field does not decide that: the agent
    does, before it gives the request to the core (`AgentCalls._give_to_core`).
    """


@dataclass(frozen=True, slots=True)
class ResyncRequest:
    """Compare everything with the peer and send what differs, whatever the activity logs say. For a primary."""

    by_person: bool = True
    """True: a person has asked for it, and so vouches for the primary's replica, even after its disk has failed.

    False: the agent has asked for it after an interrupted repair. Such a request does not overrule
    `source.why_no_resync`.
    """


@dataclass(frozen=True, slots=True)
class VerifyRequest:
    """Compare both replicas while they are in use. `repair`: also send what differs. For a primary in sync."""

    repair: bool = False


@dataclass(frozen=True, slots=True)
class GiveUp:
    """Give up this node's replica and take the peer's. This ends a split brain."""


@dataclass(frozen=True, slots=True)
class Stop:
    """Stop this node's agent. A primary first resigns, or steps down (see `resigning`)."""

    force: bool = False
    """See `Demote`."""


MirrorRequest = Promote | Demote | ResyncRequest | VerifyRequest | GiveUp | Stop
