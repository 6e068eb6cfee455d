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
from farmd.base.findings.catalogue.console import FORM_WITHOUT_FILE, UPLOAD_EMPTY, UPLOAD_INCOMPLETE, UPLOAD_TOO_LARGE
from farmd.base.net.http_client import HttpAnswer
from farmd.base.net.httpd import read_bytes
from farmd.client import Answer, read_answer
from farmd.interfaces.console.seen import Seen, unify_since_times
from farmd.model.answers import EventData
from farmd.model.cluster.asking import nodes_to_ask
from farmd.model.runtime.callers import AccessRole
from farmd.status.traffic.history import STEPS_S, ClusterHistory

COOKIE = "__Host-farmd"
_POLL_S = 0.4
"""Seconds for which one poll of the cluster is reused for all open pages."""
_OTHERS_S = 1.0
"""Seconds that other nodes have to report their status."""
_EVENTS = 60
_SEARCHED, _SEARCH_S = 1000, 5.0
RULES = "default-src 'self'; object-src 'none'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'"
"""The Content-Security-Policy of the console's pages."""
HEADERS = {
    "Cache-Control": "no-store",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}
_MOST_FORM_BYTES = 1 << 20
_COMMAND_S = 60.0
"""Timeout of a command. Long enough for another node to become primary."""


class AsksFarmd(Protocol):
    """A connection to the API of this node's farmd."""

    async def ask(self, method: str, target: str, headers: Mapping[str, str], body: bytes = b"") -> HttpAnswer:
        """Send one HTTP request to farmd, which authenticates the caller from `headers`."""


class Visit:
    """A logged-in user's access to the API, for one request or one open page."""

    def __init__(self, farmd: AsksFarmd, session: str, renewed: str, name: str, role: AccessRole) -> None:
        """Create the API access of the user `name`, who has `role` and is authenticated by the token `session`.

        `renewed` is the same session's token with a longer lifetime, for the browser's cookie.
        """
        self.name = name
        self.role = role
        self.renewed = renewed
        """The session token with its lifetime extended by this request, to be sent back to the browser."""
        self.has_posted = False
        """Whether the request sends a form. An editor on the answering page then holds text that is stored nowhere."""
        self._farmd = farmd
        self._session = session

    def may(self, role: str) -> bool:
        """Return whether the user's role includes the rights of `role`."""
        return self.role.may(AccessRole(role))

    async def get(self, path: str, *, within_s: float | None = None) -> Answer[Any]:
        """Send a GET request for the API path `path` with the user's session, and return the decoded answer.

        `within_s` limits how long farmd waits for another node. Raises FarmError.
        """
        return await ask(self._farmd, "GET", path, session=self._session, within_s=within_s)

    async def get_of_nodes(self, seen: Seen, nodes: Iterable[str], path: str, within_s: float) -> dict[str, Any]:
        """GET the API path `path`, given without `/v1/`, from all `nodes` at once, and return the data by node.

        A node that fails or does not answer within `within_s` seconds is left out. The snapshot `seen` gives each
        node's API prefix.
        """
        answers = {}

        async def ask_node(node: str) -> None:
            """Store the answer of `node` in `answers`, unless the request fails."""
            with suppress(FarmError):
                answers[node] = (await self.get(f"{seen.api(node)}/{path}", within_s=within_s)).data

        await asyncio.gather(*map(ask_node, nodes))
        return answers

    async def ticket(self, client: str) -> str:
        """Return a ticket that signs the user in at another node's console from the address `client`.

        Raises FarmError.
        """
        answer = await ask(self._farmd, "GET", "/v1/ticket", session=self._session, client=client)
        return str(answer.data["ticket"])

    async def command(self, method: str, path: str, body: Mapping[str, Any]) -> Answer[Any]:
        """Send an API request that changes something, with the user's session. Raises FarmError."""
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
    """Send an API request with the JSON `body` to farmd, and return the decoded answer. Raises FarmError.

    The request is authenticated by the token `session`; without one it is anonymous. `client` is the browser's address,
    and `within_s` limits how long farmd waits for another node.
    """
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


def session_of(request: Request) -> str:
    """Return the session in the cookie of `request`, unchecked; "" if there is none."""
    session = request.cookies.get(COOKIE, "")
    return session if session.isprintable() else ""  # Quoted cookies may have any character.


async def visit_of(farmd: AsksFarmd, request: Request) -> Visit | None:
    """Return the logged-in user who sent `request`, or None if its cookie holds no valid session."""
    if not (session := session_of(request)):
        return None
    try:
        login = (await ask(farmd, "GET", "/v1/session", session=session)).data
    except NotPermitted:
        return None
    visit = Visit(farmd, session, login["session"], login["name"], AccessRole(login["role"]))
    visit.has_posted = request.method == "POST"
    return visit


def html_response(html: str, status: int = 200, rules: str = RULES) -> HTMLResponse:
    """Return `html` as a response with the console's security headers; `rules` is its Content-Security-Policy."""
    return HTMLResponse(html, status, {"Content-Security-Policy": rules, **HEADERS})


def set_session_cookie(response: Response, session: str) -> None:
    """Set the session cookie in `response`, or delete the cookie if `session` is empty."""
    # The cookie outlives any session: farmd decides when a session ends, not the browser's clock.
    if session:
        response.set_cookie(COOKIE, session, max_age=30 * 86400, secure=True, httponly=True, samesite="lax")
    else:
        response.delete_cookie(COOKIE, secure=True, httponly=True, samesite="lax")


def is_same_origin(request: Request) -> bool:
    """Return whether a page of this console sent `request`, and not another site in the same browser."""
    site = request.headers.get("sec-fetch-site")
    if site is not None:
        return site in ("same-origin", "none")
    return request.headers.get("origin") == f"https://{request.headers.get('host')}"


def client_of(request: Request) -> str:
    """Return the IP address of the browser that sent `request`, or "somebody" if it is unknown."""
    return request.client.host if request.client else "somebody"


async def form_of(request: Request) -> dict[str, str]:
    """Read the URL-encoded form in the body of `request`, and return its fields; none if it exceeds 1 MiB."""
    raw = await read_bytes(request, _MOST_FORM_BYTES) or b""
    return dict(parse_qsl(raw.decode("utf-8", "replace"), keep_blank_values=True))


class FormFile:
    """The one file of a form (multipart/form-data)."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self.name = ""
        """The file name that the browser sent. Set once the first piece has been read."""

    async def pieces(self, most: int) -> AsyncIterator[bytes]:
        """Yield the uploaded file's contents in pieces of at most `most` bytes. Raises BadRequest."""
        boundary = re.search('boundary="?([^";]+)', self._request.headers.get("content-type", ""))
        if boundary is None:
            raise FORM_WITHOUT_FILE.error()
        end = b"\r\n--" + boundary[1].encode()
        buffer, has_begun = b"", False
        async for chunk in self._request.stream():
            buffer += chunk
            if not has_begun:
                head, gap, rest = buffer.partition(b"\r\n\r\n")
                has_begun, buffer = bool(gap), rest if gap else head[-_MOST_FORM_BYTES:]
                if gap and (named := re.search(rb'filename="([^"\r\n]*)"', head)):
                    self.name = named[1].decode(errors="replace")
            if has_begun and (at := buffer.find(end)) >= 0:
                for start in range(0, at, most):
                    yield buffer[start : min(start + most, at)]
                return
            while has_begun and len(buffer) >= most + len(end):
                yield buffer[:most]
                buffer = buffer[most:]
        raise UPLOAD_INCOMPLETE.error()

    async def whole(self, most: int) -> bytes:
        """Return the whole uploaded file. Raises BadRequest if it is empty or reaches `most` bytes."""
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
        self._old_events: dict[tuple[bool, str], list[EventData]] = {}
        """Each node's events for searches, also by whether an administrator fetched them."""
        self._histories: dict[str, tuple[float, ClusterHistory]] = {}

    async def poll(self, visit: Visit) -> Seen:
        """Return a snapshot of the status and events of all nodes, fetched with the rights of the user `visit`.

        A snapshot younger than `_POLL_S` is reused, apart for admins and for other users. Raises FarmError if this
        node's farmd does not answer.
        """
        async with self._one_at_a_time:
            is_admin = visit.role is AccessRole.ADMIN
            at_s, seen = self._last.get(is_admin, (-inf, None))
            if seen is None or time.monotonic() - at_s > _POLL_S:
                seen = await _poll_nodes(visit)
                self._last[is_admin] = (time.monotonic(), seen)
            return seen

    async def history(self, visit: Visit, seen: Seen, seconds: int, service: str | None = None) -> ClusterHistory:
        """Return all nodes' traffic of the last `seconds`, for `service`, or for every service if that is None.

        The nodes in the snapshot `seen` that measure traffic are asked with the rights of the user `visit`. The result
        is cached until they have a new data point.
        """
        query = urlencode({"seconds": seconds} | ({} if service is None else {"service": service}))
        at_s, history = self._histories.get(query) or (-inf, ClusterHistory())
        now_s = time.monotonic()
        if now_s - at_s >= STEPS_S[0]:
            self._histories[query] = (now_s, history)
            measuring = [node for node, status in seen.health.statuses.items() if "traffic" in status]
            answers = await visit.get_of_nodes(seen, measuring, f"traffic/history?{query}", _OTHERS_S)
            for node, data in answers.items():
                history.update(node, data, now_s)
        return history

    async def with_old_events(self, visit: Visit, seen: Seen) -> Seen:
        """Return `seen` with the last thousand events of each node that answers, for a search of the events.

        An open page searches each second. So a node is asked only if `seen` does not continue its kept events.
        """
        is_admin = visit.role is AccessRole.ADMIN
        events, missing = dict(seen.events), []
        for node, latest in seen.events.items():
            kept = self._old_events.get((is_admin, node), [])
            if latest and latest[0] in kept:
                events[node] = [*kept[: kept.index(latest[0])], *latest][-_SEARCHED:]
            elif latest:
                missing.append(node)
        answers = await visit.get_of_nodes(seen, missing, f"events?after=-{_SEARCHED}&limit={_SEARCHED}", _SEARCH_S)
        events |= {node: data["events"] for node, data in answers.items()}
        unanswered = set(missing) - answers.keys()
        self._old_events |= {(is_admin, node): list(log) for node, log in events.items() if node not in unanswered}
        return replace(seen, events=events)


async def _poll_nodes(visit: Visit) -> Seen:
    """Fetch the status and recent events of every node with the rights of `visit`, and return them as a snapshot.

    Other nodes that do not answer are left out. Raises FarmError if this node's farmd does not answer.
    """
    local = await visit.get("/v1/status")
    events: dict[str, list[EventData]] = {}
    others: dict[str, Any] = {}

    async def ask_node(name: str, prefix: str) -> None:
        """Store the events and status of the node `name`, whose API paths begin with `prefix`."""
        try:
            events[name] = (await visit.get(f"{prefix}/events?after=-{_EVENTS}", within_s=_OTHERS_S)).data["events"]
            if name != local.node:
                others[name] = (await visit.get(f"{prefix}/status", within_s=_OTHERS_S)).data
        except FarmError:
            events.pop(name, None)  # The page says who did not answer.

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(ask_node(local.node, "/v1"))
        for name in nodes_to_ask(local.data):
            tasks.create_task(ask_node(name, f"/v1/nodes/{name}"))
    unify_since_times([local.data, *others.values()])
    return Seen(local.node, local.generated_at, local.data, others, events)
