# SPDX-License-Identifier: Apache-2.0
"""A node's data path in the model: it does what the C code does, around the shipped activity log.

Every stage of an operation is a step of its own, so that crashes, cuts and commands can come between any two. What the
shipped code does in threads beside operations (resyncs, checkpoints, comparisons) is in `jobs` and `fromlog`.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from farmd.mirror.activitylog.activitylog import ActivityLog, Bounds
from farmd.mirror.activitylog.extents import Bitmap, Extent, ExtentKind
from farmd.mirror.datapath.filesystem import MountState
from farmd.mirror.protocol.acks import AckGate, AckMode
from farmd.mirror.protocol.events import DisksSynced, ServingEnded
from farmd.mirror.protocol.messages import MirrorMessage
from tests.sim.mirror.disk import CELLS, NAME, Cell, coarse, handle_of_version, is_large
from tests.sim.mirror.fromlog import ResyncReceiver, ResyncSocket
from tests.sim.mirror.network import Frame, LinkBroken

if TYPE_CHECKING:
    from tests.sim.mirror.world import Host

Job = Generator[None, None, None]
"""Work of many steps. It goes on with each `next`, and may only wait."""


@dataclass(slots=True, eq=False)
class Op:
    """One operation of an application: it writes some cells, or syncs them."""

    cells: tuple[Cell, ...]
    sync: bool
    versions: dict[Cell, int] = field(default_factory=dict)
    announced: int | None = None
    """The change may begin when the journal has all events up to this number. None: no change is under way."""
    done_here: bool = False
    waits: bool = False
    """It waits for the peer, or for the core's decision how to go on without it."""
    frame: int | None = None
    """The frame that the peer must have applied, or made durable."""


def must_wait(mode: AckMode, op: Op) -> bool:
    """Whether `op` returns only when the peer has it. The C code's `must_wait` has the same rule."""
    return mode is AckMode.STRICT or (mode is AckMode.BARRIER and op.sync)


def reported_whole(removed: int, made: int) -> list[int]:
    """Which of two versions of `NAME` the C code reports as a whole: the large ones."""
    return [version for version in (removed, made) if is_large(version)]


class SimDataPath:
    """A node's data path, from one start to the next crash."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.disk = host.disk
        self.gate = AckGate.CLOSED
        self.accepting = self.draining = False
        self.session: int | None = None
        self.ops: list[Op] = []
        # As primary.
        self.log: ActivityLog | None = None
        """None while nothing is mounted. The journal on disk says then what the peer may lack."""
        self.state = MountState.REFUSING
        self.frozen = False
        """Changes are frozen."""
        self._locks = 0
        """How many jobs wait for the changes under way. Meanwhile no new one begins."""
        self.jobs: list[Job] = []
        self._resync: Job | None = None
        self.verifying = False
        self.resync_socket: ResyncSocket | None = None
        self._reported: set[Cell] = set()
        self._events: deque[tuple[int, Callable[[], None]]] = deque()
        self._number = self._asked = self._confirmed = 0
        self.seq = self.sent = self.applied = 0
        self.durable: set[int] = set()
        self.when_durable: dict[int, Callable[[], None]] = {}
        """Events for the activity log, by the frame whose answer causes them."""
        self.compared: dict[int, int] = {}
        self.syncs = self.may_forget = 0
        """The numbers of the last DisksSynced, and of the last MayForget."""
        # As secondary.
        self.receiving = False
        self._receiver: ResyncReceiver | None = None
        self.has_unsynced = self.has_unsynced_data = False

    # ---- mounting ----

    def mount(self, bounds: Bounds) -> None:
        """Let applications in. The log begins with what the journal holds, as `LogManager` begins it."""
        bitmap = self.host.journal.read() or Bitmap(everything=True)
        if self.has_unsynced_data:
            bitmap.everything = False
        self.log = ActivityLog(bounds, bitmap)
        if self.has_unsynced_data:
            self.log.mark_unsynced_data()
            self.jobs.append(self._sync_received(self.log))
        self.log.wants_dump = True
        self.log.write_to(self.host.journal)
        self._reported.clear()
        self.state = MountState.ALONE if self.gate is AckGate.ALONE else MountState.UNDECIDED
        self.accepting, self.draining = True, False
        if self.host.repairing:
            self.mark_everything()

    def _sync_received(self, log: ActivityLog) -> Job:
        begun = self.disk.begin_sync()
        yield
        while self.host.slow:
            yield
        self.disk.end_sync(begun)
        self.has_unsynced = self.has_unsynced_data = False
        if self.log is log:
            log.received_is_synced()
            log.write_to(self.host.journal)

    def unmount(self) -> None:
        """Operations fail, the stream ends, and the journal gets what the log knows."""
        self.ops.clear()
        self.accepting = self.draining = self.frozen = False
        self._lose_stream()
        self.state = MountState.REFUSING
        if self.log is not None:
            while self._events:
                self.step_log()
            self.log.cool()
            self.log.write_to(self.host.journal)
        self.log = None
        for job in self.jobs:
            job.close()
        self.jobs.clear()

    def mark_everything(self) -> None:
        """The journal says that everything may differ. Durable on return."""
        if self.log is not None:
            self.log.mark_everything()
            self.log.write_to(self.host.journal)
        else:
            self.host.journal.begin(Bitmap(everything=True))
            self.has_unsynced_data = False
        self.host.note_repair(False)

    def start_resync(self, job: Job) -> None:
        """An earlier resync ends first, and gives back to the log what it has taken."""
        if self._resync is not None:
            self._resync.close()
        self._resync = job
        self.jobs.append(job)

    def step_job(self, rng: random.Random) -> None:
        """Let one of the jobs go on."""
        job = rng.choice(self.jobs)
        try:
            next(job)
        except StopIteration:
            if job in self.jobs:
                self.jobs.remove(job)

    def stop(self, *, when_idle: bool) -> None:
        if when_idle:
            self.draining = True
            self._check_drained()
        else:
            self.unmount()

    def _check_drained(self) -> None:
        if self.draining and not self.ops and self.accepting:
            self.accepting = False
            self.host.tell(ServingEnded())

    def crash(self, rng: random.Random) -> None:
        """The process ends. What it was just writing to the journal may be there, in part or not at all."""
        if self.log is None:
            return
        for _ in range(rng.randint(0, len(self._events))):
            self._take_event()
        if not self.log.wants_dump:
            self.host.journal.tear(self.log.take_lines(), rng)

    # ---- the application ----

    def submit(self, op: Op) -> None:
        if self.accepting and not self.draining and len(self.ops) < 4:
            self.ops.append(op)

    def step_op(self, op: Op) -> None:
        """Do the next stage of an operation."""
        if op.done_here:
            self._answer_op(op)
        elif op.sync:
            self.disk.sync(op.cells)
            self._send_op(op, "sync")
        elif op.announced is None:
            if not self.frozen and not self._locks and not self._waits_for_directory(op):
                self._announce(op)
        elif op.announced <= self._confirmed:
            for cell in op.cells:
                if cell != NAME:
                    op.versions[cell] = self.host.world.ledger.new_version(self.disk.content[cell])
                self.disk.write(cell, op.versions[cell])
            self._send_op(op, "write")

    def _waits_for_directory(self, op: Op) -> bool:
        """The kernel lets one operation at a time change the names in a directory."""
        return NAME in op.cells and any(NAME in each.cells and each.announced is not None for each in self.ops)

    def _announce(self, op: Op) -> None:
        """Tell the log what the change may touch. Coarse events must be in the journal before the change."""
        log = self.log
        assert log is not None
        for cell in op.cells:
            extent, bit = cell
            whole = coarse(extent)
            if (whole, 0) not in self._reported:
                self._reported.add((whole, 0))
                self._asked = self.tell(partial(log.note_coarse, whole))
            if self.state is not MountState.PAIRED and cell not in self._reported:
                self._reported.add(cell)
                self.tell(partial(log.note_fine, extent, bit))
        if NAME in op.cells:
            old = self.disk.content[NAME]
            op.versions[NAME] = new = self.host.world.ledger.new_version(old)
            for version in reported_whole(old, new):
                self._asked = self.tell(partial(log.note_coarse, Extent(ExtentKind.WHOLE, handle_of_version(version))))
        op.announced = self._asked

    def _send_op(self, op: Op, kind: str) -> None:
        if op.sync:
            op.versions = {cell: self.disk.content[cell] for cell in op.cells}
        if self.state is MountState.PAIRED:
            op.frame = self.send(kind, dict(op.versions))
            op.waits = must_wait(self.host.world.mode, op)
        else:
            op.waits = self.state is not MountState.ALONE
        op.announced, op.done_here = None, True

    def _answer_op(self, op: Op) -> None:
        if op.waits and self.state is MountState.PAIRED and op.frame is not None:
            op.waits = op.frame not in self.durable if op.sync else self.applied < op.frame
        if not op.waits:
            self.ops.remove(op)
            self.host.world.acknowledged(self.host, op)
            self._check_drained()

    def _let_return(self) -> None:
        """Operations that wait may return: without the peer, or because a resync has given it everything."""
        for op in self.ops:
            op.waits, op.frame = False, None

    # ---- the log ----

    def tell(self, act: Callable[[], None]) -> int:
        """Put an event into the queue to the log. Returns its number."""
        self._number += 1
        self._events.append((self._number, act))
        return self._number

    @property
    def has_events(self) -> bool:
        return bool(self._events)

    def step_log(self) -> None:
        """The log takes some events, writes the journal, and confirms them."""
        assert self.log is not None
        for _ in range(self.host.world.random.randint(1, len(self._events))):
            number = self._take_event()
        self.log.write_to(self.host.journal)
        self._confirmed = number

    def _take_event(self) -> int:
        number, act = self._events.popleft()
        assert self.log is not None
        self.log.begin_event(number)
        act()
        return number

    def between_changes(self) -> Job:
        """Wait until no change is under way. From then on all extents are reported anew."""
        self._locks += 1
        try:
            while any(op.announced is not None for op in self.ops):
                yield
            self._reported.clear()
        finally:
            self._locks -= 1

    def freeze(self) -> Job:
        """Freeze changes. None is under way at the end."""
        self.frozen = True
        yield from self.between_changes()

    def log_in(self, session: int) -> ActivityLog:
        """The log, as long as this connection lives."""
        if self.log is None or self.session != session:
            raise LinkBroken
        return self.log

    def await_tally(self, session: int) -> Job:
        """Both disks are synced. Wait until the core lets the log forget what they have."""
        self.syncs = number = self.syncs + 1
        self.host.tell(DisksSynced(session, number))
        while self.may_forget < number:
            self.log_in(session)
            yield
        self.log_in(session)

    @property
    def last_event(self) -> int:
        return self._number

    # ---- the stream ----

    def attach(self) -> None:
        """Both replicas are equal, and no change is under way: from now on each goes to both."""
        assert self.log is not None
        self.state = MountState.PAIRED
        self._reported.clear()
        self.tell(self.log.attached)
        self._let_return()

    def send(self, kind: str, cells: dict[Cell, int] | None = None) -> int:
        """Send a frame, and return its number."""
        self.seq += 1
        self.sent = self.seq
        self.transmit(Frame(kind, self.seq, cells or {}))
        return self.seq

    def say(self, message: MirrorMessage) -> None:
        """Send a message. It may overtake data."""
        self.transmit(Frame("message", message=message))

    def transmit(self, frame: Frame) -> None:
        if self.session is not None:
            self.host.world.transmit(self.host, self.session, frame)

    def connected(self, session: int) -> None:
        self.session = session
        self.resync_socket = self._receiver = None
        self.sent = self.applied = 0
        self.durable.clear()
        self.when_durable.clear()
        self.compared.clear()

    def lost(self) -> None:
        self.session = None
        self.receiving = False
        self._lose_stream()

    def _lose_stream(self) -> None:
        self.when_durable.clear()
        if self.state is MountState.PAIRED:
            assert self.log is not None
            if self.session is not None:
                self.host.world.stream(self.session, over=True)
            self.state = MountState.UNDECIDED
            self._reported.clear()
            self.tell(self.log.peer_lost)
            for op in self.ops:
                op.waits, op.frame = op.waits or not op.done_here, None

    def go_alone(self) -> None:
        """Changes return without the peer."""
        if self.log is not None and self.state is not MountState.PAIRED:
            self.state = MountState.ALONE
            self._reported.clear()
            self._let_return()

    def set_gate(self, gate: AckGate) -> None:
        """As `farmd.mirror.node.replication.primary` carries the command out."""
        self.gate = gate
        if gate is AckGate.ALONE:
            self.go_alone()
        elif gate is AckGate.CLOSED and not self.accepting:
            self.unmount()
        elif gate is AckGate.CLOSED:
            self._lose_stream()
            self.state = MountState.REFUSING
            self.ops.clear()
            self._check_drained()

    # ---- frames ----

    def receive(self, frame: Frame) -> None:
        match frame.kind:
            case "applied":
                self.applied = max(self.applied, frame.seq)
            case "durable":
                self.durable.add(frame.seq)
                self.applied = max(self.applied, frame.seq)
                if frame.seq in self.when_durable:
                    self.tell(self.when_durable.pop(frame.seq))
            case "compared":
                self.compared[frame.seq] = len(frame.cells)
            case "resync" if self.log is not None:
                if self.resync_socket is not None and self.resync_socket.token == frame.seq:
                    self.resync_socket.arrived.append(frame.data)
            case "announce" if self.receiving:
                self._receiver = ResyncReceiver(self, frame.seq, self.host.trusted_journal())
            case "resync" if self.receiving:
                if self._receiver is not None and self._receiver.socket.token == frame.seq:
                    self.has_unsynced = True
                    self.host.half_synced |= self._receiver.apply(frame.data)
            case _ if self.receiving:
                self._apply(frame)

    def _apply(self, frame: Frame) -> None:
        """The secondary's part of the stream, and of a comparison."""
        self.has_unsynced = True
        if frame.kind == "digest":
            differ = {cell: 1 for cell, version in frame.cells.items() if self.disk.content[cell] != version}
            self.transmit(Frame("compared", frame.seq, differ))
            return
        if frame.kind in {"extent", "write", "repair"}:
            self.host.invalidate_old_record()
            self.host.half_synced |= frame.kind == "extent"
            for cell, version in frame.cells.items():
                self.disk.write(cell, version)
        if frame.kind in {"sync", "repair"}:
            self.disk.sync(frame.cells)
        elif frame.kind == "flush":
            self.disk.sync()
        self.transmit(Frame("applied" if frame.kind in {"extent", "write"} else "durable", frame.seq))

    def contents(self, extents: set[Extent] | None = None) -> dict[Cell, int]:
        """What the disk shows in these extents, or everywhere."""
        return {cell: self.disk.content[cell] for cell in CELLS if extents is None or cell[0] in extents}
