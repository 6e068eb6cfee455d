# SPDX-License-Identifier: Apache-2.0
"""The commands that the state machine (the core) gives its agent (`farmd.mirror.node`).

The agent carries out the commands one by one, in their order, and may crash between any two. A command that is "durable
on return" is on the disk before the next command begins. A command that names an event for its end
(`farmd.mirror.protocol.events`) only starts work; the next command does not wait for it. Recover and every command
without such an event have taken effect before the next begins. Safety rests on that: StopReceiving must have ended
before StartServing begins.

A `session` is the number of a control connection to the peer. The agent skips a command for an earlier connection.
"""

from __future__ import annotations

from dataclasses import dataclass

from farmd.base.errors import FarmError
from farmd.mirror.protocol.acks import AckGate
from farmd.mirror.protocol.messages import MirrorMessage
from farmd.mirror.protocol.record import MirrorRecord, NodeMarks
from farmd.mirror.protocol.requests import MirrorRequest
from farmd.model.mirror.arbiter import Claim
from farmd.model.mirror.generation import Generation
from farmd.model.runtime.events import MirrorEventType


@dataclass(frozen=True, slots=True)
class Recover:
    """Flush what an earlier run left in the page cache, then read the activity log. Event: Recovered."""


@dataclass(frozen=True, slots=True)
class Persist:
    """Write the node's record. Durable on return."""

    record: MirrorRecord


@dataclass(frozen=True, slots=True)
class StoreMarks:
    """Write the node's marks. Event: MarksStored, for these or for later ones."""

    marks: NodeMarks


@dataclass(frozen=True, slots=True)
class NoteMarks:
    """Raise the marks in the register, if it names `generation`. Event: MarksNoted, for these or for later ones."""

    generation: Generation
    holder_mark: int
    standby_mark: int
    is_routine: bool = False
    """The peer is in sync, and remembers the marks, too. After one such note, the next may wait."""


@dataclass(frozen=True, slots=True)
class ClaimRegister:
    """Send a claim to the arbiter. Event: ClaimAnswered, or none."""

    claim: Claim
    requested: bool
    """The claim carries out a request to promote, or the peer's handover: see `arbiter.decide_by_operator`."""
    mark: int = 0
    """This node's mark: see `arbiter.decide`."""


@dataclass(frozen=True, slots=True)
class ReadRegister:
    """Ask the arbiter what its register holds. Event: RegisterRead, or none."""


@dataclass(frozen=True, slots=True)
class Connect:
    """Connect to the peer, and again after each loss. Events: PeerConnected, PeerLost."""


@dataclass(frozen=True, slots=True)
class Disconnect:
    """Close this connection. Event: PeerLost."""

    session: int
    cause: str


@dataclass(frozen=True, slots=True)
class SendToPeer:
    """Send a message to the peer, after all earlier ones of this connection. Do nothing if the connection is over.

    Messages and data have separate connections, so either may overtake the other. `Done` still comes after the data of
    a resync, because the event ResyncSent comes only when the peer has applied all of it.
    """

    session: int
    message: MirrorMessage


@dataclass(frozen=True, slots=True)
class SetGate:
    """Set the *gate*: whether this node acknowledges writes alone, only together with the peer, or not at all.

    CLOSED also ends the stream of changes to the peer. The control connection may stay open.
    If a resync has already started that stream, ALONE does not take effect at once. It takes effect only if the peer
    is lost, and after the agent has handled that loss. `Mounting._go_alone` explains why.
    """

    gate: AckGate


@dataclass(frozen=True, slots=True)
class StartServing:
    """Mount the directory for applications."""


@dataclass(frozen=True, slots=True)
class StopServing:
    """Stop serving the directory to applications.

    With `when_idle`, programs get some seconds to close their files, and the event ServingEnded follows the unmount.
    Otherwise operations under way fail: on return none of them touches the disk any more, and no event follows.
    But while the disk hangs (`MirrorState.disk_hangs`) the data path is only killed, and may still change the replica.
    """

    when_idle: bool


@dataclass(frozen=True, slots=True)
class StartReceiving:
    """Apply and acknowledge the data that the peer sends during this session, over its data connections.

    A resync from the log begins with what this node's own activity log names. While a snapshot is still being made, the
    agent refuses the data, and the primary tries again.

    `before` is the node's record from before the resync; None if the replica was not consistent. If receiving stops
    before the replica has changed, the event ReplicaIsIntact hands that record back to the core.
    """

    session: int
    before: MirrorRecord | None


@dataclass(frozen=True, slots=True)
class StopReceiving:
    """Apply no more data from the peer, not even what has already come."""


@dataclass(frozen=True, slots=True)
class MarkUnsyncedData:
    """Make the activity log cover data that this node received but has not synced. Durable on return."""


@dataclass(frozen=True, slots=True)
class MarkEverything:
    """Make the activity log say that everything may differ. Durable on return."""


@dataclass(frozen=True, slots=True)
class StartResync:
    """Send the peer what it lacks, then every new change. Event: ResyncSent, when the peer has caught up."""

    session: int


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """Sync both replicas to their disks, and clear the activity log. Event: CheckpointEnded."""

    session: int


@dataclass(frozen=True, slots=True)
class MayForget:
    """Both nodes have raised their tally: the activity log may forget what the DisksSynced with this number covered.

    For the *tally* see rule 10 in `core`. This only starts the work, and no event follows.
    """

    session: int
    number: int


@dataclass(frozen=True, slots=True)
class Flush:
    """Sync this replica to its disk. Event: Flushed, with the same number."""

    number: int


@dataclass(frozen=True, slots=True)
class ClearActivityLog:
    """Begin an empty activity log: the replicas no longer differ. Durable on return."""


@dataclass(frozen=True, slots=True)
class Verify:
    """Compare both replicas while they are in use. Event: VerifyEnded, or none if the comparison fails.

    With `repair`, also send what differs. The event then comes only when both disks have the repair. Otherwise: 1. a
    power loss brings the wrong contents back; 2. the node that has them is promoted.
    """

    session: int
    repair: bool


@dataclass(frozen=True, slots=True)
class PublishEvent:
    """Report an event: one sentence for people, and the same as JSON-ready data."""

    kind: MirrorEventType
    text: str
    data: dict[str, object]


@dataclass(frozen=True, slots=True)
class RequestDone:
    """The request is carried out."""

    request: MirrorRequest


@dataclass(frozen=True, slots=True)
class RequestRefused:
    """The request was refused. The error says why and what to do."""

    request: MirrorRequest
    error: FarmError


@dataclass(frozen=True, slots=True)
class StopAgent:
    """End the agent."""


MirrorCommand = (
    Recover
    | Persist
    | StoreMarks
    | NoteMarks
    | ClaimRegister
    | ReadRegister
    | Connect
    | Disconnect
    | SendToPeer
    | SetGate
    | StartServing
    | StopServing
    | StartReceiving
    | StopReceiving
    | MarkUnsyncedData
    | MarkEverything
    | StartResync
    | Checkpoint
    | MayForget
    | Flush
    | ClearActivityLog
    | Verify
    | PublishEvent
    | RequestDone
    | RequestRefused
    | StopAgent
)
