# SPDX-License-Identifier: Apache-2.0
"""Three servers with a module that has a shared path, and runs on all nodes or as a single instance.

farmd is the shipped `ModuleManager`, `SharedPaths` and `Eligibility`. The sync agent and the freezer are models.
"""

import asyncio
from contextlib import contextmanager
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace

from farmd.cluster.protocol.values.commands import Happened
from farmd.config.farm import reader
from farmd.config.farm.keyring import KeyRing
from farmd.config.module.reader import parse_module
from farmd.config.module.values import CheckKind
from farmd.daemon.modules import all_nodes, light, manager
from farmd.daemon.modules.fence import ApplicationGroups
from farmd.daemon.modules.file_agents import shared_paths
from farmd.daemon.modules.job_freezer import JobFreezer
from farmd.daemon.network.local_routes import LocalRoutes
from farmd.daemon.network.proxying.proxies import NodeProxies
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.daemon.runtime.weights import OwnWeights
from farmd.modules import checking
from farmd.modules.checks.probe import CheckFailed, CheckNotRun, CheckSymptom, ModuleProbe
from tests.sim.joint.daemon import NAME, SimEngine
from tests.sim.joint.process import call, running
from tests.sim.joint.server import JointWorld, Server, SimService, here
from tests.sim.joint.surroundings import surroundings
from tests.sim.patching import patched
from tests.sim.storm import Stuck
from tests.sim.world import MS, SECOND, Farm, Violation, World

_FOLDER = Path("/nonexistent")
_MODULE = """
[[shared]]
path = "/srv/site"
[[vip]]
address = "192.0.2.100"
[[rule]]
port = 80
"""


@cache
def _config(mode, extra, me):
    text = '[farm]\nname = "sim"\n'
    for number in range(3):
        text += f'[[member]]\nname = "node{number}"\nnumber = {number}\naddresses = ["192.0.2.{number + 1}"]\n'
    module = parse_module(f'mode = "{mode}"\nservices = ["db"]\n{extra}{_MODULE}', _FOLDER / NAME / "module.toml")
    config = reader.parse(text, _FOLDER / "farm.toml", host_name=f"node{me}", modules=[module])
    return replace(config, state_dir=_FOLDER, engine_socket=_FOLDER / "engine.sock")


def _boot_ns():
    return running().clock.local(running().world.now_ns)


class _Application(SimService):
    is_frozen = False
    is_checkable = True
    warm_up_s = 0
    starts = 0
    is_sick = False
    symptom = CheckSymptom.UNKNOWN
    hangs = False
    prints = "fine"
    listens_from_ns = 0

    @property
    def listens(self):
        return self.runs and self._server.world.now_ns >= self.listens_from_ns

    async def _start(self):
        if not (self.runs or self.is_broken):
            self.files_ns = self._server.world.now_ns
            self.listens_from_ns = self.files_ns + self.warm_up_s * SECOND
            self.starts += 1
            self.hangs = False
        await asyncio.sleep(self._server.world.random.uniform(0.02, 0.4))

    async def poll(self):
        if not self.is_checkable:
            raise CheckNotRun("systemd does not answer")
        return await super().poll()

    def write_cgroup(self, name, value):
        if name == "cgroup.kill":
            self.end()
        else:
            self.is_frozen = value


class _HealthPage(ModuleProbe):
    async def poll(self):
        application = here().service
        await asyncio.sleep(1000 if application.hangs else 0.01)
        if not application.listens:
            raise CheckFailed("nothing listens")
        if application.is_sick:
            raise CheckFailed("the database is away", application.symptom)
        return application.prints


class _SyncAgent:
    """Stands in for the `KeptProcess` and its agent, which outlives farmd."""

    def __init__(self, server):
        self._server = server
        self._said = {"sure_ns": 0, "away_ns": 0, "nodes": {}, "lagging": [], "silent": {}}
        self._newest = self.version = 1
        self.can_fetch = True
        self.answer_s = 0.01

    async def run(self, _):
        await asyncio.Event().wait()

    async def ask(self, _, *, within_s, members, away_ns):
        digest = self._server.daemon.paths._settings.digest
        return await call(self._server.system, partial(self._status, members, away_ns), within_s) | {"settings": digest}

    async def _status(self, members, away_ns):
        await asyncio.sleep(self.answer_s)
        self._said["away_ns"] = max(away_ns, self._said["away_ns"])
        if members:
            self._said["sure_ns"] = _boot_ns()
            self._newest = self._server.world.version
            self.version = self._newest if self.can_fetch else self.version
        path = {"path": "/srv/site", "version": self.version, "newest": self._newest, "cause": "", "change_count": 0}
        path |= {"state": "current" if self.version == self._newest else "behind", "is_certbots": False}
        return self._said | {"paths": [path]}


class _Daemon:
    """Wired as in `LocalFarm`."""

    def __init__(self, server, process):
        engine = SimEngine(server)
        events = SimpleNamespace(note=lambda *_: None, last_id=0)
        context = SimpleNamespace(emit=partial(server.tell, "farmd"), events=events, controllers=[], launcher=None)
        self.eligibility = Eligibility(server.config, engine)
        weights = OwnWeights(server.config, engine, self.eligibility)
        proxies = NodeProxies(server.config, engine, None, context.emit)
        self.modules = manager.ModuleManager(
            server.config, engine, self.eligibility, weights, context, None, None, _FOLDER, proxies
        )
        self.paths = shared_paths.SharedPaths(server.config, KeyRing.new(), engine, self.eligibility, context)
        self._controllers = self.eligibility, weights, self.modules, self.paths
        for controller in self._controllers:
            process.start(controller.run())

    def notify(self, kind):
        for controller in self._controllers:
            controller.on_event(kind, {})


class _Server(Server):
    def __init__(self, world, host):
        super().__init__(world, host)
        self.service = _Application(self)
        self.sync = _SyncAgent(self)

    def start_farmd(self):
        before = self.farmd
        super().start_farmd()
        if self.farmd is not before:
            self.farmd.call_soon(self._wire, self.farmd)

    def _wire(self, process):
        self.daemon = _Daemon(self, process) if process.is_alive else None

    def restart_farmd(self):
        self.crash(self.farmd)
        self.start_farmd()

    def command(self, verb):
        self.order(lambda daemon: daemon.modules.command(NAME, verb, ""))


class PlacementWorld(World):
    """Fails a history when a single instance runs twice, or a node serves old files."""

    settings = JointWorld.settings
    pair = ()

    def __init__(self, seed, mode, extra):
        self.config = partial(_config, mode, extra)
        super().__init__(seed, Farm(3, groups=2))
        self.log = []
        self.version = 1
        self.servers = [_Server(self, host) for host in self.hosts.values()]
        self._is_single = mode == "light"
        self.at(0, self._judge)

    def boot(self, name, handover=None):
        if self.servers[name].farmd is not None and self.hosts[name].node is None:
            super().boot(name, handover)
            self.servers[name].order(lambda daemon: daemon.notify("engine.started"))

    def _execute(self, host, commands):
        super()._execute(host, commands)
        for event in (one.event for one in commands if isinstance(one, Happened)):
            self.servers[host.id].tell("engine", event.type, event.text)
            self.servers[host.id].order(partial(_Daemon.notify, kind=event.type))

    def _judge(self):
        if self._is_single and sum(one.service.runs and not one.service.is_frozen for one in self.servers) > 1:
            raise Violation("the single instance runs twice")
        if any(one.sync.version < self.version for one in self.serving):
            raise Violation("a node serves old files")
        self.at(self.now_ns + 10 * MS, self._judge)

    @property
    def serving(self):
        return [one for one in self.servers if one.answers]

    def is_served_without(self, *absent):
        count = 1 if self._is_single else len(self.servers) - len(absent)
        return len(self.serving) == count and not any(one.answers for one in absent)

    def wait(self, seconds):
        self.run(self.now_ns + int(seconds * SECOND))

    def until(self, holds, within_s=15):
        for _ in range(int(20 * within_s)):
            if holds():
                return
            self.wait(0.05)
        raise Stuck(f"the clients stay with {[one.host.id for one in self.serving]}")

    def stays(self, seconds):
        before = self.serving
        for _ in range(50 * seconds):
            self.wait(0.02)
            assert self.serving == before, "clients have moved"

    def isolate(self, server):
        me = server.host.id
        self.network.cut |= {way for other in self.hosts if other != me for way in ((me, other), (other, me))}

    def publish_without(self, absent):
        self.version += 1
        for server in self.servers:
            if server is not absent:
                server.sync.version = self.version


async def _empty(*_):
    return []


@contextmanager
def serving(seed, mode, extra=""):
    """A cluster that serves its module. A failure shows the servers' events."""
    world = PlacementWorld(seed, mode, extra)
    patches = [
        (all_nodes, "is_listening", lambda *_: asyncio.sleep(0.001, here().service.listens)),
        (checking, "build", lambda check, _: here().service if check.kind is CheckKind.SERVICE else _HealthPage()),
        (light, "boot_ns", _boot_ns),
        (light.SingleInstance, "_write_kill_script", lambda *_: None),
        (JobFreezer, "_write", lambda _, name, value: here().service.write_cgroup(name, value)),
        (ApplicationGroups, "folders", _empty),
        (LocalRoutes, "run", _empty),
        (manager, "remove_old_overrides", _empty),
        (shared_paths, "boot_ns", _boot_ns),
        (shared_paths, "KeptProcess", lambda *_, **__: here().sync),
    ]
    with patched([*surroundings(world.random), *patches]):
        try:
            for server in world.servers:
                server.power_on()
            world.wait(4)
            world.until(world.is_served_without)
            yield world
        except AssertionError as problem:
            problem.add_note("\n".join(world.log))
            raise
        finally:
            for server in world.servers:
                server.power_off()
