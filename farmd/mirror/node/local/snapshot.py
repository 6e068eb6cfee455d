# SPDX-License-Identifier: Apache-2.0
"""A snapshot of a secondary's replica from before a resync. During the resync the replica mixes old and new files.

The snapshot is the replica itself, and undo logs with all that has changed in it (`snapshot_files`). It lasts until the
replica is consistent again, through any number of interrupted resyncs. `promote --accept stale` restores it.

Invariant: while the snapshot's record exists, only a child that has the logs changes the replica. If a log fails, so
does the resync, and the next one waits. Only a person gives up a snapshot, unless it is empty or damaged. A page that
the disk cannot read before it is overwritten counts as damage.
"""

from __future__ import annotations

import asyncio
import errno
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from farmd.base.clock import utc_of_s
from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.durable import replace_file, sync_folder
from farmd.base.files.handles import scoped, through
from farmd.base.findings.catalogue.agent import NOT_RECEIVING
from farmd.base.findings.catalogue.replica import SNAPSHOT_GONE, SNAPSHOT_UNREADABLE
from farmd.base.findings.catalogue.resync import UNDO_LOG_LACKS_ROOM, UNDO_LOG_UNUSABLE
from farmd.base.findings.finding import Finding
from farmd.base.phrases import in_bytes
from farmd.config.mirror.reader import MirrorConfig
from farmd.files.copying.beneath import handle_of, part_of
from farmd.files.copying.undo.file import reserve_bytes, room_bytes
from farmd.files.copying.walk import walk
from farmd.mirror.datapath.guard_mounts import backing
from farmd.mirror.datapath.replica_state import BEFORE, read_record
from farmd.mirror.datapath.snapshot_files import SnapshotFiles
from farmd.mirror.node.local import worker_calls as calls
from farmd.mirror.node.local.child import ChildProcess
from farmd.mirror.node.local.disk import NO_ROOM
from farmd.mirror.protocol.record import MirrorRecord, encode_slot
from farmd.model.mirror.agent_status import AgentSnapshot
from farmd.model.mirror.generation import Generation

_WAIT_S = 2.0
"""Seconds that the agent's main loop waits at most for a snapshot. If the snapshot takes longer, this node refuses
the resync, and the primary tries again. The work on the snapshot goes on meanwhile."""
_CHECK_PAUSE_FACTOR = 20
"""Limits the cost of `poll`: after a check, `poll` starts no other for this many times the check's duration."""
_RETRY_S = 120.0
"""A resync that found no room is tried again after this long even without more room: it may need less by then."""
_MORE_ROOM_BYTES = 1 << 20
_MORE_INODES = 16
_MEASURE_S = 0.5


class _Failure(NamedTuple):
    """Why a snapshot could not be made, or has ended a resync. `code` is an errno, or 0."""

    cause: str
    code: int


class _Shortage(NamedTuple):
    """The room on the fullest file system when a resync found too little, and when to try again in any case."""

    free_bytes: int
    free_inodes: int
    retry_at_s: float


class ReplicaSnapshot:
    """The snapshot of one node's replica. Call the methods only in the agent's event loop."""

    def __init__(self, folder: Path, config: MirrorConfig) -> None:
        self._files = SnapshotFiles(folder, config)
        self._folder, self._config = folder, config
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
        self._failure: _Failure | None = None
        """The failure that `make` has not looked at yet."""
        self._unmade: _Failure | None = None
        """Why the snapshot of a consistent replica could not be made."""
        self._shortage: _Shortage | None = None
        self._is_waived = False
        """A person has given this replica up, so no resync waits for its snapshot."""
        self._is_empty = False
        """The snapshot is that of a replica without files, so no resync waits for it either."""
        self._unsaved: MirrorRecord | None = None
        """The record for which the file `before` had no room, until a resync may change the replica."""
        self._expected_bytes: int | None = None
        self.finding: Finding | None = None
        """Why the resync waits."""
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
        return self._unsaved or read_record(self.before)

    def save_record_before_resync(self, record: MirrorRecord) -> None:
        """Save `record` in the file `before` at the start of a resync, to show that the replica is still unchanged."""
        try:
            if self.record_if_unchanged != record:
                self.remove_old_record()
                replace_file(self.before, encode_slot(record, 0))
        except OSError:  # as on a full disk
            self._unsaved = record

    def remove_old_record(self) -> None:
        """Durably delete the saved mirror record from before a resync, if any. Call when the
        replica has a new record.
        """
        self._unsaved = None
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
        if record.is_blank:
            self._stop_waiting()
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
        which the replica lacks writes.

        False means that the snapshot is still being made after two seconds, or that `finding` says why it cannot be
        kept.
        """
        if record is not None:
            self.save_record_before_resync(record)
            if record.generation != self._awaited:
                self._awaited = record.generation
                self._queue_work(lambda: self._make(record, at_s))
        # Only this task counts: a status may queue its check as soon as this task has ended.
        _, unfinished = await asyncio.wait({self._queue_work(self._decide_on_waiting)}, timeout=_WAIT_S)
        if unfinished:
            return False
        self._awaited = None
        if self.finding is not None:
            return False
        self._is_restored, self._unsaved = False, None
        return True

    def waive(self) -> None:
        """Let the resync go on without the snapshot if it cannot be kept, because a person says so."""
        self._stop_waiting()
        # An unchanged replica would count as consistent again, and the primary spares such a one on a full disk.
        self.remove_old_record()

    def _stop_waiting(self) -> None:
        self._is_waived, self.finding = True, None

    def forget_failure(self) -> None:
        """Forget why a resync waited, or that it need not wait: it has ended, or this node is primary."""
        self._failure = self._unmade = self._shortage = self.finding = None
        self._is_waived = False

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
            self.note_failure(reason_and_file(error), error.errno or 0)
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
        self._expected_bytes = expected_bytes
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

    def note_failure(self, cause: str, code: int = 0) -> None:
        """Record that a resync failed because of the snapshot or a full disk. Does nothing without a snapshot.

        `cause` is for the status, and `code` its errno, if it has one.
        """
        if self._path.exists():
            self._failure = _Failure(cause, code)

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
        return ", ".join(map(str, self._files.places))

    def _make(self, record: MirrorRecord, at_s: int) -> None:
        """Replace the snapshot by a new one of the replica that `record` describes. A failure is remembered.

        `at_s` is the Unix time from which the replica lacks writes.
        """
        self._remove()
        self._child = None  # Its logs are the old ones.
        try:
            self._is_empty = not any(_has_files(backing(self._folder, each)) for each in self._config.directories)
            self._files.make(record, at_s)
            self._at_s = at_s
            self._log_bytes = 0
        except OSError as error:
            self._files.remove()
            self._unmade = _Failure(reason_and_file(error), error.errno or 0)

    def _decide_on_waiting(self) -> None:
        """Set or clear `finding`, by the last failure and the room that there is now. Blocks."""
        failure, self._failure = self._unmade or self._failure, None
        if failure is not None and self._path.exists():
            self._check()
        is_useless = self._is_empty or self._is_damaged or (failure is not None and failure.code == errno.EUCLEAN)
        if (self._is_waived or is_useless) and (failure or self._shortage):
            self._remove_because(failure.cause if failure else os.strerror(errno.ENOSPC))
            self._unmade = self._shortage = self.finding = None
        elif failure is not None:
            self._wait_because(failure)
        elif self._shortage is None or self._is_worth_a_try(self._shortage):
            self._shortage = self.finding = None

    def _wait_because(self, failure: _Failure) -> None:
        values = {"number": self._config.node, "mirror": self._config.name}
        self._shortage = None
        self.finding = UNDO_LOG_UNUSABLE(place=self._places_text, cause=failure.cause, **values)
        if failure.code not in NO_ROOM:
            return
        with suppress(OSError):
            place, disk = self._fullest_disk()
            free_bytes = disk.f_bavail * disk.f_frsize
            needed_bytes = (self._expected_bytes or self._replica_bytes()) + max(0, reserve_bytes(disk) - free_bytes)
            has_inodes = disk.f_files == 0 or disk.f_favail > _MORE_INODES  # Btrfs counts none.
            has_room = has_inodes and needed_bytes + reserve_bytes(disk) < free_bytes
            if has_room and failure.code == errno.ENOSPC and self._path.exists():
                self.finding = None  # Room was made since, or one file exceeds a limit. The next try names that file.
                return
            sizes = {"free": in_bytes(free_bytes), "needed": in_bytes(max(needed_bytes, _MORE_ROOM_BYTES))}
            self.finding = UNDO_LOG_LACKS_ROOM(place=place, cause=os.strerror(failure.code), **sizes, **values)
            self._shortage = _Shortage(free_bytes, disk.f_favail, time.monotonic() + _RETRY_S)

    def _is_worth_a_try(self, shortage: _Shortage) -> bool:
        """Return whether a resync may get further now. Each try reads files again, and may hold up the primary."""
        with suppress(OSError):
            _, disk = self._fullest_disk()
            has_more_bytes = disk.f_bavail * disk.f_frsize >= shortage.free_bytes + _MORE_ROOM_BYTES
            has_more_inodes = disk.f_favail > 2 * shortage.free_inodes + _MORE_INODES
            return has_more_bytes or has_more_inodes or time.monotonic() >= shortage.retry_at_s
        return True

    def _fullest_disk(self) -> tuple[str, os.statvfs_result]:
        """Return the place with the least room among those that a resync writes to, and its file system's figures."""
        disks = {str(place): os.statvfs(place.parent) for place in self._files.places}
        disks |= {each.path: os.statvfs(backing(self._folder, each)) for each in self._config.directories}
        if not self._path.exists():  # Only a new snapshot needs room in the mirror's folder.
            disks.setdefault(str(self._folder), os.statvfs(self._folder))
        return min(disks.items(), key=lambda item: item[1].f_bavail * item[1].f_frsize)

    def _replica_bytes(self) -> int:
        total_bytes = 0
        for directory in self._config.directories:
            with scoped(os.open(backing(self._folder, directory), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as fd:
                total_bytes += _size_if_above(fd, 0)
        return total_bytes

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
                        f"{in_bytes(room)}. Make room there: if it runs out, the resync waits"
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
        self._remove()
        self.lost = f"its snapshot in {self._places_text} was given up, so that the resync can go on ({cause})"

    def _remove(self) -> None:
        """Delete the snapshot's files, and reset its damage and warnings. Blocks."""
        self._files.remove()
        self._unmade, self._is_empty = None, False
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


def _has_files(directory: Path) -> bool:
    with os.scandir(directory) as entries:
        return any(entry.name != "lost+found" for entry in entries)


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
