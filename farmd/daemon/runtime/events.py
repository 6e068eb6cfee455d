# SPDX-License-Identifier: Apache-2.0
"""The event log: a bounded ring of events on the disk, whose ids increase forever, also across restarts.

Two JSON lines files in the state folder: `events.jsonl` is appended to, one `write` a line, and becomes
`events.1.jsonl` (over the one before) when it holds `keep` lines; so `keep` to 2 x `keep` events are on disk. A
killed process leaves whole lines; a power cut may tear the last ones, and what cannot be read is passed over. A disk
that is full, read-only, not there yet or hangs never stops the daemon: events stay in memory, and are written when the
disk accepts writes again. One exception: if the folder cannot be read at the start, ids begin at 1. When it then
appears with an older log, the events whose ids that log has already used are never written.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from farmd.base.clock import utc_text
from farmd.base.errors import reason
from farmd.base.files.writer import PatientWriter
from farmd.base.findings.catalogue import codes_by_event
from farmd.base.log import log
from farmd.base.places import EVENTS_FILE
from farmd.base.terminal import map_texts, printable_line
from farmd.base.waiting import is_set_within
from farmd.model.answers import EventData

KEEP = 4096
"""Events in memory, and lines in one file."""
_PREVIOUS = "events.1.jsonl"
_LAST_S = 5.0
"""How long farmd waits for a slow disk when it ends."""
_LATE_S = 2.0


@dataclass(slots=True)
class GivenCommand:
    """A command that is being carried out. Events after its answer no longer carry the caller's name."""

    by: str
    is_answered: bool = False
    has_event: bool = False
    """Whether the command has logged an event."""


_current: ContextVar[GivenCommand | None] = ContextVar("order", default=None)


@contextlib.contextmanager
def command_context(by: str) -> Iterator[GivenCommand]:
    """Attribute the events that are logged within the `with` block to a command of the user `by`."""
    command = GivenCommand(by)
    token = _current.set(command)
    try:
        yield command
    finally:
        command.is_answered = True
        _current.reset(token)


def commanded_by() -> str | None:
    """Return the user who gave the command that is being carried out; None outside a command.

    Also marks that command as having logged an event.
    """
    command = _current.get()
    if command is None or command.is_answered:
        return None
    command.has_event = True
    return command.by


def dated(text: str, at: str) -> str:
    """Return an event's `text`, prefixed with the time `at` which it happened if farmd hears of it late.

    The event's own time stays the one at which farmd logs it: readers of the log rely on the order of these times.
    """
    late_s = (datetime.now(UTC) - datetime.fromisoformat(at)).total_seconds()
    return f"earlier, at {at}: {text}" if abs(late_s) > _LATE_S else text  # After a boot the clock may be behind.


class EventLog:
    """The node's events in memory and on the disk, and their waiting readers. All calls come from the event loop.

    An event is on disk before it is seen, unless the disk refuses it or hangs.
    """

    def __init__(
        self,
        folder: Path,
        *,
        keep: int = KEEP,
        now: Callable[[], datetime] | None = None,
        on_event: Callable[[str, Mapping[str, Any]], None] | None = None,
    ) -> None:
        """Load the events stored in `folder`, which is created if it is missing.

        `keep` is the number of events in memory, and in one file. `now` replaces the clock. `on_event` gets the type
        and the data of each new event.
        """
        self._on_event = on_event
        self._path = folder / EVENTS_FILE
        self._previous = folder / _PREVIOUS
        self._keep = keep
        self._now = now or (lambda: datetime.now(UTC))
        self._closed = False
        self._news = asyncio.Event()
        self._ring: deque[EventData] = deque(maxlen=keep)
        self._notes: deque[EventData] = deque(maxlen=keep)
        self._stored_id: int | None = None
        """Id of the newest event on disk; None: not read yet."""
        self._file = -1
        self._lines = 0
        self._lost = False
        self._disk = PatientWriter()
        self._write_out()

    @property
    def last_id(self) -> int:
        """Id of the newest event, 0 before the first."""
        return max(self._stored_id or 0, self._ring[-1]["id"] if self._ring else 0)

    @property
    def lost(self) -> bool:
        """Whether some events are in memory only, because the disk is slow or refuses them. Retries a refused write."""
        if self._lost:
            self._store()
        return self._lost or self._disk.is_behind

    def append(self, kind: str, text: str, data: Mapping[str, Any] | None = None) -> EventData:
        """Log an event of type `kind`, wake all waiting readers, and return it. `data` holds plain JSON values.

        An event that a command causes directly gets the name of its caller in `data`, as `by`. One that
        reports a finding gets its `code`.
        """
        if self._stored_id is None:
            self._store()  # The disk may know higher ids.
        at = utc_text(self._now())
        by = commanded_by()
        values = dict(data or {}) if by is None else {"by": by, **(data or {})}
        if code := codes_by_event().get(kind):
            values.setdefault("code", code)
        event = _cleaned(EventData(id=self.last_id + 1, at=at, type=kind, text=text, data=values))
        self._ring.append(event)
        self._store()
        self.wake()
        if self._on_event is not None:
            self._on_event(kind, values)
        return event

    def note(self, kind: str, text: str, data: Mapping[str, Any] | None = None) -> None:
        """Record a minor event in memory only and without an id, for the story of a failover that may follow.

        Only `during` returns such notes.
        """
        event = EventData(id=0, at=utc_text(self._now()), type=kind, text=text, data=dict(data or {}))
        self._notes.append(_cleaned(event))

    def during(self, since: str, until: str) -> list[EventData]:
        """Return the events and notes from `since` to `until`, both in the form of `utc_text`, in order of time."""
        events = [event for event in (*self._ring, *self._notes) if since <= event["at"] <= until]
        return sorted(events, key=lambda event: event["at"])

    def since(self, after: int, limit: int) -> list[EventData]:
        """Return the oldest `limit` events with an id above `after`. A negative `after` counts back from the last id.

        An `after` above the last id comes from a log that is gone (the state folder was emptied): such a reader gets
        everything.
        """
        if after < 0:
            after += self.last_id
        elif after > self.last_id:
            after = 0
        return [event for event in self._ring if event["id"] > after][:limit]

    async def wait(self, after: int, limit: int, wait_s: float) -> list[EventData]:
        """Return the events after the id `after`, as `since` does. If there are none, wait up to `wait_s` for one.

        `close` ends the wait early.
        """
        events = self.since(after, limit)
        if events or wait_s <= 0 or self._closed:
            return events
        await is_set_within(self._news, wait_s)
        return self.since(after, limit)

    def close(self) -> None:
        """Wake all waiting readers and close the file; `since` still answers."""
        self._closed = True
        self.wake()
        self._disk.do(self._close_file)
        self._disk.finish(_LAST_S)

    def wake(self) -> None:
        """Wake the callers of `wait` that are waiting now."""
        self._news.set()
        self._news = asyncio.Event()

    def _store(self) -> None:
        """Write the unsaved events to disk; in the background if the disk is slow."""
        if not self._closed:
            self._disk.do(self._write_out)

    def _write_out(self) -> None:
        """Append the events that are not on the disk yet to the file. A failure is logged once, and retried later."""
        try:
            if self._file < 0:
                self._open_file()
            stored_id = self._stored_id or 0
            for event in [event for event in tuple(self._ring) if event["id"] > stored_id]:
                self._write(json.dumps(event, separators=(",", ":")).encode() + b"\n")
                self._stored_id = event["id"]
        except OSError as error:
            if not self._lost:
                log("farmd", "events.unwritten", f"{self._path}: {reason(error)}; events are kept in memory only")
            self._lost = True
            self._close_file()
        else:
            self._lost = False

    def _open_file(self) -> None:
        """Open the log file for appending. The first time, also load the stored events and the last id."""
        self._path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        current = _read(self._path)
        if self._stored_id is None:
            stored = _increasing([*_read(self._previous), *current])
            self._stored_id = stored[-1]["id"] if stored else 0
            if not self._ring:
                self._ring.extend(stored)
        self._file = _open(self._path)
        self._lines = len(current)

    def _close_file(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1

    def _write(self, line: bytes) -> None:
        """Append `line` to the log file, rotating a full file first. Raises OSError, and leaves no partial line."""
        if self._lines >= self._keep:
            self._close_file()
            os.replace(self._path, self._previous)
            self._file, self._lines = _open(self._path), 0
        end = os.fstat(self._file).st_size
        written = os.write(self._file, line)
        if written < len(line):
            os.ftruncate(self._file, end)
            raise OSError(f"{written} of {len(line)} bytes written")
        self._lines += 1


def _cleaned(event: EventData) -> EventData:
    """Return `event` with each text made one printable line. Texts come from users and programs,
    and go to terminals.
    """
    return map_texts(printable_line, event)


def _open(path: Path) -> int:
    """Open `path` for appending and return its descriptor, after cutting off a torn last line."""
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o640)
    size = os.fstat(file).st_size
    if size and os.pread(file, 1, size - 1) != b"\n":
        whole = path.read_bytes().rfind(b"\n") + 1
        os.ftruncate(file, whole)
    return file


def _read(path: Path) -> list[EventData]:
    """Return the events in the file `path`, skipping lines that cannot be parsed; none if the file is missing."""
    try:
        raw = path.read_bytes()
    except FileNotFoundError:
        return []
    return [event for line in raw.split(b"\n")[:-1] if (event := _parse(line)) is not None]


def _increasing(events: list[EventData]) -> list[EventData]:
    """Return `events` without those whose id is not above all earlier ones."""
    ordered: list[EventData] = []
    for event in events:
        if not ordered or event["id"] > ordered[-1]["id"]:
            ordered.append(event)
    return ordered


def _parse(line: bytes) -> EventData | None:
    """Parse one `line` of the log file into an event; None if it is malformed."""
    try:
        value = json.loads(line)
        event = EventData(
            id=value["id"], at=value["at"], type=value["type"], text=value["text"], data=dict(value["data"])
        )
    except (ValueError, KeyError, TypeError, RecursionError):
        return None
    texts = (event["at"], event["type"], event["text"])
    return _cleaned(event) if type(event["id"]) is int and all(isinstance(text, str) for text in texts) else None
