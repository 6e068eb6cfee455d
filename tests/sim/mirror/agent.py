# SPDX-License-Identifier: Apache-2.0
"""A node's agent in the model: it gives the core one event at a time, and carries out one command a step, in order.

It is stricter with the core than the real agent: it may hand over an event while commands of earlier ones still wait.
"""

from __future__ import annotations

from farmd.mirror.activitylog.activitylog import Bounds
from farmd.mirror.activitylog.extents import Bitmap
from farmd.mirror.protocol.acks import AckGate, AckMode
from farmd.mirror.protocol.commands import (
    Checkpoint,
    ClaimRegister,
    ClearActivityLog,
    Connect,
    Disconnect,
    Flush,
    MarkEverything,
    MarkUnsyncedData,
    MayForget,
    NoteMarks,
    Persist,
    PublishEvent,
    ReadRegister,
    Recover,
    RequestDone,
    RequestRefused,
    SendToPeer,
    SetGate,
    StartReceiving,
    StartResync,
    StartServing,
    StopAgent,
    StopReceiving,
    StopServing,
    StoreMarks,
    Verify,
)
from farmd.mirror.protocol.events import Flushed, MarksStored, PeerLost, Recovered, ReplicaIsIntact, Written
from tests.sim.mirror.datapath import SimDataPath
from tests.sim.mirror.jobs import checkpoint, resync, verify
from tests.sim.mirror.ledger import Violation
from tests.sim.mirror.world import FlushEnd, Host, LossHandled, Step

BOUNDS = (Bounds(extents=5, hot=3), Bounds(extents=64, hot=3))


def think(host: Host) -> bool:
    """Give the core one event, or call `tick` if that is due."""
    core = host.core
    if core is None or host.stalled:
        return False
    if host.inbox:
        event = host.inbox.popleft()
        host.commands.extend(core.handle(host.world.now_ns, event))
        if isinstance(event, PeerLost):
            host.commands.append(LossHandled())
        if isinstance(event, ReplicaIsIntact) and core.record.consistent and host.half_synced:
            raise Violation(f"node {host.me} takes a half-synced replica for whole")
        return True
    if host.world.now_ns >= core.next_wakeup_ns():
        host.commands.extend(core.tick(host.world.now_ns))
        return True
    return False


def act(host: Host) -> bool:
    """Carry out one command."""
    if not host.commands or host.stalled:
        return False
    command = host.commands.popleft()
    _execute(host, command)
    host.world.last = (host, command)
    return True


def keep_marks(host: Host) -> None:
    """Take one step of what `farmd.mirror.node.marking` does beside the agent's loop."""
    if host.core is None or host.stalled:
        return
    host.world.take_note(host)
    if host.storing is not None:
        host.marks, host.storing = host.storing, None
        host.tell(MarksStored(host.marks))
    elif host.has_written:
        host.has_written = False
        host.tell(Written())


def _execute(host: Host, command: Step) -> None:
    data_path = host.data_path
    assert data_path is not None
    match command:
        case Persist():
            host.world.persisted(host, command.record)
        case StoreMarks():
            host.storing = command.marks
        case NoteMarks():
            host.noting = command
        case ClaimRegister() | ReadRegister():
            if host.arbiter:
                host.world.requests.append((host, host.boot, command))
        case SendToPeer():
            if data_path.session == command.session:
                data_path.say(command.message)
        case Connect():
            host.connects = True
        case Disconnect():
            if data_path.session == command.session:
                host.world.notice(host)
        case SetGate():
            data_path.set_gate(command.gate)
        case StopServing():
            data_path.stop(when_idle=command.when_idle)
        case LossHandled():
            if data_path.gate is AckGate.ALONE:
                data_path.go_alone()
        case StartServing():
            _promoted(host)
        case RequestDone() | RequestRefused():
            host.answers.append(command)
            host.world.counts["refused"] += isinstance(command, RequestRefused)
        case PublishEvent():
            pass
        case StopAgent():
            host.world.switch_off(host)
        case _:
            _data_path_command(host, data_path, command)


def _data_path_command(host: Host, data_path: SimDataPath, command: Step) -> None:
    match command:
        case Recover():
            _recover(host)
        case StartReceiving():
            data_path.receiving = data_path.session == command.session
            host.world.stream(command.session, over=False)
            host.before = command.before or host.before
        case StopReceiving():
            data_path.receiving = False
            _still_whole(host)
        case MarkUnsyncedData():
            _mark_unsynced_data(host, data_path)
        case MarkEverything():
            data_path.mark_everything()
            host.world.counts["compared"] += 1
        case StartResync():
            if data_path.session == command.session:
                data_path.start_resync(resync(data_path, command.session))
                host.world.counts["resyncs"] += 1
        case Checkpoint():
            if data_path.session == command.session:
                data_path.jobs.append(checkpoint(data_path, command.session, requested=True))
        case MayForget():
            if data_path.session == command.session:
                data_path.may_forget = max(command.number, data_path.may_forget)
        case Verify():
            if data_path.session == command.session and not data_path.verifying:
                data_path.verifying = True
                data_path.jobs.append(verify(data_path, command.session, repair=command.repair))
        case Flush():
            # The flush ends later. Commands that the core gives meanwhile are carried out first.
            host.commands.append(FlushEnd(command.number, host.disk.begin_sync()))
        case FlushEnd() if host.slow:
            host.commands.append(command)
        case FlushEnd():
            host.disk.end_sync(command.begun)
            host.tell(Flushed(command.number))
        case ClearActivityLog():
            host.journal.begin(Bitmap())
            data_path.has_unsynced_data = False
            host.note_repair(False)
        case _:
            raise AssertionError(f"no such command: {command}")


def _mark_unsynced_data(host: Host, data_path: SimDataPath) -> None:
    """Until it is on this node's disk, a power loss could take what came from the last primary."""
    bitmap = host.trusted_journal()
    if data_path.has_unsynced and not bitmap.everything:
        bitmap.everything = True
        host.journal.begin(bitmap)
        data_path.has_unsynced_data = True


def _still_whole(host: Host) -> None:
    """If the last resync did not change anything, the replica is what it was."""
    if host.before is not None:
        host.tell(ReplicaIsIntact(host.before, from_snapshot=False))


def _recover(host: Host) -> None:
    host.disk.sync()
    bitmap = host.journal.read()
    host.journal.begin(bitmap or Bitmap())
    host.tell(Recovered(log_usable=bitmap is not None and not host.repairing))
    _still_whole(host)


def _promoted(host: Host) -> None:
    data_path = host.data_path
    assert data_path is not None
    data_path.mount(host.world.random.choice(BOUNDS))
    host.world.counts["promotions"] += 1
    if host.half_synced:
        raise Violation(f"node {host.me} serves a half-synced replica")
    strict = host.world.mode is AckMode.STRICT
    host.world.ledger.check_promotion(f"node {host.me}", host.disk, strict=strict)
