# SPDX-License-Identifier: Apache-2.0
"""Whether a server of a mirror module reaches the registers of the other voters.

A mirror asks only for a majority. So it does not miss one voter until another one fails, and then it is too late.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.base.knock import refusal
from farmd.cluster.engine.report import EngineReport
from farmd.config.farmconfig import FarmConfig, Member
from farmd.config.modulepair import REGISTER_PORT
from farmd.daemon.part import Part, PartStatus, TellEvent
from farmd.daemon.registers import UNIT
from farmd.model.answers import ProblemData
from farmd.model.nodes import SILENT

_LOOK_S = 5.0
_ANSWER_S = 3.0
_PATIENCE_S = 30.0
"""A voter that boots or is upgraded sends heartbeats before its registers listen."""


class RegisterWatch(Part):
    """Knocks at the registers of each voter whose heartbeats come. `status` reports the silent voters anyway."""

    def __init__(self, config: FarmConfig, report: Callable[[], Awaitable[EngineReport]], tell: TellEvent) -> None:
        self.name = "register_ports"
        self._me, self._report, self._tell = config.me.name, report, tell
        self._modules = [one.name for one in config.modules if one.pair and self._me in one.pair.nodes]
        self._voters = [one for one in config.members if one.id in config.voters and one != config.me]
        self._closed_since_s: dict[Member, float] = {}
        self._problems: list[ProblemData] = []

    async def run(self) -> None:
        """Look until cancelled."""
        while self._modules:
            with suppress(FarmError):  # No engine runs now.
                await self._look()
            await asyncio.sleep(_LOOK_S)
        await super().run()

    async def show(self) -> PartStatus:
        """An error for each mirror module of this server, and each voter that it could not ask."""
        return PartStatus(problems=self._problems)

    async def _look(self) -> None:
        heard = {peer.id for peer in (await self._report()).peers if peer.state not in SILENT}
        voters = [voter for voter in self._voters if voter.id in heard]
        errors = await asyncio.gather(*(refusal(voter.addresses[0], REGISTER_PORT, _ANSWER_S) for voter in voters))
        closed = [voter for voter, error in zip(voters, errors, strict=True) if error is not None]
        now_s = asyncio.get_running_loop().time()
        self._closed_since_s = {voter: self._closed_since_s.get(voter, now_s) for voter in closed}
        overdue = [voter for voter in closed if now_s - self._closed_since_s[voter] >= _PATIENCE_S]
        problems = [self._problem(module, voter.name) for voter in overdue for module in self._modules]
        for problem in problems:
            if problem not in self._problems:
                self._tell("registers.failed", problem["text"])
        self._problems = problems

    def _problem(self, module: str, voter: str) -> ProblemData:
        text = (
            f"module {module} may stop if a server fails: {self._me} does not reach TCP port {REGISTER_PORT} "
            f"of {voter}, where {voter} votes on whose copy counts"
        )
        step = (
            f"Open that port in the firewalls between {self._me} and {voter}. "
            f"If it is open, see `journalctl -u {UNIT}` on {voter}"
        )
        return ProblemData(severity="error", text=text, next_step=step, module=module)
