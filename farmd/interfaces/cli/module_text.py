# SPDX-License-Identifier: Apache-2.0
"""The tables of modules, of their checks, and of shared paths."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from farmd.base.phrases import counted
from farmd.base.terminal import printable
from farmd.control.operations.module_changes.module_condition import fault_of, shown_state
from farmd.interfaces.cli.output import Style, age, table

if TYPE_CHECKING:
    from farmd.model.answers import ModuleData
    from farmd.model.sync import SharedPathData

_COLOURS = {"Ready": "green", "Transient": "yellow", "NotReady": "red", "up": "green", "init": "yellow", "down": "red"}
_RUNS_ON = {"farm": "all nodes", "light": "one node"}
_PATH_COLOURS = {"current": "green", "unpublished": "yellow"} | dict.fromkeys(
    ("behind", "empty", "unmounted", "not-reloaded"), "red"
)


def modules_table(
    placed: Iterable[tuple[str, str, ModuleData | str]], now: str, style: Style, *, with_steps: bool = True
) -> str:
    """Format a table with one row for each (module name, node, the module's status there) in `placed`; "" if none.

    A text in place of the status says why a mirror module's state is unknown. Ages are counted up to `now` (RFC 3339).
    `with_steps` includes remedies.
    """
    rows = []
    for name, node, data in placed:
        if isinstance(data, str):
            rows.append((name, node, "mirror", "unknown", "", "", "", data))
            continue
        state, clients = shown_state(data), "yes" if data["serving"] else "no"
        fault = fault_of(data if with_steps else data | {"way_out": ""})
        runs_on = _RUNS_ON.get(data["mode"], data["mode"])
        rows.append((name, node, runs_on, state, data["readiness"], age(data["since"], now), clients, fault))
    head = ("MODULE", "NODE", "RUNS ON", "STATE", "", "SINCE", "CLIENTS", "TROUBLE")
    return table(head, rows, style=style, colours=_COLOURS) if rows else ""


def checks_table(module: ModuleData, style: Style) -> str:
    """Format a module's services and VIPs, and a table with the last result of each of its checks."""
    lines = [f"  {name:<9} {', '.join(module[name])}" for name in ("services", "vips") if module[name]]
    rows = [(printable(check["resource"]), check["state"], printable(check["text"])) for check in module["checks"]]
    if rows:
        lines += ["", table(("RESOURCE", "STATE", "SEEN"), rows, style=style, colours=_COLOURS)]
    return "\n".join(lines)


def shared_paths_table(
    copies: Sequence[tuple[str, SharedPathData]], style: Style, is_wanted: Callable[[str, str], bool] = lambda *_: True
) -> str:
    """Format a table with one row for each (node, its status of a shared path) in `copies`.

    `is_wanted` selects the rows by node and path. Returns "" if no row is left.
    """
    rows = []
    for node, path in copies:
        # A node that has just come back has not yet heard of newer versions.
        is_behind = any(other["path"] == path["path"] and other["version"] > path["version"] for _, other in copies)
        state = "behind" if is_behind and path["state"] == "current" else path["state"]
        changed = f"{counted(path['change_count'], 'change')} not published" if path["change_count"] else ""
        trouble = ": ".join(filter(None, (changed, path["cause"] if changed or state != "current" else "")))
        if is_wanted(node, path["path"]):
            rows.append((printable(path["path"]), node, str(path["version"] or ""), state, printable(trouble)))
    head = ("PATH", "NODE", "VERSION", "STATE", "TROUBLE")
    return table(head, sorted(rows), right=["VERSION"], style=style, colours=_PATH_COLOURS) if rows else ""
