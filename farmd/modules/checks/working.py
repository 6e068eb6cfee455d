# SPDX-License-Identifier: Apache-2.0
"""Does a systemd unit that runs also work? It does not if it is frozen, or if a worker's `health` command fails."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from farmd.base.lack import may_be_gone
from farmd.host import cgroups, processes
from farmd.modules.apps import layout
from farmd.modules.apps.worker_health import NO_ANSWER, HealthNote, read_note
from farmd.modules.checks.probe import CheckFailed, StillStarting
from farmd.modules.checks.service import ServiceCheck

FROZEN_S = 6.0
"""A profiler or a checkpoint may stop a process for a moment."""
OVERDUE_S = 2.0
"""After the whole server has stood still, the `health` command gets this long to pass."""
_LAUNCH_S = 120.0
_LAUNCHER = " -m farmd.modules.apps.launch "
_POLL_S = 1.0


class WorkingServiceCheck(ServiceCheck):
    """Checks that one systemd unit runs, is not frozen, and passes its `health` command if it is a worker with one."""

    def __init__(self, unit: str, is_frozen_by_farmd: Callable[[], bool]) -> None:
        super().__init__(unit)
        self._is_frozen_by_farmd = is_frozen_by_farmd
        self._note_file = layout.worker_health_file(unit)
        self._signs: dict[object, float] = {}
        """What speaks against the unit, each with the time since when all polls have seen that."""
        self._again_s: float | None = None

    async def poll(self) -> str:
        """Return a message with the unit's main process. Raises CheckFailed, or StillStarting before a first pass."""
        before, self._signs, self._again_s = self._signs, {}, None
        message = await super().poll()
        if self._is_frozen_by_farmd():
            return message
        now_s = time.monotonic()
        faults = {sign: (FROZEN_S, text) for sign, text in self._freezes().items()}
        if is_launching := self._is_launching():
            faults[self._pid] = (_LAUNCH_S, "has not come to its command")
        note = self._note()
        if note is not None and note.until_ms < 1000 * now_s:
            faults["overdue", note.until_ms] = (OVERDUE_S, f"fails its health check, which {_last_result(note)}")
        self._signs = {sign: before.get(sign, now_s) for sign in faults}
        if faults:
            self._again_s = _POLL_S
        elif note is not None:
            self._again_s = min(note.until_ms - round(1000 * now_s), 60_000) / 1000
        for sign, (patience_s, text) in faults.items():
            if now_s - self._signs[sign] >= patience_s:
                raise CheckFailed(f"{self._unit} {text}")
        if is_launching:
            raise StillStarting(f"{self._unit} is starting")
        if note is not None and not note.has_passed:
            self._again_s = _POLL_S
            raise StillStarting(f"{self._unit} has not passed its health check yet, which {_last_result(note)}")
        return message

    async def changed(self) -> None:
        """Wait until the main process ends, a suspicion needs another look, or the `health` command is overdue."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self._again_s):
                await super().changed()

    def _is_launching(self) -> bool:
        """Return whether a worker's process is still the launcher, so that it may yet get a `health` command."""
        process = processes.find(self._pid) if self._note_file else None
        return process is not None and _LAUNCHER in process.command

    def _note(self) -> HealthNote | None:
        """Return what the `health` command of the running worker has last said; None if it has none."""
        note = None
        with may_be_gone():
            note = read_note(str(self._note_file)) if self._note_file else None
        return note if note is not None and note.pid == self._pid else None

    def _freezes(self) -> dict[object, str]:
        """Return a text for each part of the unit that is frozen now. The key changes if that part runs in between."""
        freezes: dict[object, str] = {}
        pids = [self._pid]
        if self._last_good and self._last_good.cgroup:
            folder = cgroups.mount() / self._last_good.cgroup.strip("/")
            if _is_frozen(folder):
                freezes[folder] = "is frozen: another program has frozen its control group"
            if self._note_file:  # A shell may wait for the real worker, and no client would show that this stands.
                pids += cgroups.processes_in(folder)
        for pid in pids:
            if processes.state_of(pid) == "T":
                freezes[pid, processes.used_ns(pid)] = f"is frozen: a signal has stopped its process {pid}"
        return freezes


def _is_frozen(folder: Path) -> bool:
    events = ""
    with may_be_gone():
        events = (folder / "cgroup.events").read_text()
    return "frozen 1" in events


def _last_result(note: HealthNote) -> str:
    return "gives no answer" if note.status in (0, NO_ANSWER) else f"ends with status {note.status}"
