# SPDX-License-Identifier: Apache-2.0
"""Streams an application's archive on to farmd, and tells a plain HTTP client how its deployment goes.

farm-web follows the deployment, because farmd may restart in the middle of one.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Mapping

from starlette.requests import ClientDisconnect, Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse

from farmd.base.errors import FarmError
from farmd.client import read_answer
from farmd.interfaces.web.forwarding import Farmd, passed_headers, raw_target
from farmd.model.uploads import UPLOAD_S

PATH = "/v1/applications/{application}/deployments"
_SILENCE_S = 30.0
_RESTART_S, _AGAIN_S = 120.0, 0.5
_BEGIN_S = 60.0
_QUIET_S = 30.0
"""After so long without a step the answer gets an empty line, or a NAT on the way might forget the connection."""


async def pass_upload(farmd: Farmd, request: Request) -> Response:
    """Pass the archive in `request` on to `farmd`, after asking whether it would take that much from the caller.

    A caller who accepts only JSON gets farmd's answer. Any other gets the deployment's steps as lines of text.
    """
    headers, target = passed_headers(request), raw_target(request)
    deployments = target.partition("?")[0]
    length = request.headers.get("content-length", "0")
    answer = await farmd.ask("GET", f"{deployments.removesuffix('deployments')}upload?bytes={length}", headers)
    if answer.status == 200:
        sized = headers | {"Content-Length": length}
        try:
            answer = await farmd.ask("POST", target, sized, _pieces(request), within_s=UPLOAD_S + _BEGIN_S)
        except _ClientSilent:
            return PlainTextResponse("too slow\n", 408, {"Connection": "close"})
    if answer.status != 200 or request.headers.get("accept") == "application/json":
        return Response(answer.body, answer.status, media_type="application/json")
    deployment = read_answer(answer.status, answer.body, "farmd").data["deployment"]
    return StreamingResponse(_follow(farmd, f"{deployments}/{deployment}", headers), media_type="text/plain")


class _ClientSilent(Exception):
    """The client has stopped sending its archive."""


async def _pieces(request: Request) -> AsyncIterator[bytes]:
    """Yield the body of `request` piece by piece. Raises `_ClientSilent`, or ClientDisconnect if it is cut off."""
    stream = request.stream()
    try:
        while piece := await asyncio.wait_for(anext(stream, b""), _SILENCE_S):
            yield piece
    except TimeoutError:
        raise _ClientSilent from None


async def _follow(farmd: Farmd, path: str, headers: Mapping[str, str]) -> AsyncIterator[str]:
    """Yield a line for each step of the deployment at `path`, and last `result: done`, `failed` or `unknown`.

    The HTTP status was sent before the result was known. So only a success ends the answer as HTTP demands, and
    a client such as curl fails after all else.
    """
    seen, result = 0, ""
    answered_s = written_s = time.monotonic()
    yield f"the deployment has begun: {path}\n"
    while not result:
        answer = await farmd.ask("GET", f"{path}?after={seen}", headers)
        try:
            data = read_answer(answer.status, answer.body, "farmd").data
        except FarmError as error:
            if answer.status < 500 or time.monotonic() - answered_s > _RESTART_S:
                result = "unknown"
                yield f"{error}\n"
            await asyncio.sleep(_AGAIN_S)
            continue
        answered_s, seen = time.monotonic(), seen + len(data["steps"])
        if data["steps"] or answered_s - written_s > _QUIET_S:
            written_s = answered_s
            yield "\n".join(step["text"] for step in data["steps"]) + "\n"
        result = data["result"]
    yield f"result: {result}\n"
    if result != "done":
        raise ClientDisconnect  # The server then closes the connection, and logs nothing.
