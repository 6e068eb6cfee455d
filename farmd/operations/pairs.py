# SPDX-License-Identifier: Apache-2.0
"""Finds the mirror modules of other nodes, so that farmctl shows and commands them on any server."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from farmd.model.nodes import SILENT, MemberState

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus, ModuleData
    from farmd.operations.clients import Clients

    Said = Mapping[str, FarmStatus | str]
    """By node: its status, or why it gave none."""


def _why_unasked(node: str, state: str) -> str:
    if state not in SILENT:
        return f"farmd does not run on {node}"
    return f"{node} has left" if state == MemberState.LEFT else f"{node} is {state}"


def modules_of(status: FarmStatus, said: Said) -> Iterator[tuple[str, str, ModuleData | str]]:
    """Yield (module name, node, data) for mirror modules on other nodes. If there are no data, a text says why."""
    said = {
        **{one["name"]: _why_unasked(one["name"], one["state"]) for one in status["members"] if not one["self"]},
        **said,
    }
    for name, nodes in status.get("pairs", {}).items():
        for node in (node for node in nodes if node in said):
            if isinstance(there := said[node], str):
                yield name, node, there
            else:
                found = (one for one in there.get("modules", ()) if one["name"] == name)
                yield name, node, next(found, f"farmd on {node} does not manage it")


def primary_of(cluster: Clients, module: str) -> str:
    """The other node that runs a mirror module now; "" if none says so."""
    status = cluster.client().status().data
    for name, node, there in modules_of(status, cluster.client().other_statuses(status)):
        if name == module and not isinstance(there, str) and there["state"] in ("PRIM", "ALONE"):
            return node
    return ""
