# SPDX-License-Identifier: Apache-2.0
"""Carries out `TellHalfOpen`, so that only one node answers a SYN whose bucket moves.

The kernel walks all its TCP sockets for the list, under a lock that other programs take too. So a thread asks for it.
The engine waits a moment, because the peers should have the list before they open the buckets.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.cluster.protocol.values.messages import HALF_OPEN_AT_ONCE, HalfOpen
from farmd.host.net import sockets
from farmd.model.network.rules import ClientConnection, Protocol, Rule, RuleBook

_MOST = 16 * HALF_OPEN_AT_ONCE
"""Bounds what a flood of SYNs costs the engines."""
_STACK_BYTES = 1 << 18
"""The engine's memory is locked, so the kernel fills the whole stack at once."""


class HalfOpenTeller:
    """Sends this node's half-open connections to all peers."""

    def __init__(self, send: Callable[[HalfOpen], None]) -> None:
        self._send = send
        self._thread: threading.Thread | None = None
        self._messages: deque[HalfOpen] = deque()

    def tell(self, rules: Sequence[Rule], wait_ns: int) -> None:
        """Send this node's half-open connections for `rules` to all peers, waiting at most `wait_ns` for the list.

        A list that takes longer is sent when it is ready. Does nothing while an earlier list is being made.
        """
        if not rules or (self._thread is not None and self._thread.is_alive()):
            return
        self._thread = threading.Thread(
            target=self._collect_messages, args=(rules, asyncio.get_running_loop()), daemon=True
        )
        usual_bytes = threading.stack_size(_STACK_BYTES)
        with suppress(RuntimeError):  # No thread can be had.
            self._thread.start()
            self._thread.join(wait_ns / 1e9)
        threading.stack_size(usual_bytes)
        self._flush()

    def _collect_messages(self, rules: Sequence[Rule], loop: asyncio.AbstractEventLoop) -> None:
        """List the half-open connections for `rules` in a worker thread, queue them, and have `loop` send them."""
        with suppress(OSError):  # Below the engine's own thread, if that has real-time priority.
            os.sched_setparam(0, os.sched_param(1))
        book = RuleBook(rules)
        connections = []
        with suppress(FarmError):
            for half_open_socket in sockets.half_open({rule.vip for rule in rules}, _MOST):
                if book.find(half_open_socket.vip, Protocol.TCP, half_open_socket.vport) is not None:
                    connections.append(
                        ClientConnection(
                            half_open_socket.client,
                            half_open_socket.cport,
                            half_open_socket.vip,
                            half_open_socket.vport,
                        )
                    )
        for start in range(0, len(connections), HALF_OPEN_AT_ONCE):
            self._messages.append(HalfOpen(tuple(connections[start : start + HALF_OPEN_AT_ONCE])))
        with suppress(RuntimeError):  # The engine has ended.
            loop.call_soon_threadsafe(self._flush)

    def _flush(self) -> None:
        while self._messages:
            self._send(self._messages.popleft())
