# SPDX-License-Identifier: Apache-2.0
"""A module of mode `mirror` on two nodes, of which nobody takes care: the shipped machines, cores and register.

`tests.sim.mirror` has the two copies, their disks, network and register. Here the takeover machines give the orders,
beside a view with leases and an application that takes its time. It fails with `Violation` when something acknowledged
is lost or two nodes serve, and with `Stuck` when all is well again and nobody serves by itself.

View and lease are modelled by hand here. `tests.sim.world` proves the real ones.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from farmd.mirror.protocol.commands import ClaimRegister, OrderRefused
from farmd.mirror.protocol.generation import BLANK
from farmd.mirror.protocol.orders import Accept, Demote, Order, Promote
from farmd.mirror.protocol.state import MirrorPhase
from farmd.modules import takeover
from farmd.modules.machine import Obstacle
from farmd.modules.takeover import (
    AllowApplication,
    CopyRole,
    CopySeen,
    DirectMirror,
    MirrorVerb,
    PairSeen,
    TakeoverMachine,
)
from tests.sim.mirror.ledger import Violation
from tests.sim.mirror.storm import History
from tests.sim.mirror.world import MS, Host
from tests.sim.patching import Patch, patched

LEASE_NS = 100 * MS
HOLD_DOWN_NS = 300 * MS
_ROLES = {
    MirrorPhase.PRIMARY: CopyRole.PRIMARY,
    MirrorPhase.SECONDARY: CopyRole.SECONDARY,
    MirrorPhase.TARGET: CopyRole.TARGET,
    MirrorPhase.WAITING: CopyRole.IDLE,
}
_ORDERS: dict[MirrorVerb, Order] = {
    MirrorVerb.PROMOTE: Promote(),
    MirrorVerb.SWAP: Demote(True),
    MirrorVerb.DEMOTE: Demote(),
}
QUICKER: list[Patch] = [
    (takeover, name, getattr(takeover, name) / 10)
    for name in ("BOOT_PATIENCE_S", "OTHER_PATIENCE_S", "SILENT_PATIENCE_S", "RETURN_S", "RETRY_S")
]
"""As a step of the model is shorter than what the machine waits for."""


@dataclass(slots=True, eq=False)
class Side:
    """One node beside its copy: the farm's view of it, its machine, its application."""

    host: Host
    peer_is_default: bool = False
    machine: TakeoverMachine = field(init=False)
    wanted: bool = True
    """False: somebody has stopped the module here."""
    boot: int = 0
    cut_off: bool = False
    """No voter hears it."""
    heard_ns: int = 0
    steady_ns: int = 0
    """Since when the voters hear it without a gap."""
    is_member: bool = True
    owns: bool = False
    """The last view that it heard of gives it the module's clients. A node that is cut off hears of no later one."""
    waits: bool = False
    """Its mirror has not answered the last order."""
    runs: bool = False
    allowed: bool = False
    tenure: int = 0
    """Counts how often the directory was mounted here."""
    had_files: bool = False
    began: int = 0
    """The tenure in which the application was started."""

    def __post_init__(self) -> None:
        self.restart()

    @property
    def is_heard(self) -> bool:
        """The voters hear it, and it hears them."""
        return self.host.core is not None and not self.cut_off

    def restart(self) -> None:
        """A new farmd knows nothing of before."""
        self.machine = TakeoverMachine("the other", peer_is_default=self.peer_is_default)


class PairHistory(History):
    """One seed. Nobody but the machines gives orders after the first one."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed * 5)  # Not with the operator as the arbiter.
        default = seed % 3  # 2: there is none.
        self.sides = [Side(host, peer_is_default=default == 1 - number) for number, host in enumerate(self.hosts)]

    def step(self) -> None:
        """One small thing more."""
        super().step()
        now_ns = self.world.now_ns
        for side in self.sides:
            self._hear(side, now_ns)
            self._note_files(side)
        side = self.sides[self.random.random() < 0.5]
        if side.host.core is None:
            side.runs = side.allowed = side.waits = False
        elif self.random.random() < 0.15:
            self._look(side, now_ns)
        elif self.random.random() < 0.1:
            self._application_step(side)
        if all(self.serves(each) for each in self.sides):
            raise Violation("both nodes serve")

    def other(self, side: Side) -> Side:
        return self.sides[side is self.sides[0]]

    # ---- the farm ----

    def _hear(self, side: Side, now_ns: int) -> None:
        """A voter that hears a node renews its lease; the view drops it when the lease must be over."""
        if side.is_heard:
            side.owns = side.owns and side.is_member  # Only now does it learn that a view has dropped it.
            if now_ns - side.heard_ns > LEASE_NS:
                side.steady_ns = now_ns
            side.heard_ns = now_ns
            if not side.is_member and now_ns - side.steady_ns >= HOLD_DOWN_NS:
                side.is_member = True
        elif side.is_member and now_ns - side.heard_ns > 1.1 * LEASE_NS:
            side.is_member = False

    def _take_clients(self, side: Side) -> None:
        """A new view gives them to `side`. It starts when the other node has let go, or has been dropped."""
        theirs = self.other(side)
        if theirs.is_heard:
            theirs.owns = False
        if not (theirs.owns and theirs.is_member):
            side.owns = True

    def has_lease(self, side: Side) -> bool:
        return side.is_member and self.world.now_ns - side.heard_ns <= LEASE_NS

    def lets_in(self, side: Side) -> bool:
        """The kernel here accepts the module's clients."""
        return side.owns and self.has_lease(side)

    def serves(self, side: Side) -> bool:
        """Clients reach the application here, and it has its files."""
        return self.lets_in(side) and side.runs and side.host.serves

    # ---- the module ----

    def _look(self, side: Side, now_ns: int) -> None:
        host = side.host
        if side.boot != host.boot:
            side.boot, side.waits = host.boot, False
            side.restart()
        now_s = now_ns / 1e9
        if side.waits:
            if host.answers:
                refused = host.answers.pop()
                side.waits = False
                refusal = Obstacle(refused.error.cause) if isinstance(refused, OrderRefused) else None
                side.machine.answered(now_s, refusal)
            return
        for command in side.machine.look(now_s, self.seen(side)):
            if isinstance(command, AllowApplication):
                side.allowed = command.allowed
                side.runs = side.runs and not command.at_once
            elif isinstance(command, DirectMirror):
                self._direct(side, command.verb, now_s)

    def _direct(self, side: Side, verb: MirrorVerb, now_s: float) -> None:
        if verb is MirrorVerb.PEER_GONE:
            self.world.notice(side.host)
            side.machine.answered(now_s)
            return
        side.waits = True
        self.world.order(side.host, _ORDERS[verb])

    def seen(self, side: Side) -> PairSeen:
        core = side.host.core
        assert core is not None
        status, record = core.status(), core.record
        theirs = self.other(side)
        role = _ROLES.get(status.phase, CopyRole.AWAY)
        hello = self._hello_of(side)
        is_whole = record.generation != BLANK and record.consistent and not status.split_brain
        copy = CopySeen(
            role,
            in_sync=self.roles() is not None,
            obstacle=None if is_whole else Obstacle("not whole"),
            connected=status.connected,
            peer_serves=status.connected and hello,
            served_last=bool(record.history) and record.history[-1].node == side.host.me,
        )
        return PairSeen(copy, self.has_lease(side), theirs.is_member, side.wanted, side.runs, peer_wanted=theirs.wanted)

    def _hello_of(self, side: Side) -> bool:
        """Whether the peer's last word was that it is primary."""
        core = side.host.core
        theirs = core._state.peer_hello if core is not None else None
        return theirs is not None and theirs.primary

    def _application_step(self, side: Side) -> None:
        if not (side.allowed and side.wanted):
            side.runs = False
        elif side.host.serves and not side.runs:
            side.runs, side.began = True, side.tenure
        if side.runs and side.host.serves and side.is_heard and self.has_lease(side):
            self._take_clients(side)

    def _note_files(self, side: Side) -> None:
        if side.host.serves and not side.had_files:
            side.tenure += 1
        side.had_files = side.host.serves
        if side.runs and side.had_files and side.began != side.tenure:
            raise Violation("an application goes on after its files were taken away and came back")

    # ---- faults ----

    def _fault(self) -> None:
        """What networks and machines do; people do nothing."""
        world, rng = self.world, self.random
        side, draw = rng.choice(self.sides), rng.random()
        if draw < 0.25:
            world.crash(side.host, power=rng.random() < 0.7)
        elif draw < 0.30:
            for each in self.hosts:
                world.crash(each, power=True)
        elif draw < 0.50:
            world.power_on(side.host)
        elif draw < 0.60:
            world.cut = not world.cut
            for each in self.hosts:
                world.break_off(each.me)
        elif draw < 0.75:
            side.cut_off = not side.cut_off
            side.host.arbiter = not side.cut_off
        elif draw < 0.85:
            side.host.arbiter = not side.host.arbiter
        elif draw < 0.90:
            side.host.stalled = not side.host.stalled
        elif draw < 0.95:
            side.wanted = not side.wanted
        elif self.script is None:
            self.begin_script(self._strike())

    def form(self) -> None:
        """A person says whose files count; from then on nobody says anything."""
        for host in self.hosts:
            self.world.power_on(host)
        first = self.hosts[0]
        self.run(lambda: first.phase is MirrorPhase.WAITING, "did not start")
        self.world.order(first, Promote(Accept.FIRST))
        self.settle()

    def settle(self) -> None:
        """All is well again, but that the module may be stopped on one node: without a word of anybody one node serves,
        and the other has everything."""
        world = self.world
        self.sides[0].wanted = self.sides[0].wanted or not self.sides[1].wanted
        world.cut = world.lazy = world.hold_late = world.hold_readings = False
        for side in self.sides:
            side.cut_off = False
            side.host.arbiter, side.host.stalled, side.host.slow = True, False, False
            world.power_on(side.host)
        self.run(self._all_well, "nobody serves in sync by itself")

    def lose_primary(self) -> None:
        """The primary is gone for good, as far as this lasts: the other node serves by itself, after a reboot, too."""
        lost = next(side for side in self.sides if self.serves(side))
        other = self.other(lost)
        other.wanted = True
        self.world.busy = True
        self.world.crash(lost.host, power=True)
        self.run(lambda: self.serves(other), "the secondary does not take over")
        self.world.crash(other.host, power=True)
        self.world.power_on(other.host)
        self.run(lambda: self.serves(other), "the last primary does not serve again without the other node")

    def cut_primary_off(self) -> None:
        """The primary runs on and hears nobody, until the other node serves."""
        lost = next(side for side in self.sides if self.serves(side))
        self.world.busy = self.world.cut = lost.cut_off = True
        lost.host.arbiter = False
        for each in self.hosts:
            self.world.break_off(each.me)
        self.run(lambda: self.serves(self.other(lost)), "the secondary does not take over")

    def cut_all_cables(self) -> None:
        """Until nobody is primary. The register has granted the last claim, and nobody has heard that."""
        world, first = self.world, self.hosts[0]
        world.busy = world.cut = True
        for each in self.hosts:
            world.break_off(each.me)
        while not any(isinstance(request, ClaimRegister) for _, _, request in world.requests):
            self.step()
        for side in self.sides:
            side.cut_off, side.host.arbiter = True, False
        self.run(lambda: first.phase is not MirrorPhase.PRIMARY, "the primary does not step down")
        claim = first.record.content.claim if first.record.content else None
        assert claim is not None
        assert claim.new == world.register.generation

    def _all_well(self) -> bool:
        return any(self.serves(side) for side in self.sides) and self.roles() is not None


def fate(seed: int) -> str:
    """What became of this seed: "" if all was well."""
    history = PairHistory(seed)
    try:
        history.form()
        for _ in range(3):
            history.storm()
            history.settle()
            history.lose_primary()
    except AssertionError as problem:
        return f"{type(problem).__name__}: {problem}"
    return ""


@contextmanager
def quicker() -> Iterator[None]:
    """With a machine whose patience fits the model."""
    with patched(QUICKER):
        yield
