# SPDX-License-Identifier: Apache-2.0
"""Removes one safeguard of the mirror at a time. The model must notice each time, or it proves nothing."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from enum import StrEnum
from typing import Any

from farmd.base.errors import Refused
from farmd.mirror.activitylog.activitylog import ActivityLog, Batch
from farmd.mirror.activitylog.extents import Bitmap, Extent
from farmd.mirror.protocol import claims, execution, source, target
from farmd.mirror.protocol.acks import AckGate, AckMode
from farmd.mirror.protocol.commands import ClearActivityLog, Flush, Persist, StartReceiving
from farmd.mirror.protocol.core import MirrorCore
from farmd.mirror.protocol.events import MirrorInput, PeerSaid
from farmd.mirror.protocol.messages import BecomeTarget, Done
from farmd.mirror.protocol.requests import Promote
from farmd.mirror.protocol.state import MirrorPhase, MirrorState, PeerSync
from farmd.mirror.resync import log_resync, steps
from farmd.mirror.resync import round as round_module
from farmd.mirror.resync.frames import Meta
from farmd.mirror.resync.log_resync import LogResync
from farmd.mirror.resync.log_target import LogResyncTarget
from farmd.mirror.resync.round import RoundSender, RoundWork
from farmd.mirror.resync.steps import ResyncProgress, ResyncStep
from farmd.model.cluster.nodes import NodeId
from farmd.model.mirror.arbiter import Claim, ClaimReason, Register, RegisterAnswer
from farmd.model.mirror.generation import Cause, Generation
from tests.sim.mirror import datapath
from tests.sim.mirror import world as world_module
from tests.sim.mirror.datapath import Op
from tests.sim.mirror.disk import is_large
from tests.sim.mirror.world import Host
from tests.sim.patching import Patch, patched


class Mutant(StrEnum):
    """The safeguard that the shipped code lacks. Rules are those in `farmd.mirror.protocol.core`."""

    # In the shipped core.
    ALONE_BEFORE_CAS = "alone before the compare-and-swap (rule 3)"
    CLAIM_REPLACED = "a claim forgotten in a crash (rule 8)"
    CONSISTENT_BEFORE_FLUSH = "up to date before the flush (rule 6)"
    JOURNAL_CLEARED_EARLY = "a target forgets its journal before it is up to date (rule 6)"
    ANY_BASE = "a journal is taken for valid against any generation (rule 9)"
    OVERWRITTEN_FIRST = "a target is overwritten before its record says that it is not up to date (rule 5)"
    OLD_FLUSH = "a flush of an earlier connection counts (rule 6)"
    CLAIM_TAKEN_UP = "an unused claim is taken up by a node that nobody asks to serve (rule 8)"
    READING_BELIEVED = "a late reading of the register denies a claim under way (rule 8)"
    HANDOVER_FORGOTTEN = "a node that hands over may be promoted before the peer has answered"
    # In the shipped activity log.
    MARK_AFTER_WRITE = "an extent changes before its mark is durable"
    MASK_BELIEVED = "after a crash only the blocks are compared that a hot extent's mark names"
    EVICTED_EARLY = "a checkpoint also removes from the log what changed after it began"
    COOLED_PAIRED = "a hot extent leaves the journal while only page caches have it"
    LOSS_FORGIVEN = "hot extents are not compared after the peer was lost"
    SENT_TOO_MUCH = "a durable round also removes from the log what changed during it"
    FAILURE_FORGOTTEN = "what a broken resync took is not sent again"
    NO_INHERITANCE = "a new primary does not log what it had received and not flushed (rule 4)"
    # In the shipped order of a resync's steps.
    STALE_REPLICA = "the last round of a resync runs while changes go on"
    SETTLED_IN_CACHE = "differences leave the log when the peer has applied them, not when its disk has them"
    ACK_BEFORE_SWITCH = "`Done` is said while the primary still acknowledges alone (rule 6)"
    THAWED_EARLY = "changes go on before the stream is attached"
    # In what the two ends of a shipped resync do.
    LOG_IGNORED = "a resync ignores the activity log of its target, a crashed primary (rule 5)"
    DONE_OVERTAKES = "`Done` overtakes the data (rule 6)"
    SOURCE_UNSYNCED = "the log forgets what a round sent, although the primary has not synced its own disk"
    TARGET_UNSYNCED = "a target says that its disk has a round, although it has not synced it"
    PATH_UNMARKED = "the primary does not mark a path before the target makes a file there"
    STRAY_NAME_KEPT = "a target keeps a name that the primary's directory lacks"
    # In what the registers use, and in what a core takes for late.
    NO_ARBITER = "no arbiter (rule 2)"
    LATE_MESSAGES = "a message of an earlier session counts"


class ModelFault(StrEnum):
    """A rule is taken out of the models of the C code and of the node's files. That is no mutant of shipped code.

    It shows that the rule is needed, and not that the shipped code keeps it.
    """

    REMOVAL_UNREPORTED = "a large file is removed without a mark of its own"
    SYNC_NOT_AWAITED = "a sync returns before both disks have the data"
    REPAIR_UNMARKED = "a repair that is cut leaves no mark"
    CHANGE_UNNOTED = "a resync's first change is not noted (rule 5)"


def _always(register: Register, claim: Claim, node: NodeId, mark: int = 0) -> RegisterAnswer:
    return RegisterAnswer(True, Register(claim.new, node, register.moves + 1))


_coarse, _recover, _settled, _cool = (
    ActivityLog.note_coarse,
    ActivityLog._recover,
    ActivityLog.checkpointed,
    ActivityLog.cool,
)


def _in_memory_only(self: ActivityLog, extent: Extent, where: tuple[bytes, bytes] | None = None) -> None:
    lines = len(self._lines)
    _coarse(self, extent, where)
    del self._lines[lines:]


def _masks_only(self: ActivityLog, bitmap: Bitmap) -> None:
    marks = {extent: mark._replace(compare=False) for extent, mark in bitmap.marks.items() if mark.mask}
    _recover(self, Bitmap(marks, bitmap.everything, bitmap.last_seen))


def _settle_all(self: ActivityLog, number: int) -> None:
    _settled(self, self._number)


def _cool_always(self: ActivityLog) -> None:
    paired, self._paired = self._paired, False
    _cool(self)
    self._paired = paired


def _forgive(self: ActivityLog) -> None:
    self._paired = False
    self.give_back()


def _drop_all_sent(self: ActivityLog) -> None:
    done, self._sending = self._sending, Batch()
    for extent in (done.fine.keys() | done.suspect.keys()) & self._last_event.keys():
        self._drop(extent)


def _forget_taken(self: ActivityLog) -> None:
    self._sending = Batch()


def _nothing(*_: object) -> None:
    pass


_on_lost = source.on_lost


def _alone_at_once(state: MirrorState, now_ns: int) -> None:
    was_peer = state.gate is AckGate.PEER
    _on_lost(state, now_ns)
    if was_peer:
        state.set_gate(AckGate.ALONE)


def _not_recorded(state: MirrorState, now_ns: int, reason: ClaimReason) -> None:
    """Keep the claim in memory only."""
    if state.record.claim is None:
        generation = state.record.generation
        new = Generation(generation.epoch + 1, state.draw_tag())
        state.persist(peer_stale=True, claim=Claim(generation, new, reason))
        state.out.pop()
    claims.ask_arbiter(state, now_ns)


def _durable_at_once(state: MirrorState, message: Done) -> None:
    _on_done(state, message)
    if state.done_to_confirm is not None:
        state.out.pop()
        target.on_flushed(state)


_on_done = target.on_done
_on_become_target = target.on_become_target


def _cleared_first(state: MirrorState, message: BecomeTarget) -> None:
    before = len(state.out)
    _on_become_target(state, message)
    for place, command in enumerate(state.out[before:], before):
        if isinstance(command, StartReceiving):
            state.out.insert(place + 1, ClearActivityLog())
            return


def _record_last(state: MirrorState, message: BecomeTarget) -> None:
    before = len(state.out)
    _on_become_target(state, message)
    # A stable sort: the record comes last, and everything else keeps its order.
    state.out[before:] = sorted(state.out[before:], key=lambda command: isinstance(command, Persist))


_lead = source.begin_resync


def _any_base(state: MirrorState, now_ns: int, theirs: Any) -> None:
    if state.peer_sync is PeerSync.NONE:
        object.__setattr__(state.record, "bases", state.record.bases | {theirs.generation})
    _lead(state, now_ns, theirs)


def _sync_like_a_write(mode: AckMode, op: Op) -> bool:
    return mode is AckMode.STRICT and not op.sync


_steps = steps.resync_steps


def _without(missing: ResyncStep) -> Callable[[ResyncProgress], Iterator[ResyncStep]]:
    return lambda progress: (step for step in _steps(progress) if step is not missing)


def _thawed_early(progress: ResyncProgress) -> Iterator[ResyncStep]:
    for step in _steps(progress):
        if step is ResyncStep.ATTACH:
            yield ResyncStep.THAW
        yield step


_receive_bitmap, _confirm = LogResync._receive_bitmap, LogResyncTarget._confirm


def _bitmap_dropped(self: LogResync) -> None:
    _receive_bitmap(self)
    self._work = RoundWork()


def _never_durable(self: LogResyncTarget, meta: Meta, data: bytes) -> None:
    _confirm(self, meta | {"durable": False}, data)


def _only_what_is_made(removed: int, made: int) -> list[int]:
    return [made] if is_large(made) else []


_is_late = MirrorCore._is_late


def _messages_count(self: MirrorCore, event: MirrorInput) -> bool:
    return not isinstance(event, PeerSaid) and _is_late(self, event)


def _same_number(self: MirrorState) -> None:
    self.last_flush = 1
    self.out.append(Flush(1))


_granted = claims._on_granted


def _taken_up(state: MirrorState, now_ns: int, claim: Claim) -> None:
    _granted(state, now_ns, claim)
    if state.phase not in {MirrorPhase.PRIMARY, MirrorPhase.CLAIMING} and not claim.forced:
        state.begin_generation(now_ns, claim, Cause.PROMOTED)


def _believed(state: MirrorState, now_ns: int, register: Register) -> None:
    claim_ = state.record.claim
    if claim_ is not None and register.generation != claim_.expected:
        claims.on_answer(state, now_ns, claim_, RegisterAnswer(register.generation == claim_.new, register))


_refusal = execution._promotion_refusal


def _hand_forgotten(state: MirrorState, order: Promote) -> Refused | None:
    state.handed_over = False
    return _refusal(state, order)


_PATCHES: dict[Mutant | ModelFault, list[Patch]] = {
    Mutant.ALONE_BEFORE_CAS: [(source, "on_lost", _alone_at_once)],
    Mutant.CLAIM_REPLACED: [(claims, "claim_register", _not_recorded)],
    Mutant.CONSISTENT_BEFORE_FLUSH: [(target, "on_done", _durable_at_once)],
    Mutant.JOURNAL_CLEARED_EARLY: [(target, "on_become_target", _cleared_first)],
    Mutant.ANY_BASE: [(source, "begin_resync", _any_base)],
    Mutant.OVERWRITTEN_FIRST: [(target, "on_become_target", _record_last)],
    Mutant.OLD_FLUSH: [(MirrorState, "flush", _same_number)],
    Mutant.CLAIM_TAKEN_UP: [(claims, "_on_granted", _taken_up)],
    Mutant.READING_BELIEVED: [(claims, "on_register", _believed)],
    Mutant.HANDOVER_FORGOTTEN: [(execution, "_promotion_refusal", _hand_forgotten)],
    Mutant.MARK_AFTER_WRITE: [(ActivityLog, "note_coarse", _in_memory_only)],
    Mutant.MASK_BELIEVED: [(ActivityLog, "_recover", _masks_only)],
    Mutant.EVICTED_EARLY: [(ActivityLog, "checkpointed", _settle_all)],
    Mutant.COOLED_PAIRED: [(ActivityLog, "cool", _cool_always)],
    Mutant.LOSS_FORGIVEN: [(ActivityLog, "peer_lost", _forgive)],
    Mutant.SENT_TOO_MUCH: [(ActivityLog, "forget_sent", _drop_all_sent)],
    Mutant.FAILURE_FORGOTTEN: [(ActivityLog, "give_back", _forget_taken)],
    Mutant.NO_INHERITANCE: [(ActivityLog, "mark_unsynced_data", _nothing)],
    Mutant.NO_ARBITER: [(world_module, "decide", _always)],
    Mutant.LOG_IGNORED: [(LogResync, "_receive_bitmap", _bitmap_dropped)],
    Mutant.SOURCE_UNSYNCED: [(round_module, "sync_file_system", _nothing)],
    Mutant.TARGET_UNSYNCED: [(LogResyncTarget, "_confirm", _never_durable)],
    Mutant.PATH_UNMARKED: [(LogResync, "_mark", _nothing)],
    Mutant.STRAY_NAME_KEPT: [(LogResyncTarget, "_keep_only", _nothing)],
    Mutant.STALE_REPLICA: [(log_resync, "resync_steps", _without(ResyncStep.FREEZE))],
    Mutant.SETTLED_IN_CACHE: [(log_resync, "resync_steps", _without(ResyncStep.SYNC_DISKS))],
    Mutant.ACK_BEFORE_SWITCH: [(log_resync, "resync_steps", _without(ResyncStep.ATTACH))],
    Mutant.THAWED_EARLY: [(log_resync, "resync_steps", _thawed_early)],
    Mutant.DONE_OVERTAKES: [(RoundSender, "await_applied", _nothing)],
    Mutant.LATE_MESSAGES: [(MirrorCore, "_is_late", _messages_count)],
    ModelFault.REMOVAL_UNREPORTED: [(datapath, "reported_whole", _only_what_is_made)],
    ModelFault.SYNC_NOT_AWAITED: [(datapath, "must_wait", _sync_like_a_write)],
    ModelFault.REPAIR_UNMARKED: [(Host, "note_repair", _nothing)],
    ModelFault.CHANGE_UNNOTED: [(Host, "invalidate_old_record", _nothing)],
}


def mutated(mutant: Mutant | ModelFault | None) -> AbstractContextManager[None]:
    """Remove this safeguard as long as the context lasts."""
    return patched(_PATCHES[mutant] if mutant else ())
