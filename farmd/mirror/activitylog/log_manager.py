# SPDX-License-Identifier: Apache-2.0
"""Keeps the activity log of a mounted directory: what a change may touch is in the journal before the change begins.

An *extent* is what one entry of the log covers, such as 16 MiB of a file. The first change in an extent makes it *hot*:
the journal gets a *coarse* mark, which says that any part of the extent may differ. After a crash, a resync must
compare each hot extent in full. An extent stops being hot in one of two ways:

- While the peer is attached, a *checkpoint* syncs both disks, and the log forgets what was synced. Before the log
  forgets, both nodes raise their *tally*, a number in their records: see `farmd.mirror.protocol.tally`.
- While the peer is away, the log *cools* the extent: it replaces the coarse mark by *fine* marks, which say exactly
  what has changed. `ActivityLog.cool` says which extents keep their coarse mark.

`LogManager` has two threads. The first writes the data path's events to the journal, and then *confirms* them: it
notifies the data path that the waiting changes may begin. The second keeps the number of hot extents low, in those two
ways. One thread could not do both: the second thread waits for changes under way, and those changes may be waiting for
the first thread.
"""

from __future__ import annotations

import itertools
import os
import select
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from farmd.base.errors import FarmError, reason
from farmd.base.findings.catalogue.agent import UNMOUNTED_IN_CHECKPOINT
from farmd.base.findings.catalogue.replica import ACTIVITY_LOG_SILENT, ACTIVITY_LOG_UNWRITABLE
from farmd.base.findings.catalogue.resync import CHECKPOINT_WITHOUT_PEER
from farmd.mirror.activitylog.activitylog import ActivityLog, Batch, Bounds
from farmd.mirror.activitylog.extents import (
    BLOCK_BYTES,
    Bitmap,
    Extent,
    ExtentKind,
    NameInFolder,
    extent_of_name,
    extents_of_write,
)
from farmd.mirror.activitylog.journal_file import open_for_writing
from farmd.mirror.datapath.filesystem import DataEvent, EventKind, MirrorFileSystem, MountState

CHECKPOINT_S = 30.0
"""Time between checkpoints while the peer is attached. It is shorter after an attach, or with many hot extents.

After a crash, a resync compares all extents that changed since the last checkpoint.
"""
COOL_S = 5.0
"""Time between two calls of `ActivityLog.cool` while the peer is away. It is shorter with many hot extents."""
_WAIT_S = 60.0
"""How long `_do_between_changes` waits for the thread that takes events to run the action."""
_TALLY_POLL_S = 0.002
_UNWRITABLE = ACTIVITY_LOG_UNWRITABLE.text


class LogManager:
    """The activity log of one mounted directory, with its journal and its two threads."""

    def __init__(
        self,
        fs: MirrorFileSystem,
        path: Path,
        mirror: bytes,
        report: Callable[[DataEvent], None],
        failed: Callable[[str], None],
        synced: Callable[[int], None],
        *,
        has_unsynced_data: bool = False,
    ) -> None:
        """Read the journal and start the threads. A missing or damaged journal means that everything may differ.

        `report` gets each event that the agent must know of. `failed` gets the reason if the journal cannot be written.
        `has_unsynced_data`: the journal says "everything" only because this node has not yet synced what it received
        as secondary (`NodeJournal.mark_unsynced_data`). The other marks are still valid.
        `await_tally` numbers each sync of both disks, and calls `synced` with that number. The log forgets what was
        synced only when the agent has called `may_forget` with that number.
        """
        self.fs, self._report, self._failed = fs, report, failed
        self._synced, self._sync_numbers, self._may_forget = synced, itertools.count(1), 0
        """`await_tally` numbers the syncs of both disks. `_may_forget` is the highest number given to `may_forget`."""
        self._file, bitmap = open_for_writing(path, mirror)
        if bitmap is None:
            bitmap, has_unsynced_data = Bitmap(everything=True), False
        if has_unsynced_data:
            bitmap.everything = False
        self._log = ActivityLog(Bounds(), bitmap)
        if has_unsynced_data:
            self._log.mark_unsynced_data()
        self._lock = threading.Lock()
        """Guards the log and the journal."""
        self._between_changes: deque[Callable[[], None]] = deque()
        """Actions that wait for a moment between two changes. Each REPORTING_AGAIN event runs the oldest action."""
        self._wants_fewer_hot = threading.Event()
        self._over = threading.Event()
        self._checkpointing = threading.Lock()
        self._checkpoint_ended = threading.Event()
        self._last_synced_event: int | None = None
        """The last event that the running checkpoint has brought to both disks. None: not yet, or the peer is lost."""
        self._stop_read, self._stop_write = os.pipe2(os.O_CLOEXEC)
        self._log.wants_dump = True
        self._log.write_to(self._file)
        self._threads = [
            threading.Thread(target=self._take_events, name="mirror-log"),
            threading.Thread(target=self._keep_few_hot, name="mirror-cool"),
        ]
        for thread in self._threads:
            thread.start()

    def close(self) -> None:
        """Process the last events, stop the threads and close the journal. No change may be under way any more."""
        self._over.set()
        self._wants_fewer_hot.set()
        self._checkpoint_ended.set()
        os.write(self._stop_write, b"x")
        for thread in self._threads:
            thread.join()
        # `changing` writes the journal at its end. If that fails, the coarse marks stay in the journal.
        with suppress(OSError), self.changing() as log:
            log.cool()
        self._file.close()
        os.close(self._stop_read)
        os.close(self._stop_write)

    # ---- what others ask ----

    @property
    def everything(self) -> bool:
        """Whether the log has stopped tracking single extents, so that a resync must compare everything."""
        with self._lock:
            return self._log.everything

    def counts(self) -> dict[str, int | bool]:
        """Return how many bytes and files the peer may lack. The key `dirty_more` says that anything may differ.

        Only DATA extents count as bytes. A file that is marked as a whole, or a moved directory, adds none.
        """
        with self._lock:
            blocks, files = self._log.counts()
            return {"dirty_bytes": blocks * BLOCK_BYTES, "dirty_files": files, "dirty_more": self._log.everything}

    def named(self) -> tuple[list[Extent], dict[bytes, NameInFolder]]:
        """Return all extents in the log, and the directory and name under which each file was last seen."""
        with self._lock:
            return self._log.named()

    def has_little(self, extents: int, blocks: int) -> bool:
        """Return whether at most `extents` extents and `blocks` blocks are left to resync
        (`ActivityLog.has_little`).
        """
        with self._lock:
            return self._log.has_little(extents, blocks)

    @contextmanager
    def changing(self) -> Iterator[ActivityLog]:
        """Lock the log, so that the caller can change it. Leaving the context writes the journal. Raises OSError."""
        with self._lock:
            yield self._log
            self._log.write_to(self._file)

    def take(self) -> Batch:
        """Take all known differences out of the log, between two changes, as the batch for one round of a resync.

        The journal keeps them until both disks have them. Raises KernelError if the log's thread hangs or has ended.
        """
        batches: list[Batch] = []

        def take() -> None:
            """Cool the log, and move its differences into a batch."""
            self._log.cool()
            batches.append(self._log.take())

        self._do_between_changes(take)
        return batches[0]

    def give_back(self) -> None:
        """Put the blocks that a failed resync had taken back into the log, to be sent again."""
        with self._lock:
            self._log.give_back()

    def checkpoint(self) -> None:
        """Bring every change made before this call to both disks, wait for the tally, and let the log forget them.

        Raises KernelError if the peer is lost, this disk cannot be synced, or the journal cannot be written.
        """
        with self._checkpointing:
            self._checkpoint_ended.clear()
            self._last_synced_event = None
            self.fs.checkpoint()
            while not self._checkpoint_ended.wait(1.0):
                if self.fs.stats().state is not MountState.PAIRED:
                    break
            self.await_tally(lambda: self._last_synced_event is not None)
            self._forget_synced()

    def _forget_synced(self) -> None:
        """Drop from the log what the checkpoint has synced. Raises KernelError if the peer was lost meanwhile."""
        with self.changing_for("the checkpoint") as log:
            if self._last_synced_event is None:
                raise CHECKPOINT_WITHOUT_PEER.error()
            log.checkpointed(self._last_synced_event)

    @contextmanager
    def changing_for(self, what: str) -> Iterator[ActivityLog]:
        """Lock the log for a change, and write the journal afterwards.

        If the journal cannot be written, call `failed` and raise a KernelError that names the operation `what`.
        """
        try:
            with self.changing() as log:
                yield log
        except OSError as error:
            self._failed(f"{_UNWRITABLE}: {reason(error)}")
            raise ACTIVITY_LOG_UNWRITABLE.error(what=what) from error

    def await_tally(self, has_peer: Callable[[], bool]) -> None:
        """Tell the agent of a sync of both disks, and block until both nodes have counted it in their records.

        That count is the tally of `farmd.mirror.protocol.tally`. `has_peer` returns whether the peer is still attached.
        Raises KernelError if it turns False first, or if `close` is called.
        """
        number = next(self._sync_numbers)
        if has_peer():
            self._synced(number)
            while self._may_forget < number and has_peer() and not self._over.wait(_TALLY_POLL_S):
                pass
        if self._over.is_set():
            raise UNMOUNTED_IN_CHECKPOINT.error()
        if not has_peer():
            raise CHECKPOINT_WITHOUT_PEER.error()

    def may_forget(self, number: int) -> None:
        """Let the log forget what sync `number` covered, because both nodes have raised their tally."""
        self._may_forget = max(number, self._may_forget)

    # ---- the thread that takes events ----

    def _take_events(self) -> None:
        """Write the data path's events to the journal until `close` is called. Runs in its own thread."""
        poll = select.poll()
        poll.register(self.fs, select.POLLIN)
        poll.register(self._stop_read, select.POLLIN)
        try:
            while not self._over.is_set() and self._stop_read not in dict(poll.poll()):
                self._process_pending_events()
            while self._process_pending_events():
                pass
        except (OSError, FarmError) as error:
            # This thread ends and confirms nothing more, so no change begins that the log does not name.
            self._failed(f"{_UNWRITABLE}: {reason(error)}")

    def _process_pending_events(self) -> int:
        """Write the pending events to the journal, and release the changes that wait. Return the number of events."""
        events = self.fs.events()
        for_agent: list[DataEvent] = []
        with self._lock:
            for event in events:
                self._log.begin_event(event.number)
                if not self._apply(event):
                    for_agent.append(event)
            self._log.write_to(self._file)
            # A peer that was just attached has all earlier changes, so a checkpoint now lets the log forget them.
            is_due = self._log.has_many_hot_extents or any(event.kind is EventKind.ATTACHED for event in events)
        if events:
            self.fs.confirm(events[-1].number)
        for event in for_agent:
            self._report(event)
        if is_due:
            self._wants_fewer_hot.set()
        return len(events)

    def _apply(self, event: DataEvent) -> bool:
        """Apply a data path event to the log. Return False if the caller must pass the event on to the agent."""
        log, handle = self._log, event.handle
        where = (event.parent, event.name) if event.parent else None
        match event.kind:
            case EventKind.DATA:
                self._mark(event, extents_of_write(handle, event.offset, event.length), where)
            case EventKind.INODE | EventKind.WHOLE:
                self._mark(event, {Extent(ExtentKind[event.kind.name], handle): 1}, where)
            case EventKind.NAMES:
                log.note_coarse(Extent(ExtentKind.NAMES, handle))
            case EventKind.NAME:
                self._mark(event, {extent_of_name(handle, event.name): 1}, None)
            case EventKind.OVERFLOW:
                log.mark_everything()
            case EventKind.REPORTING_AGAIN:
                self._between_changes.popleft()()
            case EventKind.ATTACHED:
                log.attached()
            case EventKind.CHECKPOINT:
                self._last_synced_event = event.offset
                self._checkpoint_ended.set()
            case EventKind.LOST:
                log.peer_lost()
                self._last_synced_event = None
                self._checkpoint_ended.set()
                return False
            case _:
                return False
        return True

    def _mark(self, event: DataEvent, extents: dict[Extent, int], where: NameInFolder | None) -> None:
        """Mark `extents` in the log: as hot if the change waits for `event`, otherwise with their exact block masks.

        `where` is the directory and name of the file, if known.
        """
        for extent, mask in extents.items():
            if event.waits:
                self._log.note_coarse(extent, where)
            else:
                self._log.note_fine(extent, mask, where)

    # ---- the thread that keeps the number of hot extents low ----

    def _keep_few_hot(self) -> None:
        """Limit the hot extents until `close`: by checkpoints with the peer, by cooling without. Runs in its own
        thread.
        """
        next_s = time.monotonic() + CHECKPOINT_S
        while True:
            is_due = self._wants_fewer_hot.wait(COOL_S)
            self._wants_fewer_hot.clear()
            if self._over.is_set():
                return
            try:
                if self.fs.stats().state is MountState.PAIRED:
                    if (is_due or time.monotonic() >= next_s) and self._has_work():
                        next_s = time.monotonic() + CHECKPOINT_S
                        self.checkpoint()
                elif self._has_work():
                    self._do_between_changes(self._log.cool)
            except FarmError:
                continue  # The agent hears of a lost peer or a failed disk by an event. Or this process is ending.

    def _has_work(self) -> bool:
        """Return whether a checkpoint or cooling would change the log."""
        with self._lock:
            return self._log.hot_extents > 0 or not self._log.is_quiet

    def _do_between_changes(self, act: Callable[[], None]) -> None:
        """Run `act` in the thread that takes events, at a moment between two changes.

        Raises KernelError if that thread hangs or has ended. Then `act` is cancelled. If it ran later, it could take
        extents out of the log that no resync sends.
        """
        done, given_up = threading.Event(), False

        def run() -> None:
            """Run `act`, unless the caller has stopped waiting."""
            if not given_up:
                act()
                done.set()

        self._between_changes.append(run)
        self.fs.report_again()
        end = time.monotonic() + _WAIT_S
        while not done.wait(0.2) and self._threads[0].is_alive() and time.monotonic() < end:
            pass
        with self._lock:
            given_up = not done.is_set()
        if given_up:
            raise ACTIVITY_LOG_SILENT.error()
