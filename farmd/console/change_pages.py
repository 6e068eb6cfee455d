# SPDX-License-Identifier: Apache-2.0
"""Builds the pages that prepare a change: a command's question, a new module or VIP, and the editor."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import quote

from farmd.base.errors import FarmError
from farmd.base.phrases import with_node_name
from farmd.console.commands import CommandQuestion, build_question, with_prediction
from farmd.console.page import MakePage, Page, PageAddress, get_from_all
from farmd.console.seen import Seen
from farmd.console.texts import say
from farmd.console.views import add
from farmd.console.views.editor import validation_errors
from farmd.console.visit import ClusterPoller, Visit
from farmd.findings.catalogue.console import (
    MODULE_NAME_TAKEN,
    NO_MODULE_TO_EDIT,
    NO_SUCH_TEMPLATE,
)
from farmd.model.answers import PlanData
from farmd.model.runtime.callers import AccessRole


async def command_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the page that asks for confirmation before a command."""
    seen = await poller.poll(visit)
    asked = await with_preview(visit, seen, build_question(seen, wanted.path["what"], wanted.query))
    return Page("command.html", asked.title, seen, values={"question": asked, "loss": ""})


async def with_preview(visit: Visit, seen: Seen, asked: CommandQuestion) -> CommandQuestion:
    """Return the question `asked` with the nodes' shares before and after; unchanged if farmd cannot predict them."""
    if asked.preview is not None:
        with suppress(FarmError):
            return with_prediction(seen, asked, asked.preview, (await visit.get(asked.preview.path)).data)
    return asked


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
            if name in seen.module_names():
                raise MODULE_NAME_TAKEN.error(module=name)
            path = f"{seen.api(node)}/catalogue/{quote(ready, safe='')}"
            plan = (await visit.command("POST", path, asked)).data
            plan["notes"] = [with_node_name(node, note) for note in plan["notes"]]
            return plan_page(seen, name, plan, data_on=node if values["mode"] == "mirror" else "")
        except FarmError as error:
            values["failure"] = add.with_field_names(error)
    return Page("add-module-where.html", say("add.title"), seen, values=values)


def plan_page(seen: Seen, name: str, plan: PlanData, failure: FarmError | None = None, *, data_on: str) -> Page:
    """Build the page on which the user reviews and edits the `plan` for the new module `name`.

    `failure` is the error of an earlier attempt, which the page shows. `data_on` is the node that has the module's
    data; "" if there is none.
    """
    values: dict[str, Any] = {
        "name": name,
        "plan": plan,
        "forecast": add.forecast(plan),
        "failure": failure,
        "data_on": data_on,
    }
    values["validation_errors"] = validation_errors(failure, plan["text"], name) if failure else []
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
        "difference": [],
        "prices": [],
        "theirs": [],
        "looked_at": await _revision(visit, wanted.query.get("revision", "")),
        "validation_errors": [],
        "change_summary": "",
    }
    return Page("configuration.html", say("config.title"), await poller.poll(visit), "configuration", values)


async def _revision(visit: Visit, number: str) -> Mapping[str, Any] | None:
    """Fetch the configuration's revision `number` with its changes; None if `number` is not a number."""
    return (await visit.get(f"/v1/configuration/revisions/{number}")).data if number.isdecimal() else None


CHANGE_PAGES: tuple[tuple[str, MakePage, AccessRole], ...] = (
    ("/order/{what}", command_page, AccessRole.CONTROL),
    ("/add/vip", add_vip_page, AccessRole.ADMIN),
    ("/add/module", add_module_page, AccessRole.ADMIN),
    ("/configuration", configuration_page, AccessRole.ADMIN),
)
"""Each page's path, the function that builds it, and the least role that may see it."""
