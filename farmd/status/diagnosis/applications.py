# SPDX-License-Identifier: Apache-2.0
"""Puts an application together from its modules and its shared path on all nodes. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from farmd.model.cluster.nodes import SILENT
from farmd.status.diagnosis.cluster import view_of
from farmd.status.diagnosis.verdict import ServiceState, ServiceVerdict

if TYPE_CHECKING:
    from farmd.model.answers import ApplicationData, ApplicationPart, FarmStatus, ModuleData, TimerData
    from farmd.model.sync import ReleaseData


def jobs_modules(statuses: Mapping[str, FarmStatus]) -> dict[str, str]:
    """Return the application's name for each module that only runs an application's workers and timers."""
    return {module["name"]: part["name"] for _, module, part in _parts(statuses) if module["name"] != part["name"]}


def whole_services(services: Sequence[ServiceVerdict], jobs: Mapping[str, str]) -> list[ServiceVerdict]:
    """Return `services` without the modules in `jobs`. An application is at risk if its jobs are down or at risk."""
    by_name = {service.name: service for service in services}
    for module, application in jobs.items():
        if module not in by_name or application not in by_name:
            continue
        part, whole = by_name.pop(module), by_name[application]
        if whole.state is ServiceState.SERVED and part.state in (ServiceState.DOWN, ServiceState.AT_RISK):
            by_name[application] = replace(whole, state=ServiceState.AT_RISK, why=part.why, code=part.code)
    return list(by_name.values())


def applications(statuses: Mapping[str, FarmStatus]) -> list[ApplicationData]:
    """Return each application with its hosts, release, workers and timers, in the order of the names."""
    by_name: dict[str, ApplicationData] = {}
    for node, module, part in _parts(statuses):
        name = part["name"]
        if name not in by_name:
            release = _release(part["path"], statuses)
            by_name[name] = {"name": name, "hosts": [], "release": release, "workers": {}, "timers": []}
        application = by_name[name]
        application["hosts"] = application["hosts"] or part["hosts"]
        failing = {check["resource"] for check in module["checks"] if check["state"] == "down"}
        for worker, check in part["workers"].items():
            nodes = application["workers"].setdefault(worker, [])
            if module["state"] in ("UP", "ALONE", "PRIM") and check not in failing:
                nodes.append(node)
        if module["name"] != name or module["mode"] == "mirror":
            application["timers"] = timers_of(module["name"], statuses)
    for _, module, part in _parts(statuses):
        workers = by_name[part["name"]]["workers"]
        for worker in part["workers"]:
            workers[worker] = workers[worker] or _unasked_owners(module["name"], statuses)
    return [by_name[name] for name in sorted(by_name)]


def _unasked_owners(module: str, statuses: Mapping[str, FarmStatus]) -> list[str]:
    """Return the nodes that have given no status, and run `module` by the view."""
    members = view_of(statuses)["members"]
    unasked = (member for member in members if member["name"] not in statuses and member["state"] not in SILENT)
    return [
        member["name"]
        for member in unasked
        if any(share["group"] == module and share["buckets"] for share in member["groups"])
    ]


def timers_of(module: str, statuses: Mapping[str, FarmStatus]) -> list[TimerData]:
    """Return the timers of `module` as its owner knows them, or else the node that knows of the latest runs."""
    copies = [data for status in statuses.values() for data in status.get("modules", ()) if data["name"] == module]

    def authority(data: ModuleData) -> tuple[bool, list[str]]:
        """Return the sort key that puts the best informed copy of the module last."""
        return data["state"] == "ALONE", [timer["last"]["due"] for timer in data.get("timers", ()) if timer["last"]]

    return max(copies, key=authority).get("timers", []) if copies else []


def _parts(statuses: Mapping[str, FarmStatus]) -> Iterator[tuple[str, ModuleData, ApplicationPart]]:
    for node, status in statuses.items():
        for module in status.get("modules", ()):
            if "application" in module:
                yield node, module, module["application"]


def _release(path: str, statuses: Mapping[str, FarmStatus]) -> ReleaseData | None:
    """Return the newest version of the shared `path` that any node has; None before the first."""
    releases = []
    for status in statuses.values():
        for sync in status.get("sync", ()):
            releases += [
                shared["release"] for shared in sync["paths"] if shared["path"] == path and "release" in shared
            ]
    return max(releases, key=lambda release: release["at"], default=None)
