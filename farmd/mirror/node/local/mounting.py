# SPDX-License-Identifier: Apache-2.0
"""The child process's work on the primary: mounts the directory, and sends its changes to the peer.

The *stream* is the connection that carries those changes. To *attach* it is to hand it to the data path.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import threading
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.handles import scoped
from farmd.base.findings.catalogue.replica import RESYNC_ENDED
from farmd.base.findings.catalogue.resync import CHANGED_FILE_UNREADABLE, PATH_TOO_LONG, MustCompareAll
from farmd.base.net.rpc_format import Message
from farmd.cluster.node_tls.keys import Keys
from farmd.cluster.node_tls.tls import secured
from farmd.files.copying.native import excludes
from farmd.mirror.activitylog.inode_paths import hides_unreadable, names_of
from farmd.mirror.activitylog.log_manager import LogManager
from farmd.mirror.datapath.filesystem import DataEvent, MirrorFileSystem, MountSettings, Tls
from farmd.mirror.node.local import worker_calls as calls
from farmd.mirror.node.local.background import Background
from farmd.mirror.resync.frames import FrameSocket
from farmd.mirror.resync.log_resync import LogResync, LogResyncResult


class Mounting:
    """Serves the mirror's directories as one file system, from `mount` to `unmount`."""

    def __init__(self, send: Callable[[calls.WorkerEvent], None]) -> None:
        """Start with nothing mounted. `send` delivers an event of this child process to the agent."""
        self._send = send
        self._mounted: LogManager | None = None
        self._sending = Background("a resync", send)
        self._checkpoints = SimpleQueue[LogManager]()
        self._attaching = threading.Lock()
        """A resync holds this lock while it attaches its stream.

        So no resync attaches after the command `end-resync` is answered, and the agent's next `detach` misses no
        stream. Nor does a resync attach between the check in `_go_alone` and its call of the data path.
        """
        self._was_attached = False
        """A stream was attached after the last command `detach`. It may have been lost since."""
        self._link: FrameSocket | None = None
        self._rate_bytes_s = 0
        """How many bytes a second a resync may send while applications write; 0: no limit."""

    @property
    def _log_manager(self) -> LogManager:
        """The activity log of the mounted directory. Raises ValueError if nothing is mounted."""
        if self._mounted is None:
            raise ValueError("nothing is mounted")
        return self._mounted

    @property
    def _fs(self) -> MirrorFileSystem:
        """The mounted file system. Raises ValueError if nothing is mounted."""
        return self._log_manager.fs

    def stop(self) -> None:
        """Unmount the mirror by force, if it is mounted, and free its resources."""
        if self._mounted is not None:
            with contextlib.suppress(FarmError):
                self._fs.unmount(force=True)
            self._close()

    # ---- commands ----

    def answer(self, command: calls.MountingCall[Any], fds: list[int]) -> Message:
        """Carry out the agent's `command` with the descriptors `fds` that came with it, and return the reply."""
        match command:
            case calls.MountReplica():
                self._mount(command.settings, command.log, command.stall_ms)
            case calls.UnmountReplica():
                self._fs.unmount(command.force)
                if not command.keep:
                    self._close()
            case calls.AttachStream():
                self._find_names()
                self._fs.attach(fds[0], command.stream_id, command.epoch, _tls(command.tls, fds[0]))
                self._was_attached = True
            case calls.DetachStream():
                with self._attaching:
                    self._fs.detach()
                    self._was_attached = False
            case calls.AckAlone():
                self._go_alone(unless_attached=command.unless_attached)
            case calls.RefuseChanges():
                self._fs.refuse_changes()
            case calls.AwaitAcks():
                self._fs.await_acks(command.timeout_ms)
            case calls.LimitStall():
                self._fs.limit_stall(command.stall_ms)
            case calls.SetAckMode():
                self._fs.set_ack_mode(command.mode)
            case calls.FreezeChanges():
                self._find_names()
                self._fs.freeze()
            case calls.ThawChanges():
                self._fs.thaw()
            case calls.PauseChanges():
                self._fs.pause(command.ms)
            case calls.BeginCheckpoint():
                self._checkpoints.put(self._log_manager)
            case calls.ForgetSynced():
                self._log_manager.may_forget(command.number)
            case calls.GetStats():
                sent = {} if (link := self._link) is None else {"resync_bytes_sent": link.bytes_sent}
                return command.reply(asdict(self._fs.stats()) | self._log_manager.counts() | sent)
            case calls.ChangeLog():
                return command.reply(self._change_log(command))
            case calls.SendResync() as resync:
                self._rate_bytes_s = resync.rate_bytes_s
                self._sending.begin(lambda fd, stream: self._run_resync(resync, socket.socket(fileno=fd), stream), *fds)
            case calls.PaceResync():
                self._rate_bytes_s = command.rate_bytes_s
            case calls.EndResync():
                self._end_resync()
        return {}

    def _mount(self, settings: MountSettings, log: calls.JournalSettings, stall_ms: int) -> None:
        """Mount the FUSE file system, and start its activity log. Raises ValueError if one is mounted already.

        `stall_ms` is how long the peer may hold up a program's write before the data path drops the peer.
        """
        if self._mounted is not None:
            raise ValueError("a directory is mounted already")
        # Started now, because a node that has run out of processes must still be able to hand over.
        threading.Thread(target=self._run_checkpoints, name="mirror-sync", daemon=True).start()
        self._excluded = settings.excluded
        # Opened before the mount, which may hide the directory.
        self._root = os.open(settings.backing, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        fs = MirrorFileSystem(settings)
        fs.limit_stall(stall_ms)
        try:
            self._mounted = LogManager(
                fs,
                log.path,
                log.mirror,
                report=self._emit,
                failed=lambda why: self._send(calls.LogFailed(why)),
                synced=lambda number: self._send(calls.BothSynced(number)),
                has_unsynced_data=log.has_unsynced_data,
            )
        except BaseException:
            fs.unmount(force=True)
            fs.close()
            raise

    def _emit(self, event: DataEvent) -> None:
        self._send(calls.WorkerEvent.FAMILY[event.kind](event.code, event.text))

    def _go_alone(self, *, unless_attached: bool) -> None:
        """Let writes return without waiting for the peer.

        With `unless_attached`, do nothing if a stream was attached since the last `detach`, even if that stream has
        been lost. Otherwise: 1. a resync attaches its stream, which is lost at once; 2. the arbiter's grant arrives,
        and changes return alone; 3. the agent has not heard of the loss yet, and notifies the peer that its replica is
        in sync (the message `Done`); 4. the peer may be promoted without those changes.
        """
        with self._attaching:
            if not (unless_attached and self._was_attached):
                self._fs.go_alone()

    def _change_log(self, command: calls.ChangeLog) -> bool:
        """Update the activity log as `command` asks. Return whether the next resync must compare all files."""
        with self._log_manager.changing() as log:
            if command.mark_everything:
                log.mark_everything()
            if command.received_is_synced:
                log.received_is_synced()
            return log.everything

    def _end_resync(self) -> None:
        """Abort the running resync, so that it can no longer attach its stream."""
        with self._attaching:
            self._sending.is_over = True
        if (link := self._link) is not None:
            link.abort()

    # ---- helpers ----

    def _find_names(self) -> None:
        """Search all directories for files whose names the data path does not know, and give it those names.

        The data path identifies a file to a new peer by name. The search may take long, so it runs first while
        applications write, and again when changes are frozen.
        """
        if not (wanted := self._fs.unknown_names()):
            return
        try:
            paths, _ = names_of(self._root, wanted, lambda path: excludes(self._excluded, path))
        except OSError as error:
            if error.errno != errno.ENAMETOOLONG:
                raise
            raise PATH_TOO_LONG.error(path=os.fsdecode(error.filename or b"")[:200]) from error
        for path in paths:
            self._fs.look_up(path)

    def _run_checkpoints(self) -> None:
        """Sync both replicas at each request, and send `CheckpointDone` or `CheckpointFailed`. Runs in a thread."""
        while True:
            try:
                self._checkpoints.get().checkpoint()
                self._send(calls.CheckpointDone())
            except FarmError as error:
                self._send(calls.CheckpointFailed(str(error)))

    def _run_resync(self, command: calls.SendResync, sock: socket.socket, stream: int) -> calls.WorkerEvent:
        """Send a resync from the activity log over `sock`, and return the event that reports its success or failure.

        `stream` is the descriptor of the connection that carries later changes. It is handed to the data path at the
        end of the resync, and this method closes its own copy.
        """
        tls = command.tls or {}
        keys = Keys(Path(tls["certificate"]).parent) if tls else None
        try:
            with (
                scoped(stream),
                secured(sock, keys, tls.get("peer_name", ""), server=False) as secure,
                contextlib.closing(FrameSocket(secure)) as self._link,
            ):
                return calls.LogResyncDone(self._send_log(command, self._link, stream))
        except (OSError, ValueError, FarmError) as error:
            return calls.LogResyncFailed(reason_and_file(error), log_is_wrong=isinstance(error, MustCompareAll))
        finally:
            self._link = None

    def _send_log(self, command: calls.SendResync, link: FrameSocket, stream: int) -> LogResyncResult:
        """Send the changes that the activity log lists over `link`, and return the resync's result.

        At the end, the descriptor `stream` is handed to the data path to carry all later changes. Raises OSError,
        ValueError or FarmError, also if the resync was aborted or a changed file is unreadable.
        """
        self._raise_if_ended()
        if hides_unreadable(self._root, *self._log_manager.named()):  # A full comparison names the bad files.
            raise CHANGED_FILE_UNREADABLE.error()
        tls = _tls(command.tls, stream)
        rate, freeze_s = lambda: self._rate_bytes_s, command.freeze_s
        resync = LogResync(self._log_manager, self._root, link, rate, freeze_s, self._excluded)
        self._find_names()

        def attach() -> None:
            """Hand the replication stream to the data path. Raises RESYNC_ENDED if the resync was aborted."""
            self._find_names()
            with self._attaching:
                self._raise_if_ended()
                self._fs.attach(stream, command.stream_id, command.epoch, tls)
                self._was_attached = True

        return resync.run(attach)

    def _raise_if_ended(self) -> None:
        """Raise RESYNC_ENDED if the agent has aborted the resync."""
        if self._sending.is_over:
            raise RESYNC_ENDED.error()

    def _close(self) -> None:
        """Abort a running resync, then close the activity log and the unmounted file system."""
        if self._link is not None:
            self._link.abort()
        self._sending.wait()
        self._log_manager.close()
        os.close(self._root)
        self._fs.close()
        self._mounted = None


def _tls(files: calls.TlsFiles, fd: int) -> Tls | None:
    """Do the client's TLS handshake on `fd` with the certificate `files`. Return None if the mirror has no keys."""
    return Tls(fd, server=False, **files) if files else None
