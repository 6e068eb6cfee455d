# SPDX-License-Identifier: Apache-2.0
"""Whether each voter could vote on a mirror module: the module's servers reach it, and its disk takes writes.

A mirror asks only for a majority. So it does not miss one voter until another one fails, and then it is too late.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from farmd.base.net.tcp_probe import refusal
from farmd.channel.keys import WITNESS, Keys
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig, Member
from farmd.config.module.pair import REGISTER_PORT
from farmd.daemon.mirrors.registers import UNIT
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.findings.catalogue.mirrors import VOTER_UNREACHABLE, VOTER_UNUSABLE
from farmd.findings.finding import Finding
from farmd.registers.voters import VoterConnections

_ANSWER_S = 3.0


class RegisterMonitor(Controller):
    """A module's server asks each voter whose heartbeats come. Any other voter asks only itself.

    `status` reports the silent voters anyway.
    """

    name = "register_ports"
    every_s = 5.0

    def __init__(
        self, config: FarmConfig, keys: Path, report: Callable[[], Awaitable[EngineReport]], emit: EmitEvent
    ) -> None:
        super().__init__(emit)
        self._me, self._report = config.me.name, report
        pairs = {one.name: one.pair.nodes for one in config.modules if one.pair}
        own = [name for name, nodes in pairs.items() if self._me in nodes]
        self._modules = own or list(pairs)
        self._voters = [one for one in config.members if one.id in config.voters and (own or one == config.me)]
        places = {one.id: (str(one.addresses[0]), REGISTER_PORT) for one in self._voters}
        self._connections = VoterConnections(places, Keys(keys / "witness").client, WITNESS)

    async def run(self) -> None:
        """Take steps until cancelled."""
        try:
            await super().run()
        finally:
            await self._connections.close()

    async def step(self) -> StepResult:
        """An error for each mirror module, and each voter that could not vote on it."""
        heard = (await self._report()).heard
        found = await asyncio.gather(*(self._ask(voter) for voter in self._voters if voter.id in heard))
        return StepResult([one for findings in found for one in findings])

    async def _ask(self, voter: Member) -> list[Finding]:
        me, peer, modules = self._me, voter.name, self._modules
        if peer != me and await refusal(voter.addresses[0], REGISTER_PORT, _ANSWER_S) is not None:
            return [VOTER_UNREACHABLE(module=one, me=me, peer=peer, port=REGISTER_PORT, unit=UNIT) for one in modules]
        if cause := await self._connections.failure_of(voter.id, _ANSWER_S):
            return [VOTER_UNUSABLE(module=one, peer=peer, cause=cause, unit=UNIT) for one in modules]
        return []
