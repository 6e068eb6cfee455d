# SPDX-License-Identifier: Apache-2.0
"""Whether each voter could vote on a mirror module: the module's servers reach it, and its disk takes writes.

A mirror asks only for a majority. So it does not miss one voter until another one fails, and then it is too late.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.net.tcp_probe import refusal
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig, Member
from farmd.config.module.pair import REGISTER_PORT
from farmd.daemon.mirrors.registers import UNIT
from farmd.daemon.runtime.controller import Part, PartStatus, TellEvent
from farmd.findings.catalogue.mirrors import VOTER_UNREACHABLE, VOTER_UNUSABLE
from farmd.findings.finding import Finding
from farmd.mirror.connection.keys import WITNESS, Keys
from farmd.registers.voters import VoterConnections

_LOOK_S = 5.0
_ANSWER_S = 3.0
_PATIENCE_S = 30.0
"""A voter that boots or is upgraded sends heartbeats before its registers listen."""


class RegisterWatch(Part):
    """A module's server asks each voter whose heartbeats come. Any other voter asks only itself.

    `status` reports the silent voters anyway.
    """

    def __init__(
        self, config: FarmConfig, keys: Path, report: Callable[[], Awaitable[EngineReport]], tell: TellEvent
    ) -> None:
        self.name = "register_ports"
        self._me, self._report, self._tell = config.me.name, report, tell
        pairs = {one.name: one.pair.nodes for one in config.modules if one.pair}
        own = [name for name, nodes in pairs.items() if self._me in nodes]
        self._modules = own or list(pairs)
        self._voters = [one for one in config.members if one.id in config.voters and (own or one == config.me)]
        places = {one.id: (str(one.addresses[0]), REGISTER_PORT) for one in self._voters}
        self._lines = VoterConnections(places, Keys(keys / "witness").client, WITNESS)
        self._failing_since_s: dict[Member, float] = {}
        self._findings: list[Finding] = []

    async def run(self) -> None:
        """Look until cancelled."""
        try:
            while True:
                with suppress(FarmError):  # No engine runs now.
                    await self._look()
                await asyncio.sleep(_LOOK_S)
        finally:
            await self._lines.close()

    async def show(self) -> PartStatus:
        """An error for each mirror module, and each voter that could not vote on it."""
        return PartStatus(findings=self._findings)

    async def _look(self) -> None:
        heard = (await self._report()).heard
        voters = [voter for voter in self._voters if voter.id in heard]
        found = await asyncio.gather(*map(self._trouble, voters))
        failing = {voter: trouble for voter, trouble in zip(voters, found, strict=True) if trouble}
        now_s = asyncio.get_running_loop().time()
        self._failing_since_s = {voter: self._failing_since_s.get(voter, now_s) for voter in failing}
        findings = [
            Finding(trouble.kind, {**trouble.values, "module": name})
            for voter, trouble in failing.items()
            if now_s - self._failing_since_s[voter] >= _PATIENCE_S
            for name in self._modules
        ]
        for finding in findings:
            if finding not in self._findings:
                self._tell("registers.failed", finding.text, finding.as_event())
        self._findings = findings

    async def _trouble(self, voter: Member) -> Finding | None:
        """Why `voter` could not vote now. The finding is about the first module."""
        module = self._modules[0]
        if voter.name != self._me and await refusal(voter.addresses[0], REGISTER_PORT, _ANSWER_S) is not None:
            return VOTER_UNREACHABLE(module=module, me=self._me, peer=voter.name, port=REGISTER_PORT, unit=UNIT)
        if cause := await self._lines.trouble_of(voter.id, _ANSWER_S):
            return VOTER_UNUSABLE(module=module, peer=voter.name, cause=cause, unit=UNIT)
        return None
