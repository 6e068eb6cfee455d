# SPDX-License-Identifier: Apache-2.0
"""Checks that each voter could vote on a mirror module: the module's nodes reach it, and its disk takes writes.

A mirror asks only for a majority. So it does not miss one voter until another one fails, and then it is too late.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from farmd.base.findings.catalogue.mirrors import VOTER_UNREACHABLE, VOTER_UNUSABLE
from farmd.base.findings.finding import Finding
from farmd.base.net.tcp_probe import refusal
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.node_tls.keys import WITNESS, Keys
from farmd.config.farm.values import FarmConfig, Member
from farmd.config.module.pair import REGISTER_PORT
from farmd.daemon.mirrors.registers import UNIT
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.registers.voters import VoterConnections

_ANSWER_S = 3.0


class RegisterMonitor(Controller):
    """Probes the voters' register services. A module's node asks each live voter; any other voter asks only itself.

    `status` reports the silent voters anyway.
    """

    name = "register_ports"
    every_s = 5.0

    def __init__(
        self, config: FarmConfig, keys: Path, report: Callable[[], Awaitable[EngineReport]], emit: EmitEvent
    ) -> None:
        """Prepare TLS connections to the voters, with the keys below the folder `keys`.

        `report` fetches the engine's report, which says which voters are alive.
        """
        super().__init__(emit)
        self._me, self._report = config.me.name, report
        pairs = {module.name: module.pair.nodes for module in config.modules if module.pair}
        local_modules = [name for name, nodes in pairs.items() if self._me in nodes]
        self._modules = local_modules or list(pairs)
        self._voters = [
            member for member in config.members if member.id in config.voters and (local_modules or member == config.me)
        ]
        places = {voter.id: (str(voter.addresses[0]), REGISTER_PORT) for voter in self._voters}
        self._connections = VoterConnections(places, Keys(keys / "witness").client, WITNESS)

    async def run(self) -> None:
        """Run the steps until cancelled, then close the connections to the voters."""
        try:
            await super().run()
        finally:
            await self._connections.close()

    async def step(self) -> StepResult:
        """Return an error for each mirror module and each live voter that could not vote on it."""
        heard = (await self._report()).heard
        findings_by_voter = await asyncio.gather(
            *(self._check_voter(voter) for voter in self._voters if voter.id in heard)
        )
        return StepResult([finding for findings in findings_by_voter for finding in findings])

    async def _check_voter(self, voter: Member) -> list[Finding]:
        me, peer, modules = self._me, voter.name, self._modules
        if peer != me and await refusal(voter.addresses[0], REGISTER_PORT, _ANSWER_S) is not None:
            return [
                VOTER_UNREACHABLE(module=module, me=me, peer=peer, port=REGISTER_PORT, unit=UNIT) for module in modules
            ]
        if cause := await self._connections.failure_of(voter.id, _ANSWER_S):
            return [VOTER_UNUSABLE(module=module, peer=peer, cause=cause, unit=UNIT) for module in modules]
        return []
