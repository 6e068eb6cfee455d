# SPDX-License-Identifier: Apache-2.0
"""HTTP requests for code in an event loop, where Python's `http.client` would block.

Other code uses `blocking_http`. Only `farmd.client` writes its request by hand: loading asyncio or `http.client`
would take `farmctl` longer than most commands do.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, Mapping
from dataclasses import dataclass

import h11

MOST_BYTES = 16 << 20
"""The longest answer that is accepted."""
_PIECE = 1 << 16

StreamPair = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@dataclass(frozen=True, slots=True)
class HttpAnswer:
    """The status and the body of an answer."""

    status: int
    body: bytes
    location: bytes = b""
    """The Location header: the target of a redirect."""


class HttpLine:
    """One connection for several requests, one at a time. After a timeout (`asyncio.timeout`) call `close`."""

    def __init__(self, connection: StreamPair, cut_at: int = 0) -> None:
        """Wrap an open `connection`. With `cut_at`, a body is read only until it exceeds that many bytes.

        What was read is then returned uncut.
        """
        self._reader, self._writer = connection
        self._http = h11.Connection(h11.CLIENT)
        self._cut_at = cut_at

    def close(self) -> None:
        """Close the connection at once."""
        self._writer.transport.abort()

    def is_free(self) -> bool:
        """Return whether the connection can take another request, and prepare it for that. Call
        once after each answer.
        """
        if self._writer.is_closing() or self._reader.at_eof():
            return False
        if self._http.our_state is h11.DONE and self._http.their_state is h11.DONE:
            self._http.start_next_cycle()
        return self._http.our_state is h11.IDLE

    async def exchange(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes | AsyncIterable[bytes] = b""
    ) -> HttpAnswer:
        """Send a request and read the answer. A `body` in pieces needs `Content-Length` among the `headers`.

        Raises OSError if the connection breaks, or the answer is not HTTP.
        """
        http = self._http
        fields = {"Host": "farmd", "Content-Length": str(len(body)) if isinstance(body, bytes) else ""} | dict(headers)
        try:
            # latin-1 keeps every byte: an unauthenticated client's header may have any.
            values = [(name.encode(), value.encode("latin-1")) for name, value in fields.items()]
            request = h11.Request(method=method, target=target, headers=values)
            if isinstance(body, bytes):
                self._writer.write(http.send(request) + http.send(h11.Data(data=body)) + http.send(h11.EndOfMessage()))
                await self._writer.drain()
            else:
                self._writer.write(http.send(request))
                await self._send_pieces(body)
            status, received = 0, bytearray()
            location = b""
            while True:
                event = http.next_event()
                if event is h11.NEED_DATA:
                    http.receive_data(await self._reader.read(_PIECE))
                elif isinstance(event, h11.Response):
                    status = event.status_code
                    location = dict(event.headers).get(b"location", b"")
                elif isinstance(event, h11.Data):
                    received += event.data
                    if 0 < self._cut_at < len(received):
                        return HttpAnswer(status, bytes(received), location)
                    if len(received) > MOST_BYTES:
                        raise OSError(f"the answer is longer than {MOST_BYTES} bytes")
                elif isinstance(event, h11.EndOfMessage):
                    return HttpAnswer(status, bytes(received), location)
                elif isinstance(event, h11.ConnectionClosed):
                    raise OSError("the connection ended before the answer")
        except h11.ProtocolError as error:
            raise OSError(f"no HTTP: {error}") from error

    async def _send_pieces(self, body: AsyncIterable[bytes]) -> None:
        """Send the pieces of `body` until the answer begins, which may refuse the rest, and read that beginning."""
        beginning = asyncio.ensure_future(self._reader.read(_PIECE))
        try:
            async for piece in body:
                if beginning.done():
                    break
                self._writer.write(self._http.send(h11.Data(data=piece)))
                await self._writer.drain()
            self._http.receive_data(await beginning)
        finally:
            beginning.cancel()


async def exchange(
    connection: StreamPair,
    method: str,
    target: str,
    headers: Mapping[str, str],
    body: bytes | AsyncIterable[bytes] = b"",
) -> HttpAnswer:
    """Make one HTTP request on `connection`, return the answer, and close the connection. Raises OSError."""
    line = HttpLine(connection)
    try:
        return await line.exchange(method, target, {"Connection": "close"} | dict(headers), body)
    finally:
        line.close()
