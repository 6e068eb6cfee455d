# SPDX-License-Identifier: Apache-2.0
"""The shared paths, and the version that each node has of them. Pure."""

from __future__ import annotations

from farmd.interfaces.console.seen import Seen
from farmd.interfaces.console.texts import abbreviated_list, say
from farmd.interfaces.console.views.board import Statement
from farmd.model.sync import FIT_STATES, SharedPathData


def path_state(path: SharedPathData) -> str:
    """Describe which version of the shared path `path` a node has, adding a bad state or local changes if any."""
    version = say("nodepage.files_version", n=path["version"]) if path["version"] else say("nodepage.files_none")
    if path["state"] not in FIT_STATES:
        return f"{version}, {path['state']}"
    return f"{version}, {say('nodepage.files_changed')}" if path["version"] and path["change_count"] else version


def path_facts(seen: Seen) -> list[tuple[str, str]]:
    """Return a (path, text) pair for each shared path; the text says which nodes have which version of it."""
    nodes: dict[str, dict[str, list[str]]] = {}
    for node, path in _copies(seen):
        nodes.setdefault(path["path"], {}).setdefault(path_state(path), []).append(node)
    facts = []
    for name, by_state in nodes.items():
        states = (
            say("module.files_on", state=state, nodes=abbreviated_list(names)) for state, names in by_state.items()
        )
        facts.append((name, "; ".join(states)))
    return facts


def files_statement(seen: Seen) -> Statement:
    """Return the statement on whether the nodes that answer have the same version of the shared paths."""
    paths = [path for _, path in _copies(seen)]
    if not paths:
        return Statement("copies2", "", say("module.no_data"), say("module.no_data_detail"))
    detail = say("module.files_detail", paths=abbreviated_list(sorted({path["path"] for path in paths})))
    if not any(path["version"] for path in paths):
        return Statement("copies1", "warn", say("module.files_unpublished"), detail)
    if all(path["state"] == "current" and not path["change_count"] for path in paths):
        return Statement("copies2", "good", say("module.files_equal"), detail)
    return Statement("copies1", "warn", say("module.files_differ"), detail)


def _copies(seen: Seen) -> list[tuple[str, SharedPathData]]:
    copies = []
    for member in seen.nodes:
        status = seen.of(member["name"])
        for shared in status.get("sync", ()) if status else ():
            copies += [(member["name"], path) for path in shared["paths"]]
    return copies
