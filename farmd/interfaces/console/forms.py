# SPDX-License-Identifier: Apache-2.0
"""Handles the forms of the console that change something. Each change goes through `gate`."""

from __future__ import annotations

import hashlib
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import quote

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from farmd.base.clock import utc_text
from farmd.base.errors import ConfigError, FarmError
from farmd.base.findings.catalogue.console import CROSS_SITE_REQUEST, SIGNED_OUT
from farmd.base.findings.consent import unanswered_plan
from farmd.base.findings.finding import reworded
from farmd.base.findings.orders import ChangeOrder
from farmd.client import Answer
from farmd.interfaces.console import gate
from farmd.interfaces.console.change_pages import draft_page, new_module_order, on_trial
from farmd.interfaces.console.order_pages import offer_page, operation_href, order_of
from farmd.interfaces.console.page import Page
from farmd.interfaces.console.renderer import Renderer
from farmd.interfaces.console.seen import Seen
from farmd.interfaces.console.texts import moment, say
from farmd.interfaces.console.views import add
from farmd.interfaces.console.views.add_vip import with_ports
from farmd.interfaces.console.views.editor import validation_errors
from farmd.interfaces.console.views.overview import node_href
from farmd.interfaces.console.views.question import back_of
from farmd.interfaces.console.visit import (
    HEADERS,
    AsksFarmd,
    FormFile,
    Visit,
    form_of,
    is_same_origin,
    visit_of,
)
from farmd.model.answers import PlanData

_PIECE = 512 << 10
"""The size in bytes of the pieces in which an uploaded package is sent on to farmd."""
_PACKAGE = 700 << 10
"""The size limit of an uploaded module, which is farmd's limit for all modules together."""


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
            "/order/{change}": self._order,
            "/operations/{ident}": self._steer,
            "/nodes/{name}/doctor": self._run_doctor,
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

    async def _order(self, request: Request) -> Response:
        """Handle the form of any change: show its plan, or send it with the consent to that plan."""
        visit, form = await self._visit_and_form(request)
        seen = await self._renderer.poller.poll(visit)
        order = order_of(seen, request.path_params["change"], request.query_params, form)
        order = order.with_fields(dict.fromkeys(form.get("anyway", "").split(), True))
        outcome = await gate.submit(visit, seen, order, form)
        if isinstance(outcome, gate.Offer):
            return self._renderer.render(await offer_page(visit, seen, outcome), visit, _status_of(outcome))
        return RedirectResponse("/", 303) if "later" in form else await self._show_result(visit, seen, order, outcome)

    async def _show_result(self, visit: Visit, seen: Seen, order: ChangeOrder, answer: Answer[Any]) -> Response:
        """Lead to the page that shows what `order` has done. A token in the `answer` is shown at once, and only now."""
        if order.row.kind:
            return RedirectResponse(operation_href(answer.data["record"]["ident"]), 303)
        if order.change == "invite":
            until = datetime.now(UTC) + timedelta(seconds=answer.data["valid_s"])
            page = await self._renderer.build(visit, "/add/server", {})
            return self._renderer.render(page, visit, invitation=answer.data, until=moment(utc_text(until)))
        if order.change == "set-user" and answer.data["token"]:
            page = await self._renderer.build(visit, "/users", {})
            return self._renderer.render(page, visit, token=answer.data["token"])
        return RedirectResponse(back_of(seen, order), 303)

    async def _ask_consent(self, visit: Visit, seen: Seen, offer: gate.Offer) -> Response:
        """Show the page of the order that another form has put together."""
        page = await offer_page(visit, seen, offer, f"/order/{offer.order.change}")
        return self._renderer.render(page, visit, _status_of(offer))

    async def _steer(self, request: Request) -> Response:
        """Resume or abort an operation."""
        visit, form = await self._visit_and_form(request)
        href = operation_href(request.path_params["ident"])
        try:
            await visit.command("POST", f"/v1{href}/{quote(form.get('do', ''), safe='')}", {})
        except FarmError as error:
            return self._renderer.render(await self._renderer.build(visit, href, {}), visit, 409, failure=error)
        return RedirectResponse(href, 303)

    async def _run_doctor(self, request: Request) -> Response:
        """Have a node examine itself, which changes nothing."""
        visit, _ = await self._visit_and_form(request)
        seen, node = await self._renderer.poller.poll(visit), request.path_params["name"]
        await visit.command("POST", f"{seen.api(node)}/checkup", {})
        return RedirectResponse(f"{node_href(node)}/doctor", 303)

    async def _invite(self, request: Request) -> Response:
        """Handle the form that invites a node: create a token, and show the command to join with."""
        visit, form = await self._visit_and_form(request)
        seen, order = await self._renderer.poller.poll(visit), ChangeOrder("invite")
        outcome = await gate.submit(visit, seen, order, form)
        if isinstance(outcome, gate.Offer):
            page = await self._renderer.build(visit, "/add/server", {})
            return self._renderer.render(page, visit, _status_of(outcome), offer=outcome)
        return await self._show_result(visit, seen, order, outcome)

    async def _add_vip(self, request: Request) -> Response:
        """Handle the form for a new VIP: show the editor with the new tables in farm.toml, and their plan."""
        visit, form = await self._visit_and_form(request)
        page = await self._renderer.build(visit, "/configuration", {})
        taken = {*page.seen.status["groups"], *(rule["name"] for rule in page.seen.status["rules"])}
        try:
            text = with_ports(page.values["text"], form.get("vip", ""), form.get("ports", ""), taken)
            edit = ChangeOrder("configure", {"based_on": page.values["current"]["number"], "farm_toml": text})
            offer = await gate.offer_of(visit, page.seen, on_trial(edit))
            if offer.failure is not None:
                raise offer.failure
        except FarmError as error:
            if isinstance(error, ConfigError):  # Its line is one that this person has never seen.
                error = reworded(error, subject=form.get("vip", ""))
            return self._renderer.render(await self._renderer.build(visit, "/add/vip", form), visit, 409, failure=error)
        return self._renderer.render(page, visit, text=text, offer=offer)

    async def _add_module(self, request: Request) -> Response:
        """Handle the form that adds a module to all nodes. It is removed again unless somebody confirms the change.

        Nobody would confirm it at night, so adding it later is another order, with a page of its own.
        """
        visit, form = await self._visit_and_form(request)
        seen = await self._renderer.poller.poll(visit)
        text = form.get("text", "").replace("\r\n", "\n")
        order = new_module_order(form.get("name", ""), text, data_on=form.get("data_on", ""))
        if "later" in form:
            offer = await gate.offer_again(visit, seen, order, form)
            if offer.plan is not None:
                return await self._ask_consent(visit, seen, replace(offer, at="02:00"))
        elif form.get("do") == "add":
            outcome = await gate.submit(visit, seen, on_trial(order), form)
            if not isinstance(outcome, gate.Offer):
                return RedirectResponse("/configuration", 303)
            offer = outcome
        else:
            offer = await gate.offer_again(visit, seen, on_trial(order), form)
        return self._renderer.render(draft_page(seen, PlanData(text=text, notes=[]), offer), visit, _status_of(offer))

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
        page = Page("add-package.html", say("add.title"), seen, values={"form": form, "review": review, "offer": None})
        if review["problem"]:
            return self._renderer.render(page, visit)
        # The next form has the macros' defaults as fields, and must make the same order.
        order = on_trial(ChangeOrder("configure", body | {"macros": review["macros"] | body["macros"]}, node))
        if form.get("do") == "add":
            outcome = await gate.submit(visit, seen, order, form)
        else:
            outcome = await gate.offer_again(visit, seen, order, form)
        if isinstance(outcome, gate.Offer):
            return self._renderer.render(page, visit, _status_of(outcome), offer=outcome)
        return RedirectResponse("/configuration", 303)

    async def _support(self, request: Request) -> Response:
        """Send the support archive, as `farmctl debug support` writes it, for download."""
        visit, _ = await self._visit_and_form(request)
        archive = (await visit.get("/v1/support")).data
        headers = {**HEADERS, "Content-Disposition": f'attachment; filename="{archive["name"]}"'}
        return Response(b64decode(archive["file"]), media_type="application/gzip", headers=headers)

    async def _upgrade(self, request: Request) -> Response:
        """Handle an uploaded farmd package: pass it to farmd, and show the plan to install it on all nodes."""
        visit = await self._require_visit(request)
        digest, offset = hashlib.sha256(), 0
        async for piece in FormFile(request).pieces(_PIECE):
            data = b64encode(piece).decode()
            await visit.command("POST", "/v1/upgrade/package", {"offset": offset, "data": data})
            digest.update(piece)
            offset += len(piece)
        seen = await self._renderer.poller.poll(visit)
        # Only this node has the package, also if the page goes on at another.
        order = ChangeOrder("upgrade-uploaded", {"sha256": digest.hexdigest(), "everywhere": True}, seen.asked)
        return await self._ask_consent(visit, seen, await gate.offer_of(visit, seen, order))

    async def _set_user(self, request: Request) -> Response:
        """Handle the form that adds or changes an account: show the plan, or the form again with the refusal."""
        visit, form = await self._visit_and_form(request)
        page = await self._renderer.build(visit, "/users", request.query_params)
        fields: dict[str, Any] = {"user": form.get("name", "").strip()}
        fields |= {key: form[key] for key in ("role", "password") if form.get(key)}
        fields |= {"token": True} if "token" in form else {}
        offer = await gate.offer_of(visit, page.seen, ChangeOrder("set-user", fields))
        if offer.plan is None:
            return self._renderer.render(page, visit, 409, failure=offer.failure, given=form)
        return await self._ask_consent(visit, page.seen, offer)

    async def _configure(self, request: Request) -> Response:
        """Handle the editor's form: show the plan of the typed text, or apply it until somebody confirms it."""
        visit, form = await self._visit_and_form(request)
        module = request.query_params.get("module", "")
        page = await self._renderer.build(visit, "/configuration", {"module": module})
        now = page.values["current"]["number"]
        # The revision that this user saw. If somebody else was faster, the user gets the newest one and may go on.
        based_on = int(form["revision"]) if form.get("revision", "").isdecimal() else now
        order = ChangeOrder("configure", {"based_on": based_on})
        if form.get("do") in ("confirm", "back"):
            verdict = {"confirm": True} if form["do"] == "confirm" else {"revision": max(0, now - 1)}
            return await self._keep_or_put_back(visit, page.seen, order.with_fields(verdict))
        text = form.get("text", "").replace("\r\n", "\n")  # Browsers send CRLF line ends.
        order = on_trial(order.with_fields({"module": module, "module_toml": text} if module else {"farm_toml": text}))
        if form.get("do") == "try":
            outcome = await gate.submit(visit, page.seen, order, form)
        else:
            outcome = await gate.offer_again(visit, page.seen, order, form)
        if not isinstance(outcome, gate.Offer):
            return RedirectResponse("/configuration", 303)
        values: dict[str, Any] = {"text": text, "offer": outcome, "failure": outcome.failure}
        if outcome.failure is not None:
            values["theirs"] = await self._changed_since(visit, based_on, now)
            values["validation_errors"] = validation_errors(outcome.failure, text, module)
        return self._renderer.render(page, visit, _status_of(outcome), **values)

    async def _keep_or_put_back(self, visit: Visit, seen: Seen, order: ChangeOrder) -> Response:
        """Send the `order` that ends a trial. Time runs, so its plan is shown only if farmd asks for consent."""
        try:
            await gate.send(visit, seen, order, {})
        except FarmError as error:
            failure = None if unanswered_plan(error) else error
            return await self._ask_consent(visit, seen, await gate.offer_again(visit, seen, order, {}, failure))
        return RedirectResponse("/configuration", 303)

    async def _changed_since(self, visit: Visit, seen: int, now: int) -> list[str]:
        """Return the changes of the configuration after revision `seen` up to `now`, as lines of `diff -u`.

        If a revision cannot be fetched, return the lines of the revisions before it.
        """
        lines: list[str] = []
        with suppress(FarmError):  # The refusal is shown all the same.
            for number in range(seen + 1, now + 1):
                lines += (await visit.get(f"/v1/configuration/revisions/{number}")).data["difference"].splitlines()
        return lines


def _status_of(offer: gate.Offer) -> int:
    return 200 if offer.failure is None else 409
