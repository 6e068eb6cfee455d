# SPDX-License-Identifier: Apache-2.0
"""The console's HTTP handlers: pages, forms, and live updates of open pages."""

from __future__ import annotations

import asyncio
import json
import math
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from urllib.parse import parse_qsl, quote, urlsplit
from weakref import WeakValueDictionary

from starlette.requests import Request
from starlette.responses import FileResponse, RedirectResponse, Response, StreamingResponse
from starlette.routing import Route

from farmd.base.errors import FarmError
from farmd.console.forms import Forms
from farmd.console.markup import manual_href, manual_page
from farmd.console.pages import PAGES
from farmd.console.renderer import STATIC, Renderer
from farmd.console.signin import SignIn
from farmd.console.views import overview
from farmd.console.visit import (
    HEADERS,
    AsksFarmd,
    Visit,
    client_of,
    html_response,
    visit_of,
)
from farmd.findings.catalogue.console import NO_SUCH_PAGE
from farmd.model.runtime.callers import AccessRole

_KINDS = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
_LIVE = re.compile(r"<!--live (\w+)-->(.*?)<!--/live-->", re.DOTALL)
_STATUS = {"not-found": 404, "not-permitted": 403, "refused": 409, "bad-request": 400}
_EVERY_S = 1.0
_SESSION_S = 30.0

_Shown = tuple[str, str, AccessRole]


class Console:
    """Serves all paths of the console (`routes`) with data from this node's farmd."""

    def __init__(self, farmd: AsksFarmd) -> None:
        self._farmd = farmd
        self._renderer = Renderer()
        self._parts: dict[_Shown, tuple[float, str]] = {}
        """What is sent to open pages, by path, query and role: several browsers may show the same page."""
        self._makes: WeakValueDictionary[_Shown, asyncio.Lock] = WeakValueDictionary()
        """A lock for each page, held while its parts are rendered. One lock for all would stop all pages while one
        waits for a dead node.
        """

    @property
    def routes(self) -> list[Route]:
        """All paths of the console."""
        forms = Forms(self._farmd, self._renderer).handlers
        return [
            *SignIn(self._farmd, self._renderer.templates).routes,
            Route("/live", self._live),
            Route("/static/{file}", self._static),
            self._route("/manual/{topic}", self._manual),
            *(self._route(path, answer, "POST") for path, answer in forms.items()),
            *(self._route(path, self._serve_page) for path, _, _ in PAGES),
        ]

    def _route(self, path: str, answer: Callable[[Request], Awaitable[Response]], method: str = "GET") -> Route:
        """Return a route for `path` that calls `answer`, and shows the error page if that raises FarmError."""

        async def guarded(request: Request) -> Response:
            """Call the handler, and turn a FarmError into the error page with a fitting HTTP status."""
            try:
                return await answer(request)
            except FarmError as error:
                status = _STATUS.get(error.code, 503)
                return html_response(
                    self._renderer.templates.get_template("error.html").render(error=error, status=status), status
                )

        return Route(path, guarded, methods=[method])

    # -- pages ----------------------------------------------------------------------------------------------------

    async def _serve_page(self, request: Request) -> Response:
        """Answer a request for one of `PAGES`, or redirect to the sign-in form if there is no session."""
        visit = await visit_of(self._farmd, request)
        if visit is None:
            return _to_login(request)
        return self._renderer.render(
            await self._renderer.build(visit, request.url.path, dict(request.query_params)), visit
        )

    async def _manual(self, request: Request) -> Response:
        """Serve a page of the manual, by its topic or a finding's code. It needs no sign-in, so it
        works without farmd.
        """
        asked = str(request.path_params["topic"])
        try:
            page = manual_page(manual_href(asked).rpartition("/")[2])
        except (KeyError, OSError) as error:
            raise NO_SUCH_PAGE.error(path=asked) from error
        return html_response(self._renderer.templates.get_template("manual.html").render(manual=page))

    async def _static(self, request: Request) -> Response:
        """Serve a style sheet, script or SVG image from the folder `static`, or status 404."""
        file = STATIC / str(request.path_params["file"])
        if file.parent != STATIC or file.suffix not in _KINDS or not file.is_file():
            return Response(status_code=404)
        # Pages ask for them with a fingerprint.
        headers = {"Cache-Control": "public, max-age=31536000, immutable", "X-Content-Type-Options": "nosniff"}
        return FileResponse(file, media_type=_KINDS[file.suffix], headers=headers)

    # -- what changes on an open page -----------------------------------------------------------------------------

    async def _live(self, request: Request) -> Response:
        """Handle `/live`: stream updates of the page `?at=` as server-sent events, or tell the browser that the session
        ended.
        """
        try:
            visit = await visit_of(self._farmd, request)
        except FarmError:  # After an end the browser connects again, after an error status it does not.
            return Response("retry: 1000\nevent: trouble\ndata:\n\n", media_type="text/event-stream", headers=HEADERS)
        if visit is None:
            return Response("event: ended\ndata:\n\n", media_type="text/event-stream", headers=HEADERS)
        where = urlsplit(request.query_params.get("at", "/"))
        stream = self._stream_updates(request, visit, where.path, dict(parse_qsl(where.query)))
        return StreamingResponse(stream, media_type="text/event-stream", headers=HEADERS)

    async def _stream_updates(
        self, request: Request, visit: Visit, path: str, query: Mapping[str, str]
    ) -> AsyncIterator[str]:
        """Yield a server-sent event each second: the live parts of the page at `path` if they changed, else a
        keep-alive.

        Also sends tickets for the other nodes' consoles, and ends when the session ends or its role changes.
        """
        sent, ticket, checked_s = "", "", -math.inf
        while True:
            try:
                if time.monotonic() - checked_s > _SESSION_S:
                    checked_s = time.monotonic()
                    now = await visit_of(self._farmd, request)
                    if now is None or now.role is not visit.role:
                        yield "event: ended\ndata:\n\n"
                        return
                    ticket = await visit.ticket(client_of(request))
                made_s, parts = await self._live_parts(visit, path, query)
                yield "data: {}\n\n" if parts == sent else f"data: {parts}\n\n"
                sent = parts
                if ticket:
                    yield f"event: ticket\ndata: {ticket}\n\n"
                    ticket = ""
                # Browsers ask for them again when they are due, so none shows old ones.
                await asyncio.sleep(max(0.01, made_s + _EVERY_S - time.monotonic()))
            except FarmError as error:
                yield f"event: trouble\ndata: {json.dumps(str(error))}\n\n"
                await asyncio.sleep(_EVERY_S)

    async def _live_parts(self, visit: Visit, path: str, query: Mapping[str, str]) -> tuple[float, str]:
        """Return when the self-updating parts of the page at `path` were rendered (monotonic time), and their JSON.

        They are rendered once a second for all users with the same role.
        """
        key = (path, json.dumps(query, sort_keys=True), visit.role)
        async with self._makes.setdefault(key, asyncio.Lock()):
            now_s = time.monotonic()
            self._parts = {key: made for key, made in self._parts.items() if now_s - made[0] < _EVERY_S}
            if key not in self._parts:
                page = await self._renderer.build(visit, path, query)
                html = bytes(self._renderer.render(page, visit).body).decode()
                tab = overview.tab(page.seen, page.title)
                update = {"title": tab.title.replace("`", ""), "tab": tab.icon, "parts": dict(_LIVE.findall(html))}
                self._parts[key] = (time.monotonic(), json.dumps(update))
            return self._parts[key]


def _to_login(request: Request) -> Response:
    """Return a redirect to the sign-in form, which leads back to the requested page afterwards."""
    where = request.url.path + (f"?{request.url.query}" if request.url.query else "")
    return RedirectResponse("/login" if where == "/" else f"/login?to={quote(where, safe='/')}", 303)
