# SPDX-License-Identifier: Apache-2.0
"""Builds the pages that prepare a change: a new module or VIP, and the editor."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.console import (
    NO_MODULE_TO_EDIT,
    NO_SUCH_TEMPLATE,
)
from farmd.base.findings.orders import ChangeOrder
from farmd.base.phrases import with_node_name
from farmd.interfaces.console import gate
from farmd.interfaces.console.page import MakePage, Page, PageAddress, get_from_all
from farmd.interfaces.console.seen import Seen
from farmd.interfaces.console.texts import say
from farmd.interfaces.console.views import add
from farmd.interfaces.console.views.editor import validation_errors
from farmd.interfaces.console.visit import ClusterPoller, Visit
from farmd.model.answers import PlanData
from farmd.model.runtime.callers import AccessRole

_TRY_S = 120
"""How long a changed configuration lasts unless somebody confirms it."""


async def add_vip_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the page with the form for a VIP and its ports. `?vip=ADDRESS` fills it in."""
    values = {"given": wanted.query}
    return Page("add-vip.html", say("vip.title"), await poller.poll(visit), "configuration", values)


async def add_module_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the current step of adding a module: choose a template, enter its VIP and options, or review the plan."""
    seen, given = await poller.poll(visit), wanted.query
    ready = given.get("ready", "")
    if not ready:
        catalogues = await get_from_all(seen, visit, "catalogue")
        choice = {
            "unmanaged": add.unmanaged_services(catalogues),
            "kinds": add.templates_by_mode(catalogues[seen.asked]),
        }
        return Page("add-module.html", say("add.title"), seen, values=choice)
    node = given.get("node", seen.asked)
    catalogue = (await visit.get("/v1/catalogue")).data
    if ready not in catalogue["modules"]:
        raise NO_SUCH_TEMPLATE.error(template=ready)
    names = ("vip", "service", "ports", "with", "to", "allow_from")
    asked = {name: given[name].strip() for name in names if given.get(name)}
    asked["directories"] = given.get("directories", "").replace("\r", "")
    values: dict[str, Any] = {
        "given": given,
        "node": node,
        "mode": catalogue["modes"][ready],
        "title": catalogue["modules"][ready],
    }
    if "vip" in asked:
        try:
            name = given.get("name", "").strip() or ready
            path = f"{seen.api(node)}/catalogue/{quote(ready, safe='')}"
            draft = (await visit.command("POST", path, asked)).data
            draft["notes"] = [with_node_name(node, note) for note in draft["notes"]]
            order = new_module_order(name, draft["text"], data_on=node if values["mode"] == "mirror" else "")
            return draft_page(seen, draft, await gate.offer_of(visit, seen, on_trial(order)))
        except FarmError as error:
            values["failure"] = add.with_field_names(error)
    return Page("add-module-where.html", say("add.title"), seen, values=values)


def new_module_order(name: str, text: str, *, data_on: str) -> ChangeOrder:
    """Return the order to add the module `name` with the module.toml `text`. A mirror begins with `data_on`'s files."""
    data = {"data_of": name, "data_on": data_on} if data_on else {}
    return ChangeOrder("configure", {"module": name, "module_toml": text, **data})


def on_trial(order: ChangeOrder) -> ChangeOrder:
    """Return the `order` for a change of settings, so that farmd undoes it unless somebody keeps it."""
    return order.with_fields({"confirm_s": _TRY_S})


def draft_page(seen: Seen, draft: PlanData, offer: gate.Offer) -> Page:
    """Build the page on which the user edits the `draft` of a new module, and agrees to the plan in `offer`."""
    name = offer.order.fields["module"]
    values: dict[str, Any] = {"name": name, "draft": draft, "forecast": add.forecast(draft), "offer": offer}
    values["validation_errors"] = validation_errors(offer.failure, draft["text"], name) if offer.failure else []
    return Page("add-module-plan.html", say("add.title"), seen, values=values)


async def configuration_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the editor page for farm.toml, or with `?module=NAME` for a module's file, with the list of revisions."""
    current = (await visit.get("/v1/configuration")).data
    module, modules = wanted.query.get("module", ""), current.get("modules", {})
    if module and module not in modules:
        raise NO_MODULE_TO_EDIT.error(module=module)
    values = {
        "current": current["revision"],
        "confirm_left_s": max(0, int(current.get("confirm_left_s") or 0)),
        "module": module,
        "modules": list(modules),
        "text": modules[module] if module else current["farm_toml"],
        "revisions": (await visit.get("/v1/configuration/revisions")).data["revisions"],
        "offer": None,
        "theirs": [],
        "looked_at": await _revision(visit, wanted.query.get("revision", "")),
        "validation_errors": [],
    }
    return Page("configuration.html", say("config.title"), await poller.poll(visit), "configuration", values)


async def _revision(visit: Visit, number: str) -> Mapping[str, Any] | None:
    """Fetch the configuration's revision `number` with its changes; None if `number` is not a number."""
    return (await visit.get(f"/v1/configuration/revisions/{number}")).data if number.isdecimal() else None


CHANGE_PAGES: tuple[tuple[str, MakePage, AccessRole], ...] = (
    ("/add/vip", add_vip_page, AccessRole.ADMIN),
    ("/add/module", add_module_page, AccessRole.ADMIN),
    ("/configuration", configuration_page, AccessRole.ADMIN),
)
"""Each page's path, the function that builds it, and the least role that may see it."""
