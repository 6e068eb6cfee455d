# SPDX-License-Identifier: Apache-2.0
"""The program of farm-checks.service: answers farmd's calls on a socket that only root can open."""

from __future__ import annotations

import asyncio
import signal
import sys
from pathlib import Path
from typing import Any

from farmd.base.net.rpc import LineServer
from farmd.base.net.rpc_format import Message
from farmd.base.waiting import in_loose_thread, is_set_within
from farmd.modules.checks.runner.calls import MayReadModule, RunnerCall, RunProgram
from farmd.modules.checks.runner.process import run_program
from farmd.modules.checks.runner.variables import may_read_module

_IDLE_S = 3600.0
"""The runner ends after this time without a call."""


class CheckRunner:
    """Carries out farmd's calls to run check programs."""

    def __init__(self) -> None:
        self._was_called = False

    async def answer(self, name: str, data: Message) -> Message:
        """Carry out the `RunnerCall` called `name` with the fields `data`, and return its reply."""
        self._was_called = True
        call: RunnerCall[Any] | None = RunnerCall.decode(data, name)
        match call:
            case RunProgram() as run:
                return run.reply(await run_program(run))
            case MayReadModule(command, search_path) as question:
                return question.reply(await in_loose_thread(lambda: may_read_module(command, search_path)))
        raise OSError(f"the check runner does not know the call {name}")

    async def serve(self, path: Path) -> None:
        """Answer calls on the Unix socket `path` until SIGTERM, or until none has come for `_IDLE_S`."""
        stops = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stops.set)
        server = LineServer(path, self.answer, cancels_on_hangup=True)
        await server.start()
        while not await is_set_within(stops, _IDLE_S) and (self._was_called or server.is_called):
            self._was_called = False
        await server.close()


if __name__ == "__main__":
    asyncio.run(CheckRunner().serve(Path(sys.argv[1])))
