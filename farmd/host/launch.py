# SPDX-License-Identifier: Apache-2.0
"""Starts the processes that outlive farmd: the engine, each mirror's agent, the register service.

Under systemd each is a unit of its own, so that a restart of farmd.service leaves them alone and a server that shuts
down stops them in order. Without systemd (a demo, a test, a container) the same interface starts plain processes.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol, TypeVar

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.findings.catalogue.host import START_FAILED, START_HANGS
from farmd.base.findings.catalogue.system import PROCESS_NOT_STARTED, SYSTEMD_RUN_FAILED
from farmd.base.findings.catalogue.tools import UNIT_STILL_RUNS
from farmd.base.phrases import last_line_of
from farmd.host import command, processes, systemd
from farmd.host.progress import StartProgress

_T = TypeVar("_T")
_START_S = 20.0
_POLL_S, _SLOW_POLL_S = 0.02, 1.0
_REAP_S, _REAP_POLLS = 1.0, 50


@dataclass(frozen=True, slots=True)
class LastingProcess:
    """A process that outlives farmd. A restarted farmd finds it by the process's own socket."""

    unit: str
    """The systemd unit that runs it."""
    module: str
    """The Python module, for a server without systemd."""
    arguments: tuple[str, ...]
    log: Path | None = None
    """Where a plain process writes; None: where farmd does. A unit writes into the journal."""


class Launcher(Protocol):
    """The two ways to start a program."""

    async def start(self, program: LastingProcess) -> None:
        """Start `program`, without waiting until it is ready. Raises KernelError."""

    async def runs(self, program: LastingProcess) -> bool:
        """Return whether `program` runs. Only systemd also knows what an earlier farmd has started."""

    async def last_words(self, program: LastingProcess) -> str | None:
        """Return the last line that the ended `program` wrote, or why it ended; None while it runs."""

    async def used_ns(self, program: LastingProcess) -> int:
        """Return the processor time that `program` has used since its start."""

    async def end(self, program: LastingProcess) -> None:
        """Kill `program` at once. Raises KernelError."""

    def see_log(self, program: LastingProcess) -> str:
        """Return advice on where an operator finds the log of `program`."""

    async def detach(self, unit: str, module: str, words: Sequence[str], output: Path) -> None:
        """Start the long command `python -m module words` under the name `unit`, so that it outlives farmd.

        The command writes to the file `output`. Raises KernelError, or Refused if the last command of this `unit` still
        runs.
        """

    async def is_shutting_down(self) -> bool:
        """Return whether this server is on its way to a halt or a reboot, so that nothing can be started."""


async def launch(
    launcher: Launcher, program: LastingProcess, name: str, poll: Callable[[], Awaitable[_T | None]]
) -> _T:
    """Start `program`, and return the first result of `poll` that is not None.

    The start may take its time as long as the program keeps using the processor.

    Raises FarmError with `name` as its subject if the program ends, and TimedOut after ending one that hangs.
    """
    has_predecessor = await launcher.runs(program)
    await launcher.start(program)
    now_s, see_log = asyncio.get_running_loop().time, launcher.see_log(program)
    began_s = now_s()
    progress = StartProgress(began_s)
    while (result := await poll()) is None:
        if (last_line := await launcher.last_words(program)) is not None:
            if not has_predecessor:
                raise START_FAILED.error(process=name, said=last_line, see_log=see_log)
            # The last process had closed its socket but not yet ended, so systemd has started nothing.
            await launcher.start(program)
            has_predecessor, progress = False, StartProgress(now_s())
        if progress.is_due(now_s()) and not progress.goes_on(now_s(), await launcher.used_ns(program)):
            await launcher.end(program)  # Else it might come up later, beside the next one.
            raise START_HANGS.error(process=name, why=progress.verdict(), see_log=see_log)
        # Each poll runs systemctl, which takes processor time from a start that is slow already.
        await asyncio.sleep(min(max(_POLL_S, (now_s() - began_s) / 30), _SLOW_POLL_S))
    return result


class PlainProcesses:
    """Implements `Launcher` without systemd."""

    def __init__(self) -> None:
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    async def start(self, program: LastingProcess) -> None:
        """Start `program` in a session of its own, so that no signal meant for the daemon's group reaches it."""
        if (earlier := self._running.pop(program.unit, None)) is not None:
            earlier.poll()  # Reaps it.
        try:
            self._running[program.unit] = _begin(program)
        except OSError as error:
            raise PROCESS_NOT_STARTED.error(program=program.unit, cause=reason_and_file(error)) from error

    async def runs(self, program: LastingProcess) -> bool:
        """Return whether the process that `start` began for `program` still runs."""
        return (process := self._running.get(program.unit)) is not None and process.poll() is None

    async def last_words(self, program: LastingProcess) -> str | None:
        """Return the last line of the ended program's log, or its exit status; None while it runs."""
        process = self._running.get(program.unit)
        if process is None or process.poll() is None:
            return None
        last_line = last_line_of(program.log) if program.log else ""
        return last_line or f"it ended with status {process.returncode}"

    async def used_ns(self, program: LastingProcess) -> int:
        """Return the processor time that the process of `program` has used, from /proc; 0 if there is none."""
        process = self._running.get(program.unit)
        return 0 if process is None else processes.used_ns(process.pid)

    def see_log(self, program: LastingProcess) -> str:
        """Return advice that names the log file of `program`."""
        return f"See {program.log or 'the log of farmd'}"

    async def detach(self, unit: str, module: str, words: Sequence[str], output: Path) -> None:
        """Start `python -m module words` as a plain process that writes to the emptied file `output`.

        Raises Refused if the last process started under the name `unit` still runs.
        """
        if (earlier := self._running.get(unit)) is not None and earlier.poll() is None:
            raise UNIT_STILL_RUNS.error(unit=unit)
        await asyncio.to_thread(output.write_bytes, b"")
        await self.start(LastingProcess(unit, module, tuple(words), output))

    async def end(self, program: LastingProcess) -> None:
        """Kill the process group of `program` with SIGKILL, and reap it."""
        if (process := self._running.get(program.unit)) is not None:
            with contextlib.suppress(ProcessLookupError):
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)
            await reap(process.pid)

    async def is_shutting_down(self) -> bool:
        """Return False: without systemd, nothing tells of a shutdown."""
        return False


def _begin(program: LastingProcess) -> subprocess.Popen[bytes]:
    """Spawn `program` in a new session. This uses `subprocess`, because asyncio kills children when its loop closes."""
    command = [sys.executable, "-P", "-m", program.module, *program.arguments]
    with open(os.devnull, "rb") as nothing, contextlib.ExitStack() as files:
        log = None if program.log is None else files.enter_context(program.log.open("ab"))
        return subprocess.Popen(command, stdin=nothing, stdout=log, stderr=log, start_new_session=True)


async def reap(pid: int) -> None:
    """Wait up to `_REAP_S` for the child process `pid` to end, and reap it. Do nothing if it is no child.

    farmd has such children after a reload, too.
    """
    with contextlib.suppress(ChildProcessError):
        for _ in range(_REAP_POLLS):
            if os.waitpid(pid, os.WNOHANG)[0]:  # noqa: ASYNC222 - it does not wait
                return
            await asyncio.sleep(_REAP_S / _REAP_POLLS)


class SystemdUnits:
    """Implements `Launcher` with units that the package installs."""

    async def start(self, program: LastingProcess) -> None:
        """Start the unit of `program`. A timeout is no error while systemd goes on starting it."""
        try:
            await systemd.start(program.unit, _START_S)
        except FarmError:
            if not await self.runs(program):  # Else the server is busy, and systemd goes on starting the unit.
                raise

    async def runs(self, program: LastingProcess) -> bool:
        """Return whether the unit of `program` runs or is activating, as a `oneshot` unit is until it ends."""
        state = await systemd.show(program.unit)
        return state.runs or state.active == "activating"

    async def last_words(self, program: LastingProcess) -> str | None:
        """Return the last line in the journal of the program's ended unit, or why it ended; None while it runs."""
        state = await systemd.show(program.unit)
        if state.runs or state.active == "activating":
            return None
        last_line = await systemd.last_line(state.invocation) if state.invocation else ""
        return last_line or f"{program.unit} {state.why_not_running}"

    async def used_ns(self, program: LastingProcess) -> int:
        """Return the processor time that all processes of the program's unit have used."""
        return (await systemd.show(program.unit)).used_ns

    def see_log(self, program: LastingProcess) -> str:
        """Return advice that names the journal of the program's unit."""
        return f"See `journalctl -u {program.unit}`"

    async def detach(self, unit: str, module: str, words: Sequence[str], output: Path) -> None:
        """Start `python -m module words` in the transient `unit`, without farmd's restrictions.

        The command writes to the file `output`. Raises FarmError if `unit` still runs, or if systemd-run fails.
        """
        if (await systemd.show(unit)).runs:
            raise UNIT_STILL_RUNS.error(unit=unit)
        program = [sys.executable, "-I", "-m", module, *words]
        argv = systemd.detached(program, f"farmd: {unit.removeprefix('farm-')}", unit, output)
        if failure := (await command.run(argv, "Use farmctl on a node instead")).failure:
            raise SYSTEMD_RUN_FAILED.error(program="systemd-run", cause=failure)

    async def end(self, program: LastingProcess) -> None:
        """Kill the unit of `program`, as `systemctl kill` does."""
        await systemd.kill(program.unit)

    async def is_shutting_down(self) -> bool:
        """Return whether systemd is stopping the whole system."""
        result = await command.run(["systemctl", "show", "--property=SystemState", "--value"], "See `systemctl status`")
        return result.output.strip() == "stopping"
