# SPDX-License-Identifier: Apache-2.0
"""Passes requests from the network on to farmd, unchanged."""

from __future__ import annotations

import asyncio
import json
import os
import time
from collections.abc import AsyncIterable, Mapping
from pathlib import Path

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from farmd.base.envelope import envelope, error_data
from farmd.base.findings.catalogue.console import OWN_FARMD_SILENT, OWN_FARMD_TIMED_OUT
from farmd.base.findings.finding import FindingKind
from farmd.base.net.http_client import HttpAnswer, StreamPair, exchange
from farmd.base.net.httpd import read_bytes

_MOST_BYTES = 1 << 20
_BODY_S = 10.0
_ANSWER_S = 90.0
"""Longer than any long poll."""
_RESTART_S, _TRY_S = 4.0, 0.1
_HEADERS = ("authorization", "content-type", "farmd-within", "farmd-operation")
"""The only headers that farmd gets."""


def _error_answer(status: int, kind: FindingKind, **values: object) -> HttpAnswer:
    node = os.uname().nodename
    data = error_data(kind.error(me=node, **values))
    return HttpAnswer(status, json.dumps(envelope("Error", data, node=node)).encode())


class Farmd:
    """This server's farmd, through its socket for requests from the network."""

    def __init__(self, socket: Path) -> None:
        self._socket = socket

    async def ask(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str],
        body: bytes | AsyncIterable[bytes] = b"",
        *,
        within_s: float = _ANSWER_S,
    ) -> HttpAnswer:
        """Send one HTTP request to farmd, and return its answer; a 503 or 504 error if farmd does not answer."""
        try:
            async with asyncio.timeout(within_s):
                return await exchange(await self._connect(), method, target, headers, body)
        except TimeoutError:
            return _error_answer(504, OWN_FARMD_TIMED_OUT, within_s=within_s)
        except OSError:
            return _error_answer(503, OWN_FARMD_SILENT)

    async def _connect(self) -> StreamPair:
        """Connect to farmd, waiting for it if it restarts, as it does for each new configuration. Raises OSError."""
        until_s = time.monotonic() + _RESTART_S
        while True:
            try:
                return await asyncio.open_unix_connection(str(self._socket))
            except (FileNotFoundError, ConnectionRefusedError):
                if time.monotonic() > until_s:
                    raise
            await asyncio.sleep(_TRY_S)

    async def pass_on(self, request: Request) -> Response:
        """Forward a `request` below /v1/ to farmd with the client's address, and return farmd's answer."""
        try:
            async with asyncio.timeout(_BODY_S):
                if (body := await read_bytes(request, _MOST_BYTES)) is None:
                    return PlainTextResponse("too long\n", 413)
        except TimeoutError:
            return PlainTextResponse("too slow\n", 408)
        answer = await self.ask(request.method, raw_target(request), passed_headers(request), body)
        return Response(answer.body, answer.status, media_type="application/json")


def passed_headers(request: Request) -> dict[str, str]:
    """Return the headers of `request` that farmd gets, and one with the client's address."""
    headers = {name: request.headers[name] for name in _HEADERS if name in request.headers}
    if request.client is not None:
        headers["farmd-client"] = request.client.host
    return headers


def raw_target(request: Request) -> str:
    """Return the path and query of `request` as they were sent: a name in it may contain a slash, written as %2F."""
    path, query = (request.scope[part].decode("ascii") for part in ("raw_path", "query_string"))
    return f"{path}?{query}" if query else str(path)
