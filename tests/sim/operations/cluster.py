# SPDX-License-Identifier: Apache-2.0
"""Servers in memory, on which the shipped operations run in their shipped process, through the shipped client.

Shipped: `farmd.control.operations` with its runner, and the controllers in `server`. Modelled: the engines (`views`),
the sync agents (`releases`), the revisions (`settings`), the package manager (`maintenance`), applications and the
network.
"""

import asyncio
import random
import shutil
from dataclasses import replace
from functools import partial

from farmd.base.files.state_file import StateFile
from farmd.client import Client
from farmd.control.operations import __main__ as operation_process
from farmd.control.operations import change, record
from farmd.control.operations.apply.cluster_folder import InForce
from farmd.control.operations.nodes import upgrade
from farmd.daemon import farm_backend
from farmd.daemon.modules.rolling import RollLease
from farmd.daemon.planned_work import operations
from farmd.daemon.runtime import change_route
from farmd.model.runtime.events import EventType
from tests.sim.operations import api
from tests.sim.operations.judge import Judge
from tests.sim.operations.maintenance import PACKAGE
from tests.sim.operations.releases import Releases
from tests.sim.operations.scheduler import Scheduler
from tests.sim.operations.server import Inert, Server
from tests.sim.operations.settings import Settings, first_files
from tests.sim.operations.views import Situation
from tests.sim.patching import patched


class Cluster:
    """`size` servers, whose few real files lie below the folder `top`."""

    def __init__(self, top, seed, size):
        self.top, self.random, self.scheduler = top, random.Random(seed), Scheduler()
        self.judge, self.releases, self.settings = Judge(self), Releases(self), Settings(self, first_files(size))
        self.servers = {member.name: Server(self, member) for member in self.settings.config.members}
        self.drained = frozenset()
        self.at_each_step = lambda: None
        """Called before and after each call of an operation's process that differs from its last one."""
        self._files = {}
        self._last_call = None

    def run(self, script):
        """Boot the servers, and run the coroutine `script` to its end. Raises AssertionError if a promise is broken."""
        for name in self.servers:
            shutil.rmtree(self.top / name, ignore_errors=True)
            (self.top / name).mkdir()
        with patched(self.scheduler.patches() + self._patches()):
            for server in self.servers.values():
                server.boot()
            self.scheduler.run(script)

    @property
    def members(self):
        return [self.servers[member.name] for member in self.settings.config.members]

    @property
    def powered(self):
        return [server for server in self.members if server.is_on]

    @property
    def has_quorum(self):
        return 2 * len(self.powered) > len(self.members)

    @property
    def modules_with_files(self):
        return [module.name for module in self.settings.config.modules if module.shared]

    def situation(self, config):
        """Return what the engines agree on now, in the terms of a farmd that has the configuration `config`."""
        servers = [server for member in config.members if (server := self.servers[member.name]).is_on]
        unwell = (
            frozenset(server.number for server in servers if not server.is_well(group.name)) for group in config.groups
        )
        return Situation(
            config, config.path, frozenset(server.number for server in servers), self.drained, tuple(unwell)
        )

    def set_drained(self, number, is_drained):
        if not is_drained:
            self.judge.before_undrain(f"node{number + 1}")
        self.drained = self.drained | {number} if is_drained else self.drained - {number}
        for server in self.powered:
            if server.farmd is not None:
                server.farmd.drain_owners.on_event(EventType.VIEW_STARTED, {})
        self.changed()

    def take_revision(self):
        """Let each farmd start again with the newest revision, once it has answered. A removed server goes off."""
        modules = {module.name for module in self.settings.config.modules}
        self.drained &= {server.number for server in self.members}
        for server in self.servers.values():
            server.stopped &= modules
            if server not in self.members:
                server.cut_power()
            elif server.is_on:
                self.scheduler.later(0.01, partial(server.restart_farmd, self.random.uniform(0.3, 1)))

    def changed(self):
        self.scheduler.changed_s = self.scheduler.now_s
        self.judge.look()

    def forget_files(self, folder):
        self._files = {path: value for path, value in self._files.items() if path.parent != folder}

    # ---- the outside of the shipped code ----

    def _patches(self):
        cluster = self

        def write(file, value):
            self._files[file.path] = value

        async def write_durably(file, value):
            write(file, value)

        class Environment:
            """The environment of the process that runs just now."""

            def update(self, variables):
                cluster.scheduler.process.environment |= variables

        return [
            (Client, "_call", lambda client, *call, **_: self._call(client, *call)),
            (Client, "other_statuses", api.other_statuses),
            (StateFile, "read", lambda file: self._files.get(file.path, file._default)),
            (StateFile, "write", write_durably),
            (StateFile, "try_write", write),
            (asyncio, "create_task", self._create_task),
            (operations, "is_operation_running", lambda _: False),  # The launcher knows.
            (operations, "in_loose_thread", self.scheduler.in_loose_thread),
            (change_route, "read_fields", api.read_fields),
            (operations, "cancel_file", self._cancel_file),
            (operation_process, "os", Inert(environ=Environment(), O_WRONLY=0, O_CREAT=0, O_CLOEXEC=0)),
            (operation_process, "fcntl", Inert()),
            (operation_process, "_interrupt_when", self._interrupt_when),
            (operation_process, "_log_step", self._log_step),
            (farm_backend, "disk_findings", lambda _: ()),
            (farm_backend, "after_undo", lambda _: None),
            (change, "_timing_slack", lambda: 1),
            (upgrade, "_read_packages", lambda _: {PACKAGE: b"package"}),
            (InForce, "read", self._read_in_force),
        ]

    def _call(self, client, method, target, _, body=None):
        scheduler = self.scheduler
        process = scheduler.helper_of or scheduler.process
        if scheduler.helper_of is None:
            process.check()
        is_step = bool(process.environment) and scheduler.helper_of is None
        if is_step:
            self.judge.before_call(process, method, target, body)
            is_step, self._last_call = self._last_call != (client._node, target, body), (client._node, target, body)
        if is_step:
            self.at_each_step()
        server = self.servers[client.path.parts[-3]]
        try:
            return scheduler.block_on(api.call(server, method, target, body, process.environment, client._node))
        finally:
            if is_step and method != "GET" and process.is_alive:
                self.at_each_step()

    def way_s(self):
        """Return how long a call or its answer travels. Some are slow, so that others overtake them."""
        return 0.002 if self.random.random() < 0.97 else self.random.uniform(0, 0.8)

    def lease_of(self, server):
        return self._files.get(self.top / server.name / "run/roll.json", RollLease())

    def socket_of(self, server):
        return self.top / server.name / "run/api.sock"

    def _create_task(self, work, **_):
        """Start the script of a rolling operation, which ends with the farmd that runs it."""
        return self.scheduler.start(work, work.cr_frame.f_locals["supervisor"].farmd)

    def _interrupt_when(self, cancel):
        """Let the running process get one SIGINT once its file `cancel` is made."""

        def is_signalled():
            return self._files.pop(cancel, False)

        self.scheduler.process.is_signalled = is_signalled

    def _cancel_file(self, log):
        return Inert(touch=lambda: self._files.update({record.cancel_file(log): True}))

    def _log_step(self, log, progress):
        if not self.scheduler.process.is_alive:
            return
        if progress.step != "waiting":
            self.scheduler.changed_s = self.scheduler.now_s
        self.judge.after_step(self.scheduler.process, progress)
        for path, text in ((log, f"{progress.line}\n"), (record.steps_file(log), record.as_line(progress))):
            with path.open("a") as file:
                file.write(text)

    def _read_in_force(self, cluster, _):
        client = cluster.client()
        revision = client.compare_configuration().data["revision"]
        config, name = self.settings.config, client.path.parts[-3]
        return InForce(
            revision, replace(config, me=config.member(name), state_dir=self.top / name), self.settings.files
        )
