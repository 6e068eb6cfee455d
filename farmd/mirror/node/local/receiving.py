# SPDX-License-Identifier: Apache-2.0
"""The child process's work on the secondary: it is confined, and applies what the primary sends.

A *pass* is one run of the checksum engine over both replicas.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import threading
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.handles import scoped
from farmd.base.findings.catalogue.resync import OtherEndFailed
from farmd.base.net.rpc_format import Message
from farmd.cluster.node_tls.keys import Keys
from farmd.cluster.node_tls.tls import secured
from farmd.files.copying.beneath import open_below, open_folder_by_handle
from farmd.files.copying.checksum import Options
from farmd.files.copying.native import pause_received, written_pieces
from farmd.files.copying.undo.keeper import Keeper
from farmd.mirror.datapath.confine import confine
from farmd.mirror.datapath.filesystem import Tls, receive
from farmd.mirror.node.local import worker_calls as calls
from farmd.mirror.node.local.background import Background
from farmd.mirror.resync.checksum_pass import ChecksumPass, in_parts
from farmd.mirror.resync.deferred import reserve_descriptors
from farmd.mirror.resync.frames import FrameSocket
from farmd.mirror.resync.log_target import LogResyncTarget

_PROGRESS_S = 0.5
"""Seconds between two events `progress`."""
_NO_ERRNO = -1
"""The `code` of the event `ended` after an error that has no errno."""


class Receiving:
    """Runs this node's end of passes, resyncs and the stream: at most one of each kind at a time."""

    def __init__(self, send: Callable[[calls.WorkerEvent], None]) -> None:
        """Start with no work running. `send` delivers an event of this child process to the agent."""
        self._send = send
        self._passing = Background("a pass", send)
        self._resyncing = Background("a resync", send)
        self._streaming = Background("a stream", send)
        self._checksum_pass: ChecksumPass | None = None
        self._names: dict[int, list[bytes]] = {}
        self._resync: socket.socket | None = None
        self._keeper = Keeper(lambda cause, code: send(calls.UndoLogFailed(cause, code)))
        self._stop_read, self._stop_write = os.pipe2(os.O_CLOEXEC)
        reserve_descriptors(self._stop_read)

    def answer(self, command: calls.ReceivingCall[Any], fds: list[int]) -> Message:
        """Carry out the agent's `command` with the descriptors `fds` that came with it, and return the reply."""
        match command:
            case calls.Confine():
                confine(command.root, command.receiver_folder, command.readable, fds[0] if fds else None)
            case calls.UseUndoLog():
                self._use_undo_log(command, fds[0])
            case calls.CloseUndoLogs():
                self._keeper.close()
            case calls.AddPassPaths():
                self._names.setdefault(command.token, []).extend(command.paths)
            case calls.ReceivePass():
                self._begin_pass(command, fds)
            case calls.PacePass() if self._checksum_pass is not None:
                self._checksum_pass.limit(0, command.read_bytes_s)
            case calls.ReceiveResync():
                self._receive_resync(command, fds)
            case calls.ReceiveStream():
                self._streaming.begin(partial(self._apply_stream, command), fds[0])
            case calls.PauseStream():
                pause_received(command.ms)
            case calls.TakePieces():
                return command.reply(written_pieces())
        return {}

    def stop(self) -> None:
        """Abort the running checksum comparison, resync and replication stream, and wait until none of them writes."""
        if self._checksum_pass is not None:
            self._checksum_pass.stop()
        if (connection := self._resync) is not None:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        os.write(self._stop_write, b"x")
        pause_received(0)
        for work in (self._passing, self._resyncing, self._streaming):
            work.wait()

    def _use_undo_log(self, command: calls.UseUndoLog, file: int) -> None:
        """Start saving the old state of the directory that `command` names in the undo log with the
        descriptor `file`.
        """
        # A link cannot lead from one mount to another, so the attic must be opened through the replica's own.
        attic = None
        if command.attic:
            with contextlib.suppress(OSError):
                attic = open_folder_by_handle(command.root, command.attic)
        with scoped(open_below(command.root, os.fsencode(command.part), os.O_PATH)) as directory:
            self._keeper.add(directory, os.dup(file), attic)

    # ---- passes ----

    def _begin_pass(self, command: calls.ReceivePass, fds: list[int]) -> None:
        """Start this node's side of a checksum comparison or copy in a thread, on the peer's socket `fds[0]`."""
        target = command.target
        names = tuple(self._names.pop(target.token, ()))
        options = Options(
            command.root,
            command.memo,
            command.mode,
            command.reads,
            names if command.only else None,
            probe_bytes=command.probe_bytes,
            excluded=target.excluded,
            from_disk=command.from_disk,
            before=Path(target.before),
            keeper=self._keeper.address,
            name=command.name,
            memo_scope=command.memo_scope,
        )
        checksum_pass = ChecksumPass(options)
        self._passing.begin(lambda fd: self._run_pass(checksum_pass, socket.socket(fileno=fd), target), fds[0])
        self._checksum_pass = checksum_pass

    def _run_pass(
        self, checksum_pass: ChecksumPass, sock: socket.socket, target: calls.TargetSettings
    ) -> calls.PassEnded:
        """Run the receiving side of the comparison `checksum_pass` on `sock`, and return the event with its outcome.

        Progress and the differences found are sent to the agent. An error is put into the returned event, and not
        raised.
        """
        done = threading.Event()
        reporter = threading.Thread(target=self._report_progress, args=(checksum_pass, target.token, done))
        reporter.start()
        try:
            counters = checksum_pass.run(sock, source=False, keys=_keys(target), peer=target.peer)
            for differences in in_parts(checksum_pass.first_findings, lambda difference: difference.path):
                self._send(calls.PassFound(target.token, differences))
            return calls.PassEnded(target.token, asdict(counters), checksum_pass.more)
        except (FarmError, OSError) as error:
            is_theirs = isinstance(error, OtherEndFailed)
            return calls.PassEnded(target.token, error=reason_and_file(error), failed_on_source=is_theirs)
        finally:
            done.set()
            reporter.join()

    def _report_progress(self, checksum_pass: ChecksumPass, token: int, done: threading.Event) -> None:
        """Send the agent the counters of `checksum_pass` twice a second, until `done` is set.

        `token` tells the agent which comparison the counters belong to.
        """
        while not done.wait(_PROGRESS_S):
            self._send(calls.PassCounted(token, asdict(checksum_pass.progress())))

    # ---- a resync from the log ----

    def _receive_resync(self, command: calls.ReceiveResync, fds: list[int]) -> None:
        """Start receiving a resync in a thread. `fds` are its socket, and a JSON file of this node's logged changes."""
        with os.fdopen(os.dup(fds[1]), "rb") as file:
            differences = json.load(file)
        connection = socket.socket(fileno=os.dup(fds[0]))
        self._resyncing.begin(lambda: self._run_resync(connection, differences, command))
        self._resync = connection

    def _run_resync(
        self, connection: socket.socket, differences: Message, command: calls.ReceiveResync
    ) -> calls.PassEnded:
        """Apply a resync from the primary's activity log, and return the event that reports its end or error.

        `differences` lists what this node's own activity log says has changed. `connection` is closed at the end.
        """
        target = command.target
        try:
            with (
                secured(connection.dup(), _keys(target), target.peer, server=True) as secure,
                contextlib.closing(FrameSocket(secure)) as link,
            ):
                on_first_change = partial(_drop_record_before_resync, target.before)
                LogResyncTarget(command.root, link, on_first_change, target.excluded, self._keeper).run(differences)
            return calls.PassEnded(target.token)
        except (FarmError, OSError) as error:
            return calls.PassEnded(target.token, error=reason_and_file(error))
        finally:
            connection.close()  # kept open until now, so that `stop` could abort the resync

    # ---- the stream ----

    def _apply_stream(self, command: calls.ReceiveStream, fd: int) -> calls.StreamEnded:
        """Apply the primary's stream of changes from `fd` until it ends, and return the event with the reason."""
        try:
            with scoped(fd):
                code, text = receive(
                    command.backing,
                    fd,
                    stream_id=command.stream_id,
                    epoch=command.epoch,
                    stop_fd=self._stop_read,
                    receiver_folder=command.receiver_folder,
                    excluded=command.excluded,
                    tls=Tls(fd, server=True, **command.tls) if command.tls else None,
                    keeper=self._keeper.address,
                )
            return calls.StreamEnded(code, text)
        except FarmError as error:
            return calls.StreamEnded(_NO_ERRNO, str(error))


def _drop_record_before_resync(path: str) -> None:
    """Durably empty the file at `path`, if it exists, because a resync is about to change the replica.

    The file holds the replica's mirror record from before the resync, which then no longer describes the replica.
    """
    with contextlib.suppress(FileNotFoundError), scoped(os.open(path, os.O_WRONLY | os.O_TRUNC | os.O_CLOEXEC)) as fd:
        os.fsync(fd)


def _keys(target: calls.TargetSettings) -> Keys | None:
    return Keys(Path(target.keys)) if target.keys else None
