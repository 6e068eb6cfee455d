# SPDX-License-Identifier: Apache-2.0
"""farmd in the joint simulator: its shipped parts, wired as `ModuleManager` wires them, and the ends of their lines."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

from farmd.base.errors import DaemonUnreachable
from farmd.base.net.rpc import ANSWER_S
from farmd.base.net.rpc_format import Message
from farmd.cluster.engine.report import EngineReport, PeerReport
from farmd.cluster.engine.requests import request_of
from farmd.cluster.protocol.core import Node
from farmd.config.mirror.reader import MirrorConfig
from farmd.daemon.membership.tiebreaker import TiebreakerController
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.modules.on_mirrors.pair import PrimaryStandby
from farmd.daemon.modules.shares import ModuleShares
from farmd.daemon.modules.shortage import ShortageMonitor
from farmd.daemon.policy.eligibility import MODULE, unknown
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.daemon.runtime.engine_client import EngineClient
from farmd.model.cluster.nodes import BootId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import NO_BALLOT
from farmd.modules.outside import DaemonCalls
from farmd.modules.supervisor import ModuleSupervisor
from tests.sim.joint.agent import SimAgent
from tests.sim.joint.process import Process, call, may_fail, running
from tests.sim.world import SECOND

if TYPE_CHECKING:
    from tests.sim.joint.server import Server

NAME = "db"
_FOLDER = Path("/nonexistent")


class SimDaemon:
    """One run of farmd on one of the module's two servers."""

    def __init__(self, server: Server, process: Process) -> None:
        config, module = server.config, server.config.modules[0]
        engine, nodes = cast(Any, SimEngine(server)), cast(Any, _Nodes(server))
        tell = partial(server.tell, "farmd")
        self.mirrors = mirrors = _Mirrors(server)
        eligibility = Eligibility(config, engine)
        eligibility.report(config.groups[-1].index, MODULE, unknown("farmd has just started"))
        pairs = {}
        self.shares = shares = ModuleShares(
            config, engine, eligibility, None, pairs, lambda *_, **__: None, lambda *_: None
        )
        calls = DaemonCalls(tell, lambda *_: None, partial(shares.set_serving, module), str, str, _FOLDER)
        self.keeper = ModuleSupervisor(
            module,
            _FOLDER,
            calls,
            lambda its: PrimaryStandby(config, its, server.mirror, engine, eligibility, mirrors, nodes, tell, None),
        )
        self.module = pairs[NAME] = self.keeper.placement
        lockout = cast(Any, SimpleNamespace(may_be_alone=partial(asyncio.sleep, 0, True)))
        change = cast(Any, SimpleNamespace(may_ask=partial(asyncio.sleep, 0, True)))
        self.votes = TiebreakerController(config, engine, lockout, change, lambda: self.module.is_for_peer)
        for work in (
            eligibility.run,
            self._begin,
            shares.run,
            mirrors.run,
            ShortageMonitor([self.keeper], tell).run,
            *([self.votes.run] if config.tiebreaker else []),
        ):
            process.start(work())

    async def _begin(self) -> None:
        await self.keeper.begin()
        await self.module.run()


class SimEngine(EngineClient):
    """Stands in for `EngineSupervisor`, and for the engine's end of the line."""

    def __init__(self, server: Server) -> None:
        self._server, self._world = server, server.world
        self.glance = self.report

    def goes_by_our_config(self, report: EngineReport) -> bool:
        return True

    async def report(self) -> EngineReport:
        return await call(self._server.system, self._report, ANSWER_S)

    async def ask(self, what: str, **arguments: Any) -> Message:
        return await call(self._server.system, partial(self._answer, what, arguments), ANSWER_S)

    async def _node(self) -> tuple[Node, int]:
        """The engine as soon as it does not stall, and its time."""
        host, world = self._server.host, self._world
        node = host.node
        while node is host.node is not None and host.stalled_until_ns:  # noqa: ASYNC110
            await asyncio.sleep(max(host.stalled_until_ns - world.now_ns, 1000) / SECOND)
        if node is None or node is not host.node:
            raise DaemonUnreachable("the engine", "it does not run", "Wait")
        return node, host.clock.local(world.now_ns)

    async def _report(self) -> EngineReport:
        (node, now_ns), host = await self._node(), self._server.host
        status = node.status(now_ns)
        view = None if status.view.ballot == NO_BALLOT else status.view
        deadline_ns, peers = host.deadline_ns and host.clock.local(host.deadline_ns), map(PeerReport.of, status.peers)
        return EngineReport(
            *(now_ns, 0, BootId(host.boots), "", status.phase, status.exclusive, view, status.started),
            *(status.started_ns or now_ns, deadline_ns, host.bitmaps, tuple(peers), (), {}),
            last_resort=node.last_resort,
        )

    async def _answer(self, what: str, arguments: dict[str, Any]) -> Message:
        (node, now_ns), host, world = await self._node(), self._server.host, self._world
        if what == "request":
            world.request(host.id, request_of(arguments))
        elif what == "hinder":
            count, is_commanded = arguments["there"], arguments["ordered"]
            node.set_last_resort(arguments["group"], arguments.get("is_last_resort", False))
            world.mark_unavailable(
                host.id, arguments["group"], count, Unavailability.NOT_WELL, is_commanded=is_commanded
            )
        elif "until_ns" in arguments:
            world._execute(host, node.vote(now_ns, arguments["until_ns"]))
        return {"wanted": self._server.wants_vote, "boot": host.boots}


class _Nodes:
    """Stands in for `ClusterNodes`, and for the API of the other server's farmd."""

    def __init__(self, server: Server) -> None:
        self._server = server

    async def call(self, _: str, method: str, path: str, *__: object, within_s: float) -> SimpleNamespace:
        async def answer() -> SimpleNamespace:
            if (daemon := other.daemon) is None:
                raise DaemonUnreachable("farmd", "it starts", "Wait")
            if path.startswith("/v1/mirrors/"):
                return SimpleNamespace(data=await daemon.mirrors.status(NAME))
            if method == "POST":
                await daemon.module.swap()
            return SimpleNamespace(data={"missing": "", "first_on": daemon.module.first_on})

        other = self._server.other
        return await call(other.farmd, answer, within_s, self._server.way_to(other))


class _Mirrors(Mirrors):
    """The shipped part, with the mirror's folder in memory."""

    def __init__(self, server: Server) -> None:
        launcher = SimpleNamespace(start=self._launch, runs=self._runs, see_log=str, last_words=self._last_words)
        super().__init__(_FOLDER, cast(Any, launcher), partial(server.tell, "farmd"))
        self._server = server

    async def _launch(self, _: object) -> None:
        may_fail()
        self._server.fork()
        await asyncio.sleep(self._server.world.random.uniform(0.05, 0.5))
        self._server.agent = self._server.agent or SimAgent(self._server)

    async def _runs(self, _: object) -> bool:
        return self._server.agent is not None

    async def _last_words(self, _: object) -> str | None:
        return None if self._server.agent else "it has ended"

    async def ensure(self, config: MirrorConfig) -> None:
        may_fail()

    def names(self) -> list[str]:
        return [NAME]

    def _config(self, name: str) -> MirrorConfig:
        return self._server.mirror

    def _is_wanted(self, name: str) -> bool:
        return self._server.wants_mirror

    def _set_wanted(self, name: str, *, wanted: bool) -> None:
        self._server.wants_mirror = wanted


class AgentLine:
    """Stands in for the `Line` from farmd to the agent."""

    pid = answers = 0

    def __init__(self, its: SimAgent) -> None:
        self._agent, self.lost = its, asyncio.Event()
        its.server.lines.append(self)

    @classmethod
    async def connect(cls, *_: object) -> AgentLine | None:
        its = running().server.agent
        return None if its is None else cls(its)

    async def listen(self, on_event: Callable[[Message], None]) -> None:
        self._agent.on_event = partial(running().call_soon, on_event)  # type: ignore[assignment]

    async def ask(self, what: str, *, within_s: float, **arguments: Any) -> Mapping[str, Any]:
        answer = await call(self._agent.process, partial(self._agent.answer, what, arguments), within_s)
        self.answers += 1
        return answer

    def end(self) -> None:
        server = self._agent.server
        server.world.at(server.world.now_ns, server.crash, self._agent.process)

    def close(self) -> None:
        pass
