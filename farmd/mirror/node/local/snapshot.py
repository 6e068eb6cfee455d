# SPDX-License-Identifier: Apache-2.0
"""A snapshot of a secondary's replica from before a resync. During the resync the replica mixes old and new files.

The snapshot is the replica itself, and undo logs with all that has changed in it (`snapshot_files`). It lasts until the
replica is consistent again, through any number of interrupted resyncs. `promote --accept stale` restores it.

Invariant: while the snapshot's record exists, only a child that has the logs changes the replica. If a log fails, so
does the resync. The snapshot is given up only when the primary begins the next one.
"""

from __future__ import annotations

import asyncio
import errno
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from farmd.base.clock import utc_of_s
from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.durable import replace_file, sync_folder
from farmd.base.files.handles import through
from farmd.base.phrases import in_bytes
from farmd.config.mirror.reader import MirrorConfig
from farmd.findings.catalogue.agent import NOT_RECEIVING
from farmd.findings.catalogue.replica import SNAPSHOT_GONE, SNAPSHOT_UNREADABLE
from farmd.mirror.datapath.replica_state import BEFORE, read_record
from farmd.mirror.datapath.snapshot_files import SnapshotFiles
from farmd.mirror.node.local import worker_calls as calls
from farmd.mirror.node.local.child import ChildProcess
from farmd.mirror.protocol.record import MirrorRecord, encode_slot
from farmd.model.mirror.agent_status import AgentSnapshot
from farmd.model.mirror.generation import Generation
from farmd.trees.beneath import handle_of, part_of
from farmd.trees.undo.file import room_bytes
from farmd.trees.walk import walk

_WAIT_S = 2.0
"""Seconds that the agent's main loop waits at most for a snapshot. If the snapshot takes longer, this node refuses
the resync, and the primary tries again. The work on the snapshot goes on meanwhile."""
_CHECK_PAUSE_FACTOR = 20
"""Limits the cost of `poll`: after a check, `poll` starts no other for this many times the check's duration."""
_FAILURE_COUNTS_S = 120.0
"""A resync that begins this soon after a failure of the snapshot runs without one. A later resync tries again."""
_MEASURE_S = 0.5


class ReplicaSnapshot:
    """The snapshot of one node's replica. Call the methods only in the agent's event loop."""

    def __init__(self, folder: Path, config: MirrorConfig) -> None:
        self._files = SnapshotFiles(folder, config)
        self._path = self._files.record
        self.before = folder / BEFORE
        """The file with the record from before a resync. The receiver empties it before it changes the replica."""
        self._child: ChildProcess | None = None
        """The child that has the logs."""
        self._work: asyncio.Task[None] | None = None
        self._awaited: Generation | None = None
        """The generation of the snapshot for which a resync waits. `make` clears it when it lets the resync begin."""
        self._is_given_up = False
        """The replica was given up, so its snapshot may still be in the making."""
        self._next_poll_s = 0.0
        self._is_damaged = False
        self._is_incomplete = False
        """A restore has found damage that `check` does not look for."""
        self._is_restored = False
        """The replica equals the snapshot, and may be in use by now."""
        self._failure = ""
        self._failure_ends_s = 0.0
        self._at_s: int | None = None
        self._log_bytes = 0
        self.lost = ""
        """Why this resync's snapshot failed, is damaged or was given up. Empty if none of these happened."""
        self.at_risk = ""
        """Says that the resync may need more room than the snapshot has. Empty if it does not."""
        self.on_at_risk: Callable[[str], None] = lambda _: None
        self.on_lost: Callable[[str], None] = lambda _: None
        """Called with each new reason in `lost`."""

    @property
    def record(self) -> MirrorRecord | None:
        """The mirror record that describes the snapshot's data; None without a snapshot, or if it was found damaged."""
        return None if self._is_damaged else read_record(self._path)

    @property
    def shown(self) -> AgentSnapshot | None:
        """The snapshot's generation, time and size as of the last check, for the status; None without a snapshot."""
        if (record := self.record) is None:
            return None
        at = None if self._at_s is None else utc_of_s(self._at_s)
        return {"generation": str(record.generation), "at": at, "bytes": self._log_bytes}

    @property
    def record_if_unchanged(self) -> MirrorRecord | None:
        """The replica's record from before the resync, or None once the resync has changed the replica."""
        return read_record(self.before)

    def save_record_before_resync(self, record: MirrorRecord) -> None:
        """Save `record` in the file `before` at the start of a resync, to show that the replica is still unchanged."""
        with suppress(OSError):  # as on a full disk; then the replica counts as half-synced from now on
            if self.record_if_unchanged != record:
                self.remove_old_record()
                replace_file(self.before, encode_slot(record, 0))

    def remove_old_record(self) -> None:
        """Durably delete the saved mirror record from before a resync, if any. Call when the
        replica has a new record.
        """
        if os.path.lexists(self.before):
            self.before.unlink()
            sync_folder(self.before.parent)

    def remove_leftovers(self, *, is_consistent: bool = False) -> None:
        """Remove what a crash has left of a half-made or half-removed snapshot. Call at the agent's start.

        If the replica `is_consistent`, even a complete snapshot is removed, with the mirror record from before the
        resync. The files are deleted in the background.
        """
        if is_consistent:
            self.remove_old_record()
            self._files.give_up()
        if not self._path.exists():
            self._queue_work(self._remove)

    def record_written(self, record: MirrorRecord, replaced: MirrorRecord | None = None, at_s: int = 0) -> None:
        """Make or remove the snapshot as needed, after the agent has replaced the mirror record `replaced` by `record`.

        If `record` is consistent, the snapshot is removed, unless a resync waits for it. If a blank record replaces a
        consistent one, a snapshot is made now: only `replaced` still describes that replica. `at_s` is the Unix time
        from which that replica lacks writes.
        """
        if record.is_blank and replaced is not None and replaced.consistent:
            self._is_given_up = True
            self._queue_work(lambda: self._make(replaced, at_s))
        if not record.consistent:
            return
        self.remove_old_record()
        if record.generation == self._awaited:
            return  # Keep the snapshot for the resync's next try: making a new one would take too long again.
        self.lost = ""
        self.at_risk = ""
        if self._path.exists() or self._awaited is not None or self._is_given_up:
            self._files.give_up()
            self._queue_work(self._remove)
        self._awaited, self._is_given_up = None, False

    async def make(self, record: MirrorRecord | None, at_s: int = 0) -> bool:
        """Make a snapshot of the replica that `record` describes, and return whether the resync may begin.

        If `record` is None, the replica is not consistent, and no new snapshot is made. `at_s` is the Unix time from
        which the replica lacks writes. A snapshot that has recently made a resync fail is given up.

        False means that the snapshot is still being made after two seconds. The result is True even if no snapshot can
        be made, because the resync is more important.
        """
        if record is not None:
            self.save_record_before_resync(record)
            if record.generation != self._awaited:
                self._awaited = record.generation
                self._queue_work(lambda: self._make(record, at_s))
        failure, self._failure = self._failure, ""
        if failure and time.monotonic() < self._failure_ends_s:
            self._queue_work(lambda: self._remove_because(failure))
        if self._work is not None:
            # Only this task counts: a status may queue its check as soon as this task has ended.
            _, unfinished = await asyncio.wait({self._work}, timeout=_WAIT_S)
            if unfinished:
                return False
        self._awaited = None
        self._is_restored = False
        return True

    async def protect(self, child: ChildProcess, root: int) -> None:
        """Hand the snapshot's undo logs to the receiving process `child`, before it changes the replica.

        `root` is a descriptor of the replica. Does nothing if there are no logs, or `child` has them already. If this
        raises FarmError, `child` must change nothing.
        """
        if child is self._child or not self._files.has_logs:
            return
        try:
            with self._files.logs() as logs:
                for log in logs:
                    part = log.directory.name
                    can_link = os.fstat(log.attic).st_dev == os.fstat(log.replica).st_dev
                    attic = handle_of(log.attic, part_of(root, os.fsencode(part))) if can_link else b""
                    await calls.UseUndoLog(root, part, attic).send(child.do, log.file)
        except OSError as error:
            self.note_failure(reason_and_file(error))
            raise NOT_RECEIVING.error() from error
        except FarmError as error:
            if not child.is_gone:  # It refuses, and so would the next. After a downgrade, children may know no logs.
                self.note_failure(error.cause)
            raise
        self._child = child

    async def check_room(self, expected_bytes: int | None) -> None:
        """Set `at_risk` and call `on_at_risk` if a resync of `expected_bytes` may not fit into the undo logs.

        None means that anything may differ. Does nothing without undo logs, or if `at_risk` is set already.
        """
        if self._files.has_logs and not self.at_risk:
            with suppress(OSError):
                self.at_risk = await asyncio.to_thread(self._lack_of_room, expected_bytes)
            if self.at_risk:
                self.on_at_risk(self.at_risk)

    async def poll(self) -> None:
        """Check the snapshot for the status, unless other work on it runs or the last check is too recent."""
        is_idle = self._work is None or self._work.done()
        if is_idle and time.monotonic() >= self._next_poll_s:
            await self.check()

    async def check(self) -> None:
        """Check the snapshot for damage now. If it is damaged, `record` is None afterwards."""
        if self._path.exists():
            await asyncio.wait({self._queue_work(self._check)})

    def note_failure(self, cause: str) -> None:
        """Record that a resync failed because of the snapshot or a full disk, so that the next runs without a snapshot.

        `cause` is for the status. The failure counts for two minutes, and only if a snapshot exists.
        """
        if self._path.exists():
            self._failure = cause
            self._failure_ends_s = time.monotonic() + _FAILURE_COUNTS_S

    async def restore(self) -> MirrorRecord | None:
        """Roll the replica back to its snapshot, and return the snapshot's mirror record. Raises FarmError.

        Without a usable snapshot, change nothing and return None.
        """
        record = self.record
        if record is not None:
            await asyncio.shield(self._queue_work(self._restore))
        return record

    # ---- work in threads, one after the other ----

    def _queue_work(self, act: Callable[[], None]) -> asyncio.Task[None]:
        """Queue `act` to run in a thread after the earlier work on the snapshot, and return its task."""
        before = self._work

        async def work() -> None:
            """Wait for the earlier work, run `act`, and report a new reason for losing the snapshot."""
            if before is not None:
                await asyncio.wait({before})
            reported = self.lost
            try:
                await self._take_logs_back()
                await asyncio.to_thread(act)
                await self._take_logs_back()
            finally:
                if self.lost not in ("", reported):
                    self.on_lost(self.lost)

        self._work = asyncio.create_task(work())
        return self._work

    async def _take_logs_back(self) -> None:
        """Tell the receiving process to close its undo logs, if the snapshot has been given up."""
        if self._child is not None and not self._path.exists():
            child, self._child = self._child, None
            if not child.is_gone:
                with suppress(FarmError):
                    await calls.CloseUndoLogs().send(child.do)

    @property
    def _places_text(self) -> str:
        """The snapshot's folders, as a list for messages."""
        return ", ".join(map(str, self._files.places))

    def _make(self, record: MirrorRecord, at_s: int) -> None:
        """Replace the snapshot by a new one of the replica that `record` describes. A failure is noted in `lost`.

        `at_s` is the Unix time from which the replica lacks writes.
        """
        self._remove()
        self._child = None  # Its logs are the old ones.
        try:
            self._files.make(record, at_s)
            self._at_s = at_s
            self._log_bytes = 0
        except OSError as error:
            self._remove()
            self.lost = f"no snapshot of this replica could be made in {self._places_text} ({reason_and_file(error)})"

    def _lack_of_room(self, expected_bytes: int | None) -> str:
        """Return a warning if an undo log has less room than the resync may overwrite; otherwise "".

        The resync may overwrite `expected_bytes`, or the whole directory if that is None.
        """
        with self._files.logs(os.O_RDONLY) as logs:
            for log, place in zip(logs, self._files.places, strict=True):
                room = room_bytes(log.file)
                needed = _size_if_above(log.replica, room) if expected_bytes is None else expected_bytes
                if needed > room:
                    return (
                        f"the resync may overwrite up to {in_bytes(needed)}, but its snapshot in {place} has room for "
                        f"{in_bytes(room)}. Make room there: if it runs out, the resync goes on without a snapshot"
                    )
        return ""

    def _check(self) -> None:
        """Check the snapshot's files for damage, and schedule the next poll by how long that took. Blocks."""
        began = time.monotonic()
        if self._is_incomplete:
            return
        try:
            self._at_s, self._log_bytes = self._files.check()
            self._is_damaged = False
            self.lost = ""
        except OSError as error:
            self._note_damage(error)
        self._next_poll_s = began + (1 + _CHECK_PAUSE_FACTOR) * (time.monotonic() - began)

    def _note_damage(self, error: OSError) -> None:
        """Mark the snapshot as damaged by `error`, unless it was removed on purpose meanwhile."""
        if self._path.exists():  # else it was removed on purpose meanwhile
            self._is_damaged = True
            self.lost = f"its snapshot in {self._places_text} cannot be used ({error.strerror})"

    def _remove_because(self, cause: str) -> None:
        """Delete the snapshot so that the resync can go on, and note `cause` for the status."""
        if self._path.exists():
            self._remove()
            self.lost = f"its snapshot in {self._places_text} was given up, so that the resync can go on ({cause})"

    def _remove(self) -> None:
        """Delete the snapshot's files, and reset its damage and warnings. Blocks."""
        self._files.remove()
        self._is_damaged = False
        self._is_incomplete = False
        self.lost = ""
        self.at_risk = ""

    def _restore(self) -> None:
        """Roll the replica back to the snapshot, unless that is done already. Blocks. Raises FarmError."""
        if self._is_restored:  # Two people have asked at once.
            return
        try:
            self._files.restore()
        except OSError as error:
            if error.errno != errno.EUCLEAN:
                cause = f"the replica cannot be restored from this snapshot ({reason_and_file(error)})"
                raise SNAPSHOT_UNREADABLE.error(path=self._places_text, cause=cause) from error
            self._is_incomplete = True
            self._note_damage(error)
            raise SNAPSHOT_GONE.error(cause=f"this replica cannot be restored: {self.lost}") from error
        self._is_restored = True


def _size_if_above(directory: int, limit_bytes: int) -> int:
    """Return an upper bound of the bytes stored below the descriptor `directory`.

    The bound is the usage of the whole file system. Only if that exceeds `limit_bytes` are the files added up for a
    closer figure, which is abandoned after half a second.
    """
    disk = os.fstatvfs(directory)
    used_bytes = (disk.f_blocks - disk.f_bfree) * disk.f_frsize
    if used_bytes <= limit_bytes:
        return used_bytes
    end_s = time.monotonic() + _MEASURE_S
    found_bytes = 0
    for _, status in walk(Path(through(directory))):
        if time.monotonic() > end_s:
            return used_bytes
        found_bytes += 512 * status.st_blocks
    return found_bytes
