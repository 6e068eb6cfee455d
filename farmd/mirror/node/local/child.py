# SPDX-License-Identifier: Apache-2.0
"""Starts a child process of the agent (`farmd.mirror.node.worker`) and gives it commands."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from typing import Any

from farmd.base import libc
from farmd.base.errors import DaemonUnreachable, FarmError, KernelError, TimedOut, reason
from farmd.base.findings.catalogue.replica import DATA_PATH_FAILED, DATA_PATH_NOT_STARTED, SEE_LOG
from farmd.base.findings.finding import reworded
from farmd.base.net.rpc import Line
from farmd.base.net.rpc_format import Message
from farmd.base.waiting import is_set_within
from farmd.mirror.datapath.confine import start_in_pid_namespace
from farmd.mirror.node.local.deadlock import DeadlockMonitor
from farmd.mirror.node.local.worker_calls import WorkerGone

ANSWER_S = 30.0
END_S = 5.0
"""Seconds that a child has to end by itself, before it is killed."""
STOPPED_S = 10
"""The agent continues a stopped child (SIGSTOP) after this long. Less than ANSWER_S, so that no command fails."""
_NAME = "the mirror's child process"
_START_ERRORS = (OSError, RuntimeError, KernelError)
_log = logging.getLogger(__name__)


class ChildProcess:
    """One child process. `command.send(child.do)` gives it a command, and `on_event` gets its events.

    If the child ends before the agent calls `end` or `abandon`, the last event is `WorkerGone`.
    """

    def __init__(self, process: subprocess.Popen[bytes], line: Line) -> None:
        self._process, self._line = process, line
        self.on_event: Callable[[Message], None] = lambda _: None
        self.deadlock_s: float | None = None
        """Seconds of a deadlock after which the child is killed; None: it is not watched."""
        self.is_frozen = False
        """The agent has frozen changes. Threads then sleep on a lock until the thaw, and that is not a deadlock."""
        self._reader = asyncio.create_task(self._forward_events())
        self._reaped = asyncio.Event()
        self._watchdog = asyncio.create_task(self._keep_running())
        ending = libc.pidfd_open(process.pid)
        asyncio.get_running_loop().add_reader(ending, self._reap, ending)

    @classmethod
    async def start(cls, *inherited: int) -> ChildProcess:
        """Start a child. It has the descriptors `inherited` under the same numbers.

        Each child gets a PID namespace of its own: it may be confined later, and a running process cannot enter one.
        """
        line, theirs = await Line.pair(_NAME)
        with theirs:
            command = [sys.executable, "-P", "-m", "farmd.mirror.node.worker", "--control", str(theirs.fileno())]
            try:
                return cls(start_in_pid_namespace(command, [theirs.fileno(), *inherited]), line)
            except BaseException:
                line.close()
                raise

    @property
    def pid(self) -> int:
        """The child's process id."""
        return self._process.pid

    @property
    def is_gone(self) -> bool:
        """Whether the child has ended, or the agent no longer reads its messages. See also `is_reaped`."""
        return self._reader.done() or self._reaped.is_set()

    @property
    def is_reaped(self) -> bool:
        """Whether the child's last thread has ended, so that the child cannot write to the disk any more."""
        return self._reaped.is_set()

    async def do(self, verb: str, *fds: int, **arguments: Any) -> Message:
        """Send the command `verb` with the descriptors `fds` to the child process, and return its answer.

        Raises KernelError if the child refuses, is gone, or does not answer within ANSWER_S seconds.
        """
        try:
            return await self._line.ask(verb, *fds, within_s=ANSWER_S, **arguments)
        except (DaemonUnreachable, TimedOut) as error:
            if isinstance(error, DaemonUnreachable):  # `on_event` must get "gone" before this call raises.
                await asyncio.wait({self._reader}, timeout=END_S)
            raise DATA_PATH_FAILED.error(process=_NAME, verb=verb, cause=error.cause, remedy=SEE_LOG) from error
        except FarmError as error:
            raise reworded(error, code=KernelError.code) from error
        except OSError as error:  # The kernel refuses to pass a descriptor.
            raise DATA_PATH_FAILED.error(process=_NAME, verb=verb, cause=reason(error), remedy=SEE_LOG) from error

    async def end(self) -> None:
        """End the child and wait until it is gone. After that it cannot write to the disk any more."""
        self._line.close()
        self._reader.cancel()
        if not await is_set_within(self._reaped, END_S):
            self._process.kill()
            await self._reaped.wait()

    def abandon(self) -> None:
        """Kill the child, and do not wait. A thread that waits for a disk may still finish that one system call."""
        self._line.close()
        self._reader.cancel()
        if not self.is_reaped:
            os.kill(self.pid, signal.SIGKILL)

    def _reap(self, ending: int) -> None:
        """Reap the child. Its pidfd `ending` becomes readable only when every process in its PID namespace is gone."""
        asyncio.get_running_loop().remove_reader(ending)
        os.close(ending)
        self._watchdog.cancel()
        self._process.wait()
        self._reaped.set()

    async def _keep_running(self) -> None:
        """Continue the child if it stays stopped, and kill it if it is deadlocked.

        The peer would notice neither fault: this agent still answers, so both nodes say "in sync" while programs hang.
        """
        is_stopped, for_s, watch = False, 0, DeadlockMonitor(self.pid)
        with contextlib.suppress(ChildProcessError):  # The child has ended.
            while True:
                await asyncio.sleep(1)
                for_s += 1
                if change := os.waitid(os.P_PID, self.pid, os.WSTOPPED | os.WCONTINUED | os.WNOHANG):  # noqa: ASYNC222
                    is_stopped, for_s = change.si_code == os.CLD_STOPPED, 0
                if is_stopped and for_s >= STOPPED_S:
                    _log.warning("a signal has stopped %s (process %d); the agent continues it", _NAME, self.pid)
                    os.kill(self.pid, signal.SIGCONT)
                if self.deadlock_s is not None and not self.is_frozen and watch.poll() > self.deadlock_s:
                    _log.error("%s (process %d) is deadlocked; the agent kills it", _NAME, self.pid)
                    os.kill(self.pid, signal.SIGKILL)

    async def _forward_events(self) -> None:
        """Pass the child's events to `on_event` until its socket closes, then report `WorkerGone`."""
        try:
            await self._line.listen(lambda event: self.on_event(event))  # The owner sets `on_event` later.
        except Exception:  # A hostile peer may control the child, which may then send anything.
            _log.exception("%s sent a message that the agent cannot use", _NAME)
        self.on_event(WorkerGone().encode())


class SpareChild:
    """A child process that runs already, so that a promotion does not wait for a process to start."""

    def __init__(self, *inherited: int) -> None:
        self._inherited = inherited
        self._next: asyncio.Task[ChildProcess] | None = None

    def prepare(self) -> None:
        """Start the spare child, unless there is one."""
        self._next = self._next or asyncio.create_task(ChildProcess.start(*self._inherited))

    async def take(self) -> ChildProcess:
        """Return the spare child process (or a new one), and start the next spare. Raises KernelError."""
        try:
            return await self.take_last()
        finally:
            self.prepare()

    async def take_last(self) -> ChildProcess:
        """Return the spare child process, or a new one if there is none, without starting another spare.

        This is for a primary: it needs no other child, whose start would only compete with the application's. Raises
        KernelError.
        """
        spare, self._next = self._next, None
        try:
            with contextlib.suppress(*_START_ERRORS):  # The spare may have failed to start long ago: try a new one.
                if spare is not None:
                    if not (child := await spare).is_gone:
                        return child
                    await child.end()  # The kernel or a person has killed it.
            return await ChildProcess.start(*self._inherited)
        except (OSError, RuntimeError) as error:
            step = "See whether this node lacks memory, processes or descriptors"
            raise DATA_PATH_NOT_STARTED.error(process=_NAME, cause=reason(error), remedy=step) from error

    async def end(self) -> None:
        """End the spare child, if it could be started."""
        with contextlib.suppress(*_START_ERRORS):
            if self._next is not None:
                await (await self._next).end()
