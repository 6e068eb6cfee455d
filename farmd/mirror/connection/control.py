# SPDX-License-Identifier: Apache-2.0
"""The control connection between the two nodes of a mirror: JSON messages, each with its length in front."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import struct
from collections.abc import Callable

from farmd.base.errors import reason
from farmd.base.net.rpc_format import Message
from farmd.base.net.segments import segment_bytes
from farmd.cluster.node_tls.framing import HEADER_BYTES, Framing

MAX_BYTES = 256 * 1024
"""The longest message."""
_FRAMING = Framing("little", MAX_BYTES)
_MIN_RTT = struct.Struct("148xI")
"""`tcpi_min_rtt` of `struct tcp_info`, in microseconds."""
MESSAGE_NAME = "agent_message"
"""The key under which a message between the two agents has its name, such as "announce".

The name selects the handler in `MirrorPeer.handlers`. `farmd.mirror.node.peer_messages` declares them all.
Messages of the core have the key "core" instead.
"""


class Control:
    """One control connection. It ends after `timeout_s` of silence. Each node sends five heartbeats in that time."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, timeout_s: float) -> None:
        self._reader, self._writer, self._timeout_s = reader, writer, timeout_s
        self._heard = asyncio.Event()
        self.lost: str | None = None
        """Why the connection has ended; None while it is open."""

    @property
    def round_trip_ms(self) -> float | None:
        """The shortest round trip that the kernel has seen on this connection lately; None if it is closed."""
        with contextlib.suppress(OSError, AttributeError, struct.error):
            info = self._writer.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MIN_RTT.size)
            return int(_MIN_RTT.unpack(info)[0]) / 1000
        return None

    @property
    def segment_bytes(self) -> int:
        """The size of the largest TCP segment that this connection sends; 0 if it is closed."""
        with contextlib.suppress(OSError, AttributeError):
            return segment_bytes(self._writer.get_extra_info("socket"))
        return 0

    def send_message(self, message: Message) -> None:
        """Send `message` to the peer, after all earlier messages. If the connection breaks, `listen` reports that."""
        if self.lost is None:
            data = json.dumps(message, separators=(",", ":")).encode()
            self._writer.write(_FRAMING.frame(data))

    async def listen(self, on_message: Callable[[Message], None]) -> str:
        """Hand the peer's messages to `on_message` until the connection ends. Returns why it ended."""
        beat = asyncio.create_task(self._send_heartbeats())
        try:
            while True:
                async with asyncio.timeout(self._timeout_s):
                    length = _FRAMING.length(await self._reader.readexactly(HEADER_BYTES))
                    data = await self._reader.readexactly(length)
                if length:
                    on_message(json.loads(data))
                self._heard.set()
        except TimeoutError:
            self.lost = self.lost or f"the peer was silent for {self._timeout_s:g} s"
        except asyncio.IncompleteReadError:
            self.lost = self.lost or "the peer closed the connection"
        except Exception as error:  # A hostile message may raise anything, and this node must go on connecting.
            self.lost = self.lost or f"the connection broke ({reason(error)})"
        finally:
            beat.cancel()
            self.close(self.lost or "closed")
            self._heard.set()
        return self.lost

    async def wait_for_message(self) -> None:
        """Wait until the next message or heartbeat comes from the peer, or the peer is lost."""
        self._heard.clear()
        await self._heard.wait()

    def close(self, why: str) -> None:
        """Abort the connection, with `why` as the reason that `listen` returns soon after."""
        self.lost = self.lost or why
        with contextlib.suppress(OSError, RuntimeError):
            self._writer.transport.abort()

    async def _send_heartbeats(self) -> None:
        """Send an empty frame as a heartbeat five times per timeout, until the connection is lost."""
        while self.lost is None:
            self._writer.write(_FRAMING.frame(b""))
            await asyncio.sleep(self._timeout_s / 5)
