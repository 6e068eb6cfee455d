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
from farmd.base.findings.catalogue.console import NO_SUCH_PAGE, SIGNED_OUT
from farmd.interfaces.console.forms import Forms
from farmd.interfaces.console.markup import manual_href, manual_page
from farmd.interfaces.console.pages import PAGES
from farmd.interfaces.console.renderer import STATIC, Renderer
from farmd.interfaces.console.signin import SignIn
from farmd.interfaces.console.views import overview
from farmd.interfaces.console.visit import (
    HEADERS,
    AsksFarmd,
    Visit,
    client_of,
    form_of,
    html_response,
    is_same_origin,
    visit_of,
)
from farmd.model.runtime.callers import AccessRole

_KINDS = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
_LIVE = re.compile(r"<!--live (\w+)-->(.*?)<!--/live-->", re.DOTALL)
_STATUS = {"not-found": 404, "not-permitted": 403, "refused": 409, "bad-request": 400}
_EVERY_S = 1.0
_TICKET_S = 30.0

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
                if method == "POST" and (unsent := await self._keep_unsent_text(request)):
                    return unsent
                return await answer(request)
            except FarmError as error:
                status = _STATUS.get(error.code, 503)
                return html_response(
                    self._renderer.templates.get_template("error.html").render(error=error, status=status), status
                )

        return Route(path, guarded, methods=[method])

    async def _keep_unsent_text(self, request: Request) -> Response | None:
        """Return a page that gives an editor's text back, if the session has ended; None if the form may be handled."""
        if not is_same_origin(request) or await visit_of(self._farmd, request) is not None:
            return None
        is_upload = request.headers.get("content-type", "").startswith("multipart/")
        form = {} if is_upload else await form_of(request)
        if "text" not in form:
            raise SIGNED_OUT.error()
        return html_response(self._renderer.templates.get_template("unsent.html").render(form=form), 403)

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
        has ended. Without `?at=` only the session is watched. `?role=` is the role for which the page was made.
        """
        try:
            visit = await visit_of(self._farmd, request)
        except FarmError:  # After an end the browser connects again, after an error status it does not.
            return Response("retry: 1000\nevent: trouble\ndata:\n\n", media_type="text/event-stream", headers=HEADERS)
        if visit is None or visit.role != request.query_params.get("role", visit.role):
            return Response("event: ended\ndata:\n\n", media_type="text/event-stream", headers=HEADERS)
        return StreamingResponse(self._stream_updates(request, visit), media_type="text/event-stream", headers=HEADERS)

    async def _stream_updates(self, request: Request, visit: Visit) -> AsyncIterator[str]:
        """Yield a server-sent event each second: the page's live parts if they changed, else a keep-alive.

        Also sends tickets for the other nodes' consoles. Ends when the session ends or its role changes.
        """
        where = urlsplit(request.query_params.get("at", ""))
        sent, ticket_s = "", -math.inf
        while True:
            made_s, parts, trouble = time.monotonic(), "{}", ""
            try:
                if where.path:
                    made_s, parts = await self._live_parts(visit, where.path, dict(parse_qsl(where.query)))
            except FarmError as error:
                trouble = str(error)
            try:
                # The parts may have been made for another user, so each update needs its own check.
                now = await visit_of(self._farmd, request)
                if now is None or now.role is not visit.role:
                    yield "event: again\ndata:\n\n"  # The browser may have a newer cookie. If not, it is told then.
                    return
                if not trouble:
                    yield "data: {}\n\n" if parts == sent else f"data: {parts}\n\n"
                    sent = parts
                if time.monotonic() - ticket_s > _TICKET_S:
                    yield f"event: ticket\ndata: {await visit.ticket(client_of(request))}\n\n"
                    ticket_s = time.monotonic()
            except FarmError as error:
                trouble = str(error)
            if trouble:
                yield f"event: trouble\ndata: {json.dumps(trouble)}\n\n"
            # Browsers ask for the parts again when they are due, so none shows old ones.
            await asyncio.sleep(_EVERY_S if trouble else max(0.01, made_s + _EVERY_S - time.monotonic()))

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
