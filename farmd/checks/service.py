# SPDX-License-Identifier: Apache-2.0
"""Does a systemd unit run? The end of its main process is known at once, by pidfd."""

from __future__ import annotations

import asyncio

from farmd.base.errors import FarmError
from farmd.checks.probe import CheckFailed, CheckNotRun, ComingBack, ModuleProbe
from farmd.host import processes, systemd

_ANSWER_S = 3.0
"""How long a poll waits for systemd while the main process lives. Shorter than the check's own timeout."""


class ServiceCheck(ModuleProbe):
    """Looks at one unit."""

    def __init__(self, unit: str) -> None:
        self._unit = unit
        self._pid = 0

    async def poll(self) -> str:
        """The main process, if the unit is active."""
        lives = bool(self._pid and processes.find(self._pid))
        try:
            async with asyncio.timeout(_ANSWER_S if lives else None):
                unit = await systemd.show(self._unit)
        except (FarmError, TimeoutError) as error:
            if lives and processes.find(self._pid):  # systemd is being upgraded, say. That says nothing about the unit.
                return f"{self._unit} runs as process {self._pid}"
            if (
                not self._pid and systemd.present()
            ):  # A main process that has ended is a failure without systemd's word.
                raise CheckNotRun(f"systemd does not say whether {self._unit} runs") from error
            raise
        self._pid = unit.main_pid
        changes = unit.active in ("activating", "deactivating") and unit.sub != "auto-restart"
        if changes or (unit.has_job and not unit.runs):
            raise ComingBack(f"{self._unit} is {unit.active}")
        if unit.main_pid and processes.find(unit.main_pid) is None:
            raise ComingBack(f"the main process of {self._unit} has ended")  # systemd does not know it yet.
        if not unit.runs:
            raise CheckFailed(f"{self._unit} {unit.why_not_running}")
        return f"{self._unit} runs{f' as process {unit.main_pid}' if unit.main_pid else ''}"

    async def changed(self) -> None:
        """Returns when the main process ends."""
        await processes.any_end([self._pid] if self._pid else [])
