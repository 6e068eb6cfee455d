# SPDX-License-Identifier: Apache-2.0
"""One seeded history: planned operations, faults and people at any of their steps, and the judgement at its end.

`python -m tests.sim.operations.history SEED` prints a history.
"""

import sys
import tempfile
from contextlib import suppress
from functools import partial
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.runner import OPERATION_OVERDUE
from farmd.base.net.codec import to_json
from farmd.control.operations import follower
from farmd.control.operations.apply import apply_folder
from farmd.control.operations.clients import Clients
from farmd.control.revisions.files import ClusterFiles
from farmd.model.operations import UpgradeOrder
from farmd.model.patching import PatchOrder
from farmd.model.rolling import ROLL_LEASE_S, ModuleRollOrder, ReleaseOrder
from tests.sim.operations import api, maintenance, releases, settings
from tests.sim.operations.cluster import Cluster
from tests.sim.operations.scheduler import pause

OPERATIONS = ("deploy", "rollback", "patch", "roll", "restart", "upgrade", "apply")
FAULTS = (
    *("cancel", "abort", "resume", "begin_another"),
    *("kill_process", "restart_farmd", "reboot_leader", "lose_leader", "reboot_any", "remove_node"),
    *("drain", "drain", "undrain", "change_settings"),
)
_FOLDERS = (
    ({"blog": 8080}, ("old",)),
    ({"blog": 8080, "shop": 80}, ("old", "site")),
    ({"blog": 81}, ("old",)),
    ({"blog": 8080}, ()),
    ({settings.UNKNOWN_TO_A_NODE: 81}, ("old",)),
    ({settings.NEVER_STARTS: 8080}, ("old",)),
    ({"blog": 81, "wiki": 81}, ("old",)),
)
"""The modules that a folder adds, with their ports, and those that it prunes. The last three folders must fail."""
_LONGEST_S = 4 * 3600


class History:
    """The history of `seed`. `first` is its first operation, and `faults` are those that may come."""

    def __init__(self, top, seed, first=None, faults=FAULTS):
        self.cluster = Cluster(top, seed, size=3 + (seed % 4 == 3))
        self.random, self.judge = self.cluster.random, self.cluster.judge
        self._first, self._faults = first or OPERATIONS[seed % len(OPERATIONS)], faults
        self._faults_left = 0
        self._chance = self.random.choice((0.01, 0.03, 0.1))
        self._leader = self._kind = None
        self._asked_to_drain = set()
        self.cluster.at_each_step = self._maybe_disturb

    def run(self):
        """Run the history, and return it. A broken promise raises AssertionError, with the story as a note."""
        try:
            self.cluster.run(self._script())
        except Exception as error:
            first = error
            while isinstance(first.__context__, AssertionError):  # It has unwound an operation, which broke another.
                first = first.__context__
            first.add_note("\n".join(self.judge.story[-150:]))
            raise first from first.__cause__
        return self

    async def _script(self):
        for operation in (self._first, *self.random.sample(OPERATIONS, self.random.randint(0, 1))):
            self._faults_left = self.random.randint(1, 4) if self._faults else 0
            await self._begin(operation)
            await self._await_end()
            if self._faults and self.random.random() < 0.5:
                await self._steer(self.random.choice(("resume", "abort")))
                await self._await_end()
        self._faults_left = 0
        await pause(61)  # The last fault ends.
        is_one_lost = self.random.random() < 0.2
        for server in [server for server in self.cluster.members if not server.is_on][is_one_lost:]:
            server.boot()
        await self._await_end()
        await self._check_named()
        await self._follow_advice()

    # ---- what people do ----

    def _any_server(self):
        return self.random.choice([server for server in self.cluster.members if server.farmd] or self.cluster.members)

    async def _ask(self, server, what, method, path, body=None):
        """Give `server` a person's command, and return its answer, or None if that is an error."""
        self.judge.tell(f"PERSON on {server.name}: {what}")
        try:
            return (await api.call(server, method, path, body)).data
        except FarmError as error:
            self.judge.tell(f"  {what} fails: {error.cause}")
            return None

    async def _begin(self, operation):
        server = self._any_server()
        kind, order, is_doomed = self._order(operation, server)
        body = {"kind": kind, "order": to_json(order), "yes": True}
        earlier = set(self.judge.earlier)
        if answer := await self._ask(server, f"begin {order}", "POST", "/v1/operations", body):
            self._leader, self._kind, ident = server, kind, answer["record"]["ident"]
            self.judge.earlier[ident] = earlier
            self.judge.doomed |= {ident} if is_doomed else set()
            if self.random.random() < 0.2:
                terminal = self._any_server()
                terminal.spawn(partial(self._follow, terminal, ident))

    def _follow(self, server, ident):
        """Watch an operation as farmctl does. That must end, too."""
        with suppress(FarmError, KeyboardInterrupt):
            for _ in follower.follow(Clients(self.cluster.socket_of(server)), ident):
                pass

    def _order(self, operation, server):
        """Return the kind and the order of a random `operation`, and whether it must fail before any removal."""
        choice = self.random.choice
        module = choice(self.cluster.modules_with_files or ["site"])
        match operation:
            case "deploy":
                source = choice((releases.GOOD, releases.GOOD, releases.BAD))
                return "deploy", ReleaseOrder("deploy", [settings.PATH], source), False
            case "rollback":
                return "deploy", ReleaseOrder("rollback", [settings.PATH], version=1), False
            case "patch":
                command = choice(("true", "true", maintenance.RESTARTS_FARMD, maintenance.FAILS, maintenance.HANGS))
                return (
                    "patch",
                    PatchOrder(
                        command,
                        choice((False, True)),
                        healthy_within_seconds=120,
                        command_within_seconds=choice((100, 400)),
                    ),
                    False,
                )
            case "roll":
                return (
                    "roll",
                    ModuleRollOrder(module, "update", choice(([], [], ["node2"])), choice((False, True))),
                    False,
                )
            case "restart":
                return "restart", ModuleRollOrder(module), False
            case "upgrade":
                return "upgrade", UpgradeOrder(["farmd.deb"]), False
        ports, removes = folder = choice(_FOLDERS)
        files = {path: file for name, port in ports.items() for path, file in settings.module_files(name, port).items()}
        modules = ClusterFiles("", {}, files).encode()["modules"]
        order = apply_folder.FolderOrder(None, modules, tuple(ports), server.name, removes)
        spooled = apply_folder.spool(order, self.cluster.settings.farm_toml, self.cluster.top / server.name)
        return "apply", spooled, folder in _FOLDERS[-3:]

    async def _steer(self, verb, name=None):
        if (name := name or self._kind) is not None:
            if verb != "cancel":
                self.judge.overtaken.clear()
            await self._ask(self._any_server(), f"{verb} {name}", "POST", f"/v1/operations/{name}/{verb}", {})

    # ---- the faults ----

    def _maybe_disturb(self):
        if self._faults_left and self.random.random() < self._chance:
            self._leader = self.cluster.scheduler.process.server
            self._faults_left -= 1
            self.cluster.scheduler.start(self._disturb())

    async def _disturb(self):
        """Cause a fault, and perhaps another one soon after, while no step is taken."""
        while True:
            fault = self.random.choice(self._faults)
            self.judge.tell(f"FAULT {fault} (the leader is {self._leader.name})")
            await (self._steer(fault) if fault in ("cancel", "abort", "resume") else getattr(self, f"_{fault}")())
            if self.random.random() < 0.6:
                return
            await pause(self.random.choice((0.01, 1, 8, 25)))
            if not self._faults_left:
                return
            self._faults_left -= 1

    async def _begin_another(self):
        await self._begin(self.random.choice(OPERATIONS))

    async def _kill_process(self):
        await self._leader.kill_operation()

    async def _restart_farmd(self):
        self._any_server().restart_farmd(self.random.uniform(0.5, 4))

    async def _reboot_leader(self):
        self._leader.reboot(self.random.choice((10, 50)))

    async def _lose_leader(self):
        self._leader.cut_power()

    async def _reboot_any(self):
        server = self._any_server()
        self.judge.tell(f"  {server.name} reboots")
        server.reboot(self.random.choice((10, 50)))

    async def _remove_node(self):
        if len(self.cluster.members) > 2:
            (lost := self.random.choice((self._leader, self._any_server()))).cut_power()
            for wait_s in (1, 20, 20):
                await pause(wait_s)
                body = {"remove": lost.name}
                if lost not in self.cluster.members or lost.is_on:
                    return
                await self._ask(self._any_server(), f"remove {lost.name}", "POST", "/v1/configuration", body)

    async def _drain(self):
        drained = [server for server in self.cluster.members if server.number in self.cluster.drained]
        node = self.random.choice([*drained, self._any_server()])
        self._asked_to_drain.add(node.number)
        answer = await self._ask(self._any_server(), f"drain {node.name}", "POST", f"/v1/members/{node.name}/drain", {})
        if answer and answer["accepted"] and node.number in self.cluster.drained:
            self.judge.foreign_drains.add(node.name)

    async def _undrain(self):
        for node in sorted(self.judge.foreign_drains)[:1]:
            self.judge.foreign_drains.remove(node)
            await self._ask(self._any_server(), f"undrain {node}", "POST", f"/v1/members/{node}/ready", {})

    async def _change_settings(self):
        files = self.cluster.settings.files
        modules = ClusterFiles("", {}, {**files.modules, **settings.module_files("extra", 8080)}).encode()["modules"]
        body = {"farm_toml": files.farm_toml, "modules": modules, "based_on": self.cluster.settings.number}
        await self._ask(self._any_server(), "add the module extra", "POST", "/v1/configuration", body)

    # ---- the judgement ----

    def _is_at_rest(self):
        servers, scheduler = self.cluster.powered, self.cluster.scheduler
        is_booting = any(server.back_s >= scheduler.now_s > 0 for server in self.cluster.members)
        if scheduler.processes or is_booting or not all(server.farmd for server in servers):
            return False
        records = ((server, record) for server in servers for record in server.farmd.operations.book.open)
        has_work = any(
            record.is_waiting or (record.is_running and record.leader == server.name) for server, record in records
        )
        return not (has_work or any(server.job or self.cluster.lease_of(server).ident for server in servers))

    async def _await_end(self):
        """Wait until nothing runs. A person aborts an operation that `status` calls overdue, twice if need be."""
        scheduler = self.cluster.scheduler
        until_s, aborts = scheduler.now_s + _LONGEST_S, 0
        while not self._is_at_rest():
            assert scheduler.now_s < until_s, "something runs for ever"
            await pause(max(1, min(60, (scheduler.now_s - scheduler.changed_s) / 2)))
            if (farmd := self._any_server().farmd) and scheduler.now_s > scheduler.changed_s + 60:
                status = await farmd.status()
                if any(map(OPERATION_OVERDUE.matches, status["problems"])):
                    assert (aborts := aborts + 1) < 10, "something runs for ever, although it was aborted"
                    await self._steer(
                        "abort", next(shown["ident"] for shown in status["operations"] if shown["phase"] == "running")
                    )

    async def _check_named(self):
        """Check that each node serves, or that every status names it or the folder that has stopped its module."""
        await pause(ROLL_LEASE_S + 5)
        await self._await_end()
        cluster = self.cluster
        for viewer in cluster.powered:
            status = await viewer.farmd.status()
            named = {node for problem in status["problems"] for node in problem["subject"]["nodes"]}
            is_half_applied = any(shown["kind"] == "apply" for shown in status["operations"])
            for server in cluster.members:
                idle = self._idle_modules(server) - (server.stopped if is_half_applied else set())
                assert not idle or server.name in named, (
                    f"{server.name} does not serve {idle}, and {viewer.name} is silent"
                )
        for server in cluster.powered:
            assert server.release == cluster.releases.published, f"{server.name} keeps the release {server.release}"

    def _idle_modules(self, server):
        modules = {module.name for module in self.cluster.settings.config.modules} - {settings.NEVER_STARTS}
        return {name for name in modules if not server.is_well(name) or server.number in self.cluster.drained}

    async def _follow_advice(self):
        """Switch all servers on, resume each stopped operation, and abort it if it stops again. Then none is left."""
        for server in self.cluster.members:
            server.boot()
        await pause(ROLL_LEASE_S + 5)
        await self._await_end()
        for verb in ("resume", "abort"):
            open_records = {
                record.ident for server in self.cluster.members for record in server.farmd.operations.book.open
            }
            for ident in sorted(open_records):
                await self._steer(verb, ident)
                await self._await_end()
        await self._check_named()
        assert self.cluster.drained <= self._asked_to_drain, "an operation has left a node drained for good"
        for server in self.cluster.members:
            assert not server.farmd.operations.book.open, f"an aborted operation stays open on {server.name}"
            assert not server.stopped, f"{server.stopped} stays stopped on {server.name}"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as top:
        print(*History(Path(top), int(sys.argv[1])).run().judge.story, sep="\n")
