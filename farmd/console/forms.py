# SPDX-License-Identifier: Apache-2.0
"""Handles the forms of the console that change something."""

from __future__ import annotations

import hashlib
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import quote

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from farmd.base.clock import utc_text
from farmd.base.errors import ConfigError, FarmError
from farmd.console.change_pages import plan_page, with_preview
from farmd.console.commands import Call, build_question, loss_of, scheduled_call
from farmd.console.page import Page
from farmd.console.renderer import Renderer
from farmd.console.texts import moment, say
from farmd.console.views import add
from farmd.console.views.add_vip import with_ports
from farmd.console.views.editor import validation_errors
from farmd.console.views.replicas import replica_pair
from farmd.console.visit import (
    HEADERS,
    AsksFarmd,
    FormFile,
    Visit,
    form_of,
    is_same_origin,
    visit_of,
)
from farmd.findings.catalogue.accounts import ACCOUNT_EXISTS
from farmd.findings.catalogue.console import CROSS_SITE_REQUEST, SIGNED_OUT
from farmd.findings.finding import reworded
from farmd.model.answers import PlanData

_PIECE = 512 << 10
"""The size in bytes of the pieces in which an uploaded package is sent on to farmd."""
_CONFIGURATION = "/v1/configuration"
_PACKAGE = 700 << 10
"""The size limit of an uploaded module, which is farmd's limit for all modules together."""
_TRY_S = 120
"""How long a changed configuration lasts unless somebody confirms it."""


class Forms:
    """Passes what a signed-in user has posted on to farmd."""

    def __init__(self, farmd: AsksFarmd, renderer: Renderer) -> None:
        self._farmd = farmd
        self._renderer = renderer
        self.handlers: Mapping[str, Callable[[Request], Awaitable[Response]]] = {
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
        """The handler of each path that takes a POST."""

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
        seen = await self._renderer.poller.poll(visit)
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
            return self._renderer.render(
                page, visit, 409, question=await with_preview(visit, seen, asked), failure=refusal, loss=loss
            )
        return RedirectResponse("/" if later else asked.back, 303)

    async def _invite(self, request: Request) -> Response:
        """Handle the form that invites a node: create a token, and show the command to join with."""
        visit, _ = await self._visit_and_form(request)
        invitation = (await visit.command("POST", "/v1/invitations", {})).data
        page = Page("join.html", say("join.title"), await self._renderer.poller.poll(visit))
        until = datetime.now(UTC) + timedelta(seconds=invitation["valid_s"])
        return self._renderer.render(page, visit, invitation=invitation, until=moment(utc_text(until)))

    async def _add_vip(self, request: Request) -> Response:
        """Handle the form for a new VIP: show the editor with the new tables in farm.toml, validated but not yet
        applied.
        """
        visit, form = await self._visit_and_form(request)
        page = await self._renderer.build(visit, "/configuration", {})
        asking = await self._renderer.build(visit, "/add/vip", form)
        taken = {*page.seen.status["groups"], *(rule["name"] for rule in page.seen.status["rules"])}
        try:
            text = with_ports(page.values["text"], form.get("vip", ""), form.get("ports", ""), taken)
            comparison = (await visit.command("POST", f"{_CONFIGURATION}/difference", {"farm_toml": text})).data
        except FarmError as error:
            if isinstance(error, ConfigError):  # Its line is one that this person has never seen.
                error = reworded(error, subject=form.get("vip", ""))
            return self._renderer.render(asking, visit, 409, failure=error)
        return self._renderer.render(page, visit, text=text, **_comparison_values(comparison))

    async def _add_module(self, request: Request) -> Response:
        """Handle the form that adds a module to all nodes, now or at a later time.

        A module that is added now is removed again unless somebody confirms the change.
        """
        visit, form = await self._visit_and_form(request)
        seen = await self._renderer.poller.poll(visit)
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
            return self._renderer.render(plan_page(seen, body["module"], plan, error, data_on=data_on), visit, 409)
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
        seen = await self._renderer.poller.poll(visit)
        node, body = form.get("node", seen.asked), add.package_request(form)
        review = (await visit.command("POST", f"{seen.api(node)}/packages", body)).data
        page = Page("add-package.html", say("add.title"), seen, values={"form": form, "review": review})
        if form.get("do") != "add" or review["problem"]:
            return self._renderer.render(page, visit)
        try:
            await visit.command("POST", f"{seen.api(node)}/configuration", {**body, "confirm_s": _TRY_S})
        except FarmError as error:
            return self._renderer.render(page, visit, 409, failure=error)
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
        page = await self._renderer.build(visit, "/users", request.query_params)
        name, values = form.get("name", "").strip(), page.values
        body: dict[str, Any] = {key: form[key] for key in ("role", "password") if form.get(key)}
        if "token" in form:
            body["token"] = True
        try:
            if not values["changes"] and name in {account["name"] for account in values["users"]}:
                raise ACCOUNT_EXISTS.error(name=name)
            saved_account = (await visit.command("PUT", f"/v1/users/{quote(name, safe='')}", body)).data
        except FarmError as error:
            return self._renderer.render(page, visit, 409, failure=error, given=form)
        return (
            self._renderer.render(page, visit, token=saved_account["token"])
            if saved_account["token"]
            else RedirectResponse("/users", 303)
        )

    async def _configure(self, request: Request) -> Response:
        """Handle the editor's form: check the typed configuration, apply it until confirmed, confirm it, or roll it
        back.
        """
        visit, form = await self._visit_and_form(request)
        module = request.query_params.get("module", "")
        page = await self._renderer.build(visit, "/configuration", {"module": module})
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
            return self._renderer.render(page, visit, **shown, **_comparison_values(comparison))
        except FarmError as error:
            now = page.values["current"]["number"]
            theirs = await self._changed_since(visit, base.get("based_on", now), now)
            return self._renderer.render(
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
