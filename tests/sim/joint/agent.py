# SPDX-License-Identifier: Apache-2.0
"""The mirror of the joint simulator: the replicas of `tests.sim.mirror`, on the farm's network and in the farm's time.

That simulator carries out the core's commands. Here the shipped agent asks the arbiter, and answers farmd.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

from farmd.base.errors import Refused
from farmd.base.net.rpc_format import Message
from farmd.base.tasks import Tasks
from farmd.mirror.connection.control import MESSAGE_NAME
from farmd.mirror.node import agent
from farmd.mirror.node.arbitration import arbiters
from farmd.mirror.node.arbitration.questions import ArbiterQuestions
from farmd.mirror.node.arbitration.readiness import FailoverCheck
from farmd.mirror.node.calls import AgentCalls
from farmd.mirror.node.local.files import core_settings
from farmd.mirror.node.marking import Marking
from farmd.mirror.node.monitors.old_application import OldApplication
from farmd.mirror.node.monitors.promotion_times import PromotionTimes
from farmd.mirror.node.replication.last_verify import LastVerify
from farmd.mirror.protocol import commands as do
from farmd.mirror.protocol.acks import AckMode
from farmd.mirror.protocol.core import MirrorCore
from farmd.mirror.protocol.messages import Hello
from tests.sim.mirror.datapath import Op, SimDataPath
from tests.sim.mirror.disk import MIRROR
from tests.sim.mirror.network import Wire
from tests.sim.mirror.storm import History
from tests.sim.mirror.world import Host, Step, World
from tests.sim.world import SECOND, Violation

if TYPE_CHECKING:
    from tests.sim.joint.server import Server


async def _nothing(*_: object) -> None:
    pass


class Replicas(World):
    """Both replicas. A cut holds frames back as TCP does, until a node gives the connection up."""

    def __init__(self, seed: int, servers: list[Server]) -> None:
        mode = AckMode.BARRIER if seed % 4 == 3 else AckMode.STRICT
        super().__init__(seed, mode, real_files=False, sync_share=0.4, operator=False)
        self._servers = servers
        self.heard_ns = dict.fromkeys(self.hosts.values(), 0)
        """When each agent last heard the other one."""

    def server(self, host: Host) -> Server:
        return self._servers[host.me - 1]

    def _hears(self, host: Host) -> bool:
        return self.server(self.other(host)).reaches(self.server(host))

    def connect(self) -> None:
        before = self.sessions
        self.cut = any(host.stalled or not self._hears(host) for host in self.hosts.values())
        super().connect()
        for host in self.hosts.values() if self.sessions != before else ():
            self.heard_ns[host] = self.now_ns
            if (its := self.server(host).agent) is not None:
                its.questions.end_delay()

    def deliver(self, host: Host) -> bool:
        if not self._hears(host):
            return False
        its, session = self.server(host).agent, self.session
        if its is not None and session is not None and its.peer.session == session.number:
            waiting = session.ways[host.me][Wire.CONTROL].queue
            said: object = waiting[0].message if waiting else None
            if isinstance(said, dict):  # From agent to agent, and not for the core.
                its.process.call_soon(its.peer.handlers[said[MESSAGE_NAME]], waiting.popleft().message)
                return True
        return super().deliver(host)

    def time_out(self, host: Host) -> None:
        if host.stalled:
            return
        if self._hears(host) and not self.other(host).stalled:
            self.heard_ns[host] = self.now_ns
            super().time_out(host)
        elif self.now_ns - self.heard_ns[host] > self.server(host).mirror.peer_timeout_s * SECOND:
            self.notice(host)

    def take_note(self, host: Host) -> None:
        if host.noting is not None and (its := self.server(host).agent) is not None:
            its.marking.note(host.noting)
            host.noting = None

    def acknowledged(self, host: Host, op: Op) -> None:
        super().acknowledged(host, op)
        if op.sync:
            self.server(host).commit()


class ReplicaSteps(History):
    """The small steps of both replicas. Only an application that runs begins operations."""

    def __init__(self, seed: int, servers: list[Server]) -> None:
        super().__init__(seed)
        self.world = self.replicas = Replicas(seed, servers)
        self.random, self.hosts = self.world.random, list(self.world.hosts.values())

    def go_on(self, now_ns: int) -> None:
        """Some milliseconds pass. An agent that has work takes many steps in them."""
        world = self.replicas
        world.now_ns = now_ns
        for host in self.hosts:
            its = world.server(host).agent
            host.stalled = its is not None and its.process.is_frozen
            if host.serves:
                self._application(host)
        for count in range(16):
            if count >= 2 and not any(map(_has_work, self.hosts)):
                break
            self.step()
            world.now_ns = now_ns
            if world.last is not None and (its := world.server(world.last[0]).agent) is not None:
                its.carried_out(world.last[1])

    def _application(self, host: Host) -> None:
        self.world.busy = self.replicas.server(host).service.has_files and self.random.random() < 0.5
        super()._application(host)


def _has_work(host: Host) -> bool:
    path = host.data_path
    return path is not None and not host.stalled and bool(host.commands or host.inbox or path.jobs or path.has_events)


class _Peer:
    """What an agent needs of `MirrorPeer`."""

    barred = failure = ""
    round_trip_ms = None

    def __init__(self, server: Server) -> None:
        self._server, self._replica = server, server.replica
        self.handlers: dict[str, Callable[[Message], None]] = {}

    @property
    def session(self) -> int | None:
        return self._replica.data_path.session if self._replica.data_path else None

    @property
    def control(self) -> _Peer | None:
        return None if self.session is None else self

    @property
    def hello(self) -> Hello | None:
        return self._replica.core._state.peer_hello if self._replica.core and self.control else None

    async def wait_for_message(self) -> None:
        heard_ns = self._server.world.steps.replicas.heard_ns
        before = self.session, heard_ns[self._replica]
        while before == (self.session, heard_ns[self._replica]):  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    def send_message(self, message: Message) -> None:
        if self._replica.data_path is not None:
            self._replica.data_path.say(cast(Any, message))

    def drop(self, why: str) -> None:
        self._replica.world.notice(self._replica)


class SimAgent(agent.Agent):
    """The shipped agent without its loop, and without the parts that touch files."""

    def __init__(self, server: Server) -> None:
        self.code_stamp = (0, 0)
        self.server, self.process = server, server.spawn()
        self.config, self.folder = server.mirror, Path("mirror")
        self.events, self.on_event = deque(maxlen=1), lambda _: None
        self.promotion_times, self.is_mounting = PromotionTimes(), False
        self._requests, self._mount_error, self._tasks = {}, None, Tasks()
        host = server.replica
        vars(self).update(
            post=host.tell,
            peer=_Peer(server),
            primary=SimpleNamespace(
                **dict.fromkeys(("stats", "keep_guarded", "refuse_if_moved"), _nothing),
                last_stats={},
                data_path_pid=0,
                is_mounted=True,
            ),
            secondary=SimpleNamespace(receiving=False, progress=None, own_error=""),
            snapshot=SimpleNamespace(
                poll=self._look_at_snapshot,
                check=_nothing,
                record=None,
                record_if_unchanged=None,
                lost="",
                at_risk="",
                finding=None,
                shown=None,
            ),
            resync=SimpleNamespace(
                running=None, progress=lambda: None, last=None, failures_for_room=0, forget_failures=lambda: None
            ),
            throttle=SimpleNamespace(shown=dict),
            comparisons=SimpleNamespace(job=None),
            files=SimpleNamespace(image=None),
            own_files=SimpleNamespace(places=[], finding=None),
            journal=SimpleNamespace(is_untrusted=False, bypassed=""),
        )
        self.questions = ArbiterQuestions(self)
        self.old_application, self.failover = OldApplication(self.peer), FailoverCheck(self)
        self.resync.last_verify = LastVerify(self.config, self.peer, self.folder)
        self.arbiter = arbiters.StoreArbiter(server.world.store_for(self.process), "db", MIRROR, host.me)
        settings = replace(core_settings(self.config), mirror=MIRROR, wall_offset_ns=0, boot=str(host.server_boot))
        self.core = MirrorCore(settings, host.record.read(), lambda: host.world.random.getrandbits(63) + 1, host.marks)
        self.calls, self.marking = _Calls(self), Marking(self)
        self.process.start(self.marking.keep_noting())
        host.boot, host.arbiter = host.boot + 1, False
        host.core, host.data_path = self.core, SimDataPath(host)
        host.commands.extend(self.core.tick(server.world.now_ns))

    def carried_out(self, command: Step) -> None:
        """Do the agent's part of a command. In a storm any command may be its last."""
        server, world = self.server, self.server.world
        if isinstance(command, do.StartServing):
            if server.lacks_processes:
                raise Violation("a replica is promoted that cannot be mounted")
            server.mounted_ns = world.now_ns
        elif isinstance(command, do.PublishEvent):
            self.publish_event(command)
        elif isinstance(command, do.ClaimRegister | do.ReadRegister | do.RequestDone | do.RequestRefused):
            self.process.start(self._carry_out(command))
        if world.failing and world.random.random() < 3 * world.failing:
            server.crash(self.process)

    async def _look_at_snapshot(self) -> None:
        if self.server.has_slow_disk:
            await asyncio.sleep(self.server.world.random.uniform(0.05, 0.3))

    async def answer(self, what: str, arguments: Message) -> Message:
        self.is_mounting = any(isinstance(command, do.StartServing) for command in self.server.replica.commands)
        return {} if what == "pulse" else await self.calls.answer(what, arguments)


class _Calls(AgentCalls):
    def __init__(self, its: SimAgent) -> None:
        super().__init__(its)
        self._service = its.server.service

    def _refuse_if_in_use(self, verb: str, until_s: float) -> None:
        if self._service.has_files:
            raise Refused(verb, "its files are in use", "Stop the application")
