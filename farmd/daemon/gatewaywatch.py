# SPDX-License-Identifier: Apache-2.0
"""Tells the engine whether the gateway answers. In a farm of two without a third vote, that decides who serves."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.config.farmconfig import FarmConfig
from farmd.daemon.lockout import Lockout
from farmd.daemon.part import Part
from farmd.daemon.supervisor import EngineSupervisor
from farmd.host.gateway import reachable
from farmd.model.interfaces import InterfaceFacts
from farmd.model.rules import Address

_EVERY_S = 0.2


class GatewayWatch(Part):
    """Runs in profile `available`."""

    def __init__(
        self, gateway: Address, facts: InterfaceFacts, config: FarmConfig, engine: EngineSupervisor, lockout: Lockout
    ) -> None:
        """`facts` describe the interface through which the gateway is asked."""
        self.name = "gateway"
        self._question = gateway, facts, _EVERY_S, config.me.addresses[0], config.shared_mac
        self._engine, self._lockout = engine, lockout

    async def run(self) -> None:
        """Ask until cancelled."""
        while True:
            with suppress(FarmError, OSError):
                may_be_alone = await self._lockout.may_be_alone()
                asked_ns = boot_ns()
                answers = may_be_alone and await reachable(*self._question)
                await self._engine.ask("gateway", reachable=answers, asked_ns=asked_ns)
            await asyncio.sleep(_EVERY_S)
