# SPDX-License-Identifier: Apache-2.0
"""How farmctl says what a module does: as a line of a table."""

from __future__ import annotations

from typing import TYPE_CHECKING

from farmd.cli.output import Style, age, table
from farmd.operations.module_condition import fault_of

if TYPE_CHECKING:
    from farmd.model.answers import ModuleData

READINESS_COLOURS = {"Ready": "green", "Transient": "yellow", "NotReady": "red"}
MODULE_HEADS = ("MODE", "STATE", "", "SINCE", "CLIENTS", "TROUBLE")


def modules_table(modules: list[ModuleData], now: str, style: Style, *, with_steps: bool = True) -> str:
    """One line a module: what it does here, since when, and what is wrong."""
    rows = [(one["name"], *module_cells(one, now, with_step=with_steps)) for one in modules]
    return table(("MODULE", *MODULE_HEADS), rows, style=style, colours=READINESS_COLOURS)


def module_cells(one: ModuleData | str, now: str, *, with_step: bool) -> tuple[str, ...]:
    """The cells below `MODULE_HEADS`. A text for `one` says why the module's state is not known."""
    if isinstance(one, str):
        return "mirror", "unknown", "", "", "", one
    clients = "yes" if one["serving"] else "no"
    fault = fault_of(one if with_step else one | {"way_out": ""})
    return one["mode"], one["state"], one["readiness"], age(one["since"], now), clients, fault
