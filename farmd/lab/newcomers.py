# SPDX-License-Identifier: Apache-2.0
"""Opens a new connection every few milliseconds, and records the outcome of each. Nobody notices a failure sooner."""

from __future__ import annotations

import asyncio
import re
import socket
import struct
import threading
import time
from dataclasses import dataclass
from enum import StrEnum

from farmd.lab.netns import in_namespace
from farmd.lab.plan import PORT_BY_CONNECTION, VIP, VIP6, LabPlan

PATIENCE_S = 5.0
"""A client that was not answered by then has given up."""
_TOTAL_RETRANS = 100
"""Where `struct tcp_info` of linux/tcp.h has `tcpi_total_retrans`."""
_NODE = re.compile(rb"\r\nFarm-Connection: ([^/]+)/", re.IGNORECASE)


class Fate(StrEnum):
    """The outcome of a new client's connection."""

    ANSWERED = "answered"
    REFUSED = "refused"
    RESET = "reset"
    """It was connected, and lost before its answer came."""
    SILENT = "silent"


@dataclass(frozen=True, slots=True)
class Newcomer:
    """One client. `at_ns` by `time.time_ns()`; `wait_ms` until it was connected, or knew that it would not be."""

    at_ns: int
    wait_ms: float
    fate: Fate
    node: str
    resent: int
    """How often TCP had to send something again."""


class Newcomers:
    """Clients of one port, a quarter of them by IPv6 if there is any, between `__enter__` and `__exit__`."""

    def __init__(
        self, plan: LabPlan, every_s: float = 0.005, port: int = PORT_BY_CONNECTION, *, ipv6: bool = True
    ) -> None:
        self._namespace = plan.client_hosts[0].namespace
        self._every_s = every_s
        self._port = port
        self._ipv6 = ipv6
        self._newcomers: list[Newcomer] = []
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run_loop, name="newcomers", daemon=True)
        self._closing = False

    def __enter__(self) -> Newcomers:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closing = True
        self._thread.join()

    def since(self, at_ns: int) -> list[Newcomer]:
        """Return the finished clients that came at `at_ns` or later, in the order of their arrival."""
        return sorted(
            (newcomer for newcomer in list(self._newcomers) if newcomer.at_ns >= at_ns),
            key=lambda newcomer: newcomer.at_ns,
        )

    def _run_loop(self) -> None:
        """Run the clients' event loop in the client host's namespace, until the block ends."""
        in_namespace(self._namespace, lambda: self._loop.run_until_complete(self._arrive()))
        self._loop.close()

    async def _arrive(self) -> None:
        """Start a new client every `every_s` until the block ends, then wait for the last ones."""
        clients: set[asyncio.Task[None]] = set()
        count, next_s = 0, time.monotonic()
        while not self._closing:
            client = asyncio.create_task(self._run_client(ipv6=self._ipv6 and count % 4 == 3))
            clients.add(client)
            client.add_done_callback(clients.discard)
            count += 1
            # On a machine that is too slow fewer come; they do not queue up.
            next_s = max(next_s + self._every_s, time.monotonic())
            await asyncio.sleep(next_s - time.monotonic())
        await asyncio.gather(*clients)

    async def _run_client(self, *, ipv6: bool) -> None:
        """Connect to the VIP once, make one request, and record the outcome, the wait and the answering node."""
        at_ns, began = time.time_ns(), time.monotonic()
        outcome, node, resent, connected = Fate.SILENT, "", 0, 0.0
        with socket.socket(socket.AF_INET6 if ipv6 else socket.AF_INET) as client:
            client.setblocking(False)
            try:
                async with asyncio.timeout(PATIENCE_S):
                    await self._loop.sock_connect(client, (str(VIP6 if ipv6 else VIP), self._port))
                    connected = time.monotonic()
                    await self._loop.sock_sendall(client, b"GET / HTTP/1.1\r\nHost: farm\r\n\r\n")
                    header, answer = None, b""
                    while header is None and (more := await self._loop.sock_recv(client, 4096)):
                        answer += more
                        header = _NODE.search(answer)
                    outcome, node = (Fate.ANSWERED, header[1].decode()) if header else (Fate.RESET, "")
                    info = client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TOTAL_RETRANS + 4)
                    (resent,) = struct.unpack_from("=I", info, _TOTAL_RETRANS)
            except TimeoutError:
                outcome = Fate.SILENT
            except OSError as error:
                # `connect` itself reports a reset that came after the handshake, if this thread woke up late.
                outcome = Fate.RESET if connected or isinstance(error, ConnectionResetError) else Fate.REFUSED
        wait_ms = ((connected or time.monotonic()) - began) * 1000
        self._newcomers.append(Newcomer(at_ns, round(wait_ms, 3), outcome, node, resent))
