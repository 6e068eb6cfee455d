# SPDX-License-Identifier: Apache-2.0
"""Does a systemd unit run? The end of its main process is known at once, by pidfd."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from math import inf

from farmd.base.errors import FarmError
from farmd.base.lack import is_lack
from farmd.host import processes, systemd
from farmd.modules.checks.probe import CheckFailed, CheckNotRun, ComingBack, ModuleProbe

_ANSWER_S = 3.0
"""How long a poll waits for systemd while the main process lives. Shorter than the check's own timeout."""
_STATUS_S = 5.0
_LIST_LASTS_S = 1.0


class _RunningServices:
    """The list of systemd's running services. Checks that poll together share one, because each costs a process."""

    def __init__(self) -> None:
        self._listing: asyncio.Task[list[str]] | None = None
        self._asked_s = -inf

    async def has(self, unit: str) -> bool:
        """Return whether systemd has listed `unit` as running within the last second; False if it gives no list."""
        loop = asyncio.get_running_loop()
        if self._listing is None or self._listing.get_loop() is not loop or loop.time() > self._asked_s + _LIST_LASTS_S:
            self._listing = loop.create_task(self._list(), name="running services")
            self._asked_s = loop.time()
        return unit.removesuffix(".service") in await asyncio.shield(self._listing)

    async def _list(self) -> list[str]:
        with suppress(FarmError, OSError, RuntimeError):
            return await systemd.running() if systemd.present() else []
        return []


_RUNNING = _RunningServices()


class ServiceCheck(ModuleProbe):
    """Checks that one systemd unit runs."""

    polls_in_step = True

    def __init__(self, unit: str) -> None:
        self._unit = unit
        self._pid = 0
        self._daemons: tuple[int, ...] = ()
        self._last_good: systemd.UnitState | None = None
        self._is_calm = False
        """The last poll has found the unit running with one main process, so the shared list can confirm that."""

    async def poll(self) -> str:
        """Check that the systemd unit runs, and return a message with its main process.

        Raises CheckFailed if it does not, and the subclass ComingBack while it is starting or stopping. If systemd does
        not answer, the check passes while the known main process lives; if none is known, it raises CheckNotRun.
        """
        lives = self._lives()
        is_calm, self._is_calm = self._is_calm and lives, False
        unit: systemd.UnitState | None = None
        try:
            async with asyncio.timeout(_ANSWER_S if lives else None):
                if is_calm and await _RUNNING.has(self._unit):
                    self._is_calm = True
                    return f"{self._unit} runs as process {self._pid}"
                unit = await systemd.show(self._unit)
        except (FarmError, TimeoutError) as error:
            if lives and self._lives():  # systemd is being upgraded, say. That says nothing about the unit.
                return f"{self._unit} runs as process {self._pid}"
            if (
                not self._pid and systemd.present()
            ):  # A main process that has ended is a failure without systemd's word.
                raise CheckNotRun(f"systemd does not say whether {self._unit} runs") from error
            if not (self._pid and is_lack(error)):
                raise
        if unit is None:  # Raised out here, because an error that a lack has led to counts as no result.
            raise CheckFailed(f"the main process of {self._unit} has ended")
        self._pid = unit.main_pid
        self._daemons = unit.daemons
        changes = unit.active in ("activating", "deactivating") and unit.sub != "auto-restart"
        if changes or (unit.has_job and not unit.runs):
            raise ComingBack(f"{self._unit} is {unit.active}")
        if unit.main_pid and processes.find(unit.main_pid) is None:
            raise ComingBack(f"the main process of {self._unit} has ended")  # systemd does not know it yet.
        if not unit.runs:
            raise CheckFailed(f"{self._unit} {unit.why_not_running}")
        await self._check_daemons(unit)
        self._last_good = unit
        self._is_calm = not unit.daemons
        return f"{self._unit} runs{f' as process {unit.main_pid}' if unit.main_pid else ''}"

    def _lives(self) -> bool:
        """Return whether the known main process lives, also if farmd can open no file."""
        try:
            return bool(self._pid and processes.find(self._pid))
        except OSError:
            return os.path.exists(f"/proc/{self._pid}")

    def expire(self) -> None:
        """Have the next poll ask systemd about this very unit."""
        self._is_calm = False

    async def _check_daemons(self, unit: systemd.UnitState) -> None:
        """Raise CheckFailed if `unit` is active although its daemon has died, as happens with init scripts."""
        last = self._last_good
        before = last.daemons if last and last.invocation == unit.invocation else ()
        if before and not unit.main_pid and unit.active == "active":
            failure = CheckFailed if unit.sub == "exited" else ComingBack  # It may be the begin of a restart.
            raise failure(f"all processes of {self._unit} have ended")
        is_whole = unit.main_pid and set(before) <= set(unit.daemons)
        if is_whole or unit.active != "active" or not (script := systemd.init_script(self._unit)):
            return
        # Only the script knows whether it needs the process that has ended, or any process in this unit.
        try:
            is_dead = await systemd.init_script_says_dead(script, _STATUS_S)
        except (FarmError, OSError) as error:
            raise CheckNotRun(f"`{script} status` gives no answer") from error
        if is_dead:
            raise CheckFailed(f"`{script} status` says that it does not run")

    async def changed(self) -> None:
        """Wait until the unit's main process, or another of its daemons, ends."""
        await processes.any_end(self._daemons or ([self._pid] if self._pid else []))
