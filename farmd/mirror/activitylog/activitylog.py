# SPDX-License-Identifier: Apache-2.0
"""The activity log: where the secondary may lack changes of the primary. Pure logic, without files and clocks.

Events of the data path go in, lines for the journal (the log's file) come out. The invariant: **after any crash, the
durable lines of the journal name everything that may differ between the two copies.** So the data path holds each
change back until the event that announces it is durable (`cext/mirror/dirty.c`).

- A change waits for its *coarse* event, which makes a zone *hot*, as in DRBD's activity log. After a crash nobody knows
  which part of a hot zone has changed, so all of it is compared. A hot directory stands for its names and the small
  files in it.
- *Fine* events say exactly what changes while the peer is away. They stay in memory until `cool` writes them to the
  journal and removes the hot marks.
- Differences leave the log when both disks have them: by `checkpointed`, or by `sent` in a resync.
- At `Bounds.zones` zones the log says "everything": one line, and the next resync compares all of both copies.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Protocol

from farmd.mirror.activitylog.zones import Bitmap, EverythingMark, LastSeen, Line, Mark, Place, Zone, ZoneKind
from farmd.model.transitions import ANY, Transitions

_ONE_BIT = frozenset({ZoneKind.INODE, ZoneKind.WHOLE, ZoneKind.NAME})
"""For zones of these kinds, a fine event would say no more than the coarse event does."""


class ZoneState(StrEnum):
    """What the log knows of one zone. No field stores this: it depends on which sets of `ActivityLog` have the zone."""

    CLEAN = "clean"
    """The log does not name it."""
    HOT = "hot"
    """The journal has a coarse mark for the zone, so changes in it need not wait for the journal."""
    DIRTY = "dirty"
    """It is not hot, and the log names blocks of it that the next round of a resync takes."""
    TAKEN = "taken"
    """A resync is sending all marked blocks of the zone. They are not yet durable on both disks."""
    UNKNOWN = "unknown"
    """The log says "everything"."""


ZONE_TRANSITIONS: Transitions = {
    (ZoneState.CLEAN, ZoneState.HOT): "coarse event",
    (ZoneState.CLEAN, ZoneState.DIRTY): "fine event of a small file in a hot directory",
    (ZoneState.HOT, ZoneState.CLEAN): "checkpoint, or cooled without a change",
    (ZoneState.HOT, ZoneState.DIRTY): "cooled while the peer is away",
    (ZoneState.HOT, ZoneState.TAKEN): "cooled without a change, while a resync has it",
    (ZoneState.DIRTY, ZoneState.HOT): "coarse event",
    (ZoneState.DIRTY, ZoneState.TAKEN): "a round takes it",
    (ZoneState.TAKEN, ZoneState.HOT): "coarse event",
    (ZoneState.TAKEN, ZoneState.DIRTY): "the resync fails, or a fine event",
    (ZoneState.TAKEN, ZoneState.CLEAN): "both disks have it",
    (ANY, ZoneState.UNKNOWN): "too many zones, or all must be compared",
    (ZoneState.UNKNOWN, ZoneState.CLEAN): "checkpoint after the comparison",
    (ZoneState.UNKNOWN, ZoneState.HOT): "the same, but a coarse event came after the checkpoint began",
}
"""The simulator in `tests/sim/mirror` fails if a zone makes any other transition."""


@dataclass(frozen=True, slots=True)
class Bounds:
    """Limits of the log. At `zones` zones it says "everything". `hot`: see `has_many_hot_zones`."""

    zones: int = 131_072
    hot: int = 1024


class JournalWriter(Protocol):
    """The journal's file (`journalfile`). What a method writes is durable on return. False: no room for it."""

    @property
    def wants_dump(self) -> bool:
        """The file is filling up, so the next write should be a dump (`begin`)."""

    def begin(self, bitmap: Bitmap) -> bool:
        """Replace all lines by a *dump*: the fewest lines that give `bitmap`."""

    def append(self, lines: Sequence[Line]) -> bool:
        """Add lines."""


@dataclass(slots=True)
class Batch:
    """What one round of a resync must make equal: for each zone the mask of its blocks."""

    fine: dict[Zone, int] = field(default_factory=dict)
    """These blocks changed: send them."""
    suspect: dict[Zone, int] = field(default_factory=dict)
    """These blocks may or may not have changed: compare them, and send those that differ."""
    last_seen: dict[bytes, Place] = field(default_factory=dict)
    """For each file's handle: the directory and name under which the file was last seen."""

    def add(self, other: Batch) -> None:
        """Add the blocks of `other`."""
        for kept, taken in ((self.fine, other.fine), (self.suspect, other.suspect)):
            for zone, mask in taken.items():
                kept[zone] = kept.get(zone, 0) | mask


class ActivityLog:
    """The log in memory. Events have rising numbers; the log knows for each zone the last event that named it."""

    def __init__(self, bounds: Bounds, bitmap: Bitmap | None = None) -> None:
        """Begin with an empty log, or with the `bitmap` that the journal holds from an earlier run."""
        self._bounds = bounds
        self._paired = False
        self._logs_unsynced = False
        self._number = 0
        """The number of the event that is being handled."""
        self._everything: int | None = None
        """A checkpoint must cover this event before the log stops saying "everything". None: it does not say so."""
        self._fine: dict[Zone, int] = {}
        self._suspect: dict[Zone, int] = {}
        """As in `Batch`."""
        self._hot: set[Zone] = set()
        self._last_event: dict[Zone, int] = {}
        """All zones in the log, with the last event that named each."""
        self._unlogged: set[Zone] = set()
        """Zones with fine events that the journal does not have yet."""
        self._sending = Batch()
        """The blocks that a resync has taken to send. They stay here until both disks have them."""
        self._last_seen: dict[bytes, Place] = {}
        self._lines: list[Line] = []
        """New lines for the journal."""
        self._written = Bitmap()
        """What the journal will say when `_lines` have been written to it."""
        self.wants_dump = False
        """The next write to the journal must be a dump (`bitmap`): new lines are not enough."""
        if bitmap is not None:
            self._recover(bitmap)

    def _recover(self, bitmap: Bitmap) -> None:
        self._written.apply(bitmap.lines())
        self._last_seen = dict(self._written.last_seen)
        if bitmap.everything:
            self._everything = 0
        for mark in bitmap.marks.values():
            # Only blocks that the journal names exactly are known to differ. Everything else must be compared.
            known = mark.zone.kind is ZoneKind.DATA and not mark.compare
            (self._fine if known else self._suspect)[mark.zone] = mark.mask if known else mark.zone.full
            self._last_event[mark.zone] = 0

    # ---- events ----

    def reached(self, number: int) -> None:
        """The calls that follow belong to the event with this number."""
        self._number = max(number, self._number)

    def coarse(self, zone: Zone, where: Place | None = None) -> None:
        """A change in `zone` waits until the journal has this event."""
        if self._skips():
            return
        self._note(zone, where)
        self._hot.add(zone)
        if not self._paired and zone.kind in _ONE_BIT:
            self._fine[zone] = 1
        mark = self._written.marks.get(zone)
        if mark is None or not mark.compare:
            self._write(Mark(zone, self._known(zone), True))

    def fine(self, zone: Zone, mask: int, where: Place | None = None) -> None:
        """Blocks of `zone` change while the peer is away. A hot mark of the zone or of its directory covers them."""
        if self._skips():
            return
        self._note(zone, where)
        self._fine[zone] = self._fine.get(zone, 0) | mask
        self._unlogged.add(zone)

    def mark_everything(self) -> None:
        """Forget all zones and say "everything" instead: the next resync must compare all of both copies."""
        self._everything = self._number
        self._forget_zones()
        self.wants_dump = True

    # ---- the peer ----

    def attached(self) -> None:
        """The peer was attached: both copies are equal, and every later change goes to both nodes."""
        self._paired = True

    def peer_lost(self) -> None:
        """The peer is gone. It may lack changes that were on their way, or that only its page cache had."""
        self._paired = False
        self.give_back()
        for zone in self._hot:
            self._suspect[zone] = zone.full

    def checkpointed(self, number: int) -> None:
        """A checkpoint ended: both disks have every change that the events up to `number` announced."""
        if self._everything is not None and self._everything <= number:
            self._everything = None
            self._logs_unsynced = False
            self._write(EverythingMark(False))
        self._sending = Batch()
        for zone in [zone for zone, at in self._last_event.items() if at <= number]:
            self._drop(zone)

    def log_unsynced(self) -> None:
        """Let the journal say "everything" until `received_is_synced`.

        This node has not synced what it received as secondary, and a power loss could take that.
        """
        self._logs_unsynced = True
        self.wants_dump = True

    def received_is_synced(self) -> None:
        """What this node received as secondary is on its disk now."""
        if self._logs_unsynced and self._everything is None:
            self._write(EverythingMark(False))
        self._logs_unsynced = False

    # ---- a resync ----

    def take(self) -> Batch:
        """Take all differences for one round of a resync. The journal keeps them until `sent`. Call `cool` first."""
        batch = Batch(self._fine, self._suspect, dict(self._last_seen))
        self._sending.add(batch)
        self._fine, self._suspect = {}, {}
        return batch

    def sent(self) -> None:
        """Both disks have everything that was taken so far. Later changes stay in the log."""
        done, self._sending = self._sending, Batch()
        for zone in done.fine.keys() | done.suspect.keys():
            self._update(zone)

    def give_back(self) -> None:
        """The resync failed: everything that it took must be sent again."""
        failed, self._sending = self._sending, Batch()
        Batch(self._fine, self._suspect).add(failed)

    # ---- the journal ----

    def cool(self) -> None:
        """Replace each hot mark by the blocks that are known to differ. A zone without such blocks leaves the log.

        Call it at the event ANNOUNCING_AGAIN: no change is under way then, and the data path reports every zone anew
        afterwards. While the peer is attached this method does nothing. A change may then be only in the two page
        caches, so its mark must stay until `checkpointed`.
        """
        if self._paired:
            return
        for zone in self._unlogged - self._hot:
            self._update(zone)
        cooled, self._hot = self._hot, set()
        for zone in cooled:
            self._update(zone)
        self._unlogged.clear()

    def write_to(self, journal: JournalWriter) -> None:
        """Write the new lines, or a dump, to the journal. Then the waiting changes may begin. Raises OSError."""
        if not self.wants_dump and not journal.wants_dump:
            lines = self.drain()
            if not lines or journal.append(lines):
                return
        if not journal.begin(self.bitmap()):
            self.mark_everything()
            journal.begin(self.bitmap())

    def drain(self) -> list[Line]:
        """Take the new lines for the journal, in their order."""
        lines, self._lines = self._lines, []
        return lines

    def bitmap(self) -> Bitmap:
        """The dump for the journal. It replaces all lines so far."""
        self.wants_dump = False
        self._lines = []
        used = {zone.handle for zone in self._last_event}
        self._last_seen = {handle: where for handle, where in self._last_seen.items() if handle in used}
        unknown = self._logs_unsynced or self._everything is not None
        copy = Bitmap(everything=unknown, last_seen=dict(self._last_seen))
        for zone in self._last_event:
            mark = Mark(zone, self._known(zone), self._is_suspect(zone))
            if mark.mask or mark.compare:
                copy.marks[zone] = mark
        self._written = Bitmap()
        self._written.apply(copy.lines())
        return copy

    # ---- questions ----

    @property
    def everything(self) -> bool:
        """The log says only "everything", not what differs."""
        return self._everything is not None

    @property
    def hot_zones(self) -> int:
        """How many zones would have to be compared if this node crashed now."""
        return len(self._hot)

    @property
    def quiet(self) -> bool:
        """The journal has all fine events, and no zone waits for a checkpoint."""
        return not self._unlogged and not (self._paired and (self._last_event or self.everything))

    @property
    def has_many_hot_zones(self) -> bool:
        """Over 3/4 of `Bounds.hot` zones are hot: time for a checkpoint, or for `cool` while the peer is away."""
        return len(self._hot) > self._bounds.hot * 3 // 4

    def has_little(self, zones: int, blocks: int) -> bool:
        """At most `zones` zones and `blocks` blocks of files differ, and nothing else must be compared."""
        if self._suspect or len(self._fine) > zones:
            return False
        return sum(mask.bit_count() for zone, mask in self._fine.items() if zone.kind is ZoneKind.DATA) <= blocks

    def counts(self) -> tuple[int, int]:
        """How many blocks of files differ or may differ, and how many files and names have something to send."""
        zones = set().union(self._fine, self._suspect, self._sending.fine, self._sending.suspect)
        blocks = sum(self._known(zone).bit_count() for zone in zones if zone.kind is ZoneKind.DATA)
        return blocks, len({zone.handle for zone in zones})

    # ---- inside ----

    def _skips(self) -> bool:
        """Whether an event adds nothing, because the log says "everything" and the peer is away.

        If the log has too many zones, this method first makes it say "everything".
        """
        if self._everything is not None and not self._paired:
            self._everything = self._number
            return True
        if len(self._last_event) >= self._bounds.zones:
            self.mark_everything()
            return not self._paired
        return False

    def _note(self, zone: Zone, where: Place | None) -> None:
        self._last_event[zone] = self._number
        if where is not None and self._last_seen.get(zone.handle) != where:
            self._last_seen[zone.handle] = where
            self._lines.append(LastSeen(zone.handle, *where))

    def _known(self, zone: Zone) -> int:
        return (
            self._fine.get(zone, 0)
            | self._suspect.get(zone, 0)
            | self._sending.fine.get(zone, 0)
            | self._sending.suspect.get(zone, 0)
        )

    def _is_suspect(self, zone: Zone) -> bool:
        return zone in self._hot or zone in self._suspect or zone in self._sending.suspect

    def _update(self, zone: Zone) -> None:
        """Write the current mark of `zone` to the journal. Drop the zone if none of its blocks may differ."""
        mark = Mark(zone, self._known(zone), self._is_suspect(zone))
        if mark.mask or mark.compare:
            if self._written.marks.get(zone) != mark:
                self._write(mark)
        else:
            self._drop(zone)

    def _drop(self, zone: Zone) -> None:
        del self._last_event[zone]
        self._fine.pop(zone, None)
        self._suspect.pop(zone, None)
        self._hot.discard(zone)
        self._unlogged.discard(zone)
        if zone in self._written.marks:
            self._write(Mark(zone, 0, False))
        if not self._last_event:
            self._last_seen.clear()

    def _forget_zones(self) -> None:
        self._fine, self._suspect, self._sending = {}, {}, Batch()
        self._hot.clear()
        self._last_event.clear()
        self._unlogged.clear()
        self._last_seen.clear()
        self._lines.clear()

    def _write(self, line: Line) -> None:
        self._lines.append(line)
        self._written.apply((line,))
