# SPDX-License-Identifier: Apache-2.0
"""Gives the engine an order (drain, ready, weight) and waits for its view, so that no later order overtakes it."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.cluster.engine.orders import request_of
from farmd.cluster.protocol.values.requests import PROMPT_NS, carried_out
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.findings.catalogue.member_commands import COMMAND_OVERTAKEN
from farmd.model.view import View

_LOOK_S = 0.01


async def carry_out(engine: EngineSupervisor, **order: Any) -> View | None:
    """The started view that says what `order` wants; None if the order still waits after `PROMPT_NS`.

    Raises FarmError if the engine does not take the order, and Refused if it is neither in force nor waiting.
    """
    await engine.ask("request", **order)
    request, until_ns, pause_s = request_of(order), boot_ns() + PROMPT_NS, _LOOK_S
    is_waiting = False
    while boot_ns() < until_ns:
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, 10 * _LOOK_S)
        is_waiting = False
        with suppress(FarmError):  # The supervisor replaces an engine that has died. The new one has no requests.
            report = await engine.report()
            is_waiting = report.is_asking
            view = report.view if report.started and not report.is_asking else None
            if view is not None and carried_out(view, order["member"], request):
                return view
    if is_waiting:
        return None
    raise COMMAND_OVERTAKEN.error(command=order["kind"])
