# SPDX-License-Identifier: Apache-2.0
"""Accepts connections where unauthenticated clients may connect, so that they use up neither memory nor descriptors."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import socket
from collections import Counter
from collections.abc import Awaitable, Callable

BACKLOG = 1024
"""Callers that wait in the kernel. When it is full nobody gets through, whoever filled it."""
MAX_UNAUTHENTICATED = 64
"""The most callers that have not been let in yet. With TLS each costs 256 KiB, even before it has sent a byte."""
_AT_ONCE = 16
"""Connections that are accepted in one turn of the event loop."""
_NO_DESCRIPTORS_S = 0.2
"""The pause after a connection could not be accepted, for instance for lack of file descriptors."""


class Acceptor:
    """Accepts connections from `begin` to `end`, and hands each to `let_in`.

    A caller is unauthenticated until `let_in` returns. When there are too many unauthenticated clients, the oldest one
    of the address with the most unauthenticated clients is cut off: so one host that opens thousands of connections
    keeps no other host out.
    """

    def __init__(self, listener: socket.socket, let_in: Callable[[socket.socket], Awaitable[object]]) -> None:
        """Prepare to accept on the non-blocking `listener`, which stays the caller's to close.

        `let_in` gets each new connection. It may raise OSError if that connection has ended.
        """
        self._listener = listener
        self._let_in = let_in
        self._unauthenticated: dict[asyncio.Task[None], tuple[socket.socket, str]] = {}
        self._cut = 0
        self._retry: asyncio.TimerHandle | None = None

    def begin(self) -> None:
        """Start accepting connections in the running event loop.

        Also calls `gc.freeze`, so that the collections after cutting off clients have little to look at.
        """
        gc.freeze()  # What is here now stays. So a collection has little to look at.
        self._listen()

    def _listen(self) -> None:
        asyncio.get_running_loop().add_reader(self._listener.fileno(), self._accept)

    async def end(self, patience_s: float) -> None:
        """Stop accepting. Wait `patience_s`, then cut off the clients that are still unauthenticated."""
        asyncio.get_running_loop().remove_reader(self._listener.fileno())
        if self._retry is not None:
            self._retry.cancel()
        await asyncio.sleep(patience_s)
        for caller, _ in self._unauthenticated.values():
            _cut_off(caller)

    def _accept(self) -> None:
        """Accept a batch of waiting connections, and start a task for each. Pauses if accepting fails."""
        loop = asyncio.get_running_loop()
        for _ in range(_AT_ONCE):
            try:
                caller, address = self._listener.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError:
                loop.remove_reader(self._listener.fileno())
                self._retry = loop.call_later(_NO_DESCRIPTORS_S, self._listen)
                return
            caller.setblocking(False)
            task = loop.create_task(self._welcome(caller), name="an unauthenticated client")
            self._unauthenticated[task] = (caller, address[0] if address else "")
            task.add_done_callback(self._forget)
            if len(self._unauthenticated) > MAX_UNAUTHENTICATED:
                self._make_room()

    async def _welcome(self, caller: socket.socket) -> None:
        """Pass the new connection `caller` to `let_in`, ignoring a connection that breaks meanwhile."""
        with contextlib.suppress(OSError):
            await self._let_in(caller)

    def _forget(self, task: asyncio.Task[None]) -> None:
        self._unauthenticated.pop(task, None)

    def _make_room(self) -> None:
        """Cut off the oldest unauthenticated client of the address that has the most of them."""
        busiest = Counter(address for _, address in self._unauthenticated.values()).most_common(1)[0][0]
        task = next(task for task, (_, address) in self._unauthenticated.items() if address == busiest)
        _cut_off(self._unauthenticated.pop(task)[0])
        self._cut += 1
        if self._cut % MAX_UNAUTHENTICATED == 0:
            # Ended TLS connections leave reference cycles. Python alone would let hundreds of megabytes pile up.
            gc.collect()


def _cut_off(caller: socket.socket) -> None:
    """Shut the socket `caller` down. The task that waits on it then reads the end, and closes it."""
    with contextlib.suppress(OSError):
        caller.shutdown(socket.SHUT_RDWR)
