# SPDX-License-Identifier: Apache-2.0
"""Asks the engine for a drain, its end or a weight, and waits for the view: a person's next order is then later."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.cluster.engine.orders import request_of
from farmd.cluster.protocol.requests import PROMPT_NS, carried_out
from farmd.daemon.supervisor import EngineSupervisor
from farmd.model.view import View

_LOOK_S = 0.01


async def carry_out(engine: EngineSupervisor, **order: Any) -> View | None:
    """The started view that says what `order` wants; None if none does within `PROMPT_NS`.

    Raises FarmError if the engine does not take the order.
    """
    await engine.ask("request", **order)
    request, until_ns, pause_s = request_of(order), boot_ns() + PROMPT_NS, _LOOK_S
    while boot_ns() < until_ns:
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, 10 * _LOOK_S)
        with suppress(FarmError):  # The supervisor replaces an engine that has died.
            report = await engine.report()
            view = report.view if report.started and not report.is_asking else None
            if view is not None and carried_out(view, order["member"], request):
                return view
    return None
