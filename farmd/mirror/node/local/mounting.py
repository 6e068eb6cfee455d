# SPDX-License-Identifier: Apache-2.0
"""What a mirror's child process does on the primary: mounts the directory and brings its changes to the peer.

The *stream* is the connection that carries those changes. To *attach* it is to hand it to the data path.
Commands that need a connection to the peer (`attach`, `resync`) carry its socket.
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

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.handles import scoped
from farmd.base.net.rpc_format import Message
from farmd.channel.keys import Keys
from farmd.channel.tls import secured
from farmd.findings.catalogue.replica import RESYNC_ENDED
from farmd.findings.catalogue.resync import CHANGED_FILE_UNREADABLE, PATH_TOO_LONG, MustCompareAll
from farmd.mirror.activitylog.inode_paths import hides_unreadable, names_of
from farmd.mirror.activitylog.log_manager import LogManager
from farmd.mirror.datapath.filesystem import (
    DataEvent,
    MirrorFileSystem,
    MountSettings,
    MountState,
    Tls,
)
from farmd.mirror.node.local.background import Background
from farmd.mirror.protocol.acks import AckMode
from farmd.mirror.resync.frames import FrameSocket
from farmd.mirror.resync.log_resync import LogResync, LogResyncResult
from farmd.trees.native import excludes


class Mounting:
    """Serves the mirror's directories as one file system, from `mount` to `unmount`."""

    def __init__(self, send: Callable[[Message], None]) -> None:
        self._send = send
        self._mounted: LogManager | None = None
        self._sending = Background("a resync", send)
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
        self.commands: dict[str, Callable[[Message, list[int]], Message | None]] = {
            "mount": self._mount,
            "attach": self._attach,
            "go-alone": self._go_alone,
            "refuse": lambda _, __: self._fs.refuse(),
            "detach": self._detach,
            "await-acks": lambda command, _: self._fs.await_acks(command.get("timeout_ms", 10_000)),
            "limit-stall": lambda command, _: self._fs.limit_stall(command["stall_ms"]),
            "freeze": self._freeze,
            "thaw": lambda _, __: self._fs.thaw(),
            "checkpoint": self._checkpoint,
            "may-forget": lambda command, _: self._log_manager.may_forget(command["number"]),
            "stats": lambda _, __: {"stats": asdict(self._fs.stats()) | self._log_manager.counts()},
            "resync": self._begin_resync,
            "end-resync": self._end_resync,
            "pace": self._pace,
            "log": self._change_log,
            "unmount": self._unmount,
        }

    @property
    def _log_manager(self) -> LogManager:
        if self._mounted is None:
            raise ValueError("nothing is mounted")
        return self._mounted

    @property
    def _fs(self) -> MirrorFileSystem:
        return self._log_manager.fs

    def stop(self) -> None:
        """Unmount by force."""
        if self._mounted is not None:
            with contextlib.suppress(FarmError):
                self._fs.unmount(force=True)
            self._close()

    # ---- commands ----

    def _mount(self, command: Message, _: list[int]) -> None:
        if self._mounted is not None:
            raise ValueError("a directory is mounted already")
        wanted = command["settings"]
        settings = MountSettings(
            **wanted
            | {"backing": Path(wanted["backing"]), "mount_point": Path(wanted["mount_point"])}
            | {"ack": AckMode(wanted.get("ack", "strict")), "state": MountState(wanted.get("state", "alone"))}
            | {"excluded": tuple(wanted.get("excluded", ()))}
            | {"binds": tuple((name, Path(path)) for name, path in wanted.get("binds", ()))}
        )
        log = command["log"]
        self._excluded = settings.excluded
        # Opened before the mount, which may hide the directory.
        self._root = os.open(settings.backing, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        fs = MirrorFileSystem(settings)
        fs.limit_stall(command.get("stall_ms", 0))
        try:
            self._mounted = LogManager(
                fs,
                Path(log["path"]),
                bytes.fromhex(log["mirror"]),
                report=self._emit,
                failed=lambda why: self._send({"type": "log-failed", "text": why}),
                synced=self._emit_synced,
                has_unsynced_data=bool(log.get("logs_unsynced")),
            )
        except BaseException:
            fs.unmount(force=True)
            fs.close()
            raise

    def _emit(self, event: DataEvent) -> None:
        self._send({"type": event.kind.value, "code": event.code, "text": event.text})

    def _emit_synced(self, number: int) -> None:
        self._send({"type": "disks-synced", "number": number})

    def _attach(self, command: Message, fds: list[int]) -> None:
        self._find_names()
        self._fs.attach(fds[0], command["stream_id"], command["epoch"], _tls(command, fds[0]))
        self._was_attached = True

    def _detach(self, _: Message, __: list[int]) -> None:
        with self._attaching:
            self._fs.detach()
            self._was_attached = False

    def _go_alone(self, command: Message, _: list[int]) -> None:
        """Let changes return without the peer. With `unless_attached`, do nothing between an attach and `detach`.

        Do nothing even if the attached stream has been lost since.
        Otherwise: 1. a resync attaches its stream, which is lost at once;
        2. the arbiter's grant arrives, and changes return alone; 3. the agent has not heard of the loss yet, and
        notifies the peer that its copy is in sync (the message `Done`); 4. the peer may be promoted without those
        changes.
        """
        with self._attaching:
            if not (command.get("unless_attached") and self._was_attached):
                self._fs.go_alone()

    def _freeze(self, _: Message, __: list[int]) -> None:
        self._find_names()
        self._fs.freeze()

    def _checkpoint(self, _: Message, __: list[int]) -> None:
        threading.Thread(target=self._run_checkpoint, args=(self._log_manager,), daemon=True).start()

    def _change_log(self, command: Message, _: list[int]) -> Message:
        """Do what the command asks for: see the methods of `ActivityLog`. Answer whether the log says "everything"."""
        with self._log_manager.changing() as log:
            if command.get("everything"):
                log.mark_everything()
            if command.get("received_is_synced"):
                log.received_is_synced()
            return {"everything": log.everything}

    def _begin_resync(self, command: Message, fds: list[int]) -> None:
        """Start a resync from the log. `fds`: its own socket, and that of the stream, which is attached at the end."""
        self._rate_bytes_s = command["rate_bytes_s"]
        self._sending.begin(lambda link, stream: self._run_resync(command, socket.socket(fileno=link), stream), *fds)

    def _end_resync(self, _: Message, __: list[int]) -> None:
        """Abort the resync: the agent knows that the peer is gone. The resync's socket may fail only much later."""
        with self._attaching:
            self._sending.is_over = True
        if (link := self._link) is not None:
            link.abort()

    def _pace(self, command: Message, _: list[int]) -> None:
        self._rate_bytes_s = command["rate_bytes_s"]

    def _unmount(self, command: Message, _: list[int]) -> None:
        self._fs.unmount(bool(command.get("force")))
        # With `keep` the stream stays open for a last checkpoint, until the process ends.
        if not command.get("keep"):
            self._close()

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

    def _run_checkpoint(self, log_manager: LogManager) -> None:
        try:
            log_manager.checkpoint()
            self._send({"type": "checkpoint"})
        except FarmError as error:
            self._send({"type": "checkpoint-failed", "text": str(error)})

    def _run_resync(self, command: Message, sock: socket.socket, stream: int) -> Message:
        tls = command.get("tls") or {}
        keys = Keys(Path(tls["certificate"]).parent) if tls else None
        try:
            with (
                scoped(stream),
                secured(sock, keys, tls.get("peer_name", ""), server=False) as secure,
                contextlib.closing(FrameSocket(secure)) as self._link,
            ):
                return {"type": "resync-ended"} | asdict(self._send_log(command, self._link, stream))
        except (OSError, ValueError, FarmError) as error:
            return {
                "type": "resync-failed",
                "text": reason_and_file(error),
                "log_is_wrong": isinstance(error, MustCompareAll),
            }
        finally:
            self._link = None

    def _send_log(self, command: Message, link: FrameSocket, stream: int) -> LogResyncResult:
        """Send the peer what the log names, and attach the stream. Raises OSError, ValueError, FarmError."""
        self._raise_if_ended()
        if hides_unreadable(self._root, *self._log_manager.named()):  # A full comparison names the bad files.
            raise CHANGED_FILE_UNREADABLE.error()
        tls = _tls(command, stream)
        rate, freeze_s = lambda: self._rate_bytes_s, command["freeze_s"]
        resync = LogResync(self._log_manager, self._root, link, rate, freeze_s, self._excluded)
        self._find_names()

        def attach() -> None:
            self._find_names()
            with self._attaching:
                self._raise_if_ended()
                self._fs.attach(stream, command["stream_id"], command["epoch"], tls)
                self._was_attached = True

        return resync.run(attach)

    def _raise_if_ended(self) -> None:
        if self._sending.is_over:
            raise RESYNC_ENDED.error()

    def _close(self) -> None:
        if self._link is not None:
            self._link.abort()
        self._sending.wait()
        self._log_manager.close()
        os.close(self._root)
        self._fs.close()
        self._mounted = None


def _tls(command: Message, fd: int) -> Tls | None:
    return Tls(fd, server=False, **command["tls"]) if command.get("tls") else None
