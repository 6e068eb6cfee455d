# SPDX-License-Identifier: Apache-2.0
"""The nodes, the arbiter and the network of a history. Each method does one small thing; `storm` draws which one."""

from __future__ import annotations

import random
from collections import deque
from dataclasses import dataclass, field, replace
from typing import TypeVar

from farmd.mirror.activitylog.extents import Bitmap
from farmd.mirror.datapath.filesystem import MountState
from farmd.mirror.protocol.acks import AckMode
from farmd.mirror.protocol.commands import (
    ClaimRegister,
    MirrorCommand,
    NoteMarks,
    Persist,
    ReadRegister,
    RequestDone,
    RequestRefused,
)
from farmd.mirror.protocol.core import MirrorCore
from farmd.mirror.protocol.events import (
    ClaimAnswered,
    MarksNoted,
    MirrorInput,
    PeerConnected,
    PeerLost,
    PeerSaid,
    RegisterRead,
    Requested,
)
from farmd.mirror.protocol.messages import MirrorMessage
from farmd.mirror.protocol.record import MirrorRecord, NodeMarks
from farmd.mirror.protocol.requests import MirrorRequest, Promote
from farmd.mirror.protocol.state import MirrorPhase, MirrorSettings
from farmd.model.cluster.nodes import NodeId
from farmd.model.mirror.arbiter import (
    Register,
    RegisterAnswer,
    decide,
    decide_by_operator,
    own_register_after,
    with_marks,
)
from farmd.model.mirror.generation import Relation, relation
from tests.sim.mirror.datapath import Op, SimDataPath
from tests.sim.mirror.disk import MIRROR, Cell, Disk, JournalFile, RecordFile
from tests.sim.mirror.ledger import Ledger, Violation
from tests.sim.mirror.network import Frame, Session, Wire

MS = 1_000_000
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class FlushEnd:
    """The moment when a Flush ends. It makes durable what the disk showed when the Flush began."""

    number: int
    begun: dict[Cell, int]


@dataclass(frozen=True, slots=True)
class LossHandled:
    """The core has handled the loss of the peer: suspended I/O may return, if the gate says so."""


Step = MirrorCommand | FlushEnd | LossHandled
"""What a node's agent does in one step."""


@dataclass(slots=True, eq=False)
class Host:
    """One machine. `core` and `data_path` are None while it is down."""

    world: World
    me: NodeId
    disk: Disk
    record: RecordFile
    journal: JournalFile
    core: MirrorCore | None = None
    data_path: SimDataPath | None = None
    commands: deque[Step] = field(default_factory=deque)
    inbox: deque[MirrorInput] = field(default_factory=deque)
    boot: int = 0
    """Counts the starts of the agent."""
    server_boot: int = 0
    marks: NodeMarks = field(default_factory=NodeMarks)
    """The marks on the disk."""
    storing: NodeMarks | None = None
    """The marks that are being written."""
    noting: NoteMarks | None = None
    """The marks that have not reached the arbiter yet."""
    has_written: bool = False
    """An operation has returned, and the core has not heard of that."""
    was_restored: bool = False
    """The server was restored from a snapshot. From then on only farmd promotes it."""
    connects: bool = False
    arbiter: bool = True
    """Whether the arbiter can be reached."""
    stalled: bool = False
    """The agent gets no processor time; data path and network go on."""
    slow: bool = False
    """Flushes do not end."""
    repairing: bool = False
    """A repair of the peer's replica is under way, or was cut. Survives crashes."""
    half_synced: bool = False
    """A resync has begun to overwrite this replica, and the record has not said "up to date" since."""
    before: MirrorRecord | None = None
    """The record that this replica had before a resync, until that changes something. It is on the disk."""
    register: Register = field(default_factory=Register)
    """This node's own register, if the arbiter is the operator's."""
    late: deque[tuple[int, MirrorMessage]] = field(default_factory=deque)
    """Messages of earlier sessions that were not delivered yet."""
    answers: list[RequestDone | RequestRefused] = field(default_factory=list)

    def tell(self, event: MirrorInput) -> None:
        self.inbox.append(event)

    def note_repair(self, begins: bool) -> None:
        """A repair begins, or nothing is half repaired any more. Durable on return."""
        self.repairing = begins

    def invalidate_old_record(self) -> None:
        """The peer is about to change this replica: it is not what it was any more."""
        self.before = None

    def trusted_journal(self) -> Bitmap:
        """What this node's journal names. Nothing is known to be equal if it cannot be trusted."""
        bitmap = self.journal.read()
        return Bitmap(everything=True) if bitmap is None or self.repairing else bitmap

    @property
    def phase(self) -> MirrorPhase:
        """The core's role; STOPPED while the node is down."""
        return self.core.phase if self.core is not None else MirrorPhase.STOPPED

    @property
    def serves(self) -> bool:
        """Applications are let in."""
        return self.data_path is not None and self.data_path.accepting


class World:
    """Everything of one history. `now_ns` moves on with every step."""

    def __init__(self, seed: int, mode: AckMode, *, real_files: bool, sync_share: float, operator: bool) -> None:
        self.random = rng = random.Random(f"mirror {seed}")
        self.mode, self.sync_share, self.operator = mode, sync_share, operator
        self.now_ns = 0
        self.ledger = Ledger()
        self.register = Register()
        self.cut = False
        self.session: Session | None = None
        self.sessions = 0
        self.requests: deque[tuple[Host, int, ClaimRegister | ReadRegister]] = deque()
        self.replies: deque[tuple[Host, int, MirrorInput]] = deque()
        seeded = rng.choice((0, 1))
        self.hosts = {
            NodeId(number): Host(
                self,
                NodeId(number),
                Disk(0 if number == 1 else seeded),
                RecordFile(real_files),
                JournalFile(real_files),
            )
            for number in (1, 2)
        }
        self.busy = True
        """Applications begin new operations."""
        self.lazy = False
        """No checkpoint is made unless something waits for it."""
        self.hold_late = False
        """Messages of earlier sessions do not arrive for now."""
        self.hold_readings = False
        """Answers to readings of the register are held back, in `held`."""
        self.held: list[tuple[Host, int, MirrorInput]] = []
        self.rotten = False
        """A block has changed by itself, and no verify has found it yet."""
        self.last: tuple[Host, Step] | None = None
        """The command that was carried out last, and by which node: a fault can come right after it."""
        self.counts: dict[str, int] = dict.fromkeys(
            ("acknowledged", "alone", "promotions", "resyncs", "compared", "refused", "crashes", "verified", "late"), 0
        )
        self.counts["restores"] = 0
        self.knows_operator = False
        """The cores know whether the arbiter is the operator's. Else `unwise` alone keeps people from doing harm."""

    # ---- machines ----

    def other(self, host: Host) -> Host:
        return self.hosts[NodeId(3 - host.me)]

    def power_on(self, host: Host) -> None:
        if host.core is None:
            settings = MirrorSettings(
                MIRROR,
                host.me,
                NodeId(3 - host.me),
                claim_retry_ns=40 * MS,
                answer_ns=2000 * MS,
                step_down_ns=4000 * MS,
                by_operator=self.operator and self.knows_operator,
                boot=str(host.server_boot),
            )
            host.boot += 1
            host.data_path = SimDataPath(host)
            host.core = MirrorCore(settings, host.record.read(), lambda: self.random.getrandbits(63) + 1, host.marks)
            host.commands.extend(host.core.tick(self.now_ns))

    def crash(self, host: Host, *, power: bool) -> None:
        """The node's processes end. `power`: its page cache is lost as well."""
        data_path, rng = host.data_path, self.random
        if data_path is None:
            return
        self.counts["crashes"] += 1
        data_path.crash(rng)
        if host.commands and isinstance(host.commands[0], Persist):
            host.record.tear(host.commands[0].record, rng)
        self.switch_off(host)
        if power:
            host.server_boot += 1
            host.disk.power_loss(rng)

    def switch_off(self, host: Host) -> None:
        self._hang_up(host)
        host.core = host.data_path = host.storing = host.noting = None
        host.connects = host.stalled = host.slow = False
        host.commands.clear()
        host.inbox.clear()
        host.late.clear()

    # ---- network ----

    def connect(self) -> None:
        one, two = self.hosts.values()
        both_free = one.data_path and two.data_path and one.data_path.session is None and two.data_path.session is None
        if both_free and not self.cut and one.connects and two.connects:
            self.sessions += 1
            self.session = Session(self.sessions, (one.me, two.me))
            for host in (one, two):
                assert host.data_path is not None
                host.data_path.connected(self.sessions)
                host.tell(PeerConnected(self.sessions))

    def transmit(self, host: Host, number: int, frame: Frame) -> None:
        session = self.session
        if session is not None and session.number == number:
            way = session.ways[self.other(host).me][frame.wire]
            if way.arrives:
                way.queue.append(frame)

    def is_under_way(self, kind: str, to: Host) -> bool:
        """Whether a frame of this kind has been sent to `to`, and has not arrived."""
        return self.session is not None and any(
            frame.kind == kind for frame in self.session.ways[to.me][Wire.STREAM].queue
        )

    def break_off(self, to: NodeId, wires: tuple[Wire, ...] = tuple(Wire), keep: float = 0.5) -> None:
        """Break these connections towards this node. Some of what is under way is lost."""
        if self.session is not None:
            for wire in wires:
                self.session.ways[to][wire].cut(self.random, keep)

    def notice(self, host: Host) -> None:
        """This node takes the peer for lost, rightly or wrongly."""
        data_path = host.data_path
        if data_path is not None and data_path.session is not None:
            number = data_path.session
            self._hang_up(host)
            data_path.lost()
            host.tell(PeerLost(number))

    def time_out(self, host: Host) -> None:
        """A node notices in the end that nothing comes any more over its connection."""
        session, data_path = self.session, host.data_path
        if session is None or data_path is None or data_path.session is None:
            return
        # A secondary whose stream has ended gives the session up, too, if no message says why.
        left = (
            session.stream_over
            and data_path.receiving
            and not (session.ways[host.me][Wire.CONTROL].queue or host.inbox)
        )
        if (data_path.session != session.number or not session.whole or left) and self.random.random() < 0.2:
            self.notice(host)

    def stream(self, number: int, *, over: bool) -> None:
        """The primary ends its stream in this session, or a target awaits one."""
        if self.session is not None and self.session.number == number:
            self.session.stream_over = over

    def _hang_up(self, host: Host) -> None:
        session = self.session
        if session is not None and host.data_path is not None and host.data_path.session == session.number:
            for way in session.ways[host.me]:
                host.late.extend((session.number, each.message) for each in way.queue if each.message is not None)
                way.queue.clear()
                way.arrives = False
            self.break_off(self.other(host).me)

    def deliver(self, host: Host) -> bool:
        """One frame arrives, or a message that was left of an earlier session."""
        data_path, session, rng = host.data_path, self.session, self.random
        if host.late and not self.hold_late and rng.random() < 0.1:
            number, message = host.late.popleft()
            host.tell(PeerSaid(number, message))
            self.counts["late"] += 1
            return True
        if data_path is None or session is None or data_path.session != session.number:
            return False
        control, stream = session.ways[host.me]
        if stream.queue and (not control.queue or rng.random() < 0.5):
            data_path.receive(stream.queue.popleft())
            return True
        if not control.queue:
            return False
        said = control.queue.popleft().message
        assert said is not None
        host.tell(PeerSaid(session.number, said))
        return True

    # ---- arbiter ----

    def arbitrate(self) -> None:
        if self.requests:
            host, boot, request = self._any_of(self.requests)
            event: MirrorInput
            if isinstance(request, ClaimRegister):
                event = ClaimAnswered(request.claim, self._decided(host, request))
            else:
                event = RegisterRead(host.register if self.operator else self.register)
            if self.hold_readings and isinstance(event, RegisterRead):
                self.held.append((host, boot, event))
            elif host.arbiter and self.random.random() < 0.9:
                self.replies.append((host, boot, event))
        if self.replies and self.random.random() < 0.7:
            host, boot, event = self._any_of(self.replies)
            if host.boot == boot and host.core is not None:
                host.tell(event)

    def take_note(self, host: Host) -> None:
        """The marks of `host` reach the arbiter, if it can be reached."""
        if host.noting is not None and host.arbiter:
            note, host.noting = host.noting, None
            if not self.operator:
                self.register = with_marks(self.register, note.generation, note.holder_mark, note.standby_mark)
                host.tell(MarksNoted(self.register))

    def _any_of(self, waiting: deque[T]) -> T:
        """Requests to the arbiter have a connection each, so any of them may be first."""
        waiting.rotate(int(self.random.random() * len(waiting)))
        return waiting.popleft()

    def _decided(self, host: Host, request: ClaimRegister) -> RegisterAnswer:
        if self.operator:
            answer = decide_by_operator(host.register, request.claim, host.me, requested=request.requested)
            host.register = answer.register
        else:
            answer = decide(self.register, request.claim, host.me, request.mark)
            self.register = answer.register
        return answer

    def persisted(self, host: Host, record: MirrorRecord) -> None:
        """The record is durable. The operator's register follows it."""
        before = host.record.content
        if record.consistent and before is not None and not before.consistent:
            host.half_synced, host.before = False, None
        host.record.write(record)
        if self.operator and record.consistent:
            host.register = own_register_after(host.register, record.generation, host.me)

    # ---- people ----

    def order(self, host: Host, order: MirrorRequest) -> None:
        """The administrator gives an order, unless it is an unwise promotion."""
        if isinstance(order, Promote):
            order = replace(order, is_peer_off=True)  # `unwise` has made sure of that.
        if isinstance(order, Promote) and host.was_restored:
            order = replace(order, by_person=False)
        if host.core is not None and not (isinstance(order, Promote) and self.unwise(host)):
            host.answers.clear()
            host.tell(Requested(order))

    def unwise(self, host: Host) -> bool:
        """Whether the administrator should not promote this node, because the other one is primary or has newer data.

        Only the operator's arbiter leaves that to people.
        """
        other = self.other(host)
        if not self.operator or host.record.content is None or other.record.content is None:
            return False
        mine, theirs = host.record.content, other.record.content
        standing = relation(mine.generation, mine.history, theirs.generation, theirs.history)
        ordered = any(isinstance(event, Requested) for event in other.inbox)
        idle = other.phase in {
            MirrorPhase.STOPPED,
            MirrorPhase.STARTING,
            MirrorPhase.WAITING,
            MirrorPhase.SECONDARY,
            MirrorPhase.TARGET,
        }
        return ordered or not idle or (theirs.consistent and standing in {Relation.BEHIND, Relation.DIVERGED})

    # ---- applications ----

    def acknowledged(self, host: Host, op: Op) -> None:
        """An operation returns to the application."""
        data_path, other = host.data_path, self.other(host).data_path
        assert data_path is not None
        self.counts["acknowledged"] += 1
        host.has_written = True
        if data_path.state is MountState.ALONE:
            self.counts["alone"] += 1
            if other is not None and other.accepting and other.state is MountState.ALONE:
                raise Violation("both nodes acknowledge alone")
        for cell, version in op.versions.items():
            if op.sync:
                if version:
                    self.ledger.synced[cell] = max(version, self.ledger.synced.get(cell, 0))
            else:
                self.ledger.wrote(cell, version)

    def verifying(self) -> bool:
        """Some comparison is under way."""
        return any(host.data_path is not None and host.data_path.verifying for host in self.hosts.values())

    def verified(self, differences: int) -> None:
        """A verify has ended. It must find a difference if and only if a block has changed by itself."""
        self.counts["verified"] += 1
        if bool(differences) != self.rotten:
            raise Violation(
                f"a verify found {differences} differences" + (" in a rotten replica" if self.rotten else "")
            )
        self.rotten = False

    def serving(self) -> bool:
        """Whether some node could acknowledge an operation now."""
        return any(
            host.data_path is not None and host.serves and host.data_path.state in {MountState.ALONE, MountState.PAIRED}
            for host in self.hosts.values()
        )
