# SPDX-License-Identifier: Apache-2.0
"""Builds the page of any change of the table, and the page that follows planned work."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import quote

from farmd.base.errors import FarmError, NotPermitted
from farmd.base.findings.catalogue.api import NOT_A_TIME
from farmd.base.findings.orders import ChangeOrder
from farmd.base.terminal import printable
from farmd.interfaces.console import gate
from farmd.interfaces.console.orders import fields_of, read_order
from farmd.interfaces.console.page import MakePage, Page, PageAddress
from farmd.interfaces.console.seen import Seen
from farmd.interfaces.console.texts import TEXTS, say
from farmd.interfaces.console.views.question import (
    back_of,
    field_of,
    options_of,
    overrides_of,
    question_of,
    with_prediction,
)
from farmd.interfaces.console.visit import ClusterPoller, Visit
from farmd.model.runtime.callers import AccessRole

_WATCHED_S = 1.0
"""How long to wait for an answer that an open page asks for each second."""
_LATEST_STEPS = 500


def order_of(seen: Seen, change: str, query: Mapping[str, str], form: Mapping[str, str]) -> ChangeOrder:
    """Return the order that a page's `query` and `form` give for `change`. Raises FarmError."""
    order = read_order(change, query, form)
    field = field_of(seen, order)
    return order if field is None else order.with_fields({field.name: field.value})


async def order_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the page that shows the plan of the change that `wanted` names, and asks for consent."""
    seen = await poller.poll(visit)
    order = order_of(seen, wanted.path["change"], wanted.query, {})
    return await offer_page(visit, seen, await gate.offer_of(visit, seen, order))


async def offer_page(visit: Visit, seen: Seen, offer: gate.Offer, action: str = "") -> Page:
    """Build the page that shows `offer`. Its form goes to the path `action`, by default to the page's own address."""
    order = offer.order
    question = question_of(seen, order, offer.plan.what if offer.plan else "")
    if question.preview is not None and offer.plan is not None:
        with suppress(FarmError):
            predicted = (await visit.get(question.preview.path)).data
            question = with_prediction(seen, question, question.preview, predicted)
    field = field_of(seen, order)
    values = {
        "offer": offer,
        "question": question,
        "field": field,
        "hidden": {name: text for name, text in fields_of(order).items() if not field or name != f"{field.name}:"},
        "anyway": " ".join(await gate.override_for(visit, seen, offer, overrides_of(order))),
        "asks_for_time": offer.at is not None and offer.failure is not None and NOT_A_TIME.matches(offer.failure),
        "options": "" if action else printable(options_of(order)),
        "back": back_of(seen, order),
        "action": action,
    }
    return Page("order.html", question.title, seen, values=values)


def operation_href(ident: str) -> str:
    """Return the URL of the page that follows the operation `ident`."""
    return f"/operations/{quote(ident, safe='')}"


async def operation_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the page that follows an operation, from its wait in line to its end.

    Who lacks its role sees what the status says of it: while the cluster's keys change, nobody is an administrator.
    """
    seen, ident = await poller.poll(visit), wanted.path["ident"]
    try:
        progress = await _progress(visit, seen, ident)
    except NotPermitted:
        summary = next((data for data in seen.status.get("operations", ()) if data["ident"] == ident), None)
        if summary is None:
            raise
        progress = {"record": summary, "steps": [], "holds_lock": True}
    record = progress["record"]
    phase = "lost" if record["phase"] == "running" and not progress["holds_lock"] else record["phase"]
    values = {
        "record": record,
        "phase": phase,
        "state": TEXTS.get(f"operation.is_{phase}", phase).format(node=record["leader"]),
        "text": printable("\n".join(step["text"] for step in progress["steps"][-_LATEST_STEPS:])),
        "may_steer": "order" in record,
    }
    return Page("operation.html", say("operation.title", what=record["what"]), seen, values=values)


async def _progress(visit: Visit, seen: Seen, ident: str) -> Mapping[str, Any]:
    """Fetch the record and the steps of an operation from its leader; only this node's record if that is silent."""
    progress: Mapping[str, Any] = (await visit.get(f"/v1{operation_href(ident)}")).data
    record = progress["record"]
    if record["leader"] != seen.asked:
        with suppress(FarmError):
            path = seen.api(record["leader"]) + operation_href(record["ident"])
            progress = (await visit.get(path, within_s=_WATCHED_S)).data
    return progress


ORDER_PAGES: tuple[tuple[str, MakePage, AccessRole], ...] = (
    ("/order/{change}", order_page, AccessRole.CONTROL),
    ("/operations/{ident}", operation_page, AccessRole.MONITOR),
)
"""Each page's path, the function that builds it, and the least role that may see it. farmd knows each change's role."""
