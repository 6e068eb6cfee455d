# SPDX-License-Identifier: Apache-2.0
"""The main process of the unit `farm-uploads@ID`: runs Syncthing for one upload folder.

It prepares the folder as root (`folder`), and then is the folder's owner. One thread tells Syncthing of changes
(`announcer`), and another writes the status that farmd reads (`progress`). If the folder is replaced, the agent ends,
and systemd starts the next.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import sys
import threading
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from farmd.base.clock import boot_ns
from farmd.base.errors import reason_and_file
from farmd.base.net.codec import to_json
from farmd.host.landlock import restrict_writes
from farmd.uploads import kept, syncthing
from farmd.uploads.announcer import ChangeAnnouncer, FolderReplaced
from farmd.uploads.folder import OwnedFolder, prepare
from farmd.uploads.progress import SHOWN_NAMES, SyncProgress
from farmd.uploads.records import AgentSettings, AgentState, CopyStatus, Halted

_STATUS_S, _STARTING_STATUS_S = 1.0, 0.2
_FAILED_S = 15.0
_EXPIRY_S = 3600.0


class UploadAgent:
    """Runs once, in the main thread of its process."""

    def __init__(self, settings: AgentSettings) -> None:
        self._settings = settings
        # Opened as root: the folder's owner must not be able to tell farmd anything.
        self._status_fd = os.open(settings.status_file, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._status = CopyStatus(settings.digest, 0.0, AgentState.STARTING)

    def run(self) -> str:
        """Run Syncthing until SIGTERM raises SystemExit, or return why the next agent must start. Raises OSError."""
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        signal.signal(signal.SIGIO, signal.SIG_IGN)
        folder = self._await_folder()
        restrict_writes([folder.path, folder.syncthing_home, Path(folder.record.kept_in), Path("/dev")])
        folder.become_owner()
        program = syncthing.Syncthing(self._settings, folder.syncthing_home)
        record = folder.record
        self._status = replace(self._status, device=program.make_key(), owner=record.owner, kept_in=record.kept_in)
        self._write(self._status)
        announcer = ChangeAnnouncer(folder, program.scan)
        try:
            program.start(folder.path)
            threading.Thread(target=self._keep_reporting, args=(folder, program, announcer), daemon=True).start()
            threading.Thread(target=_keep_expiring, daemon=True).start()
            while not (program.has_ended or program.is_ready) and folder.is_same():
                try:
                    program.connect_after_scan()
                except OSError:  # It does not listen yet.
                    time.sleep(_STARTING_STATUS_S)
            while not program.has_ended:
                announcer.step()
            return "Syncthing has ended"
        except FolderReplaced as change:
            return f"{self._settings.path} {change}: nothing is deleted on the other nodes"
        finally:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            program.stop()
            with suppress(OSError):  # On a full disk.
                folder.note_last_arrivals()

    def _await_folder(self) -> OwnedFolder:
        """Return the prepared folder. Until that is possible, the status says why not."""
        while True:
            try:
                folder = prepare(self._settings)  # Also without Syncthing: an application waits for its folder.
                if syncthing.is_installed():
                    return folder
                raise Halted(AgentState.NO_PROGRAM)
            except Halted as halt:
                self._write(replace(self._status, state=halt.state, cause=halt.cause))
            except OSError as error:
                self._write(replace(self._status, state=AgentState.FAILED, cause=reason_and_file(error)))
            time.sleep(_STATUS_S)

    def _keep_reporting(self, folder: OwnedFolder, program: syncthing.Syncthing, announcer: ChangeAnnouncer) -> None:
        """Write the status each second, and make Syncthing's index durable."""
        progress = SyncProgress(self._settings, program)
        worked_s = time.monotonic()
        while True:
            status = replace(self._status, at_s=boot_ns() / 1e9)
            with suppress(OSError):  # Without Syncthing's answer, the status says that it is starting.
                disk, conflicts = shutil.disk_usage(folder.path), kept.conflict_names()
                status = replace(
                    status,
                    free_bytes=disk.free,
                    disk_bytes=disk.total,
                    conflicts=len(conflicts),
                    conflict_names=conflicts[:SHOWN_NAMES],
                    long_open=announcer.long_open()[:SHOWN_NAMES],
                    is_unwatched=announcer.is_blind,
                )
                status = progress.read(status)
            self._write(status)
            if status.state is not AgentState.FAILED:
                worked_s = time.monotonic()
            elif time.monotonic() - worked_s > _FAILED_S:  # Without timed scans, Syncthing would not try again.
                os.kill(os.getpid(), signal.SIGTERM)
            if status.state is AgentState.RUNNING:
                with suppress(OSError):  # On a full disk.
                    folder.note_file_count(status.files)
                    program.flush_index()
            time.sleep(_STARTING_STATUS_S if status.state is AgentState.STARTING else _STATUS_S)

    def _write(self, status: CopyStatus) -> None:
        """Overwrite the status file with `status`. Its first line counts, and a reader may find that torn."""
        text = json.dumps(to_json(replace(status, at_s=status.at_s or boot_ns() / 1e9)))
        os.pwrite(self._status_fd, f"{text}\n".encode(), 0)


def _keep_expiring() -> None:
    """Delete old versions of files each hour."""
    while True:
        kept.delete_expired(time.time())
        time.sleep(_EXPIRY_S)
