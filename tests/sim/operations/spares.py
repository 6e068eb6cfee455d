# SPDX-License-Identifier: Apache-2.0
"""Seeded histories in which mirrors lose nodes, beside planned work. `python -m tests.sim.operations.spares SEED`.

Shipped, beyond what `cluster` names: the count of absences, the controller of new standbys with its policy, and its
operation. Modelled: the mirrors (`Mirror`), their drills, and what a spare lacks.
"""

import sys
import tempfile
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.changes import REPLICA_NODE_AWAY
from farmd.base.findings.catalogue.mirror_changes import CHANGE_ON_STANDBY
from farmd.base.findings.catalogue.module_commands import MODULE_IS_ELSEWHERE, NOT_A_STANDBY
from farmd.base.net.codec import to_json
from farmd.config.edit import Set, edit
from farmd.control.revisions.files import ClusterFiles, StoredFile
from farmd.daemon.membership.absence import AbsenceWatch
from farmd.daemon.modules.standby_readiness import spares
from farmd.daemon.planned_work.new_standby import NewStandbys
from farmd.model.new_standby import NEW_STANDBY, SpareLack, SpareNeeds
from farmd.model.patching import PatchOrder
from farmd.model.rolling import ModuleRollOrder
from tests.sim.operations import api, cluster, server, settings
from tests.sim.operations.scheduler import pause
from tests.sim.operations.server import returning
from tests.sim.patching import patched

HEAL_AFTER_S = 120
FAULTS = (
    *("lose_node", "lose_node", "lose_node", "bring_back", "reboot", "restart_farmd", "kill_process", "abort"),
    *("lose_register", "spoil_spare", "patch", "restart_site", "drain", "undrain", "change_settings"),
)
_PAIRS = {"db": ["node1", "node2"], "mail": ["node3", "node2"]}
_SIZE = 5
_COPY_S, _DRILL_S = 20, 6
_UNDER_WAY_S = 100
"""A drain that is younger may have begun after the operation's last check."""


def _first_files(size):
    files = settings.first_files(size)
    modules = dict(settings.module_files("site", 80))
    for number, (name, nodes) in enumerate(_PAIRS.items()):
        text = f'mode = "mirror"\nnodes = {nodes}\nservices = ["{name}"]\ndirectories = ["/srv/{name}"]\n'
        text += f'mirror_port = {4810 + number}\n[[vip]]\naddress = "192.0.2.100"\n[[rule]]\nport = {5432 + number}\n'
        modules[f"{name}/module.toml"] = StoredFile(text.replace("'", '"').encode())
    return ClusterFiles(files.farm_toml.replace("[farm]\n", f'[farm]\nheal_after = "{HEAL_AFTER_S}s"\n'), {}, modules)


class Mirror:
    """Two replicas, a register that knows whether the standby is in sync, and a client that commits each second."""

    def __init__(self, world, name):
        self._world, self.name = world, name
        self.primary, self.standby = _PAIRS[name]
        self.is_in_sync, self.is_standby_wanted = True, True
        self.acknowledged, self.commits = 0, Counter()
        self.copied_s, self.copies = 0, Counter()
        """How far the copy is, and how often each node has got a new replica since the last loss."""
        self.drills = {node: _trial(good=True, at="then") for node in _PAIRS[name]}
        self._drill_ends_s = None

    @property
    def is_connected(self):
        return all(self._world.servers[node].is_on for node in (self.primary, self.standby))

    @property
    def is_protected(self):
        return self.is_connected and self.is_in_sync and bool(self.drills[self.standby]["passed_at"])

    def tick(self):
        world = self._world
        can_claim = world.has_quorum and world.scheduler.now_s >= world.register_back_s
        if not world.servers[self.primary].is_on:
            if can_claim and self.is_in_sync and self.is_standby_wanted and world.servers[self.standby].is_on:
                world.judge.tell(f"{self.name}: {self.standby} takes over")
                self.primary, self.standby, self.is_in_sync = self.standby, self.primary, False
                self.drills[self.primary] = _trial(good=True, at="served")
            return
        assert self.commits[self.primary] == self.acknowledged, f"a commit of {self.name} is lost"
        if not self.is_connected:
            self.copied_s = 0
            self.is_in_sync &= not can_claim
        elif not self.is_in_sync and self.standby not in world.with_bad_disk:
            self.copied_s += 1
            self.is_in_sync = self.copied_s >= _COPY_S
        if self.is_connected or not self.is_in_sync:
            self.acknowledged += 1
            for node in (self.primary, *[self.standby] * self.is_in_sync):
                self.commits[node] = self.acknowledged
        if self._drill_ends_s is not None and world.scheduler.now_s >= self._drill_ends_s:
            is_good = self.standby not in world.failing_drills
            self._drill_ends_s, self.drills[self.standby] = None, _trial(good=is_good, at=f"{world.scheduler.now_s}")

    def begin_drill(self):
        self._drill_ends_s = self._world.scheduler.now_s + _DRILL_S

    def move(self, nodes):
        """Follow a revision that puts the mirror on `nodes`, and judge that."""
        world, leaves = self._world, self.standby
        (comes,) = set(nodes) - {self.primary, leaves}
        world.judge.tell(f"{self.name}: the standby moves from {leaves} to {comes}")
        assert self.primary in nodes, f"a commit of {self.name} is lost with its primary"
        could_take_over = self.is_in_sync and self.is_standby_wanted and not world.servers[leaves].is_on
        has_failed = not self.drills[leaves]["passed_at"]
        was_gone = world.absent_s(leaves) >= HEAL_AFTER_S
        assert was_gone or has_failed, f"a move is too early: {leaves} was not gone"
        assert not could_take_over or world.off_for_s(leaves) < HEAL_AFTER_S, "a move although the standby counts"
        assert not world.long_drains(), "a move during a drain"
        copying = [other.name for other in world.mirrors.values() if other is not self and world.is_moved(other)]
        assert not copying, f"two mirrors at once: {copying}"
        if was_gone:
            self.copies.clear()
        self.copies[comes] += 1
        assert self.copies[comes] == 1, f"replicas pile up on {comes}"
        self.standby, self.is_in_sync, self.is_standby_wanted, self.copied_s = comes, False, True, 0
        self.commits[comes], self.drills[comes], self._drill_ends_s = 0, _trial(good=True, at=""), None
        world.moves += 1

    def replica_status(self, node):
        is_primary = node == self.primary
        return {
            "role": "primary" if is_primary else "secondary" if self.is_in_sync else "target",
            "in_sync": self.is_in_sync and self.is_connected,
            "gate": "closed" if not is_primary else "peer" if self.is_in_sync else "alone",
            "peer": {"connected": self.is_connected},
            "resync": {"bytes_sent": self.copied_s},
            "has_disk_trouble": not is_primary and node in self._world.with_bad_disk and not self.is_in_sync,
            "why": "it is modelled",
        }

    def module_data(self, node):
        is_primary = node == self.primary
        is_ready = is_primary or (self.is_in_sync and self.is_connected)
        state = "PRIM" if is_primary else "SECOND" if self.is_standby_wanted else "STOP"
        return {
            "peer": self.standby if is_primary else self.primary,
            "state": state,
            "readiness": "Ready" if is_ready else "Transient",
            "serving": is_primary,
            "wanted": is_primary or self.is_standby_wanted,
            "trial": self.drills[node] | {"running": not is_primary and self._drill_ends_s is not None},
        }


def _trial(*, good, at):
    return {"at": at, "good": good, "text": "a drill", "passed_at": at * good, "failure": "it fails" * (not good)}


class _Placement:
    """What the controller on `node` sees of `mirror`. Like farmd, it has the pair of its start."""

    runs = True
    change = SimpleNamespace(data=lambda: {"is_due": False})

    def __init__(self, mirror, node, nodes):
        self._mirror, self._node = mirror, node
        (self.peer,) = set(nodes) - {node}

    @property
    def is_primary(self):
        return self._mirror.primary == self._node


class _Farmd(server.Farmd):
    def _report(self):
        phase = "serving" if self.cluster.has_quorum else "waiting"
        report, now_ns = super()._report(), int(self.cluster.scheduler.now_s * 1e9)
        servers = self.cluster.members
        peers = tuple(replace(peer, last_heard_ns=int(servers[peer.id].heard_s * 1e9)) for peer in report.peers)
        return replace(report, at_ns=now_ns, phase=phase, peers=peers)

    def _rolling_node(self, engine):
        rolling = super()._rolling_node(engine)
        for name in _PAIRS:
            del rolling._modules.supervisors[name]
        return rolling

    def _shipped_routes(self, backend):
        me, mirrors, report = self.server.name, self.cluster.mirrors, returning(self._report)
        own = {module.name: module.pair.nodes for module in self.config.modules if module.pair and module.is_on(me)}

        async def status(name):
            return mirrors[name].replica_status(me)

        modules = SimpleNamespace(
            supervisors=own,
            pair=lambda name: _Placement(mirrors[name], me, own[name]),
            mirrors=SimpleNamespace(status=status),
        )
        absences = AbsenceWatch(self.config, report)
        self.new_standbys = NewStandbys(
            self.config, modules, absences, report, self.operations, self.nodes, lambda *_: None, returning(None)
        )
        self._controllers += (absences, self.new_standbys)
        return super()._shipped_routes(backend)

    def _modelled_routes(self):
        return [
            ("GET", "/v1/mirrors/{name}", self._show_mirror),
            ("POST", "/v1/modules/{name}/change-plan", self._plan_change),
            *super()._modelled_routes(),
        ]

    async def status(self, _=None):
        return await super().status() | {"pairs": {}}  # The other operations know no mirrors here.

    def _modules(self):
        return [module for module in super()._modules() if module["name"] not in _PAIRS]

    def _mirror(self, request):
        mirror = self.cluster.mirrors[request.path_params["name"]]
        if self.server.name not in (mirror.primary, mirror.standby):
            raise MODULE_IS_ELSEWHERE.error(module=mirror.name, nodes=[], me=self.server.name)
        return mirror

    async def _show_mirror(self, request):
        return self._mirror(request).replica_status(self.server.name)

    async def _show_module(self, request):
        if request.path_params["name"] not in _PAIRS:
            return await super()._show_module(request)
        return self._mirror(request).module_data(self.server.name)

    async def _order_module(self, request):
        if request.path_params["name"] not in _PAIRS:
            return await super()._order_module(request)
        mirror, verb = self._mirror(request), request.path_params["verb"]
        if self.server.name != mirror.standby or (verb == "trial" and not mirror.is_in_sync):
            raise NOT_A_STANDBY.error(module=mirror.name, state="another")
        if verb == "trial":
            mirror.begin_drill()
        else:
            mirror.is_standby_wanted = verb == "start"
        return {"accepted": True, "text": verb}

    async def _plan_change(self, request):
        mirror = self._mirror(request)
        if self.server.name != mirror.primary:
            raise CHANGE_ON_STANDBY.error(module=mirror.name, me=self.server.name)
        old = next(module.pair.nodes for module in self.config.modules if module.name == mirror.name)
        nodes = [request.body["with"] if node == mirror.standby else node for node in old]
        return {"text": edit(self.cluster.settings.texts[mirror.name], Set(("nodes",), nodes))}


class _Settings(settings.Settings):
    @property
    def texts(self):
        return {name: self.files.modules[f"{name}/module.toml"].data.decode() for name in _PAIRS}

    async def show(self, *_):
        return await super().show() | {"modules": self.texts}

    def _wanted(self, body, *, asks_all):
        files = super()._wanted(body, asks_all=asks_all)
        if "module_toml" not in body:
            return files
        name = body["module"]
        files = replace(
            files, modules={**files.modules, f"{name}/module.toml": StoredFile(body["module_toml"].encode())}
        )
        for node in next(module.pair.nodes for module in self.parse(files).modules if module.name == name):
            if self._cluster.servers[node].farmd is None:
                raise REPLICA_NODE_AWAY.error(module=name, node=node)
        return files


class World(cluster.Cluster):
    """A cluster with two mirrors."""

    def __init__(self, top, seed):
        with patched([(cluster, "first_files", _first_files), (cluster, "Settings", _Settings)]):
            super().__init__(top, seed, _SIZE)
        self.mirrors = {name: Mirror(self, name) for name in _PAIRS}
        self.register_back_s, self.moves = 0.0, 0
        self.unfit, self.with_bad_disk, self.failing_drills = set(), set(), set()
        self._drained_since_s, self._last_absence_s = {}, Counter()
        for node in self.servers.values():
            node.heard_s = 0.0

    def tick(self):
        now_s = self.scheduler.now_s
        for node in self.powered:
            if now_s - node.heard_s > 2:
                self._last_absence_s[node.name] = now_s - node.heard_s
            elif now_s - node.back_s > _UNDER_WAY_S:
                del self._last_absence_s[node.name]
            node.heard_s = now_s
        self._drained_since_s = {node: self._drained_since_s.get(node, now_s) for node in self.drained}
        for mirror in self.mirrors.values():
            mirror.tick()
        self.scheduler.later(1, self.tick)

    def off_for_s(self, node):
        return 0 if self.servers[node].is_on else self.scheduler.now_s - self.servers[node].heard_s

    def absent_s(self, node):
        """Return for how long `node` is off, or was if it has only just returned."""
        return max(self.off_for_s(node), self._last_absence_s[node])

    def long_drains(self):
        return [
            node for node, since_s in self._drained_since_s.items() if self.scheduler.now_s > since_s + _UNDER_WAY_S
        ]

    def is_moved(self, mirror):
        """Return whether a process works for a new standby of `mirror`."""
        leader = self.servers[mirror.primary]
        record = leader.farmd and leader.farmd.operations.book.find(f"{NEW_STANDBY}:{mirror.name}")
        return bool(record and record.is_running and record.leader == leader.name and leader.runs_operation)

    def take_revision(self):
        for module in self.settings.config.modules:
            mirror = self.mirrors.get(module.name)
            if mirror and {mirror.primary, mirror.standby} != set(module.pair.nodes):
                mirror.move(module.pair.nodes)
        super().take_revision()

    def _patches(self):
        async def lacks_of(_config, _nodes, _module, spare, _needs):
            await pause(0.3)
            is_fit = spare.name not in self.unfit and self.servers[spare.name].farmd is not None
            return [] if is_fit else [SpareLack(reason="version", cause="it is unfit", step="Mend it")]

        return [
            *super()._patches(),
            (server, "Farmd", _Farmd),
            (spares, "measure_needs", returning(SpareNeeds([1]))),
            (spares, "lacks_of", lacks_of),
        ]


class SpareHistory:
    """The history of `seed`, with some of `faults` at random moments. `script` replaces those."""

    def __init__(self, top, seed, faults=FAULTS):
        self.world = World(top, seed)
        self.random, self.judge, self._faults = self.world.random, self.world.judge, faults
        self._steps_to_disturb = 0

    def run(self, script=None):
        """Run the history, and return it. A broken promise raises AssertionError, with the story as a note."""
        self.world.scheduler.later(1, self.world.tick)
        self.world.at_each_step = self._maybe_disturb
        try:
            self.world.run(script(self) if script else self._script())
        except Exception as error:
            first = error
            while isinstance(first.__context__, AssertionError):
                first = first.__context__
            first.add_note("\n".join(self.judge.story[-120:]))
            raise first from first.__cause__
        return self

    async def _script(self):
        self._steps_to_disturb = 3
        for _ in range(self.random.randint(3, 9)):
            await self._disturb()
            await pause(self.random.choice((1, 20, HEAL_AFTER_S, HEAL_AFTER_S + 15, 2 * HEAL_AFTER_S)))
        self._steps_to_disturb = 0
        await self._end_faults()
        assert await self.heals(), "a mirror stays without a proven standby"

    async def _end_faults(self):
        """End all faults, but for the loss of one node that no mirror is waiting for."""
        world = self.world
        await pause(60)
        world.unfit, world.with_bad_disk, world.failing_drills = set(), set(), set()
        primaries = {mirror.primary for mirror in world.mirrors.values()}
        off = [node for node in world.members if not node.is_on]
        for_good = [node for node in off if node.name not in primaries][:1]
        for node in off:
            if node not in for_good:
                self._boot(node)
        await pause(400)
        self.judge.foreign_drains.clear()
        for number in world.drained:
            world.set_drained(number, False)
        for mirror in world.mirrors.values():  # After an abort, the standby's own drills do that.
            if self.has_aborted and not mirror.drills[mirror.standby]["passed_at"]:
                mirror.drills[mirror.standby] = _trial(good=True, at="by itself")

    has_aborted = False

    async def heals(self, within_s=3000):
        """Return whether all mirrors are protected within `within_s`, and no operation is left."""
        for _ in range(within_s // 10):
            is_busy = any(node.runs_operation for node in self.world.members)
            if not is_busy and all(mirror.is_protected for mirror in self.world.mirrors.values()):
                return True
            await pause(10)
        return False

    def _maybe_disturb(self):
        if self._steps_to_disturb and self.random.random() < 0.02:
            self._steps_to_disturb -= 1
            self.world.scheduler.start(self._disturb())

    async def _disturb(self):
        fault, node = self.random.choice(self._faults), self.random.choice(self.world.members)
        self.judge.tell(f"FAULT {fault} {node.name}")
        with suppress(FarmError):
            await getattr(self, f"_{fault}")(node)

    def _boot(self, node):
        node.back_s = self.world.scheduler.now_s
        node.boot()

    async def _lose_node(self, node):
        mirror = self.random.choice(list(self.world.mirrors.values()))
        node = self.world.servers[self.random.choice((node.name, mirror.primary, mirror.standby))]
        if len(self.world.powered) > 3 or self.random.random() < 0.2:
            self.judge.tell(f"  {node.name} is off")
            node.cut_power()

    async def _bring_back(self, _):
        if off := [node for node in self.world.members if not node.is_on]:
            self._boot(self.random.choice(off))

    async def _reboot(self, node):
        node.reboot(self.random.choice((10, 50, HEAL_AFTER_S - 10, HEAL_AFTER_S + 5)))

    async def _restart_farmd(self, node):
        node.restart_farmd(self.random.uniform(0.5, 4))

    async def _kill_process(self, _):
        for node in self.world.members:
            await node.kill_operation()

    async def _abort(self, node):
        self.has_aborted = True
        self.judge.overtaken.clear()
        await api.call(node, "POST", f"/v1/operations/{NEW_STANDBY}:{self.random.choice(list(_PAIRS))}/abort", {})

    async def _lose_register(self, _):
        self.world.register_back_s = self.world.scheduler.now_s + self.random.choice((5, 2 * HEAL_AFTER_S))

    async def _spoil_spare(self, node):
        self.random.choice((self.world.unfit, self.world.with_bad_disk, self.world.failing_drills)).add(node.name)

    async def _begin(self, node, kind, order):
        await api.call(node, "POST", "/v1/operations", {"kind": kind, "order": to_json(order), "yes": True})

    async def _patch(self, node):
        await self._begin(node, "patch", PatchOrder("true", True, healthy_within_seconds=120))

    async def _restart_site(self, node):
        await self._begin(node, "restart", ModuleRollOrder("site"))

    async def _drain(self, node):
        await api.call(node, "POST", f"/v1/members/{node.name}/drain", {"yes": True})

    async def _undrain(self, node):
        if not any(other.runs_operation for other in self.world.members):
            for number in self.world.drained:
                await api.call(node, "POST", f"/v1/members/node{number + 1}/ready", {"yes": True})

    async def _change_settings(self, node):
        files = self.world.settings.files
        body = {"farm_toml": f"{files.farm_toml}# changed\n", "modules": files.encode()["modules"]}
        await api.call(node, "POST", "/v1/configuration", body | {"based_on": self.world.settings.number})


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        print("\n".join(SpareHistory(Path(folder), int(sys.argv[1])).run().judge.story))
