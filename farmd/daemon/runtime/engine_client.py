# SPDX-License-Identifier: Apache-2.0
"""How the daemon's parts call the engine. `farmd.cluster.engine.calls` declares the calls."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from contextlib import suppress
from typing import Any

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.member_commands import COMMAND_OVERTAKEN
from farmd.base.net.declared import Reply
from farmd.base.net.rpc_format import Message
from farmd.cluster.engine.calls import EngineCall, RequestView
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.engine.requests import arguments_of
from farmd.cluster.protocol.values.requests import PROMPT_NS, Depart, Drain, Ready, Request, SetWeight, carried_out
from farmd.model.cluster.view import View

MemberRequest = Drain | Ready | Depart | SetWeight

_POLL_S = 0.01


class EngineClient(ABC):
    """The interface to the engine. Calls raise DaemonUnreachable if none runs, and FarmError if it refuses."""

    @abstractmethod
    async def ask(self, what: str, **arguments: Any) -> Message:
        """Send the call `what` to the engine in its wire form. Use `call` instead."""

    async def call(self, call: EngineCall[Reply]) -> Reply:
        """Send `call` to the engine, and return its typed answer."""
        return await call.send(self.ask)

    @abstractmethod
    async def report(self) -> EngineReport:
        """Return the engine's state, with as many groups as our configuration has."""

    async def request(self, request: Request, *, is_lasting: bool = False) -> None:
        """Ask the engine for a view that carries `request` out, without waiting for it.

        `is_lasting` means that an administrator gave it, so the engine does not give up.
        """
        await self.call(RequestView(request, is_lasting))

    async def submit(self, request: MemberRequest, *, is_lasting: bool = False) -> View | None:
        """Send `request` to the engine, and wait for the view that carries it out, so that no later request overtakes
        it.

        Returns that view, or None if the request still waits after `PROMPT_NS`. Raises Refused if it is neither in
        force nor waiting. `is_lasting` means that an administrator gave it, so the engine does not give up.
        """
        await self.request(request, is_lasting=is_lasting)
        until_ns, pause_s, is_waiting = boot_ns() + PROMPT_NS, _POLL_S, False
        while boot_ns() < until_ns:
            await asyncio.sleep(pause_s)
            pause_s, is_waiting = min(2 * pause_s, 10 * _POLL_S), False
            with suppress(FarmError):  # The supervisor replaces an engine that has died. The new one has no requests.
                report = await self.report()
                is_waiting = report.is_asking
                view = report.view if report.started and not report.is_asking else None
                if view is not None and carried_out(view, request.node, request):
                    return view
        if is_waiting:
            return None
        raise COMMAND_OVERTAKEN.error(command=arguments_of(request)["kind"])
