# SPDX-License-Identifier: Apache-2.0
"""How farmd's processes call each other: the lines of `farmd.base.net.rpc_format` over a unix socket.

The caller asks and gets one answer to each request. The called process also sends events on its own. A `LineServer`
runs on when its caller hangs up, so a restart of farmd does not end the processes that farmd started.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import logging
import os
import signal
import socket
import struct
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from inspect import isawaitable
from pathlib import Path
from typing import Any, Self

from farmd.base.clock import utc_text
from farmd.base.errors import DaemonUnreachable, FarmError, KernelError, TimedOut, reason, reason_and_file
from farmd.base.net.rpc_format import Message, answer_line, answer_or_error, event_line, request_line
from farmd.base.tasks import Tasks

LINE_LIMIT = 4 << 20
"""Longest line in bytes: a report of the engine with 17 shared groups has about 100 kB."""
ANSWER_S = 2.0
_EVENT_BACKLOG = 1 << 20
"""With more unread bytes than this a caller misses events: the called process never waits for a slow caller."""
_KEPT_EVENTS = 200
"""Events that happen while nobody is connected; the next caller gets them."""
_FAREWELL_S = 1.0
"""A process that ends waits this long for its callers to read the last lines."""
_IF_IT_GOES_ON = "If this goes on, read `journalctl -u farmd` and restart farmd"
_log = logging.getLogger(__name__)

CallHandler = Callable[[str, Message], Message | Awaitable[Message]]
"""Gets what is asked and its arguments. The caller gets a plain answer at once, an awaitable one when it is ready."""


class Line:
    """The caller's end of an RPC connection to another of farmd's processes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: str) -> None:
        """Wrap a connected unix stream. `peer` names the process at the other end in errors."""
        self._reader = reader
        self._writer = writer
        self._peer = peer
        sock: socket.socket = writer.get_extra_info("socket")
        self.pid: int
        """The process at the other end, or that was there."""
        (self.pid,) = struct.unpack_from("=i", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        self._numbers = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[Message | FarmError]] = {}
        self.lost = asyncio.Event()
        """Set once the process at the other end is gone."""
        self.answers = 0
        """How many answers have come, also those that came too late."""

    @classmethod
    async def connect(cls, path: Path, peer: str) -> Self | None:
        """Connect to the process that listens at `path`; None if there is none. `peer` names it in errors."""
        try:
            reader, writer = await asyncio.open_unix_connection(str(path), limit=LINE_LIMIT)
        except (FileNotFoundError, ConnectionRefusedError):
            return None
        except OSError as error:
            step = "Run farmd as root" if isinstance(error, PermissionError) else "See `journalctl -u farmd`"
            raise KernelError(f"socket {path}", reason(error), step) from error
        return cls(reader, writer, peer)

    @classmethod
    async def pair(cls, peer: str) -> tuple[Self, socket.socket]:
        """Return a connection to a process that is about to be started, and the socket that it must inherit.

        `pid` and `end` are not for such a line: the kernel names the process that has made the pair.
        """
        ours, theirs = socket.socketpair()
        return cls(*await asyncio.open_unix_connection(sock=ours, limit=LINE_LIMIT), peer), theirs

    async def listen(self, on_event: Callable[[Message], None]) -> None:
        """Deliver answers to their callers and events to `on_event`, until the process is gone. Run this as a task."""
        try:
            while (line := await self._reader.readline()).endswith(b"\n"):  # A dying process may tear a line.
                message = json.loads(line)
                if "event" in message:
                    on_event(message["event"])
                    continue
                self.answers += 1
                waiting = self._waiting.get(message["n"])
                if waiting is not None and not waiting.done():
                    waiting.set_result(answer_or_error(message))
        except ConnectionError:
            pass
        except ValueError:
            _log.exception("hung up on %s: its last message could not be used", self._peer)
        finally:
            self.lost.set()
            self._writer.close()
            for waiting in self._waiting.values():
                if not waiting.done():
                    waiting.set_result(self._gone())

    async def ask(self, what: str, *fds: int, within_s: float = ANSWER_S, **arguments: Any) -> Message:
        """Send the request `what` with `arguments`, and return the answer. The process gets copies of the `fds`.

        Raises:
            DaemonUnreachable: the process is gone.
            TimedOut: it did not answer within `within_s` seconds.
            FarmError: what the process itself refused.
        """
        if self.lost.is_set():
            raise self._gone()
        number = next(self._numbers)
        answer: asyncio.Future[Message | FarmError] = asyncio.get_running_loop().create_future()
        self._waiting[number] = answer
        try:
            async with asyncio.timeout(within_s):
                self._send(request_line(what, number, arguments, len(fds)), fds)
                await self._writer.drain()
                message = await answer
        except TimeoutError as error:
            raise TimedOut(self._peer, f"it did not answer within {within_s:.0f} s", _IF_IT_GOES_ON) from error
        except BlockingIOError as error:
            raise TimedOut(self._peer, "it does not read its requests", _IF_IT_GOES_ON) from error
        except ConnectionError as error:
            raise self._gone() from error
        finally:
            self._waiting.pop(number, None)
        if isinstance(message, FarmError):
            raise message
        return message

    def _send(self, line: bytes, fds: Sequence[int]) -> None:
        """Send a request `line` with the descriptors `fds`. What the socket does not take now is left to asyncio.

        Raises BlockingIOError, ConnectionError.

        asyncio cannot send descriptors. And if its write fails, it drops the last events of the process that has died.
        """
        if self._writer.is_closing():
            raise ConnectionResetError
        if not self._writer.transport.get_write_buffer_size():
            sock = socket.socket(fileno=self._writer.get_extra_info("socket").fileno())
            try:
                line = line[socket.send_fds(sock, [line], fds) :]
            finally:
                sock.detach()
        elif fds:  # They would overtake an earlier request.
            raise BlockingIOError
        self._writer.write(line)

    def close(self) -> None:
        """Close the connection. The process at the other end keeps running."""
        self._writer.close()

    def end(self) -> None:
        """Kill the process at the other end, if it is still connected: only then is its pid surely its own."""
        if not self.lost.is_set() and self.pid != os.getpid():
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)

    def _gone(self) -> DaemonUnreachable:
        return DaemonUnreachable(self._peer, "its process ended", "farmd starts a new one; look again in a few seconds")


class LineServer:
    """The server end of farmd's RPC: answers requests on a unix socket, and sends events to its callers."""

    def __init__(self, path: Path, answer: CallHandler, *, cancels_on_hangup: bool = False) -> None:
        """Prepare to listen at `path` and to pass requests to `answer`.

        With `cancels_on_hangup`, the work on a caller's open requests ends when that caller is gone.
        """
        self._cancels_on_hangup = cancels_on_hangup
        self._path = path
        self._answer = answer
        self._callers: dict[asyncio.StreamWriter, asyncio.Task[None] | None] = {}
        self.missed: deque[Message] = deque(maxlen=_KEPT_EVENTS)
        """Events that no caller has got yet."""
        self._answering = Tasks()
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        """Bind the socket with mode 0600; a stale file of a dead process is replaced.

        Raises:
            KernelError: the socket cannot be bound.
        """
        old_mask = os.umask(0o177)
        try:
            self._path.unlink(missing_ok=True)
            self._server = await asyncio.start_unix_server(self._serve, path=str(self._path), limit=LINE_LIMIT)
        except OSError as error:
            step = "Create its folder, or choose another place"
            raise KernelError(f"socket {self._path}", reason(error), step) from error
        finally:
            os.umask(old_mask)

    @property
    def is_called(self) -> bool:
        """Whether any caller is connected."""
        return bool(self._callers)

    def publish(self, event: Message) -> None:
        """Send an event to every caller; without any, keep it for the next one, with its time in `at`."""
        line = event_line(event)
        if not self._callers:
            self.missed.append({"at": utc_text(), **event})
        for caller in self._callers:
            if caller.transport.get_write_buffer_size() < _EVENT_BACKLOG:
                caller.write(line)

    async def close(self) -> None:
        """Stop listening, hang up and remove the socket."""
        if self._server is not None:
            self._server.close()
        for caller in self._callers:
            caller.close()
        with suppress(TimeoutError):
            async with asyncio.timeout(_FAREWELL_S):
                await asyncio.gather(*(task for task in self._callers.values() if task is not None))
        self._path.unlink(missing_ok=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one caller: send it the events that were missed, then answer its requests until it hangs up."""
        self._callers[writer] = asyncio.current_task()
        # Not writelines: from Python 3.12 on, an empty iterator makes it fail.
        writer.write(b"".join(map(event_line, self.missed)))
        self.missed.clear()
        answering = Tasks() if self._cancels_on_hangup else self._answering
        try:
            while line := await reader.readline():
                await self._reply(writer, json.loads(line), answering)
        except (ConnectionError, ValueError):
            pass  # The caller died or sent nonsense. It may connect again.
        finally:
            if self._cancels_on_hangup:
                answering.cancel()
            del self._callers[writer]
            writer.close()

    async def _reply(self, writer: asyncio.StreamWriter, request: Message, answering: Tasks) -> None:
        """Run the handler for `request`, and send its answer or error.

        An awaitable answer is sent by a task in `answering`, so that the caller can ask more meanwhile.
        """
        answer: Message | Awaitable[Message] | FarmError
        try:
            answer = self._answer(request["ask"], request)
        except FarmError as error:
            answer = error
        if isawaitable(answer):
            answering.start(self._finish(writer, request["n"], answer))
        else:
            writer.write(answer_line(request["n"], answer))
            await writer.drain()

    async def _finish(self, writer: asyncio.StreamWriter, number: int, answer: Awaitable[Message]) -> None:
        """Await `answer`, and send it, or the error that it raises, as the reply to request `number`."""
        message: Message | FarmError
        try:
            message = await answer
        except FarmError as error:
            message = error
        except OSError as error:  # Without an answer the caller would wait in vain.
            message = KernelError("a command", reason_and_file(error), "Fix that, then try again")
        writer.write(answer_line(number, message))
