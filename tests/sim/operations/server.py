# SPDX-License-Identifier: Apache-2.0
"""One server, and its farmd. The shipped controllers keep the lock, the records, the leases and the drains' owners."""

import math
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

from farmd.base.findings.catalogue.module_commands import NO_SUCH_MODULE
from farmd.cluster.protocol.values.requests import Drain
from farmd.control.operations import __main__ as operation_process
from farmd.daemon.api.server import _Api
from farmd.daemon.farm_backend import DaemonBackend
from farmd.daemon.membership.drain_owners import DrainOwners
from farmd.daemon.modules.rolling import RollingNode
from farmd.daemon.planned_work.operations import Operations
from farmd.daemon.policy.eligibility import MET
from farmd.daemon.runtime.change_route import ChangeRoute
from tests.sim.operations import views
from tests.sim.operations.api import Peers, Routes
from tests.sim.operations.maintenance import Maintenance
from tests.sim.operations.releases import BAD, FIRST
from tests.sim.operations.scheduler import pause
from tests.sim.operations.settings import NEVER_STARTS

_START_S = 2.0
"""How long an application needs to start."""


class Inert:
    """A part of farmd that does not matter here. Its methods do nothing."""

    def __init__(self, **parts):
        self.__dict__.update(parts)

    def __getattr__(self, _):
        return _do_nothing


def _do_nothing(*_, **__):
    return None


def returning(value):
    async def answer(*_, **__):
        return value() if callable(value) else value

    return answer


class Server:
    """What outlasts a farmd: power, files, applications, the engine's flags, and the unit of an operation."""

    def __init__(self, cluster, member):
        self.cluster, self.name, self.number = cluster, member.name, member.id
        self.is_on, self.boots, self.farmd = False, 0, None
        self.back_s = 0.0
        """When its last reboot ends."""
        self.release, self.is_checked, self.job = FIRST, True, None
        self.stopped, self.withdrawn = set(), set()
        """The modules that were told to stop, and those whose clients a rolling operation keeps away."""
        self.operation = None
        self.maintenance = Maintenance(self)
        self._ready_s = {}
        self._processes = []
        self._farmd_starts = 0

    def boot(self):
        if not self.is_on:
            self.is_on, self.boots = True, self.boots + 1
            self.release, self.is_checked = self.cluster.releases.published, True  # The sync gate sees to that.
            self.restart_farmd(0)

    def cut_power(self):
        for process in self._processes:
            process.is_alive = False
        self.restart_farmd(math.inf)
        self.is_on, self.job, self.withdrawn = False, None, set()
        self.maintenance.cut_off()
        self.cluster.forget_files(self.cluster.top / self.name / "run")
        self.cluster.changed()

    def reboot(self, down_s):
        self.cut_power()
        self.back_s = self.cluster.scheduler.now_s + down_s
        self.cluster.scheduler.later(down_s, self.boot)

    def restart_farmd(self, down_s):
        """End farmd, and start it after `down_s`. The engine, the applications and an operation's unit go on."""
        if self.farmd is not None:
            self.farmd.is_alive, self.farmd = False, None
        self._farmd_starts += 1
        start = self._farmd_starts

        def come_up():
            if self.is_on and start == self._farmd_starts and self.cluster.settings.config.member(self.name):
                self.withdrawn = set()
                self.farmd = Farmd(self)
                self.cluster.changed()

        if down_s == 0:
            come_up()
        elif down_s < math.inf:
            self.cluster.scheduler.later(down_s, come_up)

    def spawn(self, work):
        self._processes.append(process := self.cluster.scheduler.spawn(work))
        return process

    # ---- the applications ----

    def load(self, release, *, is_planned=True):
        """Switch the shared path to `release`. Only the end of a transaction may do so beside clients."""
        if release != self.release:
            for module in self.cluster.modules_with_files if is_planned else ():
                self.cluster.judge.before_disturbance(self, module, f"gets the release {release}")
            self.release, self.is_checked = release, False
            self.cluster.changed()

    def order(self, module, verb):
        if verb == "stop":
            self.stopped.add(module)
        elif verb != "start" or module in self.stopped:
            self.stopped.discard(module)
            self._ready_s[module] = self.cluster.scheduler.now_s + _START_S
        self.cluster.changed()

    def runs(self, module):
        is_ready = self.cluster.scheduler.now_s >= self._ready_s.get(module, 0)
        return self.is_on and is_ready and module not in self.stopped and module != NEVER_STARTS

    def passes(self, module):
        return self.runs(module) and not (self.release == BAD and module in self.cluster.modules_with_files)

    def is_well(self, module):
        return module not in self.withdrawn and self.passes(module)

    def module_data(self, name):
        is_stopped = name in self.stopped
        return {
            "name": name,
            "mode": "farm",
            "state": "STOP" if is_stopped else "UP",
            "readiness": "Ready" if self.passes(name) else "Transient",
            "wanted": not is_stopped,
            "serving": self.passes(name),
            "trouble": "it does not start" * (name == NEVER_STARTS),
            "waits_for": "",
            "restarts": 0,
            "services": [name],
            "vips": [],
            "checks": [],
            "decisions": [],
        }

    # ---- the launcher of operations ----

    @property
    def runs_operation(self):
        return self.operation is not None and self.operation.is_alive

    async def detach(self, _, __, words, ___):
        assert not self.runs_operation, f"{self.name} starts an operation's unit that runs already"
        if words[-1] == "1":
            self.cluster.judge.before_first_run(words[-2])
        self.operation = self.spawn(partial(operation_process.main, words))
        self.operation.server = self

    async def kill_operation(self, *_):
        if self.runs_operation:
            self.operation.is_alive = False


class Farmd:
    """One run of farmd on `server`, with the revision of its start."""

    def __init__(self, server):
        self.server, self.cluster, self.is_alive = server, server.cluster, True
        cluster, home = self.cluster, server.cluster.top / server.name
        config = cluster.settings.config
        config = self.config = replace(
            config,
            me=config.member(server.name),
            state_dir=home,
            api_socket=home / "run/api.sock",
            engine_socket=home / "run/engine.sock",
        )
        self.nodes = Peers(config, cluster)
        engine = SimpleNamespace(report=returning(self._report), submit=self._submit)
        launcher = SimpleNamespace(
            detach=server.detach,
            end=server.kill_operation,
            runs=returning(lambda: server.runs_operation),
            is_shutting_down=returning(False),
        )
        heard = returning(lambda: self._report().heard)
        self.operations = Operations(config, launcher, self.nodes, heard, cluster.settings.between_changes, _do_nothing)
        self.drain_owners = DrainOwners(config, engine, self.nodes)
        self.rolling = self._rolling_node(engine)
        self._controllers = (self.operations, self.drain_owners, self.rolling)
        backend = DaemonBackend(
            Inert(events=Inert(), server=config),
            Inert(current=Inert(ring=Inert())),
            config,
            engine,
            None,
            Inert(movable=frozenset),
            self.nodes,
            self.drain_owners,
        )
        self.routes = Routes([*self._shipped_routes(backend), *self._modelled_routes(), *server.maintenance.routes])
        for controller in self._controllers:
            _Timer(self, controller).wake()

    def _rolling_node(self, engine):
        server, groups = self.server, self.config.groups

        def report(group, _, condition):
            (server.withdrawn.discard if condition is MET else server.withdrawn.add)(groups[group].name)
            self.cluster.changed()

        supervisors = {
            module.name: Inert(
                config=module, farmd=self, serving=True, rolling_scripts=Inert(run=partial(self._run_script, module))
            )
            for module in self.config.modules
        }
        return RollingNode(
            self.config,
            engine,
            Inert(report=report, flush=returning(None)),
            Inert(ceiling=lambda _, weight: weight),
            Inert(supervisors=supervisors, module=returning(None), serving_shared_files=list),
            None,
            Inert(count=lambda _: 0),
            None,
            Inert(waiting=returning(0)),
            self.nodes,
            _do_nothing,
        )

    def _shipped_routes(self, backend):
        api = _Api.__new__(_Api)
        api._backend = backend
        yield (drain := ChangeRoute("/v1/members/{member}/drain", "Operation", api.drain, "POST"))
        yield drain.plan_route
        yield ChangeRoute("/v1/members/{member}/ready", "Operation", api.ready, "POST")
        for controller in self._controllers:
            yield from controller.routes
            yield from (route.plan_route for route in controller.routes if isinstance(route, ChangeRoute))

    def _modelled_routes(self):
        settings, releases = self.cluster.settings, self.cluster.releases
        return [
            ("GET", "/v1/status", self.status),
            ("GET", "/v1/events", returning({"events": []})),
            ("GET", "/v1/mirrors", returning({"mirrors": []})),
            ("GET", "/v1/modules", returning(lambda: {"modules": self._modules()})),
            ("GET", "/v1/modules/{name}", self._show_module),
            ("POST", "/v1/modules/{name}/{verb}", self._order_module),
            ("POST", "/v1/checks", self._run_checks),
            ("GET", "/v1/configuration", settings.show),
            ("POST", "/v1/configuration", partial(settings.change, self)),
            ("POST", "/v1/configuration/difference", partial(settings.compare, self)),
            ("POST", "/v1/kept-services", settings.show_kept),
            ("GET", "/v1/sync", releases.show),
            ("POST", "/v1/sync", partial(releases.begin, self)),
            ("GET", "/v1/sync/jobs/{job}", partial(releases.follow, self)),
            ("POST", "/v1/sync/jobs/{job}", partial(releases.steer, self)),
        ]

    def _report(self):
        return views.report(self.cluster.situation(self.config), self.server.number)

    async def _submit(self, request, **_):
        """Have the engines drain or undrain a node. Without a quorum the command is dropped."""
        if not self.cluster.has_quorum:
            return None
        self.cluster.set_drained(request.node, isinstance(request, Drain))
        await pause(0.02)
        return True

    async def status(self, _=None):
        status = views.status(self.cluster.situation(self.config), self.server.number)
        shown = {controller.name: await controller.show() for controller in (self.operations, self.rolling)}
        problems = [*status["problems"], *(problem for part in shown.values() for problem in part.problems)]
        return (
            status
            | {name: part.data for name, part in shown.items()}
            | {"problems": problems, "modules": self._modules()}
        )

    def _modules(self):
        return [self.server.module_data(module.name) for module in self.config.modules]

    async def _show_module(self, request):
        if (name := request.path_params["name"]) not in (names := [module.name for module in self.config.modules]):
            raise NO_SUCH_MODULE.error(module=name, known=names)
        return self.server.module_data(name)

    async def _order_module(self, request):
        name, verb = (await self._show_module(request))["name"], request.path_params["verb"]
        if verb == "stop":
            self.cluster.judge.before_removal(name)
        elif verb == "restart":
            self.cluster.judge.before_restart(self.server, name)
        self.server.order(name, verb)
        return {"accepted": True, "text": verb}

    async def _run_checks(self, request):
        server = self.server
        modules = [name for name in request.body["modules"] if name not in server.stopped]
        checks = [{"module": name, "check": "http", "passes": server.passes(name), "said": "500"} for name in modules]
        server.is_checked |= all(check["passes"] for check in checks)
        return {"checks": checks}

    async def _run_script(self, module, _, arguments, __):
        self.cluster.judge.before_disturbance(self.server, module.name, "runs a script")
        await pause(self.cluster.random.choice((1, 1, 45)))  # A script may outlast a lease.
        return SimpleNamespace(failure="it has failed" * (self.server.name in arguments))


class _Timer:
    """Does the work of `Controller.run`: takes a step when it is due or woken, and never two at once."""

    def __init__(self, farmd, controller):
        self._farmd, self._controller, self._scheduler = farmd, controller, farmd.cluster.scheduler
        self._is_stepping = self._is_woken = False
        self._due = None
        controller.wake = self.wake

    def wake(self):
        self._is_woken = True
        if not self._is_stepping and self._farmd.is_alive:
            self._is_stepping = True
            self._scheduler.start(self._step(), self._farmd)

    async def _step(self):
        while self._is_woken:
            self._is_woken = False
            pause_s = await self._controller.poll()
        self._is_stepping = False
        due = self._due = object()
        if pause_s < math.inf:
            self._scheduler.later(max(pause_s, 1), lambda: self._due is due and self.wake())
