# SPDX-License-Identifier: Apache-2.0
"""Keeps a node's marks (`farmd.mirror.protocol.marks`) in a file and in the register.

All of it runs beside the agent's loop, which must go on when the disk hangs or the arbiter is silent.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from functools import partial
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.files.slots import read_slots, write_slots
from farmd.base.net.codec import from_json
from farmd.base.net.rpc_format import Message
from farmd.base.waiting import in_loose_thread
from farmd.mirror.node.context import AgentContext
from farmd.mirror.protocol.commands import NoteMarks, StoreMarks
from farmd.mirror.protocol.events import MarksNoted, MarksStored, Written
from farmd.mirror.protocol.record import NodeMarks

MARK_S = 1.0
"""Seconds between two marks while applications write."""
NOTE_S = 5.0
"""Seconds between two notes in the register. Each costs the voters, or the store, durable writes."""
_ROUTINE_NOTE_S = 60.0
"""The same for routine notes in etcd or S3. One keeps each old value until it is compacted, the other bills each."""
_FILE = "marks"


def read_marks(folder: Path) -> NodeMarks:
    """Return the marks in the mirror's `folder`. Without readable ones return the first, which prove nothing."""
    try:
        marks: NodeMarks = from_json(NodeMarks, json.loads(read_slots(folder / _FILE)))
    except (OSError, ValueError, TypeError, KeyError):
        return NodeMarks()
    return marks


class Marking:
    """Carries out StoreMarks and NoteMarks. A newer command replaces one that still waits."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._to_store: asyncio.Queue[StoreMarks] = asyncio.Queue(1)
        self._to_note: asyncio.Queue[NoteMarks] = asyncio.Queue(1)

    def store(self, command: StoreMarks) -> None:
        """Have `keep_storing` write the marks of `command`."""
        if self._to_store.full():
            self._to_store.get_nowait()
        self._to_store.put_nowait(command)

    def note(self, command: NoteMarks) -> None:
        """Have `keep_noting` give the marks of `command` to the arbiter."""
        if self._to_note.full():
            self._to_note.get_nowait()
        self._to_note.put_nowait(command)

    async def watch_writes(self, stats: Callable[[], Awaitable[Message]]) -> None:
        """Post Written whenever the data path's `stats` show that changes or syncs were answered. Runs for ever."""
        before = 0
        while True:
            await asyncio.sleep(MARK_S)
            counters = await stats()
            answered = counters.get("changes_answered", 0) + counters.get("syncs_answered", 0)
            if answered not in (0, before):
                self._agent.post(Written())
            before = answered

    async def keep_storing(self) -> None:
        """Write the newest marks to their file, and try again after a failure. Runs for ever."""
        while True:
            command = await self._to_store.get()
            value = json.dumps(asdict(command.marks)).encode()
            try:
                await in_loose_thread(partial(write_slots, self._agent.folder / _FILE, value))
            except (OSError, RuntimeError):  # The status reports a bad disk, and farmd a lack of threads.
                if self._to_store.empty():
                    self._to_store.put_nowait(command)
                await asyncio.sleep(MARK_S)
            else:
                self._agent.post(MarksStored(command.marks))

    async def keep_noting(self) -> None:
        """Note the newest marks in the register, and try again after a failure. Runs for ever."""
        routine_due_s = 0.0
        while True:
            command = await self._to_note.get()
            is_due = not command.is_routine or time.monotonic() >= routine_due_s
            if is_due and await self._try_to_note(command):
                is_costly = self._agent.config.arbiter.startswith(("etcd", "http"))
                routine_due_s = time.monotonic() + _ROUTINE_NOTE_S if is_costly and command.is_routine else 0.0
            elif self._to_note.empty():
                self._to_note.put_nowait(command)
            await asyncio.sleep(NOTE_S)

    async def _try_to_note(self, command: NoteMarks) -> bool:
        try:
            self._agent.post(MarksNoted(await self._agent.arbiter.note_marks(command)))
        except (OSError, FarmError):  # `FailoverCheck` reports an arbiter that does not answer.
            return False
        return True
