# SPDX-License-Identifier: Apache-2.0
"""What a script or a command line says: exit status 0 means healthy; otherwise its last line tells why not."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from farmd.base.phrases import last_line
from farmd.base.programs import cut_off, tail
from farmd.checks.probe import CheckFailed, CheckNotRun, ModuleProbe
from farmd.host import processes, shell, systemd
from farmd.host.cgroups import ControlGroup

_MOST_BYTES = 64 * 1024


class ScriptCheck(ModuleProbe):
    """Runs the script at each poll, with all of root's rights. When the script ends, its control group is killed."""

    def __init__(
        self, path: Path, arguments: Sequence[str], environment: Mapping[str, str], group: ControlGroup
    ) -> None:
        self._argv = [str(path), *arguments]
        self._path = path
        self._environment = environment
        self._group = group

    async def poll(self) -> str:
        """The script's last line."""
        if not os.access(self._path, os.X_OK):
            raise CheckFailed(f"{self._path.name} cannot be run: the file is missing, or is not executable")
        command, name = self._group.command(self._argv), self._path.name
        argv = systemd.unconfined(command, f"farmd check {name}", self._path.parent, self._environment)
        return await _evaluate(name, argv, self._environment, self._group)


class CommandCheck(ModuleProbe):
    """Runs a command line at each poll. People know it by `name`, because the line may hold a password."""

    def __init__(self, name: str, command: str, user: str, environment: Mapping[str, str], group: ControlGroup) -> None:
        self._name, self._command, self._user, self._environment, self._group = name, command, user, environment, group

    async def poll(self) -> str:
        """The command's last line."""
        argv, environment = shell.launcher(self._command, self._user, self._group, self._environment)
        return await _evaluate(self._name, argv, environment, self._group)


async def _evaluate(name: str, argv: Sequence[str], environment: Mapping[str, str], group: ControlGroup) -> str:
    with only_if_run_in(group):
        status, output = await run_in(group, argv, environment)
        last = last_line(output)[:200]
        if status:
            raise CheckFailed(f"{name} says: {last}" if last else f"{name} ended with status {status}")
    return last or f"{name} says it is healthy"


@contextmanager
def only_if_run_in(group: ControlGroup) -> Iterator[None]:
    """Turn CheckFailed into CheckNotRun if nothing has run in `group`.

    The exit status cannot tell: `systemd-run` ends with 1 for its own failures, too.
    """
    before_us = group.used_us() or 0
    try:
        yield
    except CheckFailed as error:
        if systemd.present() and group.used_us() == before_us:
            raise CheckNotRun(f"systemd has not started it: {error}") from error
        raise


async def run_in(group: ControlGroup, argv: Sequence[str], environment: Mapping[str, str]) -> tuple[int, bytes]:
    """The exit status of a command that enters `group`, and the end of its output. Nothing in the group outlives it."""
    group.make()
    process = await asyncio.create_subprocess_exec(
        *argv,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        env=dict(os.environ) | dict(environment),
    )
    assert process.stdout is not None
    reading = asyncio.create_task(tail(process.stdout, _MOST_BYTES))
    try:
        await processes.end_of(process.pid)
        group.end()  # Processes that the script left behind would keep the pipe open.
        output = await reading
    except asyncio.CancelledError:
        cut_off(process)
        raise
    finally:
        reading.cancel()
        group.end()
        status = await process.wait()
    return status, output
