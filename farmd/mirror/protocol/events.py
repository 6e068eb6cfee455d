# SPDX-License-Identifier: Apache-2.0
"""The events that the agent reports to the state machine (the core).

`session` is the number of a control connection to the peer. The core ignores the events of earlier connections.
"""

from __future__ import annotations

from dataclasses import dataclass

from farmd.mirror.protocol.messages import MirrorMessage
from farmd.mirror.protocol.record import MirrorRecord, NodeMarks
from farmd.mirror.protocol.requests import MirrorRequest
from farmd.model.mirror.arbiter import Claim, Register, RegisterAnswer
from farmd.model.mirror.generation import Generation


@dataclass(frozen=True, slots=True)
class Recovered:
    """A Recover ended. `log_usable`: the activity log can be read, and names all places where the replica may
    differ."""

    log_usable: bool


@dataclass(frozen=True, slots=True)
class Requested:
    """The administrator, farmd or the agent itself gave a request."""

    request: MirrorRequest


@dataclass(frozen=True, slots=True)
class PeerConnected:
    """The peer is connected. If the nodes have keys, the agent has checked the peer's certificate."""

    session: int


@dataclass(frozen=True, slots=True)
class PeerSaid:
    """The peer sent a message over this connection. `SendToPeer` explains how messages and data are ordered."""

    session: int
    message: MirrorMessage


@dataclass(frozen=True, slots=True)
class PeerLost:
    """The connection ended, timed out or carried an invalid message. A primary's agent has ended the stream, too."""

    session: int


@dataclass(frozen=True, slots=True)
class ClaimAnswered:
    """The arbiter answered a claim."""

    claim: Claim
    answer: RegisterAnswer


@dataclass(frozen=True, slots=True)
class RegisterRead:
    """The arbiter has reported what its register holds."""

    register: Register


@dataclass(frozen=True, slots=True)
class Written:
    """Applications have changed or synced files since the last such event."""


@dataclass(frozen=True, slots=True)
class MarksStored:
    """The marks of a StoreMarks are durable."""

    marks: NodeMarks


@dataclass(frozen=True, slots=True)
class MarksNoted:
    """A NoteMarks ended, and the arbiter holds `register`."""

    register: Register


@dataclass(frozen=True, slots=True)
class ChangedToOperator:
    """The nodes have changed from a shared arbiter, which still names `generation`, to the operator's arbiter."""

    generation: Generation


@dataclass(frozen=True, slots=True)
class ResyncSent:
    """The peer has applied everything that it lacked, and gets each new change."""

    session: int


@dataclass(frozen=True, slots=True)
class CheckpointEnded:
    """A Checkpoint ended: both replicas are equal, and both disks have them."""

    session: int


@dataclass(frozen=True, slots=True)
class DisksSynced:
    """Some changes that the activity log still names are now durable on both disks.

    The log forgets them after MayForget with this number.
    """

    session: int
    number: int


@dataclass(frozen=True, slots=True)
class Flushed:
    """The Flush with this number ended."""

    number: int


@dataclass(frozen=True, slots=True)
class ServingEnded:
    """No application uses the directory any more, and no operation is under way."""


@dataclass(frozen=True, slots=True)
class VerifyEnded:
    """A Verify ended. `differences` counts the findings (a name, and how it differs); 0 after a repair."""

    session: int
    differences: int
    not_compared: int = 0
    """How many names could not be compared: they were unreadable, or kept changing."""


@dataclass(frozen=True, slots=True)
class ReplicasDisputed:
    """Whether a verify has found differences, and no person has chosen the right replica yet."""

    is_disputed: bool


@dataclass(frozen=True, slots=True)
class LocalFailure:
    """This node's disk, data path or mount, or a task of its agent, has failed. The node cannot go on in its role."""

    cause: str


@dataclass(frozen=True, slots=True)
class DiskFailed:
    """The disk cannot be read or written, or has lost written data. The page cache may still show the lost data."""

    cause: str
    is_log: bool = False
    """The activity log cannot be written, so a primary cannot go on alone."""


@dataclass(frozen=True, slots=True)
class DiskHangs:
    """The data path waits for a disk that reports no error. An empty `cause` means that the disk answers again."""

    cause: str
    is_overdue: bool = False
    """The data path has waited for so long that the peer should take over."""


@dataclass(frozen=True, slots=True)
class ReplicaTouched:
    """Programs may have written to the replica without the mirror: its guard mount was gone, or BYPASSED is set."""

    path: str


@dataclass(frozen=True, slots=True)
class ReplicaIsIntact:
    """A resync was interrupted, but the replica is consistent. `record` describes the replica as it is now."""

    record: MirrorRecord
    from_snapshot: bool
    """The agent has restored the copy from its snapshot. False: the resync had not changed anything yet."""


@dataclass(frozen=True, slots=True)
class DiskSpace:
    """This replica's disk has become full, or has room again."""

    is_full: bool


@dataclass(frozen=True, slots=True)
class PeerSlow:
    """Changes wait for the peer: its disk is slow or full, or it is silent. The peer does not count as lost yet."""

    cause: str


@dataclass(frozen=True, slots=True)
class PeerUnwritable:
    """The peer says that it cannot write to its file system (`is_unwritable`), or that it can write again."""

    is_unwritable: bool


MirrorInput = (
    Recovered
    | Requested
    | PeerConnected
    | PeerSaid
    | PeerLost
    | ClaimAnswered
    | RegisterRead
    | Written
    | MarksStored
    | MarksNoted
    | ChangedToOperator
    | ResyncSent
    | CheckpointEnded
    | DisksSynced
    | Flushed
    | ServingEnded
    | VerifyEnded
    | ReplicasDisputed
    | LocalFailure
    | DiskFailed
    | DiskHangs
    | DiskSpace
    | ReplicaTouched
    | ReplicaIsIntact
    | PeerSlow
    | PeerUnwritable
)
