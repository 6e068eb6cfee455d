# SPDX-License-Identifier: Apache-2.0
"""The console's HTTP handlers: pages, forms, and live updates of open pages."""

from __future__ import annotations

import asyncio
import hashlib
import json
import math
import re
import time
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, quote, urlsplit
from weakref import WeakValueDictionary

from jinja2 import DictLoader, Environment, StrictUndefined
from starlette.requests import Request
from starlette.responses import FileResponse, HTMLResponse, RedirectResponse, Response, StreamingResponse
from starlette.routing import Match, Route

from farmd import __version__
from farmd.base.clock import utc_text
from farmd.base.errors import ConfigError, FarmError
from farmd.console.commands import FOR_ADMINS, Call, build_question, loss_of, scheduled_call
from farmd.console.markup import ProseTemplate, manual_href, manual_page
from farmd.console.pages import PAGES, Page, PageAddress, plan_page, with_preview
from farmd.console.signin import SignIn
from farmd.console.texts import count, ended, moment, say
from farmd.console.views import add, overview
from farmd.console.views.add_vip import with_ports
from farmd.console.views.editor import validation_errors
from farmd.console.views.replicas import replica_pair
from farmd.console.visit import (
    HEADERS,
    RULES,
    AsksFarmd,
    ClusterPoller,
    FormFile,
    Visit,
    client_of,
    form_of,
    html_response,
    is_same_origin,
    set_session_cookie,
    visit_of,
)
from farmd.findings.catalogue.accounts import ACCOUNT_EXISTS
from farmd.findings.catalogue.console import CROSS_SITE_REQUEST, NO_SUCH_PAGE, PAGE_NEEDS_ROLE, SIGNED_OUT
from farmd.findings.finding import reworded
from farmd.joining.caller import PORT
from farmd.model.answers import PlanData
from farmd.model.network.rules import at_port
from farmd.model.runtime.callers import AccessRole

_STATIC = Path(__file__).with_name("static")
_KINDS = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
_LIVE = re.compile(r"<!--live (\w+)-->(.*?)<!--/live-->", re.DOTALL)
_STATUS = {"not-found": 404, "not-permitted": 403, "refused": 409, "bad-request": 400}
_EVERY_S = 1.0
_SESSION_S = 30.0
_PIECE = 512 << 10
"""The size in bytes of the pieces in which an uploaded package is sent on to farmd."""
_CONFIGURATION = "/v1/configuration"
_PACKAGE = 700 << 10
"""The size limit of an uploaded module, which is farmd's limit for all modules together."""
_TRY_S = 120
"""How long a changed configuration lasts unless somebody confirms it."""

_Shown = tuple[str, str, AccessRole]


class Console:
    """Serves all paths of the console (`routes`) with data from this node's farmd."""

    def __init__(self, farmd: AsksFarmd) -> None:
        self._farmd = farmd
        self._poller = ClusterPoller()
        self._parts: dict[_Shown, tuple[float, str]] = {}
        """What is sent to open pages, by path, query and role: several browsers may show the same page."""
        self._makes: WeakValueDictionary[_Shown, asyncio.Lock] = WeakValueDictionary()
        """A lock for each page, held while its parts are rendered. One lock for all would stop all pages while one
        waits for a dead node.
        """
        self._templates = _templates()
        self._pages = [(self._route(path, self._serve_page), make, least) for path, make, least in PAGES]

    @property
    def routes(self) -> list[Route]:
        """All paths of the console."""
        forms = {
            "/add/server": self._invite,
            "/add/vip": self._add_vip,
            "/add/module": self._add_module,
            "/add/package": self._add_package,
            "/users": self._set_user,
            "/configuration": self._configure,
            "/order/{what}": self._command,
            "/support": self._support,
            "/upgrade": self._upgrade,
        }
        return [
            *SignIn(self._farmd, self._templates).routes,
            Route("/live", self._live),
            Route("/static/{file}", self._static),
            self._route("/manual/{topic}", self._manual),
            *(self._route(path, answer, "POST") for path, answer in forms.items()),
            *(route for route, _, _ in self._pages),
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
                    self._templates.get_template("error.html").render(error=error, status=status), status
                )

        return Route(path, guarded, methods=[method])

    # -- pages ----------------------------------------------------------------------------------------------------

    async def _serve_page(self, request: Request) -> Response:
        """Answer a request for one of `PAGES`, or redirect to the sign-in form if there is no session."""
        visit = await visit_of(self._farmd, request)
        if visit is None:
            return _to_login(request)
        return self._render_page(await self._build_page(visit, request.url.path, dict(request.query_params)), visit)

    async def _build_page(self, visit: Visit, path: str, query: Mapping[str, str]) -> Page:
        """Build the page at `path` for the user of `visit`. Raise FarmError if it is unknown or needs a higher role."""
        for route, make, _ in self._pages:
            match, scope = route.matches({"type": "http", "method": "GET", "path": path})
            if match is Match.FULL:
                if not visit.role.may(least := self._required_role(path)):
                    raise PAGE_NEEDS_ROLE.error(path=path, role=least)
                kind = path.split("/")[1]
                return await make(self._poller, visit, PageAddress({"kind": kind, **scope["path_params"]}, query))
        raise NO_SUCH_PAGE.error(path=path)

    def _required_role(self, path: str) -> AccessRole:
        """Return the least role that may open the page at `path`; admin for an unknown path."""
        path = path.partition("?")[0]
        if path.removeprefix("/order/") in FOR_ADMINS:
            return AccessRole.ADMIN
        scope = {"type": "http", "method": "GET", "path": path}
        roles = (least for route, _, least in self._pages if route.matches(scope)[0] is Match.FULL)
        return next(roles, AccessRole.ADMIN)

    def _render_page(self, page: Page, visit: Visit, status: int = 200, **more: Any) -> HTMLResponse:
        """Render `page` for the user of `visit` as an HTML response with the HTTP status `status`.

        `more` has extra template values, which override those of the page. The response also renews the session's
        cookie if that is due.
        """
        seen = page.seen
        others = [
            (member["name"], f"https://{at_port(member['address'], PORT)}/")
            for member in (seen.living if seen.has_lease(seen.asked) else seen.nodes)  # Cut off, it hears nobody.
            if member["name"] != page.seen.asked and "address" in member
        ]
        html = self._templates.get_template(page.template).render(
            page=page,
            seen=page.seen,
            visit=visit,
            answers=page.answers,
            tab=overview.tab(seen, page.title),
            others=others,
            may_open=lambda path: visit.role.may(self._required_role(path)),
            version=__version__,
            **{"failure": None, **page.values, **more},
        )
        # An open page probes the other nodes' consoles before it moves there. A security policy cannot name IPv6
        # addresses.
        rules = " ".join((f"{RULES}; connect-src 'self'", *(url for _, url in others if "[" not in url)))
        response = html_response(html, status, rules)
        set_session_cookie(response, visit.renewed)
        return response

    async def _manual(self, request: Request) -> Response:
        """Serve a page of the manual, by its topic or a finding's code. It needs no sign-in, so it
        works without farmd.
        """
        asked = str(request.path_params["topic"])
        try:
            page = manual_page(manual_href(asked).rpartition("/")[2])
        except (KeyError, OSError) as error:
            raise NO_SUCH_PAGE.error(path=asked) from error
        return html_response(self._templates.get_template("manual.html").render(manual=page))

    async def _static(self, request: Request) -> Response:
        """Serve a style sheet, script or SVG image from the folder `static`, or status 404."""
        file = _STATIC / str(request.path_params["file"])
        if file.parent != _STATIC or file.suffix not in _KINDS or not file.is_file():
            return Response(status_code=404)
        # Pages ask for them with a fingerprint.
        headers = {"Cache-Control": "public, max-age=31536000, immutable", "X-Content-Type-Options": "nosniff"}
        return FileResponse(file, media_type=_KINDS[file.suffix], headers=headers)

    # -- commands ---------------------------------------------------------------------------------------------------

    async def _visit_and_form(self, request: Request) -> tuple[Visit, dict[str, str]]:
        """Return the signed-in user's visit and the fields of the form that `request` posts.

        Raise NotPermitted without a session, or if another site sent the request.
        """
        return await self._require_visit(request), await form_of(request)

    async def _require_visit(self, request: Request) -> Visit:
        """Return the visit of the signed-in user. Raise NotPermitted without a session, or if another site sent
        `request`.
        """
        if not is_same_origin(request):
            raise CROSS_SITE_REQUEST.error()
        visit = await visit_of(self._farmd, request)
        if visit is None:
            raise SIGNED_OUT.error()
        return visit

    async def _command(self, request: Request) -> Response:
        """Handle `POST /order/{what}`: send the API calls of a command that the user confirmed, and redirect.

        If the form asks for "later" and the command allows it, the calls are scheduled instead. If farmd refuses a
        call, the confirmation page is shown again with the error and status 409.
        """
        visit, form = await self._visit_and_form(request)
        seen = await self._poller.poll(visit)
        asked = build_question(seen, str(request.path_params["what"]), dict(request.query_params) | form)
        later = asked.can_wait and "later" in form
        try:
            for call in (scheduled_call(asked.title, asked.calls, form.get("at", "")),) if later else asked.calls:
                forced: dict[str, Any] = {"force": True} if asked.can_force and "force" in form and not later else {}
                if asked.may_lose and "accept" in form:
                    forced["accept"] = form["accept"]
                await visit.command(call.method, call.path, {**call.body, **forced})
        except FarmError as error:
            loss, refusal = loss_of(error, replica_pair(seen, asked.may_lose)) if asked.may_lose else ("", error)
            page = Page("command.html", asked.title, seen)
            return self._render_page(
                page, visit, 409, question=await with_preview(visit, seen, asked), failure=refusal, loss=loss
            )
        return RedirectResponse("/" if later else asked.back, 303)

    async def _invite(self, request: Request) -> Response:
        """Handle the form that invites a node: create a token, and show the command to join with."""
        visit, _ = await self._visit_and_form(request)
        invitation = (await visit.command("POST", "/v1/invitations", {})).data
        page = Page("join.html", say("join.title"), await self._poller.poll(visit))
        until = datetime.now(UTC) + timedelta(seconds=invitation["valid_s"])
        return self._render_page(page, visit, invitation=invitation, until=moment(utc_text(until)))

    async def _add_vip(self, request: Request) -> Response:
        """Handle the form for a new VIP: show the editor with the new tables in farm.toml, validated but not yet
        applied.
        """
        visit, form = await self._visit_and_form(request)
        page = await self._build_page(visit, "/configuration", {})
        asking = await self._build_page(visit, "/add/vip", form)
        taken = {*page.seen.status["groups"], *(rule["name"] for rule in page.seen.status["rules"])}
        try:
            text = with_ports(page.values["text"], form.get("vip", ""), form.get("ports", ""), taken)
            comparison = (await visit.command("POST", f"{_CONFIGURATION}/difference", {"farm_toml": text})).data
        except FarmError as error:
            if isinstance(error, ConfigError):  # Its line is one that this person has never seen.
                error = reworded(error, subject=form.get("vip", ""))
            return self._render_page(asking, visit, 409, failure=error)
        return self._render_page(page, visit, text=text, **_comparison_values(comparison))

    async def _add_module(self, request: Request) -> Response:
        """Handle the form that adds a module to all nodes, now or at a later time.

        A module that is added now is removed again unless somebody confirms the change.
        """
        visit, form = await self._visit_and_form(request)
        seen = await self._poller.poll(visit)
        text = form.get("text", "").replace("\r\n", "\n")
        body, later = {"module": form.get("name", ""), "module_toml": text}, "later" in form
        # The server stops it for the new mirror, and nobody else would say whose files that begins with.
        data_on = form.get("data_on", "")
        change = body | ({"data_of": body["module"], "data_on": data_on} if data_on else {})
        try:
            if later:
                await visit.command("POST", "/v1/configuration/difference", body)
                call = scheduled_call(
                    say("add.later", name=body["module"]), [Call("POST", _CONFIGURATION, change)], form.get("at", "")
                )
            else:
                call = Call("POST", _CONFIGURATION, {**change, "confirm_s": _TRY_S})
            await visit.command(call.method, call.path, call.body)
        except FarmError as error:
            plan = PlanData(text=text, notes=[])
            return self._render_page(plan_page(seen, body["module"], plan, error, data_on=data_on), visit, 409)
        return RedirectResponse("/" if later else "/configuration", 303)

    async def _add_package(self, request: Request) -> Response:
        """Handle an uploaded module package: first show what it would do, with its macros as fields, and then add it.

        The module is removed again unless somebody confirms the change.
        """
        visit = await self._require_visit(request)
        if request.headers.get("content-type", "").startswith("multipart/"):
            file = FormFile(request)
            form = {"package": b64encode(await file.whole(_PACKAGE)).decode()}
            form["name"] = add.name_of(file.name)
        else:
            form = await form_of(request)
        seen = await self._poller.poll(visit)
        node, body = form.get("node", seen.asked), add.package_request(form)
        review = (await visit.command("POST", f"{seen.api(node)}/packages", body)).data
        page = Page("add-package.html", say("add.title"), seen, values={"form": form, "review": review})
        if form.get("do") != "add" or review["problem"]:
            return self._render_page(page, visit)
        try:
            await visit.command("POST", f"{seen.api(node)}/configuration", {**body, "confirm_s": _TRY_S})
        except FarmError as error:
            return self._render_page(page, visit, 409, failure=error)
        return RedirectResponse("/configuration", 303)

    async def _support(self, request: Request) -> Response:
        """Send the support archive, as `farmctl debug support` writes it, for download."""
        visit, _ = await self._visit_and_form(request)
        archive = (await visit.get("/v1/support")).data
        headers = {**HEADERS, "Content-Disposition": f'attachment; filename="{archive["name"]}"'}
        return Response(b64decode(archive["file"]), media_type="application/gzip", headers=headers)

    async def _upgrade(self, request: Request) -> Response:
        """Handle an uploaded farmd package: pass it to farmd, which installs it on all nodes, one after the other."""
        visit = await self._require_visit(request)
        digest, offset = hashlib.sha256(), 0
        async for piece in FormFile(request).pieces(_PIECE):
            data = b64encode(piece).decode()
            await visit.command("POST", "/v1/upgrade/package", {"offset": offset, "data": data})
            digest.update(piece)
            offset += len(piece)
        await visit.command("POST", "/v1/upgrade", {"sha256": digest.hexdigest(), "everywhere": True})
        return RedirectResponse("/upgrade", 303)

    async def _set_user(self, request: Request) -> Response:
        """Handle the form that adds or changes an account. A new API token is shown on the answering page."""
        visit, form = await self._visit_and_form(request)
        page = await self._build_page(visit, "/users", request.query_params)
        name, values = form.get("name", "").strip(), page.values
        body: dict[str, Any] = {key: form[key] for key in ("role", "password") if form.get(key)}
        if "token" in form:
            body["token"] = True
        try:
            if not values["changes"] and name in {account["name"] for account in values["users"]}:
                raise ACCOUNT_EXISTS.error(name=name)
            saved_account = (await visit.command("PUT", f"/v1/users/{quote(name, safe='')}", body)).data
        except FarmError as error:
            return self._render_page(page, visit, 409, failure=error, given=form)
        return (
            self._render_page(page, visit, token=saved_account["token"])
            if saved_account["token"]
            else RedirectResponse("/users", 303)
        )

    async def _configure(self, request: Request) -> Response:
        """Handle the editor's form: check the typed configuration, apply it until confirmed, confirm it, or roll it
        back.
        """
        visit, form = await self._visit_and_form(request)
        module = request.query_params.get("module", "")
        page = await self._build_page(visit, "/configuration", {"module": module})
        # Browsers send CRLF line ends.
        text = form.get("text", "").replace("\r\n", "\n")
        shown: dict[str, Any] = {"text": text} if text else {}
        # The revision that this user saw. If somebody else was faster, the user gets the newest one and may go on.
        base = {"based_on": int(form["revision"])} if form.get("revision", "").isdecimal() else {}
        try:
            action = form.get("do", "check")
            if action in ("confirm", "back"):
                before = max(0, page.values["current"]["number"] - 1)
                body = {"confirm": True} if action == "confirm" else {"revision": before}
                await visit.command("POST", "/v1/configuration", base | body)
                return RedirectResponse("/configuration", 303)
            path = "/v1/configuration" + ("/difference" if action == "check" else "")
            changed = {"module": module, "module_toml": text} if module else {"farm_toml": text}
            body = base | changed | ({"confirm_s": _TRY_S} if action == "try" else {})
            comparison = (await visit.command("POST", path, body)).data
            if action == "try":
                return RedirectResponse("/configuration", 303)
            return self._render_page(page, visit, **shown, **_comparison_values(comparison))
        except FarmError as error:
            now = page.values["current"]["number"]
            theirs = await self._changed_since(visit, base.get("based_on", now), now)
            return self._render_page(
                page,
                visit,
                409,
                **shown,
                failure=error,
                theirs=theirs,
                validation_errors=validation_errors(error, text, module),
            )

    async def _changed_since(self, visit: Visit, seen: int, now: int) -> list[str]:
        """Return the changes of the configuration after revision `seen` up to `now`, as lines of `diff -u`.

        If a revision cannot be fetched, return the lines of the revisions before it.
        """
        lines: list[str] = []
        with suppress(FarmError):  # The refusal is shown all the same.
            for number in range(seen + 1, now + 1):
                lines += (await visit.get(f"/v1/configuration/revisions/{number}")).data["difference"].splitlines()
        return lines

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
                page = await self._build_page(visit, path, query)
                html = bytes(self._render_page(page, visit).body).decode()
                tab = overview.tab(page.seen, page.title)
                update = {"title": tab.title.replace("`", ""), "tab": tab.icon, "parts": dict(_LIVE.findall(html))}
                self._parts[key] = (time.monotonic(), json.dumps(update))
            return self._parts[key]


def _comparison_values(comparison: Mapping[str, Any]) -> dict[str, Any]:
    """Return the editor's template values for farmd's `comparison` of a change: its text, diff and warnings."""
    diff = comparison.get(
        "diff", comparison["difference"]
    )  # In release 80bd2e1d the warnings are a part of `difference`.
    return {
        "change_summary": comparison["text"],
        "difference": diff.splitlines(),
        "prices": comparison.get("warnings", []),
    }


def _to_login(request: Request) -> Response:
    """Return a redirect to the sign-in form, which leads back to the requested page afterwards."""
    where = request.url.path + (f"?{request.url.query}" if request.url.query else "")
    return RedirectResponse("/login" if where == "/" else f"/login?to={quote(where, safe='/')}", 303)


@cache
def _templates() -> Environment:
    """Return the Jinja environment of the console, with all templates read into memory."""
    digest = hashlib.sha256(b"".join(file.read_bytes() for file in sorted(_STATIC.iterdir()))).hexdigest()
    templates = Environment(
        # An upgrade replaces the files while this process goes on.
        loader=DictLoader({file.name: file.read_text() for file in _STATIC.with_name("templates").iterdir()}),
        autoescape=True,
        trim_blocks=True,
        lstrip_blocks=True,
        undefined=StrictUndefined,
    )
    templates.globals.update(
        say=say, moment=moment, count=count, quote=lambda text: quote(text, safe=""), assets=digest[:12]
    )
    templates.globals["manual_href"] = manual_href
    templates.template_class = ProseTemplate
    templates.filters["ended"] = ended
    return templates
