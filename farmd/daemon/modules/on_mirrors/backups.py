# SPDX-License-Identifier: Apache-2.0
"""Keeps the record of a module's backups, equal on both of its nodes.

The standby makes a backup as the first part of a trial (`trial`). The primary needs the record, too: it reports a late
backup, makes one itself if the standby does not, and goes on with the schedule when it becomes the standby.

A mirror that has a backup command from its first moment may be a rebuilt one, with an empty database and the old
repository. So its backups are *held* until a person confirms the data. A new standby of an old mirror begins the same
way, and then takes the primary's record. The built-in backup is never held: a cluster gets it only with a repository
that has no other cluster's backups, or when its restore is complete.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

from farmd.base.clock import utc_of_s
from farmd.base.errors import FarmError
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.agent import STANDBY_TEST_INTERRUPTED
from farmd.base.findings.catalogue.restoring import BACKUP_NEEDS_CONFIRMATION
from farmd.base.findings.catalogue.trials import TRIAL_GAVE_WAY
from farmd.base.net.codec import from_json, to_json
from farmd.base.phrases import duration
from farmd.client import module_path
from farmd.config.mirror.reader import FILE as MIRROR_FILE
from farmd.config.module.cluster_backup import built_in_backup
from farmd.config.module.values import BackupSettings
from farmd.daemon.mirrors.manager import RESTORING
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.mirror.sandbox.job import BACKUP_RESULT, BackupJob, BackupOutcome
from farmd.model.answers import BackupData, ModuleData
from farmd.model.runtime.events import ModuleEventType
from farmd.modules.backup_record import BackupRecord
from farmd.modules.machine import ModuleState, Readiness
from farmd.modules.outside import EmitWithCause

RECORD_FILE = "backups.json"
_ASK_S = 2.0
_STANDBY_AWAY_S = 300.0
"""A backup that is due waits this long for the standby, which may only reboot, but at most half of its interval."""
_STANDBY_FAILURES = 3
"""After this many failures in a row the primary tries once. If that fails too, the fault is not the standby's."""


class ModuleBackups:
    """The backups of one module, as one of its two nodes knows them."""

    def __init__(
        self,
        module: str,
        settings: BackupSettings,
        folder: Path,
        hold_mark: Path,
        nodes: ClusterNodes,
        peer: str,
        emit: EmitWithCause,
        shared_paths: tuple[str, ...] = (),
    ) -> None:
        """Load or create the record of `module`'s backups in `folder`, the folder of its mirror.

        `peer` is the mirror's other node. The file `hold_mark` marks that backups are suspended until a person confirms
        the data; it is created if the mirror is new, and lies elsewhere because a new mirror has no folder yet.
        `shared_paths` are those of the cluster that this node has.
        """
        self._module = module
        self._settings = settings
        self._nodes = nodes
        self._peer = peer
        self._emit = emit
        self._shared_paths = shared_paths if settings.shared else ()
        self.is_asked = False
        """Whether somebody has asked for a backup that has not begun yet."""
        self._is_answering = False
        self._answers = 0
        self._standby_away_since_s: float | None = None
        """Since when this primary has had a backup that is due, and no ready standby."""
        self._result = StateFile.optional(BackupOutcome, folder / BACKUP_RESULT)
        self._command = hashlib.sha256(settings.command.encode()).hexdigest()[:16]
        self._restoring = folder / RESTORING
        self._hold_mark = StateFile(hold_mark, False)
        is_new = not (folder / MIRROR_FILE).exists() and settings != built_in_backup(module)
        if is_new:
            with suppress(OSError):
                hold_mark.parent.mkdir(parents=True, exist_ok=True)
            self._hold_mark.try_write(True)
        first = BackupRecord(wanted_s=int(time.time()), is_held=is_new or hold_mark.exists())
        self._file = StateFile.of_type(BackupRecord, folder / RECORD_FILE, first)
        self._record = self._file.read()
        self._shared: BackupRecord | None = None
        """The record that the peer is known to have."""
        self._file.try_write(self._record)

    @property
    def data(self) -> BackupData:
        """The time, age and outcome of the module's last backup, for the status."""
        record, now_s = self._record, time.time()
        return BackupData(
            at=utc_of_s(record.good_s) if record.good_s else "",
            age_seconds=max(0, round(now_s - (record.good_s or record.wanted_s))),
            every_seconds=round(self._settings.every_s),
            overdue=record.is_overdue(self._settings, now_s),
            failure=record.failure,
            held=record.is_held,
            asked=self.is_asked or self._is_answering,
            answers=self._answers,
        )

    @property
    def has_result(self) -> bool:
        """Whether the backup command of the running standby drill has ended and left its result."""
        return self._result.path.exists()

    def ask(self) -> None:
        """Make a backup due at once. Raises as `refuse_if_held` does."""
        self.refuse_if_held()
        self.is_asked = True

    def refuse_if_held(self) -> None:
        """Raise Refused while backups wait for a person to confirm or restore the data."""
        if self._record.is_held or self._restoring.exists():
            raise BACKUP_NEEDS_CONFIRMATION.error(module=self._module)

    def due_job(self, *, at_once: bool) -> BackupJob | None:
        """Return the backup that is due, or None. With `at_once`, ignore the pause after a failure.

        None also while backups wait for a person to confirm the data, and while a backup is being restored.
        """
        record, settings = self._record, self._settings
        is_asked, self.is_asked = self.is_asked, False
        if record.is_held or self._restoring.exists():
            return None
        self._is_answering = is_asked
        if is_asked or (self._is_lacking() and (at_once or record.may_try(settings, self._command, time.time()))):
            return BackupJob(settings.command, settings.timeout_s, self._shared_paths)
        return None

    async def standbys_job(self, *, at_once: bool) -> BackupJob | None:
        """Return `due_job` for this standby, unless the primary is making a backup."""
        if self.is_asked or self._is_lacking():
            if _is_cloning(await self._peer_status()):
                return None
            await self.share(anew=True)  # The primary may have ended its backup just now.
        return self.due_job(at_once=at_once)

    async def primarys_job(self) -> BackupJob | None:
        """Return `due_job` for this primary, if somebody has asked, or the standby is away for long or fails."""
        if not (self.is_asked or self._is_lacking()):
            self._standby_away_since_s = None
            return None
        standby = await self._peer_status()
        if standby and (standby["state"], standby["readiness"]) == (ModuleState.SECOND, Readiness.READY):
            self._standby_away_since_s = None
            if _is_cloning(standby) or not (self.is_asked or self._record.failures == _STANDBY_FAILURES):
                return None
            return self.due_job(at_once=True)
        if self._standby_away_since_s is None:
            self._standby_away_since_s = time.monotonic()
        away_s = time.monotonic() - self._standby_away_since_s
        if self.is_asked or away_s >= min(_STANDBY_AWAY_S, self._settings.every_s / 2):
            return self.due_job(at_once=False)
        return None

    def _is_lacking(self) -> bool:
        """Return whether the schedule calls for a backup, and none has to wait for a confirmation."""
        now_s = time.time()
        is_due = self._record.is_backup_due(self._settings, self._command, now_s, time.localtime(now_s).tm_gmtoff)
        return is_due and not self._record.is_held

    async def _peer_status(self) -> ModuleData | None:
        with suppress(FarmError):
            answer = await self._nodes.call(self._peer, "GET", module_path(self._module), within_s=_ASK_S)
            return cast(ModuleData, answer.data)
        return None

    async def allow(self) -> None:
        """Let the module's backups begin on both nodes, because an administrator has confirmed a new mirror's data.

        Does nothing if they were not suspended.
        """
        if self._record.is_held:
            self._save_record(self._record.allowed(time.time()))
            self._emit("module.backups_allowed", "is backed up from now on: its data were confirmed", "", None)
            await self.share()

    def conclude(self, error: FarmError | None) -> float:
        """Record and log the result of the backup in a standby drill, and return how many seconds its command took.

        `error` is what ended the drill, or None. If the command left no result, a failure with that cause is recorded
        and 0 returned; nothing is recorded if the drill only gave way to other work.
        """
        error = error or STANDBY_TEST_INTERRUPTED.error()
        is_answer, self._is_answering = self._is_answering, False
        if (outcome := self._result.read()) is None:
            if TRIAL_GAVE_WAY.matches(error):
                return 0.0
            outcome = BackupOutcome(time.time(), 0.0, f"{error.subject}: {error.cause}. {error.next_step}".rstrip("."))
        self._result.path.unlink(missing_ok=True)
        ended_s = outcome.state_s + outcome.seconds
        if not outcome.failure:
            self._answers += is_answer
            self._save_record(self._record.succeeded(self._command, outcome.state_s, ended_s))
            self._emit(ModuleEventType.BACKUP_DONE, f"was backed up in {duration(outcome.seconds)}", "", None)
            return outcome.seconds
        if outcome.failure != self._record.failure:
            self._emit(ModuleEventType.BACKUP_FAILED, f"was not backed up: {outcome.failure}", outcome.failure, None)
        self._save_record(self._record.failed(self._command, outcome.failure, ended_s))
        return outcome.seconds

    async def share(self, *, anew: bool = False) -> None:
        """Exchange backup records with the peer so that both have the newer one, if they may differ or with `anew`."""
        if anew or self._shared != self._record:
            with suppress(FarmError, LookupError, TypeError, ValueError):
                path, body = f"{module_path(self._module)}/backup-record", to_json(self._record)
                answer = await self._nodes.call(self._peer, "POST", path, body, within_s=_ASK_S)
                if answer.data:  # Else the peer does not have the new settings yet.
                    self.merge_peer_record(from_json(BackupRecord, answer.data))

    def merge_peer_record(self, theirs: BackupRecord) -> Mapping[str, Any]:
        """Adopt the peer's backup record `theirs` if it is newer, and return this node's record as JSON."""
        self._shared = theirs
        if theirs.is_newer_than(self._record):
            self._save_record(theirs)
        record: Mapping[str, Any] = to_json(self._record)
        return record

    def _save_record(self, record: BackupRecord) -> None:
        """Make `record` this node's record of the module's backups, and save it.

        Unless the record says that backups wait for confirmation, the marker file for that is removed.
        """
        self._record = record
        self._file.try_write(record)
        if not record.is_held:
            self._hold_mark.try_remove()


def _is_cloning(module: ModuleData | None) -> bool:
    return bool(module and "trial" in module and module["trial"]["running"])
