# SPDX-License-Identifier: Apache-2.0
"""A browser's request: who sends it, and the API with this person's rights."""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from math import inf
from typing import Any, Protocol
from urllib.parse import parse_qsl, urlencode

from starlette.requests import Request
from starlette.responses import HTMLResponse, Response

from farmd.base.errors import ConfigError, FarmError, NotPermitted, Problem
from farmd.base.net.http_client import HttpAnswer
from farmd.base.net.httpd import read_bytes
from farmd.client import Answer, read_answer
from farmd.console.seen import Seen, know_longest
from farmd.diagnosis import nodes_to_ask
from farmd.findings.catalogue.console import FORM_WITHOUT_FILE, UPLOAD_EMPTY, UPLOAD_INCOMPLETE, UPLOAD_TOO_LARGE
from farmd.model.answers import EventData
from farmd.model.callers import AccessRole
from farmd.traffic.history import STEPS_S, ClusterHistory

COOKIE = "__Host-farmd"
_POLL_S = 0.4
"""For this long one poll of the cluster serves everybody."""
_OTHERS_S = 1.0
"""Other nodes have so long to say how they are."""
_EVENTS = 60
_SEARCHED, _SEARCH_S = 1000, 5.0
RULES = "default-src 'self'; object-src 'none'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'"
"""What a page may load and do (Content-Security-Policy)."""
HEADERS = {
    "Cache-Control": "no-store",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}
_MOST_FORM_BYTES = 1 << 20
_COMMAND_S = 60.0
"""Another server is made primary meanwhile."""


class AsksFarmd(Protocol):
    """This server's farmd."""

    async def ask(self, method: str, target: str, headers: Mapping[str, str], body: bytes = b"") -> HttpAnswer:
        """One request; farmd judges the headers."""


class Visit:
    """A person who has logged in, for one request or one open page."""

    def __init__(self, farmd: AsksFarmd, session: str, renewed: str, name: str, role: AccessRole) -> None:
        self.name = name
        self.role = role
        self.renewed = renewed
        """The session with this use of it: for the browser."""
        self._farmd = farmd
        self._session = session

    def may(self, role: str) -> bool:
        """Whether this person's role includes `role`."""
        return self.role.may(AccessRole(role))

    async def get(self, path: str, *, within_s: float | None = None) -> Answer[Any]:
        """What farmd answers to `/v1/...`. Raises FarmError."""
        return await ask(self._farmd, "GET", path, session=self._session, within_s=within_s)

    async def get_of_nodes(self, seen: Seen, nodes: Iterable[str], path: str, within_s: float) -> dict[str, Any]:
        """Ask `nodes` for `/v1/PATH`, all at once. Returns the data of those that answer, by node."""
        answers = {}

        async def ask_node(node: str) -> None:
            with suppress(FarmError):
                answers[node] = (await self.get(f"{seen.api(node)}/{path}", within_s=within_s)).data

        await asyncio.gather(*map(ask_node, nodes))
        return answers

    async def ticket(self, client: str) -> str:
        """A text that signs this person in at another server's console, from the same address. Raises FarmError."""
        answer = await ask(self._farmd, "GET", "/v1/ticket", session=self._session, client=client)
        return str(answer.data["ticket"])

    async def command(self, method: str, path: str, body: Mapping[str, Any]) -> Answer[Any]:
        """Change something. Raises FarmError."""
        return await ask(self._farmd, method, path, body, session=self._session, within_s=_COMMAND_S)


async def ask(
    farmd: AsksFarmd,
    method: str,
    path: str,
    body: Mapping[str, Any] | None = None,
    *,
    session: str = "",
    client: str = "",
    within_s: float | None = None,
) -> Answer[Any]:
    """Ask farmd as the bearer of `session`, or as an unauthenticated client at `client`. Raises FarmError."""
    headers = {"Authorization": f"Bearer {session}"} if session else {}
    headers |= {"Farmd-Client": client} if client else {}
    headers |= {"Farmd-Within": f"{within_s:g}"} if within_s else {}
    answer = await farmd.ask(method, path, headers, b"" if body is None else json.dumps(body).encode())
    try:
        return read_answer(answer.status, answer.body, "farmd")
    except FarmError as error:
        if error.code == ConfigError.code and (places := json.loads(answer.body)["data"].get("places")):
            raise ConfigError(tuple(Problem(**place) for place in places)) from error
        raise


async def visit_of(farmd: AsksFarmd, request: Request) -> Visit | None:
    """Who sends this request; None if nobody is logged in."""
    session = request.cookies.get(COOKIE)
    if not session or not session.isprintable():  # Quoted cookies may have any character.
        return None
    try:
        who = (await ask(farmd, "GET", "/v1/session", session=session)).data
    except NotPermitted:
        return None
    return Visit(farmd, session, who["session"], who["name"], AccessRole(who["role"]))


def html_response(html: str, status: int = 200, rules: str = RULES) -> HTMLResponse:
    """Return a page with the console's security headers."""
    return HTMLResponse(html, status, {"Content-Security-Policy": rules, **HEADERS})


def remember(response: Response, session: str) -> None:
    """Give the browser its session, or (empty) take it away."""
    # No end by the browser's clock: farmd knows when a session ends.
    if session:
        response.set_cookie(COOKIE, session, max_age=30 * 86400, secure=True, httponly=True, samesite="lax")
    else:
        response.delete_cookie(COOKIE, secure=True, httponly=True, samesite="lax")


def is_ours(request: Request) -> bool:
    """Whether a page of this console sent the request, and not another site in the same browser."""
    site = request.headers.get("sec-fetch-site")
    if site is not None:
        return site in ("same-origin", "none")
    return request.headers.get("origin") == f"https://{request.headers.get('host')}"


def client_of(request: Request) -> str:
    """The browser's address."""
    return request.client.host if request.client else "somebody"


async def form_of(request: Request) -> dict[str, str]:
    """The fields of a form, as browsers send them."""
    raw = await read_bytes(request, _MOST_FORM_BYTES) or b""
    return dict(parse_qsl(raw.decode("utf-8", "replace"), keep_blank_values=True))


class FormFile:
    """The one file of a form (multipart/form-data)."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self.name = ""
        """As its sender calls it: known with the first piece."""

    async def pieces(self, most: int) -> AsyncIterator[bytes]:
        """Its contents, in pieces of at most `most` bytes. Raises BadRequest."""
        boundary = re.search('boundary="?([^";]+)', self._request.headers.get("content-type", ""))
        if boundary is None:
            raise FORM_WITHOUT_FILE.error()
        end = b"\r\n--" + boundary[1].encode()
        held, has_begun = b"", False
        async for chunk in self._request.stream():
            held += chunk
            if not has_begun:
                head, gap, rest = held.partition(b"\r\n\r\n")
                has_begun, held = bool(gap), rest if gap else head[-_MOST_FORM_BYTES:]
                if gap and (named := re.search(rb'filename="([^"\r\n]*)"', head)):
                    self.name = named[1].decode(errors="replace")
            if has_begun and (at := held.find(end)) >= 0:
                for start in range(0, at, most):
                    yield held[start : min(start + most, at)]
                return
            while has_begun and len(held) >= most + len(end):
                yield held[:most]
                held = held[most:]
        raise UPLOAD_INCOMPLETE.error()

    async def whole(self, most: int) -> bytes:
        """All of it. Raises BadRequest if it has more than `most` bytes."""
        async for data in self.pieces(most):
            if len(data) == most:
                raise UPLOAD_TOO_LARGE.error(most_kib=most >> 10)
            return data
        raise UPLOAD_EMPTY.error()


class ClusterPoller:
    """Polls the whole cluster, at most about once a second however many pages are open."""

    def __init__(self) -> None:
        self._one_at_a_time = asyncio.Lock()
        self._last: dict[bool, tuple[float, Seen]] = {}
        """The last poll and its time, by whether an administrator made it: only theirs has the private texts."""
        self._histories: dict[str, tuple[float, ClusterHistory]] = {}

    async def poll(self, visit: Visit) -> Seen:
        """The cluster as it is now. Raises FarmError if this server's farmd does not answer."""
        async with self._one_at_a_time:
            is_admin = visit.role is AccessRole.ADMIN
            at_s, seen = self._last.get(is_admin, (-inf, None))
            if seen is None or time.monotonic() - at_s > _POLL_S:
                seen = await _poll(visit)
                self._last[is_admin] = (time.monotonic(), seen)
            return seen

    async def history(self, visit: Visit, seen: Seen, seconds: int, service: str | None = None) -> ClusterHistory:
        """The traffic of one service or of each, on all nodes. They are asked again when they have a new point."""
        query = urlencode({"seconds": seconds} | ({} if service is None else {"service": service}))
        at_s, history = self._histories.get(query) or (-inf, ClusterHistory())
        now_s = time.monotonic()
        if now_s - at_s >= STEPS_S[0]:
            self._histories[query] = (now_s, history)
            measuring = [node for node, status in seen.health.statuses.items() if "traffic" in status]
            answers = await visit.get_of_nodes(seen, measuring, f"traffic/history?{query}", _OTHERS_S)
            for node, data in answers.items():
                history.note(node, data, now_s)
        return history


async def with_old_events(seen: Seen, visit: Visit) -> Seen:
    """With the last thousand events of each server that answers, for somebody who searches."""
    answers = await visit.get_of_nodes(seen, seen.events, f"events?after=-{_SEARCHED}&limit={_SEARCHED}", _SEARCH_S)
    old = {node: data["events"] for node, data in answers.items()}
    return replace(seen, events={**seen.events, **old})


async def _poll(visit: Visit) -> Seen:
    here = await visit.get("/v1/status")
    events: dict[str, list[EventData]] = {}
    others: dict[str, Any] = {}

    async def ask_node(name: str, prefix: str) -> None:
        try:
            events[name] = (await visit.get(f"{prefix}/events?after=-{_EVENTS}", within_s=_OTHERS_S)).data["events"]
            if name != here.node:
                others[name] = (await visit.get(f"{prefix}/status", within_s=_OTHERS_S)).data
        except FarmError:
            events.pop(name, None)  # The page says who did not answer.

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(ask_node(here.node, "/v1"))
        for name in nodes_to_ask(here.data):
            tasks.create_task(ask_node(name, f"/v1/nodes/{name}"))
    know_longest([here.data, *others.values()])
    return Seen(here.node, here.generated_at, here.data, others, events)
