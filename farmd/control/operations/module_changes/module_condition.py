# SPDX-License-Identifier: Apache-2.0
"""Describes a module's state and faults in words, for operators."""

from __future__ import annotations

from typing import TYPE_CHECKING

from farmd.base.phrases import state_word
from farmd.base.terminal import printable
from farmd.model.libvirt_needs import AT_REST, GUEST_CHECK

if TYPE_CHECKING:
    from farmd.model.answers import ModuleData


def fault_of(module: ModuleData) -> str:
    """Return the text of a module's fault: its failure, what it waits for, or a failing check; "" if none."""
    bad = next((check["text"] for check in module["checks"] if check["state"] == "down"), "")
    waits_for = ". ".join(filter(None, (module["waits_for"], module.get("way_out", ""))))
    return printable(module["trouble"] or waits_for or bad)


def shown_state(module: ModuleData) -> str:
    """Return the word for the state of `module`. A single instance lacks no second node, so it is UP, not ALONE."""
    return "UP" if module["state"] == "ALONE" and module["mode"] == "light" else state_word(module["state"])


def condition(module: ModuleData) -> str:
    """Return a sentence such as `web is UP (Ready)` for `module`, with its fault if it has one.

    If the module has `trouble`, only that is said.
    """
    if module["trouble"]:
        return f"{module['name']} {fault_of(module)}"
    more = fault_of(module)
    if not more and (module["state"], module["readiness"]) == ("ALONE", "Ready"):
        more = "it runs on this node"
        more += ", and its other node has no current replica yet" if module["mode"] == "mirror" else " only"
    return f"{module['name']} is {shown_state(module)} ({module['readiness']}){f': {more}' if more else ''}"


def has_started(module: ModuleData) -> bool:
    """Return whether `module` serves on its node, or has its libvirt guest there, but off, paused or fenced."""
    rests = any((check["resource"], check["state"]) == (GUEST_CHECK, "down") for check in module["checks"])
    return module["serving"] or (rests and module["state"] in ("PRIM", "ALONE"))


def has_arrived(before: ModuleData, after: ModuleData) -> bool:
    """Return whether a module has ended its move: it serves, or its guest is off or paused, and will stay so."""
    if after["serving"] or not has_started(after):
        return after["serving"]
    # Release 7227c079 does not say why a guest rests.
    return after["guest"] in AT_REST if "guest" in after else not before["serving"]


def jobs_module_of(data: ModuleData) -> str:
    """Return the module that runs the jobs of the application whose status is `data`; "" if there is none."""
    return data["application"]["jobs_module"] if "application" in data else ""


def start_failure(module: ModuleData) -> str:
    """Return why the module's application does not start, or "" if it has not failed."""
    return printable(module["trouble"] or (module["waits_for"] if module.get("fails") else ""))
