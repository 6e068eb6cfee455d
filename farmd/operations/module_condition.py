# SPDX-License-Identifier: Apache-2.0
"""What a module does, and what is wrong with it, in words."""

from __future__ import annotations

from typing import TYPE_CHECKING

from farmd.base.phrases import state_word
from farmd.base.terminal import printable

if TYPE_CHECKING:
    from farmd.model.answers import ModuleData


def fault_of(module: ModuleData) -> str:
    """What is wrong with a module, or nothing."""
    bad = next((check["text"] for check in module["checks"] if check["state"] == "down"), "")
    waits_for = ". ".join(filter(None, (module["waits_for"], module.get("way_out", ""))))
    return printable(module["trouble"] or waits_for or bad)


def condition(module: ModuleData) -> str:
    """A sentence such as `web is UP (Ready)`, with what is wrong. If the module has `trouble`, only that is said."""
    if module["trouble"]:
        return f"{module['name']} {fault_of(module)}"
    more = fault_of(module)
    if not more and (module["state"], module["readiness"]) == ("ALONE", "Ready"):
        more = "it runs on this node"
        more += ", and its other node has no current replica yet" if module["mode"] == "mirror" else " only"
    return f"{module['name']} is {state_word(module['state'])} ({module['readiness']}){f': {more}' if more else ''}"


def start_failure(module: ModuleData) -> str:
    """Why the module's application does not start; "" if it has not failed."""
    return printable(module["trouble"] or (module["waits_for"] if module.get("fails") else ""))
