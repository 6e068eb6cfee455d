# SPDX-License-Identifier: Apache-2.0
"""Adding a module: what runs on the servers already, the catalogue, and how long a takeover would last. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from farmd.base.errors import FarmError
from farmd.console.texts import say
from farmd.console.views import story
from farmd.findings.catalogue.console import PACKAGE_NOT_ARRIVED
from farmd.findings.finding import reworded
from farmd.model.answers import CatalogueData, PlanData
from farmd.model.forecast import GONE_MS, MOVED_MS

_KINDS = {"farm": ("serves", "serves", "serves"), "mirror": ("serves", "ready", ""), "light": ("serves", "", "")}
"""Modes, with what three servers would do."""
_OPTION = re.compile(r"--(service|port|with|directory|to\b)( (UNIT|NODE|PATH|\d+/tcp))?")


def found(catalogues: Mapping[str, CatalogueData]) -> list[dict[str, str]]:
    """What runs on each server, and belongs to no module yet."""
    return [
        {"name": name, "title": _title(name, catalogue)[0], "unit": unit, "node": node}
        for node, catalogue in catalogues.items()
        for name, unit in catalogue.get("here", {}).items()
    ]


def kinds(catalogue: CatalogueData) -> list[dict[str, Any]]:
    """The catalogue by what servers do for a module."""
    modes = catalogue.get("modes", {})
    return [
        {"mode": mode, "cells": cells, "entries": {one: _title(one, catalogue) for one in modes if modes[one] == mode}}
        for mode, cells in _KINDS.items()
    ]


def _title(name: str, catalogue: CatalogueData) -> tuple[str, str]:
    """What it is, and a remark."""
    title, _, remark = catalogue["modules"][name].partition(": ")
    return (title if title == name else title[:1].upper() + title[1:]), remark


def in_fields(error: FarmError) -> FarmError:
    """A refusal that speaks of farmctl's options, with the form's fields instead."""

    def field(text: str) -> str:
        return _OPTION.sub(lambda option: say(f"add.{option[1]}_field"), text)

    return reworded(error, subject=field(error.subject), cause=field(error.cause), next_step=field(error.next_step))


def name_of(file: str) -> str:
    """A module's name from that of its package."""
    return re.sub(r"[^A-Za-z0-9_-]+", "-", file.removesuffix(".safe")).strip("-_")[:31]


def packed(form: Mapping[str, str]) -> dict[str, Any]:
    """A package with its macros, as the API takes them. Raises BadRequest."""
    if not form.get("package"):
        raise PACKAGE_NOT_ARRIVED.error()
    macros = {name.removeprefix("macro."): value for name, value in form.items() if name.startswith("macro.")}
    return {"module": form.get("name", "").strip(), "package": form["package"], "macros": macros}


def forecast(plan: PlanData) -> list[dict[str, Any]]:
    """Where the time of a takeover would go; nothing if it is not known how long the application starts."""
    start_ms = round(1000 * plan.get("starts_in_seconds", 0))
    parts = ((plan.get("lease_ms", GONE_MS), "add.gone"), (MOVED_MS, "add.moved"), (start_ms, "add.starts"))
    return story.budget([{"ms": ms, "what": say(key)} for ms, key in parts]) if start_ms else []
