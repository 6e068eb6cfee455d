# SPDX-License-Identifier: Apache-2.0
"""Follows a node that has just joined until it serves, and says what it lacks otherwise."""

from __future__ import annotations

from farmd.base.findings.catalogue import sync
from farmd.base.findings.catalogue.upload_folders import UPLOADS_BEHIND
from farmd.base.terminal import printable
from farmd.control.operations.clients import Clients
from farmd.control.operations.module_changes.module_condition import condition, start_failure
from farmd.control.operations.progress import Polls, Progress, Steps, ignoring_errors, wait
from farmd.model.answers import FarmStatus, ModuleData

_SERVES_S = 900.0
"""`prepare` may download and build for minutes."""
_LISTENERS_S = 5.0
_SETTLE_POLLS = 40
"""A state that neither ends by itself nor names a remedy is reported after so many polls."""
_POLL_S = 0.5
_FILES = (sync.SYNC_BEHIND, sync.SYNC_UNCONFIRMED, sync.SYNC_NOT_RELOADED, sync.SYNC_PATH_LOST, sync.SYNC_AGENT_DOWN)


def wait_until_serving(cluster: Clients, node: str) -> Steps[list[str]]:
    """Wait until the local `node` has its shared files and all its modules are ready, or need a person.

    Yield a step for each module that becomes ready, and reminders of what is awaited. Return a sentence for each thing
    that the node still lacks; [] if it serves all.
    """
    client = cluster.client()
    lacks = {"": "its farmd does not answer"}
    reported: set[str] = set()
    stuck_polls = 0
    for poll in Polls(_SERVES_S, _POLL_S):
        with ignoring_errors():
            status = client.status().data
            modules = client.modules().data["modules"]
            lacks = _lacks_of(status, modules)
            for module in modules:
                if module["name"] not in lacks and module["name"] not in reported and "" not in lacks:
                    reported.add(module["name"])
                    yield Progress("module", f"{module['name']} is ready on {node}", node, {"module": module["name"]})
            unready = [module for module in modules if module["name"] in lacks]
            stuck_polls = 0 if _are_files_coming(status) or any(map(_is_coming, unready)) else stuck_polls + 1
            if ("" not in lacks and all(map(_needs_person, unready))) or stuck_polls >= _SETTLE_POLLS:
                break
        yield from poll.remind(f"{node} to serve", f": {next(iter(lacks.values()))}")

    def serves_all_ports() -> bool:
        """Return whether the node has seen a listener for each of its rules."""
        return all(service["served"] for service in client.status().data.get("services", ()))

    if reported and not lacks:
        yield from wait(serves_all_ports, _LISTENERS_S)
    return list(lacks.values())


def _lacks_of(status: FarmStatus, modules: list[ModuleData]) -> dict[str, str]:
    """Return a sentence for each of `modules` that is not ready, by name; and under "" one for missing shared files."""
    lacks: dict[str, str] = {}
    for problem in status["problems"]:
        if any(kind.matches(problem) for kind in (*_FILES, UPLOADS_BEHIND)):
            lacks.setdefault("", printable(problem["text"]))
    for module in modules:
        is_ready = module["serving"] or (module["mode"] != "farm" and module["wanted"] and _stands_by(module))
        if not is_ready:
            lacks[module["name"]] = condition(module)
    return lacks


def _stands_by(module: ModuleData) -> bool:
    """Return whether a module with one owner is ready on a node that does not run it."""
    return module["state"] == "SECOND" or (module["mode"] == "light" and not _needs_person(module))


def _needs_person(module: ModuleData) -> bool:
    """Return whether `module` has failed, or waits for something that does not come by itself."""
    return bool(module["trouble"] or module.get("way_out"))


def _is_coming(module: ModuleData) -> bool:
    """Return whether `module` is starting. A mirror's resync is not awaited, because it may take hours."""
    is_starting = module["readiness"] == "Transient" and module["mode"] != "mirror"
    return is_starting and not (_needs_person(module) or start_failure(module))


def _are_files_coming(status: FarmStatus) -> bool:
    """Return whether the node fetches or prepares shared files or uploads, without a failure so far."""
    paths = [path for data in status.get("sync", ()) for path in data["paths"]]
    if any(folder["state"] in ("behind", "starting") for folder in status.get("uploads", ())):
        return True
    return any(path["state"] in ("behind", "not-reloaded") and not path["cause"] for path in paths)
