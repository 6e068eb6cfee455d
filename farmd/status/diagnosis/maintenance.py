# SPDX-License-Identifier: Apache-2.0
"""Tells a maintenance from an outage, by the entries that the nodes report. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from farmd.base.findings.catalogue.maintenance import MAINTENANCE_OVERRUN
from farmd.base.findings.finding import Finding
from farmd.model.maintenance import MaintenancePhase
from farmd.status.diagnosis.serving import Serving

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus
    from farmd.model.maintenance import MaintenanceData

_SETTLING_S = 20.0
"""An operation's maintenance ends when the first node serves. The others get so much longer."""


def _newest_entries(statuses: Mapping[str, FarmStatus]) -> list[MaintenanceData]:
    """Return the newest data about each maintenance in `statuses`."""
    entries = [entry for status in statuses.values() for entry in status.get("maintenance", ())]
    entries.sort(key=lambda entry: entry["version"])
    return list({(entry["module"], entry["by_operation"]): entry for entry in entries}.values())


def with_maintenance(
    services: Mapping[str, Serving], statuses: Mapping[str, FarmStatus]
) -> tuple[dict[str, Serving], set[str]]:
    """Return `services` as their maintenances make them, and the names of those whose problems are expected."""
    changed, excused = dict(services), set()
    for entry in _newest_entries(statuses):
        application, is_open = entry["module"], entry["phase"] != MaintenancePhase.OVER
        for name in _modules_of(application, statuses) & services.keys():
            service, is_jobs = changed[name], name != application
            if not entry["by_operation"]:
                changed[name] = replace(service, is_in_maintenance=True) if is_open and not is_jobs else service
            elif entry["has_overrun"] and not is_jobs:
                changed[name] = Serving(name, [], False, [], {}, {}, client_findings=[_overrun(entry)])
                excused.add(name)
            elif is_open or (entry["seconds"] < _SETTLING_S and is_jobs and not service.nodes):
                changed[name] = Serving(name, service.nodes, True, [], {}, {}, is_in_maintenance=True)
                excused.add(name)
            elif entry["seconds"] < _SETTLING_S and service.nodes:
                excused.add(name)
    return changed, excused


def _overrun(entry: MaintenanceData) -> Finding:
    return MAINTENANCE_OVERRUN(module=entry["module"], what=entry["what"])


def _modules_of(application: str, statuses: Mapping[str, FarmStatus]) -> set[str]:
    modules = (
        module for status in statuses.values() for module in status.get("modules", ()) if "application" in module
    )
    return {application, *(module["name"] for module in modules if module["application"]["name"] == application)}
