# SPDX-License-Identifier: Apache-2.0
"""The state of a node's state machine between two events, and small actions that the other modules share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any

from farmd.base.errors import FarmError
from farmd.mirror.protocol.acks import AckGate
from farmd.mirror.protocol.commands import (
    Flush,
    MirrorCommand,
    Persist,
    PublishEvent,
    RequestDone,
    RequestRefused,
    SendToPeer,
    SetGate,
)
from farmd.mirror.protocol.messages import Done, Hello, MirrorMessage
from farmd.mirror.protocol.record import MirrorRecord, NodeMarks
from farmd.mirror.protocol.requests import Accept, Demote, MirrorRequest, Promote, Stop
from farmd.model.cluster.nodes import NodeId
from farmd.model.mirror.arbiter import Claim, Register
from farmd.model.mirror.generation import BLANK, Cause, HistoryEntry, extended, knows
from farmd.model.runtime.events import MirrorEventType
from farmd.model.runtime.transitions import ANY, BEGIN, Transitions

FAR_NS = 1 << 62
"""A deadline that never comes."""
_S = 1_000_000_000


@dataclass(frozen=True, slots=True)
class MirrorSettings:
    """The settings of one node. Times in nanoseconds."""

    mirror: bytes
    """The mirror's identity, 16 bytes."""
    me: NodeId
    peer: NodeId
    claim_retry_ns: int = _S // 2
    """If the arbiter has not answered for this long, the node asks again."""
    answer_ns: int = 10 * _S
    """The node disconnects the peer if an expected message has not come after this time: twice `peer_timeout_s`."""
    step_down_ns: int = 30 * _S
    """If I/O is suspended for this long (`hold_s`), the primary steps down, and the suspended operations fail."""
    wall_offset_ns: int = 0
    """CLOCK_REALTIME minus CLOCK_BOOTTIME, for the dates in the history. Only people read them."""
    by_operator: bool = False
    """The arbiter is `operator`: a person decides which node is promoted. Each node then has its own register, which
    does not show what the peer did."""
    name: str = "NAME"
    """The mirror's name, for the commands in advice to people."""
    has_module: bool = False
    """A module runs the mirror. Advice then points to `farmctl status`: only farmd knows the module's part."""
    boot: str = "unknown"
    """Names this boot of the server. A restore of its disk begins another one."""


class MirrorPhase(StrEnum):
    """The role of a node."""

    STARTING = "starting"
    """The node reads its activity log, and sends nothing to the peer yet."""
    WAITING = "waiting"
    """The node is not primary, and follows no primary."""
    CLAIMING = "claiming"
    """The node is being promoted, and the arbiter has not answered its claim yet."""
    PRIMARY = "primary"
    RESIGNING = "resigning"
    """The node is still primary, but waits for applications to leave and makes its data durable."""
    TARGET = "target"
    """A resync overwrites the node's replica. The replica does not count as consistent until the resync has ended."""
    SECONDARY = "secondary"
    """The node's replica is in sync, so the node may be promoted."""
    STOPPED = "stopped"


ROLE_TRANSITIONS: Transitions = {
    (BEGIN, MirrorPhase.STARTING): "the agent starts",
    (MirrorPhase.STARTING, MirrorPhase.WAITING): "activity log is read",
    (MirrorPhase.WAITING, MirrorPhase.CLAIMING): "request to promote, or the peer has handed over",
    (MirrorPhase.CLAIMING, MirrorPhase.PRIMARY): "claim granted",
    (MirrorPhase.CLAIMING, MirrorPhase.WAITING): (
        "claim denied, new arbiter, disk fails, or the node was or may have been restored to an older state"
    ),
    (MirrorPhase.PRIMARY, MirrorPhase.RESIGNING): "demote, swap, stop",
    (MirrorPhase.PRIMARY, MirrorPhase.WAITING): "steps down, or its disk fails",
    (MirrorPhase.RESIGNING, MirrorPhase.WAITING): "replica is durable, or the node steps down",
    (MirrorPhase.WAITING, MirrorPhase.TARGET): "BecomeTarget",
    (MirrorPhase.TARGET, MirrorPhase.SECONDARY): "Done, and the replica is durable",
    (MirrorPhase.TARGET, MirrorPhase.WAITING): "peer lost, or replica unguarded",
    (MirrorPhase.SECONDARY, MirrorPhase.WAITING): "peer lost or resigned, or replica unguarded",
    (ANY, MirrorPhase.STOPPED): "stop (a primary resigns or steps down first)",
}
"""`MirrorState.phase`. The simulator in `tests/sim/mirror` fails if the core makes any other transition."""


class PeerSync(StrEnum):
    """How far the primary has got with the resync of its peer's replica."""

    NONE = "none"
    """No resync has begun: the peer is away, or waits."""
    ASKED = "asked"
    """This node has sent `BecomeTarget`; the peer has not answered `TargetReady` yet."""
    COPYING = "copying"
    SENT = "sent"
    """The peer has all data, but a forced claim of this node is still open: see `source.finish_resync`."""
    CONFIRMING = "confirming"
    """This node has sent `Done` and acknowledges nothing without the peer, which has not answered `Consistent` yet."""
    SYNCED = "synced"


PEER_SYNC_TRANSITIONS: Transitions = {
    (BEGIN, PeerSync.NONE): "the agent starts",
    (PeerSync.NONE, PeerSync.ASKED): "the peer's Hello allows a resync, BecomeTarget is sent",
    (PeerSync.ASKED, PeerSync.COPYING): "TargetReady",
    (PeerSync.COPYING, PeerSync.SENT): "the peer has applied all that it lacked",
    (PeerSync.SENT, PeerSync.CONFIRMING): "no forced claim is open, Done is sent",
    (PeerSync.CONFIRMING, PeerSync.SYNCED): "Consistent",
    (PeerSync.SYNCED, PeerSync.CONFIRMING): "a new generation, or the primary record has lost this one",
    (ANY, PeerSync.NONE): "peer lost, or this node is primary no more",
}
"""`MirrorState.peer_sync`. The simulator checks this table, too."""


@dataclass(slots=True, eq=False)
class MirrorState:
    """What one node's core remembers. Fields that end in `_ns` are deadlines; FAR_NS means never."""

    settings: MirrorSettings
    record: MirrorRecord
    """The record is durable once the agent has carried out the commands in `out`."""
    draw_tag: Callable[[], int]
    """Returns 64 random bits, not 0: the tag of a generation that this node begins."""
    marks: NodeMarks
    """The newest marks, which may not be durable yet."""
    shown_mark: int
    """The mark for the `Hello`. It is durable, or the peer remembers it already."""
    out: list[MirrorCommand] = field(default_factory=list)
    """The commands for the event that is being handled, in order."""
    phase: MirrorPhase = MirrorPhase.STARTING
    gate: AckGate = AckGate.CLOSED
    peer_sync: PeerSync = PeerSync.NONE
    log_usable: bool = True
    """The activity log names all places where this replica may differ from the peer's."""
    session: int | None = None
    """Number of the control connection to the peer; None without one."""
    last_session: int = 0
    """The highest such number so far."""
    peer_hello: Hello | None = None
    """The peer's last `Hello` over this connection."""
    earlier_hello: Hello | None = None
    """The peer's last `Hello` over any connection since this node last became primary.

    A node that has seen a newer replica must still refuse a promotion when that replica's server has gone.
    """
    sent_hello: Hello | None = None
    """This node's last `Hello` over this connection."""
    split_brain: bool = False
    handed_over: bool = False
    """This node asked the peer to take over, and has not heard the outcome yet. Losing the peer also clears this."""
    is_full: bool = False
    """The disk of this replica has no room left."""
    lost_when_full: bool = False
    """This primary's own disk was full when it lost a peer in sync. See `source.on_space_freed`."""
    disk_failed: bool = False
    """This replica may lack writes, because its disk failed. This node begins a resync only if a person asks for it."""
    is_disputed: bool = False
    """A verify has found differences, and either replica may be the only good one. See `source.why_no_resync`."""
    disk_hangs: bool = False
    """A data path waits for this node's disk, and may still change the replica, also after this node has stepped
    down."""
    is_peer_unwritable: bool = False
    """The peer has said that it cannot write to its file system. A primary then does not hand over by itself."""
    is_touched: bool = False
    """Programs may have changed this replica without the mirror. It has been neither promoted nor resynced since."""
    missed_no_writes: bool = False
    """This node has seen that its replica was current, and has not learned of a missed write since.

    False when the agent starts. True once this node becomes primary, or has the same generation as the peer. False
    again when this node learns that the peer has gone on without it.
    """
    is_resync_forced: bool = False
    """The next resync begins even if `source.why_no_resync` gives a reason against it, and compares everything.

    A person's request to resync sets this, and so does `source.on_space_freed`.
    To compare everything without overruling `why_no_resync`, clear `log_usable` instead.
    """
    promotion: Promote | None = None
    """The request to promote that waits for the arbiter. At a handover the core gives this request to itself."""
    resign_request: Demote | Stop | None = None
    """The request that makes this primary resign, now or when peer, arbiter and disk have answered: see `resigning`."""
    resign_at_ns: int = FAR_NS
    """When a primary that was asked to resign stops waiting for the answers of peer and arbiter.
    `next_wakeup_ns` leaves this time out: each event and tick checks it."""
    done_to_confirm: Done | None = None
    """The primary's `Done`. The target flushes its replica before it answers `Consistent`."""
    is_done_flushed: bool = False
    """That flush has ended."""
    last_flush: int = 0
    """The number of the last Flush. The core ignores the end of an earlier Flush, which may have missed later data."""
    tally_goal: int | None = None
    """The activity log may forget the synced changes when both nodes have this tally. None: the log is not waiting."""
    sync_number: int = 0
    """The number of the `DisksSynced` that set `tally_goal`. `MayForget` gives it back to the activity log."""
    lost_register: Register | None = None
    """The expected value of a register that has lost this primary's generation, or belongs to a new arbiter.
    This node rewrites it when the peer has answered `Consistent`."""
    claim_at_ns: int = FAR_NS
    """When to ask the arbiter again."""
    peer_due_ns: int = FAR_NS
    """When to disconnect the peer, if its next message has not come."""
    step_down_at_ns: int = FAR_NS
    """When a primary with suspended I/O steps down, unless the arbiter answers or a resync ends before that."""

    @property
    def can_peer_take_over(self) -> bool:
        """Whether the peer is in sync, and has not reported that it cannot write."""
        return self.peer_sync is PeerSync.SYNCED and not self.is_peer_unwritable

    @property
    def is_primary(self) -> bool:
        """Whether this node is primary or still resigning, so that applications may be using the directory."""
        return self.phase in {MirrorPhase.PRIMARY, MirrorPhase.RESIGNING}

    @property
    def io_suspended(self) -> bool:
        """Whether this primary has lost its peer, so that operations wait until the arbiter lets it go on alone."""
        has_peer = self.peer_sync in {PeerSync.CONFIRMING, PeerSync.SYNCED}
        return self.phase is MirrorPhase.PRIMARY and self.gate is AckGate.PEER and not has_peer

    @property
    def is_restored(self) -> bool:
        """Whether this node is new, or its whole server was set back to an earlier state (rule 10 in `core`).

        Its tally or its mark then shows that to a peer that has a replica, even a half-synced replica.
        """
        peer_hello = self.peer_hello or self.earlier_hello
        return peer_hello is not None and peer_hello.generation != BLANK and self.hello().is_restored(peer_hello)

    @property
    def is_confirmed(self) -> bool:
        """Whether this node has been primary since its server booted, or has met a peer that found no restore."""
        if self.marks.boot == self.settings.boot or self.is_primary:
            return True
        theirs = self.peer_hello
        is_peer = theirs is not None and (theirs.mirror, theirs.node) == (self.record.mirror, self.settings.peer)
        return is_peer and not self.is_restored

    @property
    def needs_peer_to_start(self) -> bool:
        """Whether only the peer could tell this replica from one that was restored from a snapshot (rule 11 in `core`).

        The register can tell, too, if the record was written while the peer lacked writes, or after this node had
        resigned. Any later write then comes with a note in the register, or with a new generation.
        """
        has_resigned = self.served_last and not self.record.was_primary
        can_register_tell = not self.settings.by_operator and (self.record.peer_stale or has_resigned)
        return not (self.is_confirmed or can_register_tell)

    @property
    def is_reading_for_promotion(self) -> bool:
        """Whether a promotion that `needs_peer_to_start` reads the register, for the best reason to refuse."""
        return self.phase is MirrorPhase.CLAIMING and self.record.claim is None

    def is_behind(self, register: Register) -> bool:
        """Return whether `register` names this replica's generation, and remembers a higher mark of this node."""
        is_same = register.generation == self.record.generation
        return is_same and register.is_ahead_of(self.settings.me, self.marks.own)

    @property
    def newer_peer(self) -> Hello | None:
        """The peer's last `Hello` if it showed a later generation of this node's data; otherwise None.

        A half-synced replica counts, too: its disk may have failed after it acknowledged writes alone.
        """
        peer_hello = self.peer_hello or self.earlier_hello
        return peer_hello if peer_hello is not None and knows(peer_hello.history[:-1], self.record.generation) else None

    @property
    def touched_peer(self) -> Hello | None:
        """The peer's last `Hello` if programs may have changed its consistent replica without the mirror; else None."""
        peer_hello = self.peer_hello or self.earlier_hello
        return peer_hello if peer_hello is not None and peer_hello.touched and peer_hello.consistent else None

    @property
    def served_last(self) -> bool:
        """Whether this node is the last primary that its own history knows."""
        return any(entry.node == self.settings.me for entry in self.record.history[-1:])

    @property
    def blank_peer_may_be_newer(self) -> bool:
        """Whether the peer's replica is blank, and the peer may have been primary after this node.

        Under the operator's arbiter that is always possible: only the peer's lost record knew of its promotion.
        """
        peer_hello = self.peer_hello or self.earlier_hello
        is_blank = peer_hello is not None and peer_hello.generation == BLANK
        return is_blank and (self.settings.by_operator or not self.served_last)

    @property
    def has_stale_peer(self) -> bool:
        """Whether the peer is connected, and this replica has a later generation of the peer's data."""
        return self.peer_hello is not None and knows(self.record.history[:-1], self.peer_hello.generation)

    @property
    def successor_awaits_arbiter(self) -> bool:
        """Whether this node has asked the peer to take over, and the arbiter has not answered the peer's claim yet."""
        is_claiming = self.peer_hello is not None and self.peer_hello.claiming
        return self.handed_over and is_claiming and not self.settings.by_operator

    @property
    def peer_name(self) -> str:
        """The other node's name for messages, such as "node 2"."""
        return f"node {self.settings.peer}"

    @property
    def why_half_synced(self) -> str:
        """The reason why this replica is half-synced, as a phrase for messages.

        The record does not show whether a resync was interrupted or the replica was unguarded, so the text names both.
        """
        if self.disk_failed:
            return "its disk failed a read or a write"
        return f"a resync from {self.peer_name} was interrupted, or the directory was unguarded"

    def persist(self, **changes: Any) -> None:
        """Set the fields `changes` in the node's record. The agent makes it durable before any later command."""
        self.record = replace(self.record, **changes)
        self.out.append(Persist(self.record))

    def begin_generation(self, now_ns: int, claim: Claim, cause: Cause, **changes: Any) -> None:
        """Record the new generation of the granted `claim` as this replica's, with the further record `changes`.

        The old generation is added to `record.bases`: a peer that has it differs only where the activity log says.
        """
        at_s = (now_ns + self.settings.wall_offset_ns) // _S
        old = self.record.generation
        defaults: dict[str, Any] = {
            "generation": claim.new,
            "claim": None,
            "bases": self.record.bases | ({old} if old.epoch else set()),
            "history": extended(self.record.history, HistoryEntry(claim.new, self.settings.me, at_s, cause)),
        }
        self.persist(**(defaults | changes))

    def set_gate(self, gate: AckGate) -> None:
        """Set whether this node acknowledges writes alone, only together with the peer, or not at all."""
        self.gate = gate
        self.out.append(SetGate(gate))

    def hello(self) -> Hello:
        """Return the `Hello` message that describes this node's present role and replica."""
        record = self.record
        return Hello(
            mirror=record.mirror,
            node=self.settings.me,
            generation=record.generation,
            history=record.history,
            consistent=record.consistent,
            primary=self.is_primary,
            claiming=record.claim is not None,
            log_usable=self.log_usable,
            full=self.is_full,
            tally=record.tally,
            hangs=self.disk_hangs,
            touched=self.is_touched,
            mark=self.shown_mark,
            seen=self.marks.seen,
        )

    def flush(self) -> None:
        """Have the agent sync this replica to its disk."""
        self.last_flush += 1
        self.out.append(Flush(self.last_flush))

    def send_hello_if_changed(self) -> None:
        """Send the peer a new `Hello` if anything in it has changed."""
        hello = self.hello()
        if self.session is not None and hello != self.sent_hello:
            self.sent_hello = hello
            self.send(hello)

    def send(self, message: MirrorMessage) -> None:
        """Send a message to the peer, if it is connected."""
        if self.session is not None:
            self.out.append(SendToPeer(self.session, message))

    def publish(self, kind: MirrorEventType, text: str, **data: object) -> None:
        """Have the agent publish an event of `kind`, with the sentence `text` for people and `data` for scripts."""
        self.out.append(PublishEvent(kind, text, data))

    def done(self, request: MirrorRequest) -> None:
        """Notify the agent that the request was carried out."""
        self.out.append(RequestDone(request))

    def refuse(self, request: MirrorRequest, error: FarmError) -> None:
        """Notify the agent that the request is refused. If the request is `resign_request`, it no longer waits."""
        if self.resign_request is request:
            self.resign_request = None
        self.out.append(RequestRefused(request, error))

    def refuse_promotion(self, error: FarmError) -> None:
        """Refuse the promotion under way with `error`, and return to the phase WAITING.

        An unsettled claim at the arbiter is kept, as after a restart: it may have been granted.
        """
        if self.promotion is not None:
            self.refuse(self.promotion, error)
        self.phase, self.promotion = MirrorPhase.WAITING, None

    def accepts(self, loss: Accept) -> bool:
        """Return whether a promotion is under way whose `--accept` covers the data `loss`."""
        return self.promotion is not None and self.promotion.accept >= loss
