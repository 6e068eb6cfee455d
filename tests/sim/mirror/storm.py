# SPDX-License-Identifier: Apache-2.0
"""Plays one history: two nodes form a mirror and suffer faults, and afterwards must get in sync again, several times.

A history fails with `Violation` if a promise is broken, and with `Stuck` if two healthy nodes do not get in sync.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass, field

from farmd.mirror.activitylog.extents import ExtentKind
from farmd.mirror.protocol.acks import AckMode
from farmd.mirror.protocol.commands import (
    ClaimRegister,
    ClearActivityLog,
    MarkUnsyncedData,
    Persist,
    SendToPeer,
    SetGate,
    StartReceiving,
    StartResync,
    StartServing,
)
from farmd.mirror.protocol.requests import Accept, Demote, Promote, ResyncRequest, Stop, VerifyRequest
from farmd.mirror.protocol.state import MirrorPhase, PeerSync
from tests.sim.mirror import agent, restores
from tests.sim.mirror.datapath import Op, SimDataPath
from tests.sim.mirror.disk import CELLS, Cell
from tests.sim.mirror.jobs import make_room
from tests.sim.mirror.ledger import Violation
from tests.sim.mirror.network import Wire
from tests.sim.mirror.world import MS, Host, World

ROUNDS = 3
STORM_STEPS = 260
SETTLE_STEPS = 6000
AIMED_STEPS = 1500
LOOK = 8
"""Steps between two looks at both nodes."""

Condition = Callable[[], bool]
Script = Generator[Condition, None, None]
"""A fault in several acts. Each act begins when the condition that was yielded before it holds."""


STRUCK = (
    Persist,
    SendToPeer,
    SetGate,
    MarkUnsyncedData,
    StartServing,
    StartReceiving,
    StartResync,
    ClearActivityLog,
    ClaimRegister,
)


class Stuck(AssertionError):
    """The nodes and the arbiter are healthy, but the nodes do not get in sync."""


@dataclass(slots=True)
class Outcome:
    """What happened with one seed."""

    seed: int
    violation: str | None = None
    stuck: str | None = None
    served: float = 0.0
    """The share of steps in which some node could acknowledge."""
    simulated_ns: int = 0
    counts: dict[str, int] = field(default_factory=dict)


class History:
    """The history of one seed."""

    def __init__(self, seed: int) -> None:
        mode = (AckMode.STRICT, AckMode.STRICT, AckMode.BARRIER)[seed % 3]
        share = (0.3, 0.05)[seed // 3 % 2]
        self.world = World(seed, mode, real_files=seed % 16 == 0, sync_share=share, operator=seed % 5 == 4)
        self.random = self.world.random
        self.hosts = list(self.world.hosts.values())
        self.faulty = 0.0
        self.served = self.steps = 0
        self.script: Script | None = None
        self._begins: Condition = lambda: True

    # ---- one step ----

    def step(self) -> None:
        """One small thing happens."""
        world, rng = self.world, self.random
        if self.script is not None:
            self._go_on_with_script()
        if self.faulty and rng.random() < self.faulty:
            self._fault()
        world.last = None
        # One random number decides which node, what and how long: drawing numbers takes much of a step's time.
        number = rng.random() * 2
        draw = number % 1
        host = self.hosts[number < 1]
        data_path = host.data_path
        world.now_ns += int((number * 64 % 1) * 6 * MS)
        if draw < 0.10:
            world.connect()
            world.arbitrate()
            world.time_out(host)
            if draw < 0.01:
                agent.keep_marks(host)
        elif data_path is not None and not self._agent(host, draw):
            self._data_path(host, data_path, draw)

    def _counted_step(self) -> None:
        self.step()
        self.steps += 1
        if self.steps % LOOK == 0:
            self.served += LOOK * self.world.serving()

    def _agent(self, host: Host, draw: float) -> bool:
        """Let a command, an event or a frame go on. Returns False if none waited."""
        if draw < 0.30:
            return agent.act(host) or agent.think(host)
        if draw < 0.38:
            return agent.think(host) or agent.act(host)
        return draw < 0.60 and self.world.deliver(host)

    def _data_path(self, host: Host, data_path: SimDataPath, draw: float) -> None:
        if draw < 0.68 and data_path.has_events:
            data_path.step_log()
        elif draw < 0.88 and data_path.jobs:
            data_path.step_job(self.random)
        elif 0.88 <= draw < 0.89 and not self.world.lazy:
            data_path.jobs.append(make_room(data_path))
        elif draw >= 0.5 and data_path.accepting:
            self._application(host)

    def _application(self, host: Host) -> None:
        data_path, rng = host.data_path, self.random
        assert data_path is not None
        if data_path.ops and rng.random() < 0.7:
            data_path.step_op(rng.choice(data_path.ops))
        elif self.world.busy:
            data_path.submit(self._operation())

    def _operation(self) -> Op:
        """A write of one block or two neighbours, a change of names, or a sync of a file or the directory."""
        rng = self.random
        sync = rng.random() < self.world.sync_share
        cell: Cell = rng.choice(CELLS)
        file = tuple(each for each in CELLS if each[0].handle == cell[0].handle)
        if sync:
            return Op(file, True)
        if cell[0].kind is ExtentKind.DATA and rng.random() < 0.3:
            at = file.index(cell)
            return Op(file[at : at + 2], False)
        return Op((cell,), False)

    # ---- scripts ----

    def begin_script(self, script: Script) -> None:
        """Play a script beside everything else."""
        self.script, self._begins = script, lambda: True

    def _go_on_with_script(self) -> None:
        if self.script is not None and self._begins():
            try:
                self._begins = next(self.script)
            except StopIteration:
                self.script = None

    # ---- faults ----

    def _fault(self) -> None:
        world, rng = self.world, self.random
        host = rng.choice(self.hosts)
        draw = rng.random()
        if draw < 0.18:
            world.crash(host, power=rng.random() < 0.7)
        elif draw < 0.22:
            for each in self.hosts:
                world.crash(each, power=True)
        elif draw < 0.42:
            world.power_on(host)
        elif draw < 0.50:
            world.cut = True
            for each in self.hosts:
                world.break_off(each.me)
        elif draw < 0.56:
            world.break_off(host.me)
        elif draw < 0.61:
            world.break_off(host.me, (rng.choice((Wire.CONTROL, Wire.STREAM)),))
        elif draw < 0.69:
            world.cut = False
        elif draw < 0.77:
            world.notice(host)
        elif draw < 0.82:
            host.arbiter = not host.arbiter
        elif draw < 0.87:
            host.stalled = not host.stalled
        elif draw < 0.96:
            self._some_order(host)
        elif self.script is None:
            self.begin_script(self._strike())
        if not self._anybody_serves():
            world.order(rng.choice(self.hosts), Promote())

    def _strike(self) -> Script:
        """Something breaks right after a command of a certain kind."""
        world, rng = self.world, self.random
        kind = rng.choice(STRUCK)
        yield lambda: world.last is not None and type(world.last[1]) is kind
        assert world.last is not None
        host = world.last[0]
        draw = rng.random()
        if draw < 0.5:
            world.crash(host, power=rng.random() < 0.5)
        elif draw < 0.6:
            for each in self.hosts:
                world.crash(each, power=True)
        elif draw < 0.8:
            host.stalled = True
        else:
            world.break_off(world.other(host).me, keep=0.0)

    def _some_order(self, host: Host) -> None:
        rng = self.random
        check = VerifyRequest(repair=rng.random() < 0.5)
        orders = (Promote(), Promote(), Demote(), Demote(True), Demote(True), ResyncRequest(), Stop(), check)
        self.world.order(host, rng.choice(orders))

    def _anybody_serves(self) -> bool:
        one, two = self.hosts
        return one.serves or two.serves

    # ---- parts of a history ----

    def form(self) -> None:
        """The administrator creates the mirror with the files of one node."""
        for host in self.hosts:
            self.world.power_on(host)
        first = self.hosts[0]
        self.run(lambda: first.phase is MirrorPhase.WAITING, "did not start")
        self.world.order(first, Promote(Accept.FIRST))
        self.settle()

    def storm(self, steps: int = STORM_STEPS) -> None:
        """Random faults for a while."""
        self.faulty = self.random.choice((0.015, 0.04, 0.08))
        self.world.busy = True
        for _ in range(steps):
            self._counted_step()
        self.faulty = 0.0
        self.script = None

    def aim(self, script: Script) -> None:
        """Play one script without other faults, which could keep it from its end."""
        self.world.busy = True
        self.begin_script(script)
        for _ in range(AIMED_STEPS):
            self._counted_step()
            if self.script is None:
                break
        self.script = None

    def settle(self) -> None:
        """All faults end. Some node must become primary, the replicas must get equal, and no operation may hang."""
        world = self.world
        world.cut = world.lazy = world.hold_late = world.hold_readings = False
        for host in self.hosts:
            host.arbiter, host.stalled, host.slow = True, False, False
            world.power_on(host)
        asked = self.random.sample(self.hosts, 2)
        self.run(lambda: self._in_sync() or self._promote(asked), "no node in sync")
        world.busy = False
        # An order that was still under way may have made the primary resign again.
        self.run(lambda: (self._in_sync() or self._promote(asked)) and self._quiet(), "operations hang")
        one, two = self.hosts
        if one.disk.content != two.disk.content:
            raise Violation("the replicas differ although they are in sync")

    def _promote(self, asked: list[Host]) -> bool:
        """While no node is primary, order one node after the other to become it. Always returns False."""
        if self._anybody_serves() or any(self._busy(host) for host in self.hosts):
            return False
        host = asked[0]
        if host.answers or self.world.unwise(host):
            asked.reverse()
            host.answers.clear()
            host = asked[0]
        self.world.order(host, Promote())
        return False

    def _busy(self, host: Host) -> bool:
        return bool(host.commands or host.inbox) or host.phase in {
            MirrorPhase.STARTING, MirrorPhase.CLAIMING, MirrorPhase.RESIGNING, MirrorPhase.STOPPED
        }  # fmt: skip

    def _in_sync(self) -> bool:
        for host in self.hosts:
            # An order to stop may still have been under way.
            self.world.power_on(host)
        return self.roles() is not None

    def roles(self) -> tuple[Host, Host] | None:
        """The primary and the secondary, if they are in sync."""
        for first, second in (self.hosts, self.hosts[::-1]):
            if first.core is not None and first.phase is MirrorPhase.PRIMARY and second.phase is MirrorPhase.SECONDARY:
                return (first, second) if first.core.status().peer_sync is PeerSync.SYNCED else None
        return None

    def _quiet(self) -> bool:
        session = self.world.session
        if session is None or not session.whole or not session.empty:
            return False
        return not any(
            host.commands or host.inbox or host.data_path is None or host.data_path.ops or host.data_path.verifying
            for host in self.hosts
        )

    def is_resting(self) -> bool:
        """Whether nothing is under way on any node that runs, not even a mark."""
        session = self.world.session
        if session is not None and session.whole and not session.empty:
            return False
        return not any(
            host.commands or host.inbox or host.data_path.ops or host.has_written or host.storing or host.noting
            for host in self.hosts
            if host.data_path is not None
        )

    def run(self, until: Condition, failure: str) -> None:
        """Take steps until `until` holds. Raises Stuck if that takes too long."""
        for count in range(SETTLE_STEPS):
            if count % LOOK == 0 and until():
                return
            self.step()
        if not self._anybody_serves():
            failure = "no node can be started"
        raise Stuck(f"{failure}: {[str(host.phase) for host in self.hosts]}")


def restores_in(seed: int) -> bool:
    """Whether servers are restored from snapshots in the storms of `seed`."""
    return seed % 7 == 6


def play(seed: int, *, aimed: bool = False) -> Outcome:
    """Play the history of one seed. `aimed`: scripts that aim at one safeguard each, instead of random faults."""
    from tests.sim.mirror.aimed import draw_aim

    history = History(seed)
    history.world.knows_operator = has_restores = restores_in(seed) and not aimed
    outcome = Outcome(seed)
    try:
        history.form()
        for _ in range(ROUNDS):
            if has_restores:
                restores.restore_between_storms(history)
            if aimed:
                history.aim(draw_aim(history))
            else:
                history.storm()
            history.settle()
    except Stuck as problem:
        outcome.stuck = str(problem)
    except AssertionError as problem:
        outcome.violation = f"{type(problem).__name__}: {problem}"
    outcome.served = history.served / max(history.steps, 1)
    outcome.simulated_ns = history.world.now_ns
    outcome.counts = dict(history.world.counts)
    return outcome
