# SPDX-License-Identifier: Apache-2.0
"""Starts a child process of the agent (`farmd.mirror.node.worker`) and talks to it over a socket."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable
from typing import Any

from farmd.base.errors import KernelError
from farmd.mirror.datapath.confine import start_in_pid_namespace
from farmd.mirror.datapath.filesystem import SEE_LOG
from farmd.mirror.node.background import MESSAGE_BYTES, Message

ANSWER_S = 30.0
END_S = 5.0
"""Seconds that a child has to end by itself, before it is killed."""


class ChildProcess:
    """One child process. `do` gives it an order. `on_event` gets its events; the last one is {"event": "gone"}."""

    def __init__(self, process: subprocess.Popen[bytes], control: socket.socket) -> None:
        self._process, self._control = process, control
        self._waiting: dict[int, asyncio.Future[Message]] = {}
        self._number = 0
        self.on_event: Callable[[Message], None] = lambda _: None
        self._reader = asyncio.create_task(self._read())
        self._reaped = asyncio.Event()
        ending = os.pidfd_open(process.pid)
        asyncio.get_running_loop().add_reader(ending, self._reap, ending)

    @classmethod
    async def start(cls, *inherited: int) -> ChildProcess:
        """Start a child. It has the descriptors `inherited` under the same numbers.

        Each child gets a PID namespace of its own: it may be confined later, and a running process cannot enter one.
        """
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        ours.setblocking(False)
        with theirs:
            command = [sys.executable, "-P", "-m", "farmd.mirror.node.worker", "--control", str(theirs.fileno())]
            return cls(start_in_pid_namespace(command, [theirs.fileno(), *inherited]), ours)

    @property
    def pid(self) -> int:
        """The child's process number."""
        return self._process.pid

    @property
    def is_gone(self) -> bool:
        """Whether the child has ended."""
        return self._reader.done() or self._reaped.is_set()

    async def do(self, verb: str, *fds: int, **order: Any) -> Message:
        """Send an order, with descriptors, and return the answer.

        Raises KernelError if the child refuses, is gone, or does not answer within ANSWER_S seconds.
        """
        self._number += 1
        number = self._number
        answered = self._waiting[number] = asyncio.get_running_loop().create_future()
        data = json.dumps({"id": number, "do": verb} | order).encode()
        try:
            socket.send_fds(self._control, [data], list(fds))
            async with asyncio.timeout(ANSWER_S):
                answer: Message = await answered
        except (OSError, TimeoutError) as error:
            raise KernelError("the mirror's data path", f"{verb} was not answered ({error!r})", SEE_LOG) from error
        finally:
            self._waiting.pop(number, None)
        if "error" in answer:
            raise KernelError("the mirror's data path", answer["error"]["text"], SEE_LOG)
        return answer

    async def end(self) -> None:
        """End the child and wait until it is gone. After that it cannot write to the disk any more."""
        self._control.close()
        self._reader.cancel()
        self._fail_orders()
        try:
            async with asyncio.timeout(END_S):
                await self._reaped.wait()
        except TimeoutError:
            self._process.kill()
            await self._reaped.wait()

    def _reap(self, ending: int) -> None:
        """The child has ended. The kernel says so only when every process in its PID namespace is gone."""
        asyncio.get_running_loop().remove_reader(ending)
        os.close(ending)
        self._process.wait()
        self._reaped.set()

    async def _read(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                data = await loop.sock_recv(self._control, MESSAGE_BYTES)
            except OSError:
                data = b""
            if not data:
                break
            message = json.loads(data)
            if "event" in message:
                self.on_event(message)
            elif (answered := self._waiting.get(message["id"])) is not None and not answered.done():
                answered.set_result(message)
        self._fail_orders()
        self.on_event({"event": "gone"})

    def _fail_orders(self) -> None:
        """Fail all orders that wait for an answer: the child will not answer any more."""
        for answered in self._waiting.values():
            if not answered.done():
                answered.set_exception(ConnectionResetError("the process is gone"))


class SpareChild:
    """A child process that runs already, so that a promotion does not wait for a process to start."""

    def __init__(self, *inherited: int) -> None:
        self._inherited = inherited

    def prepare(self) -> None:
        """Start the spare child."""
        self._next = asyncio.create_task(ChildProcess.start(*self._inherited))

    async def take(self) -> ChildProcess:
        """Return the spare child. Start the next spare child, even if this child failed to start."""
        try:
            child = await self._next
            if child.is_gone:  # The kernel or a person has killed it.
                await child.end()
                child = await ChildProcess.start(*self._inherited)
            return child
        finally:
            self.prepare()

    async def end(self) -> None:
        """End the spare child, if it could be started."""
        with contextlib.suppress(OSError, RuntimeError, KernelError):
            await (await self._next).end()
