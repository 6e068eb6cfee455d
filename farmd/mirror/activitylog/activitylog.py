# SPDX-License-Identifier: Apache-2.0
"""The activity log: where the secondary may lack changes of the primary. Pure logic, without files and clocks.

Events of the data path go in, lines for the journal (the log's file) come out. The invariant: **after any crash, the
durable lines of the journal name everything that may differ between the two replicas.** So the data path holds each
change back until the event that reports it is durable (`cext/mirror/dirty.c`).

- A change waits for its *coarse* event, which makes an extent *hot*, as in DRBD's activity log. After a crash nobody
  knows which part of a hot extent has changed, so all of it is compared. A hot directory stands for its names and the
  small files in it.
- *Fine* events say exactly what changes while the peer is away. They stay in memory until `cool` writes them to the
  journal, where they replace the coarse marks of the hot extents.
- Differences leave the log when both disks have them: by `checkpointed`, or by `forget_sent` in a resync.
  A *checkpoint* syncs both disks while the peer is attached. A resync works in *rounds*: each sends what the log names
  when the round begins.
- If the log has too many extents (`Bounds`), it replaces them by one line that says "everything". The next resync then
  compares all of both replicas.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Protocol

from farmd.mirror.activitylog.extents import (
    Bitmap,
    EverythingMark,
    Extent,
    ExtentKind,
    JournalLine,
    LastSeen,
    Mark,
    NameInFolder,
)
from farmd.model.runtime.transitions import ANY, Transitions

_COARSE_IS_EXACT = frozenset({ExtentKind.INODE, ExtentKind.WHOLE, ExtentKind.NAME})
"""For extents of these kinds, a fine event would say no more than the coarse event does.

NAMES is not among them: fine events say which names and small files of the directory change."""


class ExtentState(StrEnum):
    """What the log knows of one extent. No field stores this: it follows from the sets of `ActivityLog`."""

    CLEAN = "clean"
    """The log does not name it."""
    HOT = "hot"
    """The extent has had a coarse event. No checkpoint has covered that, and `ActivityLog.cool` has not cooled it."""
    DIRTY = "dirty"
    """The extent is not hot, and the log names some of its blocks. The next round of a resync takes those blocks."""
    TAKEN = "taken"
    """A resync is sending all marked blocks of the extent. They are not yet durable on both disks."""
    UNKNOWN = "unknown"
    """The log says "everything"."""


EXTENT_TRANSITIONS: Transitions = {
    (ExtentState.CLEAN, ExtentState.HOT): "coarse event",
    (ExtentState.CLEAN, ExtentState.DIRTY): "fine event of a small file in a hot directory",
    (ExtentState.HOT, ExtentState.CLEAN): "checkpoint, or cooled without a change",
    (ExtentState.HOT, ExtentState.DIRTY): "cooled while the peer is away",
    (ExtentState.HOT, ExtentState.TAKEN): "cooled without a change, while a resync has it",
    (ExtentState.DIRTY, ExtentState.HOT): "coarse event",
    (ExtentState.DIRTY, ExtentState.TAKEN): "a round takes it",
    (ExtentState.TAKEN, ExtentState.HOT): "coarse event",
    (ExtentState.TAKEN, ExtentState.DIRTY): "the resync fails, or a fine event",
    (ExtentState.TAKEN, ExtentState.CLEAN): "both disks have it",
    (ANY, ExtentState.UNKNOWN): "too many extents, or all must be compared",
    (ExtentState.UNKNOWN, ExtentState.CLEAN): "checkpoint after the comparison",
    (ExtentState.UNKNOWN, ExtentState.HOT): "the same, but a coarse event came after the checkpoint began",
}
"""The simulator in `tests/sim/mirror` fails if an extent makes any other transition."""


@dataclass(frozen=True, slots=True)
class Bounds:
    """Limits of the log."""

    extents: int = 131_072
    """With this many extents the log says "everything" instead."""
    hot: int = 1024
    """The log should have fewer hot extents than this: see `has_many_hot_extents`."""


class JournalWriter(Protocol):
    """The journal's file (`journal_file`). A write is durable on return. It returns False if the file has no room."""

    @property
    def wants_dump(self) -> bool:
        """Whether the journal is filling up, so that the next write should be a dump (`begin`)."""

    def begin(self, bitmap: Bitmap) -> bool:
        """Replace all lines of the journal by the fewest lines that give `bitmap`. Return False if they do not fit."""

    def append(self, lines: Sequence[JournalLine]) -> bool:
        """Append `lines` to the journal. Return False if the file has no room."""


@dataclass(slots=True)
class Batch:
    """What one round of a resync must make equal: for each extent the mask of its blocks."""

    fine: dict[Extent, int] = field(default_factory=dict)
    """These blocks changed: send them."""
    suspect: dict[Extent, int] = field(default_factory=dict)
    """These blocks may or may not have changed: compare them, and send those that differ."""
    last_seen: dict[bytes, NameInFolder] = field(default_factory=dict)
    """For each file's handle: the directory and name under which the file was last seen."""

    def add(self, other: Batch) -> None:
        """Merge the blocks of the batch `other` into this batch."""
        for kept, taken in ((self.fine, other.fine), (self.suspect, other.suspect)):
            for extent, mask in taken.items():
                kept[extent] = kept.get(extent, 0) | mask


class ActivityLog:
    """The log in memory. Events have rising numbers; the log knows for each extent the last event that named it."""

    def __init__(self, bounds: Bounds, bitmap: Bitmap | None = None) -> None:
        """Begin with an empty log, or with the `bitmap` that the journal holds from an earlier run."""
        self._bounds = bounds
        self._paired = False
        """The peer is attached, and gets every change."""
        self._has_unsynced_data = False
        """See `mark_unsynced_data`."""
        self._number = 0
        """The number of the event that is being handled."""
        self._everything: int | None = None
        """The log says "everything" until a checkpoint covers this event number. None: the log does not say so."""
        self._fine: dict[Extent, int] = {}
        self._suspect: dict[Extent, int] = {}
        """`_fine` and `_suspect` are as in `Batch`."""
        self._hot: set[Extent] = set()
        self._last_event: dict[Extent, int] = {}
        """All extents in the log, each with the number of the last event that named it."""
        self._not_in_journal: set[Extent] = set()
        """Extents with fine events that the journal does not have yet."""
        self._sending = Batch()
        """The blocks that a resync has taken to send. They stay here until both disks have them."""
        self._last_seen: dict[bytes, NameInFolder] = {}
        self._lines: list[JournalLine] = []
        """New lines for the journal."""
        self._written = Bitmap()
        """The marks that the journal will have when `_lines` are written. Its `last_seen` is not kept up to date."""
        self.wants_dump = False
        """The next write to the journal must be a dump (`take_dump`): new lines are not enough."""
        if bitmap is not None:
            self._recover(bitmap)

    def _recover(self, bitmap: Bitmap) -> None:
        """Fill the empty log from `bitmap`, the marks that an earlier run left in the journal.

        Only fine marks of file data stay exact. Every other extent must be compared in full.
        """
        self._written.apply(bitmap.lines())
        self._last_seen = dict(self._written.last_seen)
        if bitmap.everything:
            self._everything = 0
        for mark in bitmap.marks.values():
            # Only blocks that the journal names exactly are known to differ. Everything else must be compared.
            is_exact = mark.extent.kind is ExtentKind.DATA and not mark.compare
            (self._fine if is_exact else self._suspect)[mark.extent] = mark.mask if is_exact else mark.extent.full_mask
            self._last_event[mark.extent] = 0

    # ---- events ----

    def begin_event(self, number: int) -> None:
        """Attribute the calls that follow to the data path's event `number`."""
        self._number = max(number, self._number)

    def note_coarse(self, extent: Extent, where: NameInFolder | None = None) -> None:
        """Mark `extent` as hot, because it is about to change, and queue a journal line for that if it has none.

        The change waits until the journal has the line. `where` is the directory and name of the file, if known.
        Nothing is marked while the log says "everything" and the peer is away.
        """
        if self._ignores_event():
            return
        self._track_extent(extent, where)
        self._hot.add(extent)
        if not self._paired and extent.kind in _COARSE_IS_EXACT:
            self._fine[extent] = 1
        mark = self._written.marks.get(extent)
        if mark is None or not mark.compare:
            self._queue_line(Mark(extent, self._marked_blocks(extent), True))

    def note_fine(self, extent: Extent, mask: int, where: NameInFolder | None = None) -> None:
        """Record in memory that exactly the blocks `mask` of `extent` change. `cool` brings that into the journal.

        The extent, or its directory, is hot already. `where` is the directory and name of the file, if known. Nothing
        is marked while the log says "everything" and the peer is away.
        """
        if self._ignores_event():
            return
        self._track_extent(extent, where)
        self._fine[extent] = self._fine.get(extent, 0) | mask
        self._not_in_journal.add(extent)

    def mark_everything(self) -> None:
        """Forget all extents and say "everything" instead: the next resync must compare all of both replicas."""
        self._everything = self._number
        self._forget_extents()
        self.wants_dump = True

    # ---- the peer ----

    def attached(self) -> None:
        """Record that the peer is attached: both replicas are equal, and every later change goes to both nodes."""
        self._paired = True

    def peer_lost(self) -> None:
        """Record that the peer is gone, and mark all hot extents for comparison.

        The peer may lack changes that were on their way, or that only its page cache had.
        """
        self._paired = False
        self.give_back()
        for extent in self._hot:
            self._suspect[extent] = extent.full_mask

    def checkpointed(self, number: int) -> None:
        """Forget the changes up to event `number`, which a checkpoint has synced to both disks."""
        if self._everything is not None and self._everything <= number:
            self._everything = None
            self._has_unsynced_data = False
            self._queue_line(EverythingMark(False))
        self._sending = Batch()
        for extent in [extent for extent, at in self._last_event.items() if at <= number]:
            self._drop(extent)

    def mark_unsynced_data(self) -> None:
        """Make the journal say "everything" until `received_is_synced`.

        This node has not synced the data that it received as secondary, so it could lose them in a power cut.
        """
        self._has_unsynced_data = True
        self.wants_dump = True

    def received_is_synced(self) -> None:
        """Record that the data received as secondary is on disk now. Undoes `mark_unsynced_data`."""
        if self._has_unsynced_data and self._everything is None:
            self._queue_line(EverythingMark(False))
        self._has_unsynced_data = False

    # ---- a resync ----

    def take(self) -> Batch:
        """Return all known differences as the batch for one round of a resync, and count them as being sent.

        Call `cool` first. The journal keeps them until `forget_sent`, and `give_back` returns them to the log.
        """
        batch = Batch(self._fine, self._suspect, dict(self._last_seen))
        self._sending.add(batch)
        self._fine, self._suspect = {}, {}
        return batch

    def forget_sent(self) -> None:
        """Forget the blocks that the resync has taken so far, because both disks have them. Later changes stay."""
        done, self._sending = self._sending, Batch()
        for extent in done.fine.keys() | done.suspect.keys():
            self._refresh_mark(extent)

    def give_back(self) -> None:
        """Put the blocks that a failed resync had taken back into the log, to be sent again."""
        failed, self._sending = self._sending, Batch()
        Batch(self._fine, self._suspect).add(failed)

    # ---- the journal ----

    def cool(self) -> None:
        """Replace the coarse mark of each hot extent by a fine mark. An extent in which nothing differs leaves the log.

        A *suspect* extent keeps its coarse mark until a resync has compared it. An extent becomes suspect if it is hot
        when the peer is lost, or when `_recover` reads it from the journal and cannot tell which blocks differ.

        Call it at the event REPORTING_AGAIN: no change is under way then, and the data path reports every extent again
        afterwards. Or call it after the mount's last change. While the peer is attached this method does nothing.
        A change may then be only in the two page caches, so its mark must stay until `checkpointed`.
        """
        if self._paired:
            return
        for extent in self._not_in_journal - self._hot:
            self._refresh_mark(extent)
        cooled, self._hot = self._hot, set()
        for extent in cooled:
            self._refresh_mark(extent)
        self._not_in_journal.clear()

    def write_to(self, journal: JournalWriter) -> None:
        """Write the queued lines to `journal`, or rewrite it if that is due or they do not fit. Raises OSError.

        Then the waiting changes may begin. If the log is too large for the journal, or the write fails, the log says
        "everything" from then on.
        """
        try:
            if not self.wants_dump and not journal.wants_dump:
                lines = self.take_lines()
                if not lines or journal.append(lines):
                    return
            if not journal.begin(self.take_dump()):
                self.mark_everything()
                journal.begin(self.take_dump())
        except OSError:
            # The journal may lack these lines. After this error the caller stops reading events, so fine events get
            # lost. A later `cool` would then drop coarse marks although their extents differ. So mark everything.
            self.mark_everything()
            raise

    def take_lines(self) -> list[JournalLine]:
        """Return the lines that wait to be written to the journal, in order, and empty the queue."""
        lines, self._lines = self._lines, []
        return lines

    def take_dump(self) -> Bitmap:
        """Return all marks of the log, for rewriting the journal. They replace all lines so far, queued ones too."""
        self.wants_dump = False
        self._lines = []
        used = {extent.handle for extent in self._last_event}
        self._last_seen = {handle: where for handle, where in self._last_seen.items() if handle in used}
        unknown = self._has_unsynced_data or self._everything is not None
        dump = Bitmap(everything=unknown, last_seen=dict(self._last_seen))
        for extent in self._last_event:
            mark = Mark(extent, self._marked_blocks(extent), self._has_coarse_mark(extent))
            if mark.mask or mark.compare:
                dump.marks[extent] = mark
        self._written = Bitmap()
        self._written.apply(dump.lines())
        return dump

    # ---- questions ----

    @property
    def everything(self) -> bool:
        """Whether the log has stopped tracking single extents, so that a resync must compare everything."""
        return self._everything is not None

    @property
    def hot_extents(self) -> int:
        """The number of hot extents: those that a resync must compare in full after a crash."""
        return len(self._hot)

    @property
    def is_quiet(self) -> bool:
        """Whether the journal has all exact block marks, and no extent waits for a checkpoint with
        the attached peer.
        """
        return not self._not_in_journal and not (self._paired and (self._last_event or self.everything))

    @property
    def has_many_hot_extents(self) -> bool:
        """Whether over 3/4 of the allowed extents are hot: time for a checkpoint, or for `cool` without the peer."""
        return len(self._hot) > self._bounds.hot * 3 // 4

    def named(self) -> tuple[list[Extent], dict[bytes, NameInFolder]]:
        """Return all extents in the log, and the directory and name under which each file was last seen."""
        return list(self._last_event), dict(self._last_seen)

    def has_little(self, extents: int, blocks: int) -> bool:
        """Return whether little is left to resync: at most `extents` extents and `blocks` blocks of files.

        The answer is False if any extent is suspect, WHOLE or NAME, because its size is unknown.
        """
        if self._suspect or len(self._fine) > extents:
            return False
        if any(extent.kind in (ExtentKind.WHOLE, ExtentKind.NAME) for extent in self._fine):
            return False  # One such extent may stand for terabytes.
        return sum(mask.bit_count() for extent, mask in self._fine.items() if extent.kind is ExtentKind.DATA) <= blocks

    def counts(self) -> tuple[int, int]:
        """Return the number of marked data blocks, and the number of files and names with something to resync."""
        extents = set().union(self._fine, self._suspect, self._sending.fine, self._sending.suspect)
        blocks = sum(self._marked_blocks(extent).bit_count() for extent in extents if extent.kind is ExtentKind.DATA)
        return blocks, len({extent.handle for extent in extents})

    # ---- inside ----

    def _ignores_event(self) -> bool:
        """Return whether the current event can be skipped, because the log says "everything" and the peer is away.

        If the log has too many extents, this method first makes it say "everything".
        """
        if self._everything is not None and not self._paired:
            self._everything = self._number
            return True
        if len(self._last_event) >= self._bounds.extents:
            self.mark_everything()
            return not self._paired
        return False

    def _track_extent(self, extent: Extent, where: NameInFolder | None) -> None:
        """Record that the current event names `extent`, and that its file was seen under the name `where`."""
        self._last_event[extent] = self._number
        if where is not None and self._last_seen.get(extent.handle) != where:
            self._last_seen[extent.handle] = where
            self._lines.append(LastSeen(extent.handle, *where))

    def _marked_blocks(self, extent: Extent) -> int:
        """Return the mask of the blocks of `extent` that differ or may differ, including those being sent."""
        return (
            self._fine.get(extent, 0)
            | self._suspect.get(extent, 0)
            | self._sending.fine.get(extent, 0)
            | self._sending.suspect.get(extent, 0)
        )

    def _has_coarse_mark(self, extent: Extent) -> bool:
        """Return whether it is unknown which blocks of `extent` differ, so that a resync must compare them all."""
        return extent in self._hot or extent in self._suspect or extent in self._sending.suspect

    def _refresh_mark(self, extent: Extent) -> None:
        """Queue the current mark of `extent` for the journal. Drop an extent that has no coarse or fine mark left."""
        mark = Mark(extent, self._marked_blocks(extent), self._has_coarse_mark(extent))
        if mark.mask or mark.compare:
            if self._written.marks.get(extent) != mark:
                self._queue_line(mark)
        else:
            self._drop(extent)

    def _drop(self, extent: Extent) -> None:
        """Remove `extent` from the log, and queue a line that clears its mark in the journal."""
        del self._last_event[extent]
        self._fine.pop(extent, None)
        self._suspect.pop(extent, None)
        self._hot.discard(extent)
        self._not_in_journal.discard(extent)
        if extent in self._written.marks:
            self._queue_line(Mark(extent, 0, False))
        if not self._last_event:
            self._last_seen.clear()

    def _forget_extents(self) -> None:
        """Drop all extents and queued journal lines from memory."""
        self._fine, self._suspect, self._sending = {}, {}, Batch()
        self._hot.clear()
        self._last_event.clear()
        self._not_in_journal.clear()
        self._last_seen.clear()
        self._lines.clear()

    def _queue_line(self, line: JournalLine) -> None:
        self._lines.append(line)
        self._written.apply((line,))
