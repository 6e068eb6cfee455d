# SPDX-License-Identifier: Apache-2.0
"""The commands that the core gives its shell, and the status that it shows."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from farmd.cluster.protocol.values.messages import ClusterMessage
from farmd.model.cluster.bitmaps import Bitmaps
from farmd.model.cluster.nodes import BootId, MemberState, NodeId
from farmd.model.cluster.view import NO_VOTER_SET, Ballot, ConfigId, View, VoterSet
from farmd.model.runtime.events import EventType


@dataclass(frozen=True, slots=True)
class WriteBitmaps:
    """Write every group's bitmaps to the kernel."""

    bitmaps: tuple[Bitmaps, ...]


@dataclass(frozen=True, slots=True)
class WriteLease:
    """Let the filter accept until `deadline_ns` (CLOCK_BOOTTIME); 0 closes it at once."""

    deadline_ns: int


@dataclass(frozen=True, slots=True)
class WriteRoutes:
    """For delivery `directed`: which node owns a bucket, and which to ask after us (`farmd.model.cluster.routes`)."""

    owners: tuple[bytes, ...]
    following: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class ReplaySyns:
    """Replay to our stack the unanswered SYNs of these buckets (a bitmap a group) that came at or after `since_ns`."""

    bitmaps: tuple[int, ...]
    since_ns: int


@dataclass(frozen=True, slots=True)
class TellHalfOpen:
    """Buckets of these groups were just released. Tell the peers which SYNs this node has answered."""

    groups: frozenset[int]


@dataclass(frozen=True, slots=True)
class GuardClients:
    """Do not refuse new clients of these groups, by number: another node takes them, as it can serve more rules."""

    groups: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True)
class WriteTables:
    """Switch the filter to the tables of this configuration. The daemon has written them already."""

    config_id: ConfigId


@dataclass(frozen=True, slots=True)
class Remember:
    """Write `voter_set` to the disk, and call `Node.remembered` when it is durable. Later commands do not wait."""

    voter_set: VoterSet


@dataclass(frozen=True, slots=True)
class WantVote:
    """Get the tiebreaker's vote, and keep it. If not `wanted`: end the grant (`Node.vote`), then free it."""

    wanted: bool


@dataclass(frozen=True, slots=True)
class Announce:
    """Tell neighbours where the VIPs are: they may know them at another place."""


@dataclass(frozen=True, slots=True)
class Send:
    """Send `message` to one member, or to every other one if `to` is None."""

    to: NodeId | None
    message: ClusterMessage
    astray: frozenset[NodeId] | None = None
    """Members that do not seem to hear us: they get broadcast frames, too. None: the same members as before."""
    without: frozenset[NodeId] = frozenset()
    """If `to` is None: the members that do not get it."""
    is_routine: bool = False
    """The receivers need not wake for it (`Node.may_doze`)."""
    is_extra: bool = False
    """One of many (`hurrying`). It goes in no broadcast frame, because switches limit those."""


@dataclass(frozen=True, slots=True)
class Event:
    """Something people want to know: one short sentence, and the same as JSON-ready data."""

    type: EventType
    text: str
    data: dict[str, object]


@dataclass(frozen=True, slots=True)
class Happened:
    """Record `event`."""

    event: Event


@dataclass(frozen=True, slots=True)
class Halt:
    """This node has left the farm: stop the engine."""


Command = (
    WriteBitmaps
    | WriteLease
    | WriteTables
    | Remember
    | WriteRoutes
    | ReplaySyns
    | TellHalfOpen
    | GuardClients
    | WantVote
    | Announce
    | Send
    | Happened
    | Halt
)
"""Executed strictly in list order: bitmaps are released before the message that promises it (rule 5)."""


class Phase(StrEnum):
    """A node's activity, in one word."""

    SERVING = "serving"
    """In the view, with a lease."""
    WAITING = "waiting"
    """Without a lease: no majority, or the view has not started."""
    JOINING = "joining"
    """The farm runs without this node, which waits to be let in."""
    LEAVING = "leaving"
    CLOSED = "closed"
    """Left the farm."""


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """One member as this node sees it (this node included). Times in nanoseconds of this node's clock."""

    node: NodeId
    state: MemberState
    since_ns: int
    last_heard_ns: int | None
    """None for this node itself and for members never heard."""
    boot: BootId | None
    ballot: Ballot
    leased: bool
    established: int
    held: int
    config_ids: tuple[ConfigId, ...]
    """The configurations that the member could use. The first is that of its present farm.toml."""
    unavailable: bytes = b""
    """By group, the `Unavailability` that the member reports; groups beyond the end have none."""


@dataclass(frozen=True, slots=True)
class VoterSetStatus:
    """Who votes, and what a change of the voters waits for."""

    voter_set: VoterSet = NO_VOTER_SET
    """The voter set of the adopted view; before the first view, the one on the disk."""
    differs_since_ns: int | None = None
    """Since when `voter_set` is not what the configuration wants; None while it is."""
    late: frozenset[NodeId] = frozenset()
    """Live nodes that were asked to write a voter set longer ago than usual, and have not written it."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """A frozen picture of one node."""

    view: View
    started: bool
    started_ns: int | None
    """When the view was adopted as started here."""
    phase: Phase
    deadline_ns: int
    exclusive: bool
    """False while a node of an `available` farm serves without its peer's consent."""
    bitmaps: tuple[Bitmaps, ...]
    peers: tuple[PeerStatus, ...]
    """By number."""
    founded: bool
    """This node has a voter set on its disk. Until then the farm's first view needs every server."""
    voters: VoterSetStatus
    is_asking: bool
    """A request that this node got is neither carried out nor given up yet."""
    losses: tuple[float, ...] = ()
    """`Peer.loss` of each peer that is heard, and not spared."""
