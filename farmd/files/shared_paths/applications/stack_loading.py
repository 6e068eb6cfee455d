# SPDX-License-Identifier: Apache-2.0
"""Has this node's containers run the release of a stack that a switch has put in place."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

from farmd.base.errors import DaemonUnreachable, FarmError, reason_and_file
from farmd.base.findings.catalogue.releases import RELEASE_DOES_NOT_START
from farmd.base.terminal import printable
from farmd.client import Client
from farmd.config import stacks
from farmd.host import systemd
from farmd.modules.compose.node_files import load_stack, load_state

_FIRST_START_S = 60.0
_POLL_S = 0.2
_LAST_LINES = 25


def load_stack_release(name: str, me: str, daemon: Client, report: Callable[..., None], *, is_tentative: bool) -> None:
    """Restart the stack `name` through the local farmd, `daemon`, if it runs on this node, `me`. Raises FarmError.

    If the switch `is_tentative`, this waits until the containers have settled. `report` gets the steps and the output.
    """
    unit = stacks.unit(name)
    try:
        if (stack := load_stack(name)) is None:  # Before the first release, or after its failure.
            return
        state = load_state(name)
        is_fresh = state.release_ns == stack.made_ns if state else _is_starting(unit)
        if not is_fresh and daemon.module(name).data["state"] in ("UP", "PRIM", "ALONE"):
            report("restarting", units=[f"the containers of {name}"])
            daemon.restart_unit(unit)
        cause = _await_settling(name, daemon) if is_tentative else ""
    except OSError as error:
        cause = reason_and_file(error)
    except FarmError as error:
        cause = error.cause
    if cause:
        _report_last_words(unit, report)
        raise RELEASE_DOES_NOT_START.error(unit=unit, me=me, cause=cause)


def _is_starting(unit: str) -> bool:
    """Return whether systemd is just starting `unit`. Raises FarmError."""
    return asyncio.run(systemd.show(unit)).active == "activating"


def _await_settling(name: str, daemon: Client) -> str:
    """Wait until the containers of the stack `name` have settled, and return their failure, or "".

    The unit ends if they do not. Where the module does not run, its checks say whether that is right.
    """
    has_run = False
    until_s = time.monotonic() + _FIRST_START_S
    while True:
        if state := load_state(name):
            has_run = True
            if state.failure or state.excused or state.is_settled:  # A release follows a clean stop.
                return state.failure or state.excused
        elif has_run:
            return "its containers have ended"
        else:
            with suppress(DaemonUnreachable):
                if not _runs_here(name, daemon):
                    return ""
            if time.monotonic() > until_s:
                return ""
        time.sleep(_POLL_S)


def _runs_here(name: str, daemon: Client) -> bool:
    """Return whether farmd is to run the stack `name` on this node. Raises FarmError."""
    module = daemon.module(name).data
    if module["mode"] == "farm":
        return module["wanted"]
    roles = [mirror["role"] for mirror in daemon.mirrors().data["mirrors"] if mirror["name"] == name]
    return module["wanted"] and (roles == ["primary"] or module.get("first_on", "") not in ("", module.get("peer")))


def _report_last_words(unit: str, report: Callable[..., None]) -> None:
    with suppress(FarmError):
        if invocation := asyncio.run(systemd.show(unit)).invocation:
            for line in asyncio.run(systemd.journal_tail(invocation, _LAST_LINES)).splitlines():
                report("output", line=printable(line[:500]))
