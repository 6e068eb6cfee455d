# SPDX-License-Identifier: Apache-2.0
"""A process that outlives farmd: found again or started, asked over its line, and ended if it hangs.

`run` keeps a mirror's agent, with growing pauses between failed starts. `farmd.daemon.runtime.engine` keeps the engine,
with a fixed pause, because clients wait for the engine.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from farmd.base.errors import FarmError, TimedOut
from farmd.base.findings.catalogue.host import PROCESS_NOT_RUNNING, PROCESS_NOT_STARTED, START_FAILED
from farmd.base.findings.finding import reworded
from farmd.base.net.rpc import Line
from farmd.base.net.rpc_format import Message
from farmd.base.waiting import is_set_within, to_next
from farmd.host.launch import LastingProcess, Launcher, launch, reap
from farmd.host.processes import is_ending, state_of, up_since_ms

MISSED = "missed"
"""Emitted instead of `lost` if farmd finds at its own start that the process has ended, at an unknown time."""
_POLL_S = 0.02
_PAUSE_S = 1.0
"""The pause between two polls for a process that is not wanted, and before another try to start one."""
_LONGEST_PAUSE_S = 30.0
_STEADY_S = 10.0
"""A process that lived for this long is started again at once."""
_EVERY_S = 1.0
_ANSWER_S = 1.0
_MISSES = 3
"""Missed answers in a row after which a process hangs. A single miss may mean that farmd itself was stalled."""


@dataclass(frozen=True, slots=True)
class ProcessEvent:
    """A change in the life of a process that farmd keeps running."""

    kind: str
    """`found`, `started`, `lost`, `hangs`, `failed` or `MISSED`."""
    cause: str
    reaction: str = ""
    """What farmd does about it."""

    @property
    def text(self) -> str:
        """The cause and farmd's reaction as one sentence, for the event log."""
        return f"{self.cause}; {self.reaction}" if self.reaction else self.cause


class KeptProcess:
    """Keeps one process running while it is wanted. A process that runs already is taken over as it is."""

    def __init__(
        self,
        name: str,
        socket: Path,
        program: LastingProcess,
        launcher: Launcher,
        on_event: Callable[[Message], None],
        emit: Callable[[ProcessEvent], None],
        next_step: str,
        check: Callable[[], None] = lambda: None,
        why_slow: Callable[[], str] = lambda: "",
        slack: int = 1,
    ) -> None:
        """Describe the process to keep, which `launcher` starts from `program`, and which answers at `socket`.

        `name` is its name in messages, and `next_step` the advice when it does not run. `on_event` gets the events that
        it sends, and `emit` the changes in its life. `check` runs before each start, and raises FarmError if the
        process could not work. `why_slow` names what may have delayed a start. `slack` multiplies the missed answers
        after which it counts as hung.
        """
        self.failure: FarmError | None = None
        """Why the process does not run although it is wanted."""
        self.hangs = False
        """Whether the process runs but does not answer. It is ended then, unless it waits for its disk."""
        self._name = name
        self._socket = socket
        self._program = program
        self._launcher = launcher
        self._on_event = on_event
        self._emit = emit
        self._next_step = next_step
        self._check = check
        self._why_slow = why_slow
        self._line: Line | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._is_new = asyncio.Event()
        """Set when a process has appeared that `run` does not watch yet. A module starts its mirror without a pause."""
        self._connecting = asyncio.Lock()
        self._starting = asyncio.Lock()
        self._most_misses = _MISSES * slack
        self._is_launching = False
        """Whether `start` waits for its new process. Any other caller of `_connect` may see that process first."""

    async def run(self, is_wanted: Callable[[], bool]) -> None:
        """Watch the process until cancelled, and start it whenever it is wanted. Cancelling leaves it running."""
        now_s, pause_s = asyncio.get_running_loop().time, _PAUSE_S
        try:
            if is_wanted():
                await self.emit_if_missed()
            while True:
                began_s = now_s()
                line = await self._connect()
                if line is None and is_wanted():
                    line = await self.try_to_start()
                self._is_new.clear()
                if line is not None:
                    await line.lost.wait()
                    await reap(line.pid)
                if not is_wanted():
                    pause_s = _PAUSE_S
                elif line is not None:
                    self._emit(ProcessEvent("lost", f"the process of {self._name} ended", "starting another"))
                    if now_s() - began_s > _STEADY_S:
                        pause_s = _PAUSE_S
                        continue
                await is_set_within(self._is_new, pause_s)
                pause_s = min(2 * pause_s, _LONGEST_PAUSE_S) if is_wanted() else _PAUSE_S
        finally:
            self.hang_up()

    async def emit_if_missed(self) -> None:
        """Emit `MISSED` if a process has died since the boot while no farmd watched it, and none runs now.

        Call this before the first start.
        """
        if self._has_run_since_boot() and await self._connect() is None:
            cause = f"the process of {self._name} ended while no farmd watched it"
            self._emit(ProcessEvent(MISSED, cause, "starting another"))

    def _has_run_since_boot(self) -> bool:
        """Return whether a process has left its socket behind since the boot. One that ends in order removes it."""
        with suppress(OSError):
            return self._socket.stat().st_mtime * 1000 > up_since_ms()
        return False

    def hang_up(self) -> None:
        """Close the connection to the process, and stop watching it. The process goes on."""
        if self._line is not None:
            self._line.close()
        for task in self._tasks:
            task.cancel()

    async def try_to_start(self) -> Line | None:
        """Start the process if needed, and return the connection to it; None if the start fails.

        The error is kept in `failure`, and each new cause is emitted once.
        """
        try:
            return await self.start()
        except FarmError as error:
            if self.failure is None or self.failure.cause != error.cause:
                self._emit(ProcessEvent("failed", str(error)))
            self.failure = error
            return None

    async def start(self) -> Line:
        """Return the connection to the process, starting the process if none runs.

        Raises FarmError if the check before the start fails, or the process ends at once or does not answer in time.
        """
        async with self._starting:
            if (line := await self._connect()) is not None:
                return line
            try:
                self._check()
            except FarmError as error:
                cause = f"{error.subject}: {error.cause}"
                raise START_FAILED.error(process=self._name, said=cause, see_log=error.next_step) from error
            self._is_launching = True
            try:
                return await self._launch()
            finally:
                self._is_launching = False

    async def wait_for_launch(self) -> None:
        """Wait until a start that is under way has succeeded or failed."""
        async with self._starting:
            return

    async def _launch(self) -> Line:
        """Launch the process and wait for its socket. A timeout's error says what may have delayed the start."""
        try:
            return await launch(self._launcher, self._program, self._name, self._connect)
        except TimedOut as error:
            if why := await asyncio.to_thread(self._why_slow):
                raise reworded(error, cause=f"{error.cause}. {why}") from error
            raise

    async def ask(self, what: str, *, within_s: float, **arguments: object) -> Message:
        """Send the request `what` to the process and return its answer, as `Line.ask` does.

        Raises DaemonUnreachable if the process does not run.
        """
        line = await self._connect()
        if line is None:
            raise self.not_running_error()
        return await line.ask(what, within_s=within_s, **arguments)

    def not_running_error(self) -> FarmError:
        """Return the error that says why the process does not run, and so cannot be asked."""
        if self.failure is None:
            return PROCESS_NOT_RUNNING.error(process=self._name, remedy=self._next_step)
        return PROCESS_NOT_STARTED.error(process=self._name, cause=self.failure.cause, remedy=self._next_step)

    async def ended(self, within_s: float) -> bool:
        """Wait up to `within_s` for the end of a process that was told to stop. Return whether it has ended."""
        return self._line is None or await is_set_within(self._line.lost, within_s)

    async def find(self, within_s: float) -> None:
        """Wait up to `within_s` for a process that something else starts, and connect to it."""
        for _ in range(round(within_s / _POLL_S)):
            if await self._connect() is not None:
                return
            await asyncio.sleep(_POLL_S)

    async def _connect(self) -> Line | None:
        """Return the connection to the process, or None if none runs. A new connection is watched and logged."""
        async with self._connecting:
            if self._line is None or self._line.lost.is_set():
                line = await Line.connect(self._socket, self._name)
                # The kernel may close a killed process's connections before it closes its listening socket.
                if line and self._line and line.pid == self._line.pid and is_ending(line.pid):
                    line.close()
                    return None
                self._line = line
                if self._line is not None:
                    tasks = self._line.listen(self._on_event), self._end_if_it_hangs(self._line)
                    self._tasks = [asyncio.create_task(task) for task in tasks]
                    self.failure = None
                    self._is_new.set()
                    if self._is_launching:
                        self._emit(ProcessEvent("started", f"{self._name} runs"))
                    else:
                        self._emit(ProcessEvent("found", f"{self._name} runs already: taking it over"))
            return self._line

    async def _end_if_it_hangs(self, line: Line) -> None:
        """Ping the process at `line` each second until it ends, and kill it after several missed answers.

        A process that waits for its disk is not killed.
        """
        missed, answers = 0, line.answers
        while not await is_set_within(line.lost, to_next(_EVERY_S)):
            with suppress(FarmError):  # A refusal is an answer too.
                await line.ask("pulse", within_s=_ANSWER_S)
            # A late answer counts, too: farmd itself may be slow at every pulse.
            missed, answers = missed + 1 if line.answers == answers else 0, line.answers
            self.hangs = missed >= self._most_misses and not line.lost.is_set()
            # A process that waits for its disk cannot be killed, and goes on when the disk answers.
            if self.hangs and state_of(line.pid) != "D":
                self._emit(ProcessEvent("hangs", f"{self._name} does not answer", f"ending its process {line.pid}"))
                line.end()
                await line.lost.wait()
        self.hangs = False
