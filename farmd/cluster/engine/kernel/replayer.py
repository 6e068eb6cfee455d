# SPDX-License-Identifier: Apache-2.0
"""Carries out `ReplaySyns` in portions, so that a flood of SYNs never keeps the engine from its heartbeats."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from farmd.cluster.protocol.values.commands import Event, ReplaySyns
from farmd.model.cluster.buckets import ALL_BUCKETS
from farmd.model.runtime.events import EventType

if TYPE_CHECKING:
    from farmd.cluster.filter.syns import KernelSyns

_PORTION = 64
"""SYNs in one turn of the loop: 1 to 3 ms."""


class Replayer:
    """Replays the SYNs of clients that no node has answered, and logs how many there were."""

    def __init__(self, syns: KernelSyns, emit: Callable[[Event], None]) -> None:
        self._syns = syns
        self._emit = emit
        self._commands: deque[tuple[tuple[int, ...], int]] = deque()
        self._count = 0

    def begin(self, command: ReplaySyns) -> None:
        """Replay the SYNs that `command` selects: the first portion now, the rest in later turns of the event loop."""
        self._commands.append((command.bitmaps, self._syns.first(command.since_ns)))
        if len(self._commands) == 1:
            self._replay_portion()

    def answer(self, group: int, since_ns: int) -> None:
        """Replay the SYNs of the clients that have waited for the application of `group` since `since_ns`."""
        self.begin(ReplaySyns((*[0] * group, ALL_BUCKETS), since_ns))

    def _replay_portion(self) -> None:
        """Replay one portion of SYNs and schedule the next. Logs an event when a command is finished."""
        bitmaps, next_syn = self._commands[0]
        count, next_syn = self._syns.replay(bitmaps, next_syn, _PORTION)
        self._count += count
        if next_syn:
            self._commands[0] = bitmaps, next_syn
        else:
            self._commands.popleft()
            if self._count:
                who = "client" if self._count == 1 else "clients"
                text = f"answered {self._count} {who} whose first packet came while nobody served them"
                self._emit(Event(EventType.CLIENTS_ANSWERED, text, {"clients": self._count}))
            self._count = 0
        if self._commands:
            asyncio.get_running_loop().call_soon(self._replay_portion)
