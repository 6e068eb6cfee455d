# SPDX-License-Identifier: Apache-2.0
"""The data path, which serves the mounted directory on the primary, and the secondary's receiver of its changes.

Calls `cext/mirror`. The calls may block, and release the GIL. The process that serves the mount must not open files
below it: it would wait for itself.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any

from farmd.base.errors import FarmError
from farmd.base.files import selinux
from farmd.base.files.handles import scoped, through
from farmd.base.findings.catalogue.agent import STREAM_TLS_FAILED
from farmd.base.findings.catalogue.directories import DIRECTORIES_NOT_JOINED, FUSE_NOT_MOUNTED
from farmd.base.findings.catalogue.replica import DATA_PATH_CALL_FAILED
from farmd.base.net.codec import SPARSE
from farmd.files.copying.beneath import pack
from farmd.files.copying.native import library, pattern_lines
from farmd.mirror.datapath.kernel_mounts import BindMounts
from farmd.mirror.protocol.acks import AckMode
from farmd.model.runtime.transitions import BEGIN, Transitions


class MountState(StrEnum):
    """What happens to the changes that applications make. The order is that of the enum in cext/mirror/api.h."""

    ALONE = "alone"
    """They are made here only."""
    PAIRED = "paired"
    """They also go to the peer."""
    UNDECIDED = "undecided"
    """The peer is lost. They are made here, but do not return yet (suspended I/O)."""
    REFUSING = "refusing"
    """They fail with EIO, unless the file is excluded from replication."""


MOUNT_TRANSITIONS: Transitions = {
    (BEGIN, MountState.ALONE): "the node is promoted",
    (MountState.ALONE, MountState.PAIRED): "peer is attached",
    (MountState.UNDECIDED, MountState.PAIRED): "peer is attached",
    (MountState.PAIRED, MountState.UNDECIDED): "peer is lost",
    (MountState.UNDECIDED, MountState.ALONE): "the core agrees",
    (MountState.UNDECIDED, MountState.REFUSING): "the core steps down",
    (MountState.ALONE, MountState.REFUSING): "the core steps down",
}
"""How the state of a mount may change. The simulator fails if its model of the data path makes any other transition."""


class EventKind(StrEnum):
    """What the data path reports; `enum mirror_event_kind` in `cext/mirror/api.h` explains each, in the same order."""

    LOST = "lost"
    DATA = "data"
    INODE = "inode"
    NAMES = "names"
    OVERFLOW = "overflow"
    CHECKPOINT = "checkpoint"
    WHOLE = "whole"
    NAME = "name"
    REPORTING_AGAIN = "reporting-again"
    ATTACHED = "attached"
    DISK_FAILED = "disk-failed"
    SLOW = "slow"
    ABORTED = "aborted"


_ACK_MODES = list(AckMode)
_STATES = list(MountState)
_KINDS = list(EventKind)


@dataclass(frozen=True, slots=True)
class DataEvent:
    """An event of the data path. `handle` is the inode's file handle (`beneath.pack`); offset and length are bytes.

    `waits`: a change waits until this event is confirmed. `parent` and `name`: the file's directory and its name there,
    if known. `text`: `name` as a string, or a reason. In a NAME event, `handle` is the directory that holds `name`. In
    a CHECKPOINT event, `offset` is the number of the last event that the checkpoint covers.
    """

    kind: EventKind
    number: int
    code: int = 0
    offset: int = 0
    length: int = 0
    handle: bytes = b""
    text: str = ""
    waits: bool = False
    parent: bytes = b""
    name: bytes = b""


@dataclass(frozen=True, slots=True)
class MountSettings:
    """How a primary is mounted.

    `peer_ms`: the peer counts as lost after this many milliseconds of silence.
    `lag_bytes`: changes wait while more than this many bytes are unacknowledged.
    """

    backing: Path
    mount_point: Path
    binds: tuple[tuple[str, Path], ...] = ()
    """For each directory: its name in the mounted tree ("" if it is the only one), and where programs see it."""
    excluded: tuple[str, ...] = ()
    workers: Annotated[int, SPARSE] = 8
    ack: AckMode = AckMode.STRICT
    state: MountState = MountState.ALONE
    peer_ms: int = 10_000
    lag_bytes: Annotated[int, SPARSE] = 64 << 20


@dataclass(frozen=True, slots=True)
class Stats:
    """Counters of the data path; `struct mirror_stats` in `cext/mirror/api.h` explains each."""

    state: MountState
    requests: int
    lag_bytes: int
    lag_frames: int
    waiting: int
    stalls: int
    held_at_ns: int
    changes_answered: int
    changes_ns: int
    syncs_answered: int
    syncs_ns: int


_MOST_UNKNOWN_NAMES = 4096
"""`unknown_names` returns at most this many files.

If a file that was left out changes, the data path drops the peer, and the peer connects again.
"""


class MirrorFileSystem:
    """The mounted directory of a primary. Call `unmount` and then `close` when it is no longer needed.

    `attach`, `freeze`, `pause`, `look_up`, `checkpoint` and `report_again` wait for changes under way. So the thread
    that calls `confirm` must not call them.
    """

    def __init__(self, settings: MountSettings) -> None:
        """Mount the FUSE file system. Raises KernelError without root, /dev/fuse or support for file handles."""
        ffi, lib = self._ffi, self._lib = library()
        error = ffi.new("char[200]")
        with scoped(os.open(settings.backing, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as backing:
            config = {
                "backing": backing,
                "mount_point": ffi.new("char[]", os.fsencode(settings.mount_point)),
                "excluded": pattern_lines(settings.excluded),
                "workers": settings.workers,
                "ack_mode": _ACK_MODES.index(settings.ack),
                "state": _STATES.index(settings.state),
                "peer_ms": settings.peer_ms,
                "lag_bytes": settings.lag_bytes,
            }
            # A mount has one label. The first directory is the one with an application's data.
            if label := selinux.label_of(settings.backing / (settings.binds[0][0] if settings.binds else "")):
                config["label"] = ffi.new("char[]", label.encode())
            self._fs = lib.mirror_start(ffi.new("struct mirror_config *", config), error, len(error))
        if self._fs == ffi.NULL:
            raise FUSE_NOT_MOUNTED.error(path=settings.mount_point, cause=ffi.string(error).decode(errors="replace"))
        self._events = ffi.new("struct mirror_event[256]")
        self._tls: Tls | None = None  # The TLS connection of the last stream.
        self._binds = BindMounts(settings.mount_point, settings.binds)
        self._mount_binds()

    def _mount_binds(self) -> None:
        """Mount all directories where programs see them, or none. No change begins before all are there."""
        self.freeze()
        try:
            self._binds.mount()
            self.thaw()
        except FarmError:
            self.unmount(force=True)
            self.close()
            raise

    def _check(self, code: int, what: str, step: str) -> None:
        """Raise DATA_PATH_CALL_FAILED about `what`, with the remedy `step`, if the C call's `code` is negative."""
        if code < 0:
            name = errno.errorcode.get(-code, -code)
            raise DATA_PATH_CALL_FAILED.error(what=what, cause=os.strerror(-code), errno_name=name, remedy=step)

    def attach(self, fd: int, stream_id: int, epoch: int, tls: Tls | None = None) -> None:
        """Send changes to the peer over the connected socket `fd` from now on. Both trees must be equal now.

        `stream_id` must be a number that no earlier stream had. The peer's `receive` must be given the same `stream_id`
        and `epoch`. `tls` is the established TLS on `fd`, or None for clear text. The descriptor is duplicated. Raises
        KernelError if a peer is attached already, or this node has stepped down.
        """
        link = tls.handle if tls else self._ffi.NULL
        code = self._lib.mirror_attach(self._fs, fd, link, stream_id, epoch)
        step = "A peer can be attached only while there is none, with a new stream id, and before this node steps down."
        self._check(code, "the peer", step)
        self._tls = tls  # this frees the TLS of the previous stream, which has ended

    def go_alone(self) -> None:
        """Let changes return without the peer, also those that wait for it now.

        Call this only after the tiebreaker has agreed. Raises KernelError if this node has stepped down.

        Does nothing while a peer is attached: a resync may attach one just before the arbiter's answer comes.
        """
        if (code := self._lib.mirror_go_alone(self._fs)) != -errno.EISCONN:
            self._check(code, "go alone", "This node has stepped down.")

    def refuse_changes(self) -> None:
        """Answer EIO to the changes that wait for the peer, and to every later change of a replicated file.

        Raises KernelError if the peer is still attached.
        """
        self._check(self._lib.mirror_refuse(self._fs), "refuse changes", "The peer is still there: detach it first.")

    def detach(self) -> None:
        """Treat the peer as lost: changes wait until `go_alone`, `refuse_changes` or the next `attach`."""
        self._lib.mirror_detach(self._fs)

    def limit_stall(self, stall_ms: int) -> None:
        """Make the data path treat the peer as lost once it has held up a program's change for `stall_ms`."""
        self._lib.mirror_limit_stall(self._fs, min(stall_ms, 2**32 - 1))

    def set_ack_mode(self, mode: AckMode) -> None:
        """Set which of the changes that follow wait for the peer."""
        self._lib.mirror_set_ack_mode(self._fs, _ACK_MODES.index(mode))

    def freeze(self) -> None:
        """Freeze changes until `thaw`. On return no change is under way.

        Each frozen change occupies a worker thread. When all workers are occupied, reads wait, too.
        """
        self._lib.mirror_freeze(self._fs)

    def thaw(self) -> None:
        """End the freeze: the changes that have waited begin."""
        self._lib.mirror_thaw(self._fs)

    def pause(self, ms: int) -> None:
        """Make changes wait for `ms` milliseconds, whatever a freeze does; 0: go on. On return none is under way."""
        self._lib.mirror_pause(self._fs, ms)

    def unknown_names(self) -> set[bytes]:
        """Return the handles of files that are still linked, but only under names that the data path does not know."""
        buffer = self._ffi.new("struct mirror_handle[]", _MOST_UNKNOWN_NAMES)
        count = self._lib.mirror_unknown_names(self._fs, buffer, _MOST_UNKNOWN_NAMES)
        self._check(count, "files without a known name", "Make sure that this node has free memory.")
        return {self._handle(raw_handle) for raw_handle in buffer[0:count]}

    def look_up(self, path: bytes) -> None:
        """Let the data path learn that a file is at `path`. Nothing happens if no file is there."""
        self._lib.mirror_look_up(self._fs, path)

    def await_acks(self, timeout_ms: int = 10_000) -> None:
        """Send the pending modification times, and wait until the peer has applied all changes. Raises KernelError."""
        code = self._lib.mirror_await_acks(self._fs, timeout_ms)
        self._check(code, "the peer", "The peer is gone or slow: see `farmctl events` on both nodes.")

    def checkpoint(self) -> None:
        """Sync both disks. A CHECKPOINT event follows when both are done.

        Raises KernelError without a peer, or if this node's disk fails the sync.
        """
        self._check(self._lib.mirror_checkpoint(self._fs), "the checkpoint", "It needs a peer and a disk that syncs.")

    def confirm(self, number: int) -> None:
        """Tell the data path that events up to `number` are durable in the activity log, so waiting
        changes may begin.
        """
        self._lib.mirror_confirm(self._fs, number)

    def report_again(self) -> None:
        """Make the data path forget which extents it has reported.

        It does so between two changes, and reports that moment with the event REPORTING_AGAIN.
        """
        self._lib.mirror_report_again(self._fs)

    def fileno(self) -> int:
        """Return a descriptor that is readable while the data path has events to fetch with `events`."""
        return int(self._lib.mirror_event_fd(self._fs))

    def events(self) -> list[DataEvent]:
        """Return the data path's events since the last call, 256 at most. `fileno` stays readable
        while there are more.
        """
        count = self._lib.mirror_next_events(self._fs, self._events, 256)
        self._check(count, "events", "This is a defect: report it.")
        return [self._event(self._events[i]) for i in range(count)]

    def _event(self, raw: Any) -> DataEvent:
        name: bytes = self._ffi.string(raw.text)
        return DataEvent(
            _KINDS[raw.kind],
            raw.number,
            raw.code,
            raw.offset,
            raw.length,
            self._handle(raw.handle),
            name.decode(errors="replace"),
            bool(raw.waits),
            self._handle(raw.parent),
            name,
        )

    def _handle(self, raw: Any) -> bytes:
        """Convert the C file handle `raw` to bytes (`beneath.pack`); empty if `raw` holds no handle."""
        return pack(raw.type, bytes(self._ffi.buffer(raw.bytes, raw.size))) if raw.size else b""

    def stats(self) -> Stats:
        """Return the data path's current state and counters."""
        raw = self._ffi.new("struct mirror_stats *")
        self._lib.mirror_read_stats(self._fs, raw)
        numbers = {name: int(getattr(raw, name)) for name in Stats.__dataclass_fields__.keys() - {"state"}}
        return Stats(state=_STATES[raw.state], **numbers)

    def unmount(self, force: bool = False) -> None:
        """Unmount the mirrored directories. Raises KernelError if programs use them; with `force` they get errors."""
        busy = self._binds.unmount_unused()
        code = -errno.EBUSY if busy else self._lib.mirror_stop(self._fs, False)
        if code < 0 and force:
            code = self._lib.mirror_stop(self._fs, True)
            self._binds.unmount_now()
        self._check(code, busy or "the mounted directory", "Stop the programs that use it, or force the end.")

    def close(self) -> None:
        """Free the data path's memory and its TLS connection. Call `unmount` first."""
        fs, self._fs = self._fs, None
        if fs is not None:
            self._lib.mirror_free(fs)
            self._tls = None


def compose(names: list[str], directories: list[int]) -> int:
    """Join the open `directories` under one root, each under its name in `names`, and return that root's descriptor.

    The root lasts as long as this process.

    The root is mounted nowhere: only descriptors lead to it. Raises KernelError.
    """
    ffi, lib = library()
    texts = [ffi.new("char[]", os.fsencode(name)) for name in names]
    error = ffi.new("char[200]")
    fd = lib.mirror_compose(texts, directories, len(names), error, len(error))
    if fd < 0:
        raise DIRECTORIES_NOT_JOINED.error(cause=ffi.string(error).decode(errors="replace"))
    return os.open(through(fd), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)


class Tls:
    """Mutual TLS 1.3 over a connected socket. It is freed when nobody refers to this object any more."""

    def __init__(self, fd: int, *, certificate: str, key: str, authority: str, peer_name: str, server: bool) -> None:
        """Do the mutual TLS handshake on the socket `fd`, as the `server` or the client, in 10 s at most.

        `certificate`, `key` and `authority` are paths of PEM files. Raises KernelError if the peer's certificate is
        missing, from another authority, or not for `peer_name`. The descriptor is duplicated.
        """
        ffi, lib = library()
        texts = [ffi.new("char[]", os.fsencode(text)) for text in (certificate, key, authority, peer_name)]
        config = ffi.new("struct mirror_tls_config *", [*texts, server, 10_000])
        error = ffi.new("char[200]")
        own_fd = os.dup(fd)
        handle = lib.mirror_tls_open(own_fd, config, error, len(error))
        if handle == ffi.NULL:
            os.close(own_fd)
            raise STREAM_TLS_FAILED.error(cause=ffi.string(error).decode(errors="replace"))

        def free(handle: Any) -> None:
            lib.mirror_tls_close(handle)
            os.close(own_fd)

        self.handle = ffi.gc(handle, free)


def receive(
    backing: Path,
    fd: int,
    *,
    stream_id: int,
    epoch: int,
    stop_fd: int = -1,
    receiver_folder: int = -1,
    excluded: Sequence[str] = (),
    tls: Tls | None = None,
    keeper: int = 0,
) -> tuple[int, str]:
    """Apply the primary's changes from the socket `fd` below `backing`, until the stream ends or `stop_fd` is readable.

    Returns an errno and a reason, or 0 and "" if nothing failed. `stream_id` and `epoch` must be those that the primary
    gave to `attach`. `tls` is the established TLS on `fd`, if any. `keeper` is `Keeper.address` of the undo log, or 0.

    A change to a file that `excluded` names ends the stream. If this node's disk fails a write, the flag `untrusted` is
    set in `receiver_folder` before the primary is notified. The file `before` there holds this node's record from
    before the last resync. A change makes that record untrue, so the receiver empties the file before its first change.

    The call changes umask and file-system user of its thread, so give it a thread of its own.
    """
    ffi, lib = library()
    result = ffi.new("struct receiver_result *")
    with scoped(os.open(backing, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as root:
        config = {
            "backing": root,
            "fd": fd,
            "tls": tls.handle if tls else ffi.NULL,
            "stop_fd": stop_fd,
            "stream_id": stream_id,
            "epoch": epoch,
            "excluded": pattern_lines(tuple(excluded)) if excluded else ffi.NULL,
            "receiver_folder": receiver_folder,
            "keeper": ffi.cast("struct keeper *", keeper),
        }
        lib.receiver_run(ffi.new("struct receiver_config *", config), result)
    return result.code, ffi.string(result.text).decode(errors="replace")
