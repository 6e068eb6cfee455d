# SPDX-License-Identifier: Apache-2.0
"""The main process of the unit `farm-uploads@ID`: runs Syncthing for one upload folder.

It prepares the folder as root (`folder`), and then is the folder's owner. One thread tells Syncthing of changes
(`announcer`), and another writes the status that farmd reads (`progress`). If the folder is replaced, or a `hold`
begins or ends, the agent ends, and systemd starts the next.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

from farmd.base.clock import boot_ns, wall_lead_s
from farmd.base.errors import reason_and_file
from farmd.base.net.codec import to_json
from farmd.files.upload_folders import kept, syncthing
from farmd.files.upload_folders.announcer import ChangeAnnouncer, FolderReplaced
from farmd.files.upload_folders.deletions import DeletionGuard, MostFilesMissing, RecentDeletions, is_most
from farmd.files.upload_folders.folder import OwnedFolder, prepare
from farmd.files.upload_folders.hold import DeletionHold
from farmd.files.upload_folders.index import FolderIndex
from farmd.files.upload_folders.progress import SHOWN_NAMES, SyncProgress
from farmd.files.upload_folders.records import AgentSettings, AgentState, CopyStatus, Halted
from farmd.host.landlock import restrict_writes

_STATUS_S, _STARTING_STATUS_S = 1.0, 0.2
_FAILED_S = 15.0
_EXPIRY_S, _EXPIRY_FACTOR = 60.0, 100
"""The pause between two expiries: at least this, and so many times as long as an expiry."""
_T = TypeVar("_T")


class _SyncthingEnded(Exception):
    """Syncthing has ended by itself."""


class UploadAgent:
    """Runs once, in the main thread of its process."""

    def __init__(self, settings: AgentSettings) -> None:
        self._settings = settings
        # Opened as root: the folder's owner must not be able to tell farmd anything.
        self._status_fd = os.open(settings.status_file, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._status = CopyStatus(settings.digest, 0.0, AgentState.STARTING)
        self._hold: DeletionHold | None = None
        self._has_failures = False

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
        self._hold = hold = DeletionHold(folder.syncthing_home)
        self._write(self._status)
        try:
            return self._exchange(folder, program, hold)
        except _SyncthingEnded:
            return "Syncthing has ended"
        except MostFilesMissing as loss:
            hold.begin(loss.missing)
            return f"{self._settings.path}: {loss}, and the other nodes keep them until a person decides"
        except FolderReplaced as change:
            self._status = replace(self._status, state=AgentState.FAILED, cause=f"it {change}")
            return f"{self._settings.path} {change}: nothing is deleted on the other nodes"
        finally:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            self._write(self._status)  # The clients leave now, and not only when the next agent runs.
            program.stop()

    def _exchange(self, folder: OwnedFolder, program: syncthing.Syncthing, hold: DeletionHold) -> str:
        """Start Syncthing, and tell it of changes. Return why it must start anew, or raise what `run` catches."""
        confirmed = hold.confirmed_count()
        is_held = hold.missing is not None and confirmed is None
        index = FolderIndex(folder.path, program)
        recent = RecentDeletions(folder.syncthing_home / "deletions.json")
        guard = DeletionGuard(index, recent, is_on=bool(self._settings.peers) and not is_held)
        announcer = ChangeAnnouncer(folder, index, guard)
        program.start(folder.path, is_sending=not is_held)
        threading.Thread(target=self._keep_reporting, args=(folder, program, announcer), daemon=True).start()
        threading.Thread(target=_keep_expiring, daemon=True).start()
        expected_files = _repeat(lambda: guard.admit_start(confirmed), folder, program)
        _repeat(announcer.scan_all, folder, program)
        if is_most(expected_files - _repeat(index.file_count, folder, program), expected_files):
            folder.order_refill()  # The index has these deletions already, so no peer may ever see it.
            raise FolderReplaced("has lost most of its files during the first scan")
        if not is_held:
            hold.end()
        _repeat(program.connect, folder, program)
        while not program.has_ended:
            announcer.step()
            with suppress(OSError):  # The status has Syncthing's error.
                if is_held and (folder.wants_refill() or hold.may_delete(index)):
                    return f"{self._settings.path}: the held deletion is settled"
                hold.count_again(index, program)
                if self._has_failures:
                    self._has_failures = False
                    announcer.make_way_for_long_names()
        raise _SyncthingEnded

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
                unsent = announcer.unsent.faults
                status = replace(
                    status,
                    free_bytes=disk.free,
                    disk_bytes=disk.total,
                    conflicts=len(conflicts),
                    conflict_names=conflicts[:SHOWN_NAMES],
                    unsent={name: unsent[name] for name in sorted(unsent)[:SHOWN_NAMES]},
                    unsent_count=len(unsent),
                    long_open=announcer.long_open()[:SHOWN_NAMES],
                    is_unwatched=announcer.is_blind,
                )
                status = progress.read(status)
            self._write(self._status if self._status.state.is_halted else status)
            self._has_failures = bool(status.failures)
            if status.state is not AgentState.FAILED:
                worked_s = time.monotonic()
            elif time.monotonic() - worked_s > _FAILED_S:  # Without timed scans, Syncthing would not try again.
                os.kill(os.getpid(), signal.SIGTERM)
            if status.state is AgentState.RUNNING:
                with suppress(OSError):  # On a full disk.
                    program.flush_index()
            time.sleep(_STARTING_STATUS_S if status.state is AgentState.STARTING else _STATUS_S)

    def _write(self, status: CopyStatus) -> None:
        """Overwrite the status file with `status`. Its first line counts, and a reader may find that torn."""
        held = self._hold.missing if self._hold else None
        text = json.dumps(to_json(replace(status, at_s=status.at_s or boot_ns() / 1e9, held=held)))
        os.pwrite(self._status_fd, f"{text}\n".encode(), 0)


def _repeat(call: Callable[[], _T], folder: OwnedFolder, program: syncthing.Syncthing) -> _T:
    """Return the result of `call` as soon as Syncthing answers it. Raises _SyncthingEnded and FolderReplaced."""
    while not program.has_ended:
        if not folder.is_same():
            raise FolderReplaced("is gone, or has another owner")
        try:
            return call()
        except OSError:  # It does not listen yet.
            time.sleep(_STARTING_STATUS_S)
    raise _SyncthingEnded


def _keep_expiring() -> None:
    """Delete old versions of files again and again. A clock that jumps ahead deletes none early."""
    lead_s = wall_lead_s()
    while True:
        began_s = time.monotonic()
        with suppress(OSError):
            kept.delete_expired(min(time.time(), boot_ns() / 1e9 + lead_s))
        time.sleep(max(_EXPIRY_S, (time.monotonic() - began_s) * _EXPIRY_FACTOR))
