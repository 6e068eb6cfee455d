# SPDX-License-Identifier: Apache-2.0
"""What a module of mode `mirror` runs on its standby: `start_second`, and `stop_second` before any other script.

They stand beside the module's machine: whatever they do, the standby stays ready to take over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from farmd.base.clock import boot_id
from farmd.base.errors import FarmError, reason
from farmd.config.module.scripts import STANDBY
from farmd.config.module.values import ModuleConfig, ModuleMode
from farmd.modules.machine import ModuleState
from farmd.modules.memory import MemoryFile
from farmd.modules.outside import EmitWithCause
from farmd.modules.scripts import ScriptRunner

START, STOP = STANDBY
_KILLS, _KILL_S = 20, 0.1
"""A script that was just started may enter its control group only after a kill."""


class StandbyScripts:
    """Runs a module's `start_second` and `stop_second`. Their processes outlive farmd, as the application does."""

    def __init__(self, config: ModuleConfig, scripts: ScriptRunner, file: MemoryFile, emit: EmitWithCause) -> None:
        """Set up the standby scripts of the module `config`. `scripts` must have a control group of its own."""
        self._config, self._scripts, self._file, self._emit = config, scripts, file, emit
        self._is_used = config.mode is ModuleMode.MIRROR and any(map(scripts.has, STANDBY))
        self._starting: asyncio.Task[None] | None = None
        self._ending = asyncio.Lock()

    @property
    def is_on(self) -> bool:
        """Whether `start_second` has begun in this boot, and `stop_second` has not followed."""
        return self._file.now.standby_in == boot_id()

    def begin(self) -> None:
        """Start `start_second` in the background, unless it has begun already. Call when the standby is in sync."""
        if self._is_used and not self.is_on:
            self._file.write(replace(self._file.now, standby_in=boot_id()))
            run = self._run(START, [ModuleState.WAIT, ModuleState.SECOND, "start"])
            self._starting = asyncio.create_task(run, name=f"standby of {self._config.name}")

    async def end(self, target: ModuleState, action: str) -> None:
        """Run `stop_second`, because this node takes over or the module stops, and kill what the standby scripts left.

        A running `start_second` is killed first. The state `target` and `action` are the script's arguments. Does
        nothing unless `start_second` has begun.
        """
        async with self._ending:
            if not self.is_on:
                return
            starting, self._starting = self._starting, None
            for _ in range(_KILLS):
                if starting is not None and not starting.done():
                    self.kill()
                    await asyncio.wait([starting], timeout=_KILL_S)
            for force in ([], ["force"]):
                await self._run(STOP, [*force, ModuleState.SECOND, target, action])
            with suppress(FarmError):
                await self._scripts.group.kill()
            self._file.write(replace(self._file.now, standby_in=""))

    def kill(self) -> None:
        """Kill the running standby script, and all processes that the standby scripts have started."""
        self._scripts.group.end()

    def close(self) -> None:
        """Stop waiting for a running `start_second`, because farmd exits. The script itself goes on."""
        if self._starting is not None:
            self._starting.cancel()

    async def _run(self, script: str, arguments: Sequence[str]) -> None:
        if not self._scripts.has(script):
            return
        try:
            failure = (await self._scripts.run(script, arguments, self._config.guard.script_s)).failure
        except (FarmError, OSError, RuntimeError, ValueError) as error:
            failure = f"{script} cannot be run: {reason(error)}"
        is_cut_off = script == START and self._starting is None
        if failure and not is_cut_off:
            self._emit("module.script_failed", failure, failure)
