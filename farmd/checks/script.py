# SPDX-License-Identifier: Apache-2.0
"""What a script of the module says: exit status 0 means healthy; otherwise its last line of output tells why not."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from farmd.base.phrases import last_line
from farmd.checks.probe import CheckFailed, ModuleProbe
from farmd.host import processes, systemd
from farmd.host.cgroups import ControlGroup
from farmd.host.command import cut_off

_MOST_BYTES = 64 * 1024


async def _end_of(output: asyncio.StreamReader) -> bytes:
    """The last `_MOST_BYTES` of a script's output. All of it is read, or the script would wait for room in the pipe."""
    kept = b""
    while some := await output.read(_MOST_BYTES):
        kept = (kept + some)[-_MOST_BYTES:]
    return kept


class ScriptCheck(ModuleProbe):
    """Runs the script at each look, with all of root's rights. When the script ends, its control group is killed."""

    def __init__(
        self, path: Path, arguments: Sequence[str], environment: Mapping[str, str], group: ControlGroup
    ) -> None:
        self._argv = [str(path), *arguments]
        self._path = path
        self._environment = environment
        self._group = group

    async def look(self) -> str:
        """The script's last line."""
        if not os.access(self._path, os.X_OK):
            raise CheckFailed(f"{self._path.name} cannot be run: the file is missing, or is not executable")
        self._group.make()
        command = self._group.command(self._argv)
        process = await asyncio.create_subprocess_exec(
            *systemd.unconfined(command, f"farmd check {self._path.name}", self._path.parent, self._environment),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            env=dict(os.environ) | dict(self._environment),
        )
        assert process.stdout is not None
        reading = asyncio.create_task(_end_of(process.stdout))
        try:
            await processes.end_of(process.pid)
            self._group.end()  # Processes that the script left behind would keep the pipe open.
            output = await reading
        except asyncio.CancelledError:
            cut_off(process)
            raise
        finally:
            reading.cancel()
            self._group.end()
            status = await process.wait()
        last = last_line(output)[:200]
        if status:
            raise CheckFailed(
                f"{self._path.name} says: {last}" if last else f"{self._path.name} ended with status {status}"
            )
        return last or f"{self._path.name} says it is healthy"
