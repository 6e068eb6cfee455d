# SPDX-License-Identifier: Apache-2.0
"""What a mirror's child process does on the secondary: it is confined, and applies what the primary sends.

Commands:

- `confine`: the process enters its cage (`datapath.confine`). It then sees little but the copy,
  `disk.RECEIVER_FOLDER`, the keys, Python and the libraries. The command may carry a pipe, which becomes the process's
  standard output and error.
- `names`: paths that the next *pass* compares. A pass is one run of the checksum engine over both copies.
- `pass`: be the target's end of a pass. `pace-pass` limits how fast it reads.
- `receive-resync`: receive a resync from the primary's log. The command carries a file with what this node's own log
  names, because a confined process cannot read the journal.
- `receive`: apply the stream of changes. `pause` pauses the stream for some milliseconds. `written` answers
  where the stream has written since the last such command.

Events: `progress` during a pass, `found` with its findings, `passed` at the end of a pass or resync, and `ended` at the
end of the stream.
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

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.handles import scoped
from farmd.base.net.rpc_format import Message
from farmd.channel.keys import Keys
from farmd.channel.tls import secured
from farmd.findings.catalogue.resync import OtherEndFailed
from farmd.mirror.datapath.confine import confine
from farmd.mirror.datapath.filesystem import Tls, receive
from farmd.mirror.node.local.background import Background
from farmd.mirror.resync.checksum_pass import ChecksumPass, findings_in_parts
from farmd.mirror.resync.frames import FrameSocket
from farmd.mirror.resync.log_target import LogResyncTarget
from farmd.trees.checksum import Options, PassMode, Reads
from farmd.trees.native import pause_received, written_pieces

_PROGRESS_S = 0.5
"""Seconds between two events `progress`."""
_NO_ERRNO = -1
"""The `code` of the event `ended` after an error that has no errno."""


class Receiving:
    """Runs this node's end of passes, resyncs and the stream: at most one of each kind at a time."""

    def __init__(self, send: Callable[[Message], None]) -> None:
        self._send = send
        self._passing = Background("a pass", send)
        self._resyncing = Background("a resync", send)
        self._streaming = Background("a stream", send)
        self._checksum_pass: ChecksumPass | None = None
        self._names: dict[int, list[bytes]] = {}
        self._resync: socket.socket | None = None
        self._stop_read, self._stop_write = os.pipe2(os.O_CLOEXEC)
        self.commands: dict[str, Callable[[Message, list[int]], Message | None]] = {
            "confine": _confine,
            "names": self._take_names,
            "pass": self._begin_pass,
            "pace-pass": self._pace_pass,
            "receive-resync": self._receive_resync,
            "receive": lambda command, fds: self._streaming.begin(lambda fd: self._apply(fd, command), fds[0]),
            "pause": lambda command, _: pause_received(command["ms"]),
            "written": lambda _, __: {"pieces": written_pieces()},
        }

    def stop(self) -> None:
        """End everything. On return nothing is written any more."""
        if self._checksum_pass is not None:
            self._checksum_pass.stop()
        if (connection := self._resync) is not None:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        os.write(self._stop_write, b"x")
        pause_received(0)
        for work in (self._passing, self._resyncing, self._streaming):
            work.wait()

    # ---- passes ----

    def _take_names(self, command: Message, _: list[int]) -> None:
        self._names.setdefault(command["token"], []).extend(bytes.fromhex(path) for path in command["paths"])

    def _begin_pass(self, command: Message, fds: list[int]) -> None:
        names = tuple(self._names.pop(command["token"], ()))
        options = Options(
            Path(command["root"]),
            Path(command["memo"]),
            PassMode(command["mode"]),
            Reads(command["reads"]),
            names if command["only"] else None,
            probe_bytes=command["probe"],
            excluded=tuple(command["excluded"]),
            from_disk=command["from_disk"],
            before=Path(command["before"]),
            name=command.get("name", ""),
            memo_scope=command.get("memo_scope", 0),
        )
        checksum_pass = ChecksumPass(options)
        self._passing.begin(lambda fd: self._run_pass(checksum_pass, socket.socket(fileno=fd), command), fds[0])
        self._checksum_pass = checksum_pass

    def _run_pass(self, checksum_pass: ChecksumPass, sock: socket.socket, command: Message) -> Message:
        done = threading.Event()
        reporter = threading.Thread(target=self._report_progress, args=(checksum_pass, command["token"], done))
        reporter.start()
        passed = {"type": "passed", "token": command["token"]}
        try:
            counters = checksum_pass.run(sock, source=False, keys=_keys(command), peer=command["peer"])
            for found in findings_in_parts(checksum_pass):
                self._send({"type": "found", "token": command["token"], "findings": found})
            return passed | {"progress": asdict(counters), "more": checksum_pass.more}
        except (FarmError, OSError) as error:
            return passed | {"error": reason_and_file(error), "failed_on_source": isinstance(error, OtherEndFailed)}
        finally:
            done.set()
            reporter.join()

    def _report_progress(self, checksum_pass: ChecksumPass, token: int, done: threading.Event) -> None:
        while not done.wait(_PROGRESS_S):
            self._send({"type": "progress", "token": token, "progress": asdict(checksum_pass.progress())})

    def _pace_pass(self, command: Message, _: list[int]) -> None:
        if self._checksum_pass is not None:
            self._checksum_pass.limit(0, command["read_bytes_s"])

    # ---- a resync from the log ----

    def _receive_resync(self, command: Message, fds: list[int]) -> None:
        with os.fdopen(os.dup(fds[1]), "rb") as file:
            differences = json.load(file)
        connection = socket.socket(fileno=os.dup(fds[0]))
        self._resyncing.begin(lambda: self._run_resync(connection, differences, command))
        self._resync = connection

    def _run_resync(self, connection: socket.socket, differences: Message, command: Message) -> Message:
        passed = {"type": "passed", "token": command["token"]}
        try:
            with (
                secured(connection.dup(), _keys(command), command["peer"], server=True) as secure,
                contextlib.closing(FrameSocket(secure)) as link,
            ):
                on_first_change = partial(_drop_record_before_resync, command.get("before", ""))
                LogResyncTarget(command["root"], link, on_first_change, tuple(command["excluded"])).run(differences)
            return passed
        except (FarmError, OSError) as error:
            return passed | {"error": reason_and_file(error)}
        finally:
            connection.close()  # kept open until now, so that `stop` could abort the resync

    # ---- the stream ----

    def _apply(self, fd: int, command: Message) -> Message:
        try:
            with scoped(fd):
                code, text = receive(
                    Path(command["backing"]),
                    fd,
                    stream_id=command["stream_id"],
                    epoch=command["epoch"],
                    stop_fd=self._stop_read,
                    receiver_folder=command.get("receiver_folder", -1),
                    excluded=command.get("excluded", ()),
                    tls=Tls(fd, server=True, **command["tls"]) if command.get("tls") else None,
                )
            return {"type": "ended", "code": code, "text": text}
        except FarmError as error:
            return {"type": "ended", "code": _NO_ERRNO, "text": str(error)}


def _confine(command: Message, fds: list[int]) -> None:
    confine(command["root"], command["receiver_folder"], tuple(map(Path, command["readable"])), fds[0] if fds else None)


def _drop_record_before_resync(path: str) -> None:
    """The copy is about to change, so the record in `CopySnapshot.before` is outdated. Empty that file, durably."""
    with contextlib.suppress(FileNotFoundError), scoped(os.open(path, os.O_WRONLY | os.O_TRUNC | os.O_CLOEXEC)) as fd:
        os.fsync(fd)


def _keys(command: Message) -> Keys | None:
    return Keys(Path(command["keys"])) if command["keys"] else None
