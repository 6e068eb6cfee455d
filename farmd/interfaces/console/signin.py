# SPDX-License-Identifier: Apache-2.0
"""Signing in and out: with a password, with a company's account, or with the ticket of another server's console."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, unquote

from jinja2 import Environment
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from farmd.base.errors import FarmError, NotPermitted
from farmd.base.findings.catalogue.other_systems import PROVIDER_DENIES_LOGIN
from farmd.interfaces.console.visit import (
    AsksFarmd,
    ask,
    client_of,
    form_of,
    html_response,
    is_same_origin,
    session_of,
    set_session_cookie,
)

_COOKIE = "__Host-farmd-openid"
"""The cookie that lasts for the round trip to the OpenID provider: the browser's secret, and the page that it wants."""
_AWAY_S = 600


class SignIn:
    """The console's pages for signing in and out. Its `routes` need no session."""

    def __init__(self, farmd: AsksFarmd, templates: Environment) -> None:
        self._farmd = farmd
        self._templates = templates
        self.routes = [
            Route("/login", self._login, methods=["GET", "POST"]),
            Route("/logout", self._logout, methods=["POST"]),
            Route("/openid", self._openid),
        ]

    async def _login(self, request: Request) -> Response:
        """Handle `/login`: sign in with the posted password or a `?ticket=`, or else show the sign-in form.

        A ticket comes from another node's console. A password that another site posted is ignored. After signing in,
        the browser is redirected to the page `?to=`.
        """
        to = _local_path(request.query_params.get("to", "/"))
        body: dict[str, str] = {}
        if request.method == "POST" and is_same_origin(
            request
        ):  # Nobody is signed in as somebody else by another site.
            form = await form_of(request)
            body = {"name": form.get("name", ""), "password": form.get("password", "")}
        elif "ticket" in request.query_params:
            body = {"ticket": request.query_params["ticket"]}
        if body:
            return await self._start_session(request, "/v1/sessions", body, to)
        return await self._login_form(request, to)

    async def _logout(self, request: Request) -> Response:
        """Handle `/logout`: end the session on all nodes, clear its cookie, and redirect to `/login`.

        Another site's request changes nothing. If farmd cannot end the session, the cookie stays for another try.
        """
        response = RedirectResponse("/login", 303)
        if not is_same_origin(request):
            return response
        try:
            if session := session_of(request):
                await ask(self._farmd, "DELETE", "/v1/session", session=session, client=client_of(request))
        except NotPermitted:
            pass  # It has ended already.
        except FarmError as error:
            return html_response(self._templates.get_template("still-signed-in.html").render(error=error), 503)
        set_session_cookie(response, "")
        return response

    async def _openid(self, request: Request) -> Response:
        """Handle `/openid`: redirect the browser to the OpenID provider, or finish the sign-in when it comes back."""
        redirect = f"https://{request.headers.get('host')}/openid"
        given = request.query_params
        verifier, _, to = request.cookies.get(_COOKIE, "").partition(".")
        if "code" in given:
            body = {"code": given["code"], "state": given.get("state", ""), "verifier": verifier, "redirect": redirect}
            response = await self._start_session(request, "/v1/openid/session", body, _local_path("/" + unquote(to)))
            response.delete_cookie(_COOKIE, secure=True, httponly=True, samesite="lax")
            return response
        if "error" in given:
            description = given.get("error_description") or given["error"]
            return await self._login_form(request, "/", PROVIDER_DENIES_LOGIN.error(said=description))
        verifier, to = secrets.token_urlsafe(32), _local_path(given.get("to", "/"))
        try:
            body = {"verifier": verifier, "redirect": redirect}
            url = (await self._call_api(request, "POST", "/v1/openid", body))["url"]
        except FarmError as error:
            return await self._login_form(request, to, error)
        response = RedirectResponse(url, 303)
        kept = f"{verifier}.{quote(to[1:], safe='')}"
        response.set_cookie(_COOKIE, kept, max_age=_AWAY_S, secure=True, httponly=True, samesite="lax")
        return response

    async def _start_session(self, request: Request, path: str, body: Mapping[str, str], to: str) -> Response:
        """Post the credentials `body` to the API's `path`, set the session's cookie, and redirect to the page `to`.

        On failure, show the sign-in form with the error. If a ticket fails without being refused, as while farmd
        restarts, show the error page with status 503 instead, so that the browser tries again.
        """
        try:
            session = (await self._call_api(request, "POST", path, body))["session"]
        except FarmError as error:
            if "ticket" not in body or isinstance(error, NotPermitted):
                return await self._login_form(request, to, error)
            # After a change farmd restarts here, too. The browser asks again, and nobody has to sign in.
            html = self._templates.get_template("error.html").render(error=error, status=503)
            return html_response(html, 503)
        response = RedirectResponse(to, 303)
        set_session_cookie(response, session)
        return response

    async def _call_api(self, request: Request, method: str, path: str, body: Mapping[str, str] | None = None) -> Any:
        """Call farmd's API without a session, on behalf of the client of `request`, and return the answer's data."""
        return (await ask(self._farmd, method, path, body, client=client_of(request))).data

    async def _login_form(self, request: Request, to: str, failure: FarmError | None = None) -> Response:
        """Render the sign-in form that leads to the page `to`. With a `failure`, show it and answer with status 403."""
        company = ""
        with contextlib.suppress(FarmError):  # Passwords work without it.
            company = (await self._call_api(request, "GET", "/v1/openid"))["title"]
        values = {"failure": failure, "to": to, "host": request.url.hostname, "company": company}
        html = self._templates.get_template("login.html").render(values)
        return html_response(html, 403 if failure else 200)


def _local_path(to: str) -> str:
    """Return `to` if it is a path on this console, and else "/", so that no redirect leads to another site."""
    return to if to.startswith("/") and not to.startswith("//") and "\\" not in to else "/"
