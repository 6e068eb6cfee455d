# SPDX-License-Identifier: Apache-2.0
"""One history of the joint simulator: a database is added, suffers, and must come back without a word of anybody.

It fails with `Violation` when two servers answer clients or acknowledge alone, when one answers with old data, or
when a replica is promoted that lacks a commit. It fails with `Stuck` when the faults are over and nobody commits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from farmd.cluster.protocol.values.requests import Drain, Ready
from farmd.mirror.connection.agent_calls import VerbOptions
from farmd.mirror.protocol.state import MirrorPhase
from farmd.model.cluster.nodes import NodeId
from tests.sim.joint.server import STORE, JointWorld, Server, Third
from tests.sim.joint.surroundings import surroundings
from tests.sim.patching import patched
from tests.sim.storm import Stuck
from tests.sim.world import MS, SECOND, Network

STORM_S = 15
HEAL_S = 120
"""Longer than the longest hold-down and the longest rest of a module."""


class JointHistory:
    """Faults, and waits for what must follow."""

    def __init__(self, world: JointWorld) -> None:
        self.world, self.random = world, world.random
        self._ends: list[NodeId] = [*world.hosts, *([STORE] if world.third is Third.STORE else [])]
        self._stopped: list[Server] = []
        """Where a person has stopped the module."""
        self._storm_ends_ns = 0
        self.healed_s: list[float] = []
        """From the end of each storm to a client's next commit."""

    def wait(self, seconds: float) -> None:
        self.world.run(self.world.now_ns + int(seconds * SECOND))

    def until(self, holds: Callable[[], bool], failure: str, within_s: float = HEAL_S) -> float:
        """Returns how many seconds that took. Raises Stuck."""
        for tenths in range(int(10 * within_s)):
            if holds():
                return tenths / 10
            self.wait(0.1)
        states = [one.daemon and (one.daemon.keeper.state, one.daemon.keeper.waits_for.why) for one in self.world.pair]
        raise Stuck(f"{failure}: {states}")

    def commits(self, *servers: Server, within_s: float = 30.0) -> float:
        """Wait until one of these servers tells a client of a commit."""
        since_ns = self.world.now_ns
        return self.until(lambda: any(one.commit_ns > since_ns for one in servers), "nobody commits", within_s)

    @property
    def primary(self) -> Server:
        return max(self.world.pair, key=lambda server: server.commit_ns)

    def form(self) -> None:
        """A person says whose files count."""
        first = self.world.pair[0]
        for server in self.world.servers:
            server.power_on()
        self.until(lambda: first.replica.phase is MirrorPhase.WAITING, "the mirror does not start", 5)
        first.order(lambda daemon: daemon.module.promote(VerbOptions("first")))
        self.settle()

    def settle(self) -> None:
        """All faults end, but the module may stay stopped on one server. One serves, and the other has everything."""
        world = self.world
        world.network, world.failing, world.mid_stall = Network(), 0.0, 0.0
        for server in world.servers:
            server.tell("fault", "none", "")
            server.service.is_broken = server.has_slow_disk = False
            server.power_on()
        self.healed_s.append(self.until(self._has_healed(world.now_ns), "nobody commits by itself"))
        self.until(self._is_well, "the replicas do not get in sync")

    def _has_healed(self, since_ns: int) -> Callable[[], bool]:
        def has_healed() -> bool:
            if all(one.daemon and not one.daemon.keeper.machine.wanted for one in self.world.pair):
                self.start_stopped()
            return self.primary.commit_ns > since_ns

        return has_healed

    def _is_well(self) -> bool:
        roles = self.world.steps.roles()
        is_new = self._has_healed(self.world.now_ns - SECOND // 2)()
        return is_new and roles is not None and roles[0] is self.primary.replica and self.primary.answers

    def start_stopped(self) -> None:
        """People take back their own orders."""
        for server in self._stopped:
            server.order(lambda daemon: daemon.keeper.command("start"))

    def cut(self, one: NodeId, *others: NodeId) -> None:
        """Both directions between `one` and these; or all others."""
        self.world.network.cut |= {way for other in others or self._ends for way in ((one, other), (other, one))}
        self.world.network.cut.discard((one, one))

    # ---- storms ----

    def storm(self) -> None:
        """Bad weather and faults, among which each command may fail."""
        world, rng = self.world, self.random
        world.network = Network(
            loss=rng.choice((0.0, 0.0, 0.02, 0.1)),
            duplication=rng.choice((0.0, 0.1)),
            delay_ns=(MS // 10, rng.choice((1, 5, 40)) * MS),
            late=rng.choice((0.0, 0.0, 0.05)),
            late_ns=rng.choice((100, 800, 2000)) * MS,
        )
        world.failing, world.mid_stall = rng.choice((0.0, world.farm.failing)), rng.choice((0.0, 0.0, 0.001))
        for server in world.pair:
            server.has_slow_disk = rng.random() < 0.3
        pace_s, self._storm_ends_ns = rng.choice((0.3, 0.7, 1.5, 3.0)), world.now_ns + STORM_S * SECOND
        faults = (self._cable, self._cable, self._mend, self._mend, self._power, self._kill, self._freeze, self._person)
        while world.now_ns < self._storm_ends_ns:
            server = rng.choice((*world.servers, self.primary))
            fault = rng.choice(faults)
            fault(server)
            server.tell("fault", fault.__name__, f"cut: {sorted(world.network.cut)}")
            world.run(world.now_ns + self._in_storm(int(rng.expovariate(1 / pace_s) * SECOND)))

    def _in_storm(self, for_ns: int) -> int:
        """No fault outlasts its storm."""
        return min(for_ns, self._storm_ends_ns - self.world.now_ns)

    def _cable(self, server: Server) -> None:
        rng, me = self.random, server.host.id
        other = rng.choice([end for end in self._ends if end != me])
        match rng.randrange(3):
            case 0:
                self.cut(me)
            case 1:
                self.cut(me, other)
            case 2:
                self.world.network.cut.add(rng.choice(((me, other), (other, me))))

    def _mend(self, _: Server) -> None:
        self.world.network.cut.clear()
        for server in self.world.servers:
            server.service.is_broken = False
            server.power_on()

    def _power(self, server: Server) -> None:
        for one in self.world.servers if self.random.random() < 0.2 else (server,):
            one.power_off()
            self.world.at(self.world.now_ns + self._in_storm(self.random.randrange(6 * SECOND)), one.power_on)

    def _kill(self, server: Server) -> None:
        match self.random.randrange(4):
            case 0:
                server.crash(server.farmd)
            case 1:
                server.crash(server.agent_process)
            case 2:
                self.world.fail(server.host)
            case 3:
                server.service.is_broken = self.random.random() < 0.3
                server.service.end()

    def _freeze(self, server: Server) -> None:
        """Some of its processes hang, or all. The application and the kernel go on."""
        rng = self.random
        for_ns, share = self._in_storm(rng.choice((300, 1200, 3000, 6000, 12000)) * MS), rng.choice((0.5, 1.0))
        server.tell("fault", "freeze", f"{for_ns / SECOND} s")
        if rng.random() < share:
            self.world.stall(server.host.id, for_ns)
        for process in (server.farmd, server.agent_process):
            if process is not None and rng.random() < share:
                process.freeze(for_ns)

    def _person(self, server: Server) -> None:
        verb = self.random.choice(("stop", "start", "restart", "swap", "swap", "drain"))
        server.tell("person", verb, "")
        if verb == "drain" and server in self.world.pair:
            name = server.host.id
            self.world.request(name, Drain(name))
            self.world.at(self.world.now_ns + self._in_storm(3 * SECOND), self.world.request, name, Ready(name))
        elif verb == "swap":
            server.order(lambda daemon: daemon.module.swap())
        elif verb != "drain":
            self._stopped += [server] * (verb == "stop")
            server.order(lambda daemon: daemon.keeper.command(verb))

    def lose_primary(self) -> None:
        """The primary is gone for good, as far as this lasts: the other server serves, after a reboot, too."""
        for server in self.world.pair:
            server.order(lambda daemon: daemon.keeper.command("start"))
        self.wait(1)
        self.until(self._is_well, "the replicas do not stay in sync")
        lost = self.primary
        lost.power_off()
        self.commits(lost.other)
        lost.other.power_off()
        lost.other.power_on()
        self.commits(lost.other)


def storms(history: JointHistory) -> None:
    """What a seed of the campaign goes through."""
    for _ in range(2):
        history.storm()
        history.settle()
    history.lose_primary()


@contextmanager
def formed(seed: int, third: Third | None = None) -> Iterator[JointHistory]:
    """A database that serves, with both replicas in sync. A failure shows the servers' events."""
    world = JointWorld(seed, third or list(Third)[seed % 3])
    with patched(surroundings(world.random)):
        try:
            history = JointHistory(world)
            history.form()
            yield history
        except AssertionError as problem:
            problem.add_note("\n".join(world.log))
            raise
        finally:
            world.end()


@dataclass(frozen=True, slots=True)
class JointOutcome:
    """What one seed showed."""

    seed: int
    problem: str
    simulated_s: float = 0.0
    commits: int = 0
    promotions: int = 0
    healed_s: tuple[float, ...] = ()


def play(seed: int, story: Callable[[JointHistory], None] = storms, third: Third | None = None) -> JointOutcome:
    try:
        with formed(seed, third) as history:
            story(history)
    except AssertionError as problem:
        return JointOutcome(seed, f"{type(problem).__name__}: {problem}")
    world = history.world
    promotions = world.steps.world.counts["promotions"]
    return JointOutcome(seed, "", world.now_ns / SECOND, world.commits, promotions, tuple(history.healed_s[1:]))
