# SPDX-License-Identifier: Apache-2.0
"""The commands that an agent sends its child process (`farmd.mirror.node.worker`), and the child's events.

An agent keeps running when farmd is upgraded, so its later children are of a newer release.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from farmd.base.net.codec import FLAT, ROW, SPARSE, WireName
from farmd.base.net.declared import Declared, DeclaredCall, Reply
from farmd.base.net.rpc_format import Message
from farmd.files.copying.checksum import Difference, PassMode, Reads
from farmd.mirror.datapath.filesystem import MountSettings
from farmd.mirror.protocol.acks import AckMode
from farmd.mirror.resync.log_resync import LogResyncResult

TlsFiles = Annotated[dict[str, str] | None, SPARSE]
"""See `Keys.for_data_path`. None: the mirror has no keys."""


@dataclass(frozen=True, slots=True)
class JournalSettings:
    """The settings of a mount's activity log."""

    path: Path
    mirror: bytes
    has_unsynced_data: Annotated[bool, WireName("logs_unsynced")] = False


class MountingCall(DeclaredCall[Reply]):
    """A command for the child on the primary."""


class MountReplica(MountingCall[None], name="mount"):
    """Mount the directories."""

    settings: MountSettings
    log: JournalSettings
    stall_ms: int = 0


class UnmountReplica(MountingCall[None], name="unmount"):
    """Unmount. With `keep` the stream stays open for a last checkpoint, until the process ends."""

    keep: Annotated[bool, SPARSE] = False
    force: bool = False


class AttachStream(MountingCall[None], name="attach"):
    """Send every change to the socket that comes with this command."""

    stream_id: int
    epoch: int
    tls: TlsFiles = None


class DetachStream(MountingCall[None], name="detach"):
    """End the stream."""


class AckAlone(MountingCall[None], name="go-alone"):
    """Let changes return without the peer."""

    unless_attached: Annotated[bool, SPARSE] = False


class RefuseChanges(MountingCall[None], name="refuse"):
    """Let all changes fail."""


class AwaitAcks(MountingCall[None], name="await-acks"):
    """Wait until the peer has applied every change."""

    timeout_ms: int = 10_000


class LimitStall(MountingCall[None], name="limit-stall"):
    """Set how long the peer may hold up a program."""

    stall_ms: int


class SetAckMode(MountingCall[None], name="set-ack-mode"):
    """Set which changes wait for the peer."""

    mode: AckMode


class FreezeChanges(MountingCall[None], name="freeze"):
    """Make new changes wait."""


class ThawChanges(MountingCall[None], name="thaw"):
    """Let waiting changes go on."""


class PauseChanges(MountingCall[None], name="pause-changes"):
    """Make changes wait for so long; 0: go on at once."""

    ms: int


class BeginCheckpoint(MountingCall[None], name="checkpoint"):
    """Begin to sync both replicas."""


class ForgetSynced(MountingCall[None], name="may-forget"):
    """Let the activity log forget what the sync with this number has brought to both disks."""

    number: int


class GetStats(MountingCall[Message], name="stats", reply_key="stats"):
    """Return the counters of the data path and the activity log."""


class ChangeLog(MountingCall[bool], name="log", reply_key="everything"):
    """Call these methods of `ActivityLog`, and return whether the log says "everything"."""

    mark_everything: Annotated[bool, WireName("everything"), SPARSE] = False
    received_is_synced: Annotated[bool, SPARSE] = False


class SendResync(MountingCall[None], name="resync"):
    """Begin a resync from the log. It comes with its socket and that of the stream, which is attached at the end."""

    stream_id: int
    epoch: int
    rate_bytes_s: int
    freeze_s: float
    tls: TlsFiles = None


class PaceResync(MountingCall[None], name="pace"):
    """Limit how fast the resync sends; 0: no limit."""

    rate_bytes_s: int


class EndResync(MountingCall[None], name="end-resync"):
    """Abort the resync: the agent knows that the peer is gone. The resync's socket may fail only much later."""


@dataclass(frozen=True, slots=True)
class TargetSettings:
    """The settings for the target of a pass or resync. `before`: see `ReplicaSnapshot.before`."""

    token: int
    excluded: tuple[str, ...]
    keys: str | None
    peer: str
    before: str = ""


class ReceivingCall(DeclaredCall[Reply]):
    """A command for the child on the secondary."""


class Confine(ReceivingCall[None], name="confine"):
    """Confine the child (`datapath.confine`). A pipe that comes with this command becomes standard output and error."""

    root: int
    receiver_folder: int
    readable: tuple[Path, ...]


class UseUndoLog(ReceivingCall[None], name="use-undo-log"):
    """Keep what changes in the directory `part` of `root` in the log that comes with this command.

    `attic` is the file handle of the log's attic; empty if that is on another file system.
    """

    root: int
    part: str
    attic: bytes


class CloseUndoLogs(ReceivingCall[None], name="close-undo-logs"):
    """Close the undo logs, and stop saving the old state."""


class AddPassPaths(ReceivingCall[None], name="names"):
    """Take some of the paths that the pass with this token compares."""

    token: int
    paths: list[bytes]


class ReceivePass(ReceivingCall[None], name="pass"):
    """Be the target of a pass, on the socket that comes with this command. `checksum.Options` explains the fields."""

    mode: PassMode
    reads: Reads
    probe_bytes: Annotated[int, WireName("probe")]
    only: bool
    target: Annotated[TargetSettings, FLAT]
    root: Path
    memo: Path
    memo_scope: int = 0
    name: str = ""
    from_disk: bool = False


class PacePass(ReceivingCall[None], name="pace-pass"):
    """Limit how fast the pass reads."""

    read_bytes_s: int


class ReceiveResync(ReceivingCall[None], name="receive-resync"):
    """Receive a resync. It comes with its socket, and with a file of what our log names: the cage has no journal."""

    root: int
    target: Annotated[TargetSettings, FLAT]


class ReceiveStream(ReceivingCall[None], name="receive"):
    """Apply the changes from the socket that comes with this command."""

    backing: Path
    stream_id: int
    epoch: int
    receiver_folder: int = -1
    excluded: tuple[str, ...] = ()
    tls: TlsFiles = None


class PauseStream(ReceivingCall[None], name="pause"):
    """Pause the stream; 0: go on at once."""

    ms: int


class TakePieces(ReceivingCall[list[int]], name="written", reply_key="pieces"):
    """Return where this process has written since the last such command. A primary's child answers it, too."""


class WorkerEvent(Declared):
    """An event that a child process sends without being asked."""


@dataclass(frozen=True)
class DataPathReason:
    """The fields of the events that come from the data path's C. Their names are values of `EventKind`."""

    code: int = 0
    text: str = ""


class StreamLost(WorkerEvent, DataPathReason, name="lost"):
    """The primary's stream has ended."""


class BackingFailed(WorkerEvent, DataPathReason, name="disk-failed"):
    """The primary's disk has failed."""


class StreamSlow(WorkerEvent, DataPathReason, name="slow"):
    """The peer holds up programs."""


class MountAborted(WorkerEvent, DataPathReason, name="aborted"):
    """Somebody has ended the file system."""


class LogFailed(WorkerEvent, name="log-failed"):
    """The activity log cannot be written."""

    text: str


class BothSynced(WorkerEvent, name="disks-synced"):
    """Both disks have all that came before the sync with this number."""

    number: int


class CheckpointDone(WorkerEvent, name="checkpoint"):
    """`BeginCheckpoint` has succeeded."""


class CheckpointFailed(WorkerEvent, name="checkpoint-failed"):
    """`BeginCheckpoint` has failed."""

    text: str


class LogResyncDone(WorkerEvent, name="resync-ended"):
    """`SendResync` has succeeded."""

    result: Annotated[LogResyncResult, FLAT]


class LogResyncFailed(WorkerEvent, name="resync-failed"):
    """`SendResync` has failed. `log_is_wrong`: everything must be compared."""

    text: str
    log_is_wrong: bool = False


class PassCounted(WorkerEvent, name="progress"):
    """The counters of a running pass, for `PassProgress.read`."""

    token: int
    progress: dict[str, int]


class PassFound(WorkerEvent, name="found"):
    """Some findings of a pass. All come before `PassEnded`."""

    token: int
    findings: list[Annotated[Difference, ROW]]


class PassEnded(WorkerEvent, name="passed"):
    """The target's pass or resync has ended. `more`: a pass has found more than it has reported."""

    token: int
    progress: Annotated[dict[str, int] | None, SPARSE] = None
    more: Annotated[bool | None, SPARSE] = None
    error: Annotated[str | None, SPARSE] = None
    failed_on_source: Annotated[bool | None, SPARSE] = None


class StreamEnded(WorkerEvent, name="ended"):
    """The secondary's stream has ended. `code` is an errno."""

    code: int = 0
    text: str = ""


class UndoLogFailed(WorkerEvent, name="undo-log-failed"):
    """The old state cannot be kept, so the child makes no more changes. `code` is an errno."""

    text: str
    code: Annotated[int, SPARSE] = 0


class WorkerGone(WorkerEvent, name="gone"):
    """The child has ended unasked. The agent makes this event itself."""
