# SPDX-License-Identifier: Apache-2.0
"""What the daemon's parts may ask of the engine. Names of calls and untyped dictionaries end here."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.base.net.rpc_format import Message
from farmd.cluster.engine.longest_pauses import SeenPauses
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.engine.requests import arguments_of
from farmd.cluster.protocol.values.requests import PROMPT_NS, Depart, Drain, Ready, Request, SetWeight, carried_out
from farmd.findings.catalogue.member_commands import COMMAND_OVERTAKEN
from farmd.model.rules import Address
from farmd.model.view import ConfigId, View

MemberRequest = Drain | Ready | Depart | SetWeight

_POLL_S = 0.01


class VoteIntent(NamedTuple):
    """Whether the engine wants the tiebreaker's vote. `boot` changes when another engine has started."""

    boot: int
    is_wanted: bool


class EngineClient(ABC):
    """Every call raises DaemonUnreachable if no engine runs, and FarmError if the engine refuses it."""

    @abstractmethod
    async def ask(self, what: str, **arguments: Any) -> Message:
        """One call over the RPC connection. Only the methods below make such calls."""

    @abstractmethod
    async def report(self) -> EngineReport:
        """The engine's state, with as many groups as our configuration has."""

    async def request(self, request: Request, *, is_lasting: bool = False) -> None:
        """Ask for a view that carries `request` out. `is_lasting`: a person gave it, so the engine does not give up."""
        await self.ask("request", **arguments_of(request), **({"lasting": True} if is_lasting else {}))

    async def submit(self, request: MemberRequest, *, is_lasting: bool = False) -> View | None:
        """`request`, and wait for its view, so that no later request overtakes it. None: it still waits.

        Raises Refused if it is neither in force nor waiting.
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

    async def set_health(self, group: int, *, is_healthy: bool, is_commanded: bool = False) -> None:
        """Say whether the group's module can serve on this node. `is_commanded`: a person has changed that."""
        await self.ask("hinder", group=group, there=not is_healthy, ordered=is_commanded)

    async def set_host(self, *, serves: bool) -> None:
        """Say whether this host can answer clients."""
        await self.ask("host", serves=serves)

    async def set_silent(self, rules: Iterable[int]) -> None:
        """Name the rules for which nothing listens here."""
        await self.ask("silent", rules=sorted(rules))

    async def set_unanswered(self, rules: Iterable[int]) -> None:
        """Name the rules whose probes fail here and pass elsewhere. Only if `EngineReport.unanswered` is not None."""
        await self.ask("unanswered", rules=sorted(rules))

    async def set_announced(self, needs: Mapping[Address, Sequence[str]]) -> None:
        """See `BgpDeputy.hear`. It goes with a pulse, which an engine of the previous release answers, too."""
        await self.ask("pulse", announced={str(vip): groups for vip, groups in needs.items()})

    async def set_gateway(self, *, answers: bool, asked_ns: int) -> None:
        """Say whether the gateway has answered a question that was sent at `asked_ns`."""
        await self.ask("gateway", reachable=answers, asked_ns=asked_ns)

    async def set_connections(self, established: int, held: int, ballot: str) -> None:
        """Give the count of this node's connections, as it was taken under the view `ballot`."""
        await self.ask("connections", established=established, held=held, ballot=ballot)

    async def forget_held(self, planes: Iterable[int], ballot: str) -> None:
        """Name the held buckets that have no connection left: one plane for each group."""
        await self.ask("forget-held", planes=[f"{plane:x}" for plane in planes], ballot=ballot)

    async def take_pauses(self) -> SeenPauses:
        """The longest pauses since the last call."""
        said = await self.ask("pauses")
        return SeenPauses(said["observed_ns"], said["engine_ns"], said["heartbeat_ns"])

    async def announce(self) -> None:
        """Tell the neighbours where the VIPs are."""
        await self.ask("announce")

    async def contradict(self, *, spokesman_only: bool) -> None:
        """`announce`, because another host has claimed a VIP."""
        await self.ask("announce", claimed=True, spokesman_only=spokesman_only)

    async def vote_intent(self) -> VoteIntent:
        """Whether the engine wants the tiebreaker's vote."""
        said = await self.ask("vote")
        return VoteIntent(said["boot"], said["wanted"])

    async def grant_vote(self, until_ns: int, store: str) -> None:
        """Give the engine the vote of the tiebreaker `store`."""
        await self.ask("vote", until_ns=until_ns, store=store)

    async def withdraw(self) -> ConfigId:
        """Take back the offer of a new configuration. Returns the configuration that the engine uses."""
        return ConfigId((await self.ask("withdraw"))["file"])
