# SPDX-License-Identifier: Apache-2.0
"""Data for the pages that add a module: services that run already, templates, and a failover's forecast. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.console import PACKAGE_NOT_ARRIVED
from farmd.base.findings.finding import reworded
from farmd.interfaces.console.texts import say
from farmd.interfaces.console.views import story
from farmd.model.answers import CatalogueData, PlanData
from farmd.model.mirror.forecast import GONE_MS, MOVED_MS

_KINDS = {"farm": ("serves", "serves", "serves"), "mirror": ("serves", "ready", ""), "light": ("serves", "", "")}
"""For each mode of a module, the states of three nodes that illustrate it."""
_OPTION = re.compile(r"--(service|port|with|directory|allow-from|to\b)( (UNIT|NODE|PATH|NETWORK|\d+/tcp))?")


def unmanaged_services(catalogues: Mapping[str, CatalogueData]) -> list[dict[str, str]]:
    """List the running services that a template fits and that belong to no module yet.

    `catalogues` has each node's template catalogue, by node name. An entry has the template's `name` and `title`, the
    systemd `unit` and the `node`.
    """
    return [
        {"name": name, "title": _title(name, catalogue)[0], "unit": unit, "node": node}
        for node, catalogue in catalogues.items()
        for name, unit in catalogue.get("here", {}).items()
    ]


def templates_by_mode(catalogue: CatalogueData) -> list[dict[str, Any]]:
    """Group the templates in `catalogue` by module mode (farm, mirror, light), with one dict for each mode.

    A dict has the `mode`, the `cells` (states of three nodes that illustrate the mode), and as `entries` each
    template's title and remark by name.
    """
    modes = catalogue.get("modes", {})
    return [
        {
            "mode": mode,
            "cells": cells,
            "entries": {template: _title(template, catalogue) for template in modes if modes[template] == mode},
        }
        for mode, cells in _KINDS.items()
    ]


def _title(name: str, catalogue: CatalogueData) -> tuple[str, str]:
    title, _, remark = catalogue["modules"][name].partition(": ")
    return (title if title == name else title[:1].upper() + title[1:]), remark


def with_field_names(error: FarmError) -> FarmError:
    """Return `error` with the farmctl options that it names replaced by the labels of the form's fields."""

    def field(text: str) -> str:
        """Replace each farmctl option in `text` by the label of its field."""
        return _OPTION.sub(lambda option: say(f"add.{option[1]}_field"), text)

    return reworded(error, subject=field(error.subject), cause=field(error.cause), next_step=field(error.next_step))


def name_of(file: str) -> str:
    """Derive a valid module name from the name of its package `file`."""
    return re.sub(r"[^A-Za-z0-9_-]+", "-", file.removesuffix(".safe")).strip("-_")[:31]


def package_request(form: Mapping[str, str]) -> dict[str, Any]:
    """Return the API's request body for the package and macros in `form`. Raise BadRequest if it has no package."""
    if not form.get("package"):
        raise PACKAGE_NOT_ARRIVED.error()
    macros = {name.removeprefix("macro."): value for name, value in form.items() if name.startswith("macro.")}
    return {"module": form.get("name", "").strip(), "package": form["package"], "macros": macros}


def forecast(plan: PlanData) -> list[dict[str, Any]]:
    """Return the estimated phases of a failover of the module in `plan`, as rows for the page's timeline.

    The phases are noticing the failure, moving the clients and starting the application. The list is empty if the
    application's start time is unknown.
    """
    start_ms = round(1000 * plan.get("starts_in_seconds", 0))
    parts = ((plan.get("lease_ms", GONE_MS), "add.gone"), (MOVED_MS, "add.moved"), (start_ms, "add.starts"))
    return story.budget([{"ms": ms, "what": say(key)} for ms, key in parts]) if start_ms else []
