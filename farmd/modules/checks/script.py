# SPDX-License-Identifier: Apache-2.0
"""What a script or a command line says: exit status 0 means healthy; otherwise its last line tells why not."""

from __future__ import annotations

import asyncio
import os

from farmd.base.phrases import last_line
from farmd.base.privacy import private
from farmd.config.module.values import ModuleCheck
from farmd.host import shell, systemd
from farmd.modules.checks.probe import CheckContext, CheckFailed, ModuleProbe
from farmd.modules.checks.runner.calls import RunProgram
from farmd.modules.checks.runner.client import run_outside

_RELOAD_S = 10.0
"""For so long at most, a first failure waits for systemd to end its reloads."""


class ProgramCheck(ModuleProbe):
    """Runs a program at each poll, outside farmd's sandbox."""

    keeps_time = True

    def __init__(self, name: str, call: RunProgram) -> None:
        """Prepare to run `call` at each poll. `name` is what messages call the program."""
        self._name = name
        self._call = call
        self._has_failed = False

    async def poll(self) -> str:
        """Run the check's program, and return its last line. Raises CheckFailed if it fails, or TimeoutError.

        Many checks ask `systemctl`, which fails or hangs while systemd reloads. So a first failure during a reload is
        not counted, and the run is repeated.
        """
        now_s = asyncio.get_running_loop().time
        until_s = None
        while True:
            mark = systemd.reload_mark()
            try:
                last_line = await self._run()
            except (CheckFailed, TimeoutError):
                until_s = until_s or now_s() + _RELOAD_S
                if self._has_failed or not await systemd.has_reloaded(mark, until_s - now_s()):
                    self._has_failed = True
                    raise
            else:
                self._has_failed = False
                return last_line

    async def _run(self) -> str:
        """Run the program once, and return its last line of output. Raises CheckFailed for a non-zero status."""
        status, output = await run_outside(self._call)
        last = private(last_line(output.encode())[:200])
        if status:
            raise CheckFailed(f"{self._name} says: {last}" if last else f"{self._name} ended with status {status}")
        return last or f"{self._name} says it is healthy"


class ScriptCheck(ProgramCheck):
    """A script of the module, run as root in its own folder."""

    def __init__(self, check: ModuleCheck, around: CheckContext) -> None:
        self._path = around.scripts / check.target
        argv = around.group.command([str(self._path), *check.argument_words()])
        call = RunProgram(argv, dict(around.environment), str(self._path.parent), around.group.name, check.timeout_s)
        super().__init__(self._path.name, call)

    async def poll(self) -> str:
        """Run the script, and return its last line. Raises CheckFailed if it fails or is not executable."""
        if not os.access(self._path, os.X_OK):
            raise CheckFailed(f"{self._path.name} cannot be run: the file is missing, or is not executable")
        return await super().poll()


class CommandCheck(ProgramCheck):
    """A command line. People know it by the check's name, because the line may hold a password."""

    def __init__(self, check: ModuleCheck, around: CheckContext) -> None:
        argv, environment = shell.launcher(check.target, check.user, around.group, around.environment)
        super().__init__(check.name, RunProgram(argv, environment, "/", around.group.name, check.timeout_s))
