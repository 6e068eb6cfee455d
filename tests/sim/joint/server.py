# SPDX-License-Identifier: Apache-2.0
"""The servers of the joint simulator, what runs on them, and the observer who judges what clients see."""

from __future__ import annotations

import asyncio
import errno
import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from enum import StrEnum
from functools import cache, partial
from pathlib import Path
from typing import Any, TypeVar, cast

from farmd.base.errors import FarmError
from farmd.cluster.engine.settings.engine_config import EngineConfig
from farmd.cluster.protocol.handover import Handover
from farmd.cluster.protocol.values.commands import Command, Happened, WantVote
from farmd.cluster.protocol.values.settings import Settings
from farmd.config.farm import reader
from farmd.config.farm.values import TIMINGS, FarmConfig
from farmd.config.mirror.reader import MirrorConfig
from farmd.config.module.pair import mirror_of
from farmd.config.module.reader import parse_module
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import NO_BALLOT, VoterSet
from farmd.modules.checks.probe import CheckFailed, ModuleProbe
from farmd.modules.memory import ModuleMemory
from farmd.registers.store import ANSWER_S, RegisterStore, StoredValue
from farmd.registers.voter_json import answer_data, read_ask
from farmd.registers.voters import VoterConnections, VotersStore
from tests.sim.host import Host, Service
from tests.sim.joint.agent import ReplicaSteps, SimAgent
from tests.sim.joint.daemon import NAME, AgentLine, SimDaemon
from tests.sim.joint.process import Process, block_on, call, may_fail, running
from tests.sim.mirror.world import Host as Replica
from tests.sim.registers import VoterDisk
from tests.sim.world import MS, SECOND, SIM_FAST, Farm, Violation, World

T = TypeVar("T")
GROUP = 1
STORE = NodeId(9)
"""Where the store is, for `Network.cut`."""
_MODULE = """mode = "mirror"
nodes = ["node0", "node1"]
directories = ["/srv/db"]
services = ["db"]
{more}
[[vip]]
address = "192.0.2.100"
[[rule]]
port = 5432
"""


class Third(StrEnum):
    """Who has the tiebreaker's vote, and keeps the register."""

    NODE = "node"
    WITNESS = "witness"
    STORE = "store"


@cache
def _config(third: Third, default: int, me: int) -> FarmConfig:
    """What the shipped readers make of the files. `default`: the default primary; 2: there is none."""
    text = '[farm]\nname = "sim"\n' + 'third_vote = "file:/shared"\n' * (third is Third.STORE)
    for number in range(2 if third is Third.STORE else 3):
        text += f'[[member]]\nname = "node{number}"\nnumber = {number}\naddresses = ["192.0.2.{number + 1}"]\n'
    text += 'role = "witness"\n' * (third is Third.WITNESS)
    more = f'default_primary = "node{default}"' * (default < 2)
    module = parse_module(_MODULE.format(more=more), Path(f"/nonexistent/{NAME}/module.toml"))
    config = reader.parse(text, Path("/nonexistent/farm.toml"), host_name=f"node{me}", modules=[module])
    return replace(config, state_dir=Path("/nonexistent"))


class SimService(ModuleProbe):
    """The application, its check, and systemd. Without its files the application answers what it remembers."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self.files_ns: int | None = None
        """When the files that it has open were mounted; None: it does not run."""
        self.is_broken = False
        """It does not start."""
        self.forks = True
        """It needs a process for each client, as PostgreSQL does."""
        self.outlives_kill = False
        """Without systemctl, farmd finds no way to kill it."""
        self._watchers: list[asyncio.Event] = []

    @property
    def runs(self) -> bool:
        return self.files_ns is not None

    @property
    def has_files(self) -> bool:
        return self._server.replica.serves and self.files_ns == self._server.mounted_ns

    def end(self) -> None:
        self.files_ns = None
        while self._watchers:
            self._watchers.pop().set()

    async def start(self, *_: object) -> None:
        self._server.fork()
        await call(self._server.system, self._start, 60.0)

    async def _start(self) -> None:
        server = self._server
        if self.runs:
            return
        if server.replica.serves:
            self.files_ns = server.mounted_ns
        await asyncio.sleep(server.world.random.uniform(0.02, 0.4))
        if self.is_broken or not self.has_files:
            self.end()
            raise FarmError(NAME, "it ended with status 1", "See its log")

    async def stop(self, *_: object) -> None:
        self._server.fork()
        await call(self._server.system, partial(self._stop, self._server.world.random.uniform(0.02, 0.4)), 60.0)

    async def kill(self, *_: object) -> None:
        if self.outlives_kill:
            self._server.fork()
        await call(self._server.system, partial(self._stop, 0.0), 60.0)

    async def _stop(self, takes_s: float) -> None:
        if self.runs:
            await asyncio.sleep(takes_s)
            self.end()

    async def poll(self) -> str:
        may_fail()
        if not self.runs:
            raise CheckFailed("it does not run")
        if self.forks and self._server.lacks_processes:
            raise CheckFailed("it closes connections")
        return "it runs"

    async def changed(self) -> None:
        if self.runs:
            self._watchers.append(asyncio.Event())
            await self._watchers[-1].wait()


class Server:
    """One machine. Its engine and its kernel are `host`."""

    def __init__(self, world: JointWorld, host: Host) -> None:
        self.world, self.host = world, host
        self.config = world.config(host.id)
        self.system: Process | None = None
        """What runs as long as the server has power."""
        self.farmd: Process | None = None
        self.daemon: SimDaemon | None = None
        self.agent: SimAgent | None = None
        self.lines: list[AgentLine] = []
        self.service = SimService(self)
        self.wants_vote = False
        self.has_slow_disk = False
        """Its agent takes long to say how the replica is."""
        self.lacks_processes = False
        self.boots = self.mounted_ns = self.commit_ns = 0
        # On its disk:
        self.memory = ModuleMemory(group="sim")
        self.wants_mirror = False
        self.cells = VoterDisk(VoterSet(NO_BALLOT, (self.config.voters,)))
        self.voter = self.cells.voter()

    @property
    def other(self) -> Server:
        return self.world.pair[1 - self.host.id]

    @property
    def replica(self) -> Replica:
        return self.world.steps.hosts[self.host.id]

    @property
    def mirror(self) -> MirrorConfig:
        return self.world.mirrors[self.host.id]

    @property
    def agent_process(self) -> Process | None:
        return None if self.agent is None else self.agent.process

    def tell(self, who: str, kind: str, text: str, *_: object) -> None:
        self.world.log.append(f"{self.world.now_ns / SECOND:8.3f} node{self.host.id} {who}: {kind}: {text}")

    # ---- processes ----

    def spawn(self) -> Process:
        return Process(self.world, self.host.clock, self)

    def fork(self) -> None:
        """farmd runs a program, such as systemctl."""
        try:
            if self.lacks_processes:
                raise OSError(errno.EAGAIN, "no process")
        except OSError as error:
            raise FarmError("systemctl", "it cannot be run", "Wait") from error

    def power_on(self) -> None:
        if self.system is None:
            self.boots, self.system = self.boots + 1, self.spawn()
        self.start_farmd()

    def start_farmd(self) -> None:
        if self.system is not None and self.farmd is None:
            self.farmd, self.voter = self.spawn(), self.cells.voter()
            self.world.boot(self.host.id)
            if self in self.world.pair:
                self.farmd.call_soon(self._wire, self.farmd)

    def _wire(self, process: Process) -> None:
        self.daemon = SimDaemon(self, process) if process.is_alive else None

    def crash(self, process: Process | None, *, power: bool = False) -> None:
        """farmd or the agent is killed. systemd starts another farmd, and farmd another agent."""
        if process is not None and process is self.farmd:
            self.tell("fault", "crash", "farmd")
            process.kill()
            self.farmd = self.daemon = None
            self.world.at(self.world.now_ns + self.world.random.randrange(3 * SECOND), self.start_farmd)
        elif process is not None and process is self.agent_process:
            self.tell("fault", "crash", "agent")
            process.kill()
            self.agent = None
            self.replica.world.crash(self.replica, power=False)
            while self.lines:
                self.lines.pop().lost.set()

    def power_off(self) -> None:
        self.crash(self.farmd)
        self.crash(self.agent_process)
        if self in self.world.pair:
            self.replica.disk.power_loss(self.world.random)
            self.replica.server_boot += 1
        if self.system is not None:
            self.system.kill()
        self.system = None
        self.service.end()
        self.world.power_off(self.host.id)

    def order(self, give: Callable[[SimDaemon], Awaitable[None] | None]) -> None:
        """A person gives farmd an order, and does not mind a refusal."""

        async def carry_out() -> None:
            with suppress(FarmError):
                if self.daemon is not None and (work := give(self.daemon)) is not None:
                    await work

        if self.farmd is not None:
            self.farmd.start(carry_out())

    # ---- the network ----

    def reaches(self, other: Server) -> bool:
        """TCP needs both directions."""
        cut, ends = self.world.network.cut, (self.host.id, other.host.id)
        return self.system is not None and other.system is not None and ends not in cut and ends[::-1] not in cut

    def way_to(self, other: Server) -> Callable[[bool], int | None]:
        return lambda _: self.world.way_ns() if self.reaches(other) else None

    async def ask_voter(self, number: NodeId, question: Any) -> Any:
        """The TLS connection to a voter, whose farmd answers."""
        voter = self.world.servers[number]

        async def answer() -> Any:
            with suppress(FarmError):
                may_fail()
                return json.loads(json.dumps(answer_data(voter.voter.answer(read_ask(question)))))
            voter.cells.harm = self.world.random.choice(("fails", "dies before", "dies after"))
            self.world.at(self.world.now_ns, voter.crash, voter.farmd if voter.cells.harm != "fails" else None)
            try:
                return answer_data(voter.voter.answer(read_ask(question)))
            finally:
                voter.cells.harm = ""

        try:
            return await call(voter.farmd, answer, 30.0, self.way_to(voter))
        except FarmError as error:
            raise OSError(error.cause) from error

    # ---- clients ----

    @property
    def answers(self) -> bool:
        """The kernel lets clients in, and the application runs."""
        return self.service.runs and self.host.deadline_ns > self.world.now_ns and bool(self.host.own(GROUP))

    @property
    def has_old_answers(self) -> bool:
        """It answers, and its application knows nothing of the other server's last commit."""
        return self.answers and (self.service.files_ns or 0) < self.other.commit_ns

    def commit(self) -> None:
        """A sync of the application returns. If it has clients, one of them is told of its commit."""
        if self.answers and self.service.has_files:
            self.commit_ns = self.world.now_ns
            self.world.commits += 1
            self.world.judge()


class _Store:
    """A store outside the cluster, as one server reaches it. A late write is done after its caller has given up."""

    def __init__(self, server: Server) -> None:
        self._world, self._name = server.world, server.host.id

    def read(self, name: str) -> StoredValue:
        return self._ask(lambda: self._world.stored.get(name, StoredValue()))

    def swap(self, name: str, old: StoredValue, new: bytes) -> StoredValue | None:
        def swap() -> StoredValue | None:
            if stored.get(name, StoredValue()) != old:
                return None
            stored[name] = StoredValue(new, new.hex())
            return stored[name]

        stored = self._world.stored
        return self._ask(swap)

    def _ask(self, work: Callable[[], T]) -> T:
        async def answer() -> T:
            return work()

        def way_ns(is_back: bool) -> int | None:
            way = (STORE, self._name) if is_back else (self._name, STORE)
            return None if way in self._world.network.cut else self._world.way_ns()

        return block_on(call(self._world.outside, answer, ANSWER_S, way_ns))


class JointWorld(World):
    """The farm's simulator, whose first two servers have the module."""

    def __init__(self, seed: int, third: Third) -> None:
        self.config = partial(_config, third, (2, 2, 0, 1)[seed // 3 % 4])
        self.third = third
        timing = SIM_FAST if seed % 5 == 4 else TIMINGS["default"]
        if seed % 15 == 14:
            timing = replace(SIM_FAST, heartbeat_ns=10 * MS, lease_ns=60 * MS)
        farm = Farm(2 + (third is Third.NODE), third is Third.WITNESS, 2, timing, failing=0.001, fenced=True)
        super().__init__(seed, farm)
        self.log: list[str] = []
        """What people would read in the events of all servers."""
        self.commits = 0
        self.servers = [Server(self, host) for host in self.hosts.values()]
        self.pair = self.servers[:2]
        self.mirrors = [cast(MirrorConfig, mirror_of(one.config, one.config.modules[0], Path())) for one in self.pair]
        self.steps = ReplicaSteps(seed, self.pair)
        self.stored: dict[str, StoredValue] = {}
        self.outside = Process(self, self.hosts[NodeId(0)].clock, self.servers[0])
        self.at(0, self._pulse)

    def settings(self, name: NodeId) -> Settings:
        self.services[self.file.id] = (Service(0, 2), Service(GROUP, 1))  # The farm's own group is judged, too.
        settings = EngineConfig.of(self.config(name), bytes(16)).settings
        return replace(settings, config_id=self.file.id, timing=self.farm.timing)

    def boot(self, name: NodeId, handover: Handover | None = None) -> None:
        """Only farmd starts an engine."""
        server = self.servers[name]
        if server.farmd is not None and server.host.node is None:
            server.wants_vote = False
            super().boot(name, handover)

    def end(self) -> None:
        for server in self.servers:
            server.power_off()
        self.outside.kill()

    def way_ns(self) -> int:
        """How long a message over TCP travels. What is lost is sent again."""
        network, rng = self.network, self.random
        again_ns = 200 * MS if rng.random() < network.loss else 0
        late_ns = rng.randrange(3 * network.late_ns) if rng.random() < network.late / 4 else 0
        return rng.randrange(*network.delay_ns) + again_ns + late_ns

    def store_for(self, process: Process) -> RegisterStore:
        if self.third is Third.STORE:
            return _Store(process.server)
        places = dict.fromkeys(self.hosts, ("voter", 0))
        return VotersStore(VoterConnections(places, cast(Any, None), ""), process)

    def _execute(self, host: Host, commands: list[Command] | list[object]) -> None:
        super()._execute(host, commands)
        server = self.servers[host.id]
        for command in commands:
            if isinstance(command, WantVote):
                server.wants_vote = command.wanted
                server.order(lambda daemon: daemon.votes.wake())
            elif isinstance(command, Happened):
                server.tell("engine", command.event.type, command.event.text)
                if command.event.type == "view.started":
                    server.order(lambda daemon: daemon.module.wake())

    def is_fenced(self, group: int) -> bool:
        return group == GROUP

    def doubted(self, name: NodeId, group: int) -> None:
        self.servers[name].order(lambda daemon: daemon.shares.wake())

    def _pulse(self) -> None:
        self.steps.go_on(self.now_ns)
        self.judge()
        self.at(self.now_ns + self.random.randrange(2 * MS, 14 * MS), self._pulse)

    def judge(self) -> None:
        """What clients must never see. `World` and the mirror's ledger judge the kernels and the replicas."""
        if all(server.answers for server in self.pair):
            raise Violation("both servers answer clients")
        for server in self.pair:
            if server.has_old_answers:
                raise Violation(f"node{server.host.id} answers clients with old data")
            if server.service.runs and server.replica.serves and not server.service.has_files:
                raise Violation("an application goes on after its files were taken away and came back")


def here() -> Server:
    """The server whose code runs now."""
    server: Server = running().server
    return server
