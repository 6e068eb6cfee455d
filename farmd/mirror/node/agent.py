# SPDX-License-Identifier: Apache-2.0
"""A mirror's agent: its main loop gives events to the core one by one, and carries out the core's commands in order.

    peer, data path, disk, people --- events ---> queue ---> core --- commands ---> the parts of the agent
                                        ^                                                |
                                        '------------ tasks that end with an event ------'

The core (`farmd.mirror.protocol.core`) decides and does no I/O. `Agent._step` takes one event out of the queue, asks
the core, and carries out its commands: no two events are handled at once, and a command begins when the one before it
has ended. The loop does not wait for long work (a resync, a claim, a checkpoint). Such work runs as a task, and puts an
event into the queue when it ends. But the loop does wait for other commands, such as a write of the record, a mount, a
child's end, and the sync of the replica at the start. For a snapshot it waits a limited time.

If the peer is lost, all tasks for that connection end before the core hears of it. So no late result of the old
connection is taken for a result of the next connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections import deque
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

from farmd.base import installed_code
from farmd.base.clock import boot_ns, utc_text
from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.durable import sync_folder
from farmd.base.findings.catalogue.agent import AGENT_STOPPED, ARBITER_FAILED, COMMAND_TIMED_OUT, RESYNC_FAILED
from farmd.base.findings.catalogue.resync import SourceUnreadable
from farmd.base.findings.finding import Finding, FindingKind
from farmd.base.lack import has_threads
from farmd.base.tasks import Tasks
from farmd.config.mirror.reader import MirrorConfig
from farmd.mirror.connection.peer import MirrorPeer
from farmd.mirror.datapath import guard_mounts, package_update
from farmd.mirror.node.arbitration import arbiters
from farmd.mirror.node.arbitration.questions import ArbiterQuestions
from farmd.mirror.node.arbitration.readiness import FailoverCheck
from farmd.mirror.node.local import absence, disk
from farmd.mirror.node.local.child import SpareChild
from farmd.mirror.node.local.files import AgentFiles, core_settings
from farmd.mirror.node.local.journal import NodeJournal
from farmd.mirror.node.local.own_files import OwnFiles
from farmd.mirror.node.local.snapshot import ReplicaSnapshot
from farmd.mirror.node.marking import Marking, read_marks
from farmd.mirror.node.monitors.no_primary import PrimaryMonitor
from farmd.mirror.node.monitors.old_application import OldApplication
from farmd.mirror.node.monitors.programs import who_is_cut_off
from farmd.mirror.node.monitors.promotion_times import PromotionTimes
from farmd.mirror.node.replication.comparisons import Comparisons
from farmd.mirror.node.replication.primary import PrimarySide
from farmd.mirror.node.replication.resync import Resync
from farmd.mirror.node.replication.secondary import SecondarySide
from farmd.mirror.node.replication.throttle import Throttle
from farmd.mirror.protocol import commands as do
from farmd.mirror.protocol import events as on
from farmd.mirror.protocol.core import MirrorCore
from farmd.mirror.protocol.record import MirrorRecord
from farmd.mirror.protocol.requests import GiveUp, MirrorRequest, Promote, Stop
from farmd.mirror.protocol.state import MirrorPhase
from farmd.model.runtime.events import MirrorEventType

_S = 1_000_000_000
_WATCH_S = 1.0
"""Seconds between two checks of `_watch_directories`."""
_WHY_UNTRUSTED = "it failed a read, or a write that it had accepted"
_WARNINGS = (MirrorEventType.CUT_OFF, MirrorEventType.SNAPSHOT_AT_RISK, MirrorEventType.SNAPSHOT_LOST)
_log = logging.getLogger(__name__)


class Agent:
    """The core, the parts that do its work, and the loop between them."""

    stepped_down = ""
    """Why this node has stepped down. The agent clears this text when the node has a role again."""
    hanging_disk = ""  # Which disk hangs now, in words for the status.
    receiver_hang = ""  # The same, if the receiving process waits for that disk. The core does not hear of this.
    failure: Finding | None = None
    """What went wrong last, for the status."""

    def __init__(self, config: MirrorConfig, folder: Path, files: AgentFiles) -> None:
        self.config = config
        self.code_stamp = installed_code.installation_fingerprint()
        self.folder = folder
        self.files = files
        self.events: deque[dict[str, Any]] = deque(maxlen=200)
        self.on_event: Callable[[dict[str, Any]], None] = lambda _: None
        self.promotion_times = PromotionTimes()
        self._queue: asyncio.Queue[on.MirrorInput | asyncio.Event] = asyncio.Queue()
        self.post = self._queue.put_nowait
        self._urgent: on.MirrorInput | None = None
        """The event ReplicaIsIntact that StopReceiving may cause. The core gets it before the events in the queue.
        Otherwise a request to promote could come first, and the core would refuse an unchanged replica as
        half-synced."""
        self._requests: dict[int, tuple[MirrorRequest, asyncio.Future[None]]] = {}
        """By `id(request)`: the request, and the future on which the caller of `submit` waits."""
        self._tasks = Tasks(self._task_failed)
        """Tasks that are cancelled only when the agent stops."""
        self._connection_tasks = Tasks(self._task_failed)
        """Tasks that are cancelled when the peer is lost."""
        self._halted = self._is_log_usable = False
        self._is_not_receiving = asyncio.Event()
        """Set while no child can change the replica for the peer."""
        self._is_not_receiving.set()
        self._mount_error: FarmError | None = None
        self.is_mounting = False
        """The core has made this node primary, and the mount has not succeeded yet. Stays True if the mount fails."""

        mirror, keys, root = bytes.fromhex(config.mirror), files.keys, files.root
        self.peer = MirrorPeer(config, keys, self.post)
        self.old_application = OldApplication(self.peer)
        self.failover = FailoverCheck(self)
        self._primary_monitor = PrimaryMonitor(self)
        self.questions = ArbiterQuestions(self)
        self.arbiter = arbiters.make(config, folder, keys)
        self.snapshot = ReplicaSnapshot(folder, config)
        lost = MirrorEventType.SNAPSHOT_LOST
        self.snapshot.on_lost = lambda why: self.publish_event(do.PublishEvent(lost, f"this replica: {why}", {}))
        at_risk = MirrorEventType.SNAPSHOT_AT_RISK
        self.snapshot.on_at_risk = lambda why: self.publish_event(do.PublishEvent(at_risk, why, {}))
        self._consistent_at_s = 0
        """When the record of a consistent replica was last written."""
        self.own_files = OwnFiles(config, folder, files.record.record)
        self.own_files.on_set_aside = self._emit_set_aside
        self.journal = NodeJournal(folder, mirror, tuple(config.exclude), root)
        self._spare = SpareChild(root, files.lock, files.receiver_folder)
        self.primary = PrimarySide(config, folder, files, self._spare.take_last, self.post, self.peer, self.journal)
        self.secondary = SecondarySide(config, files, self._spare.take, self.peer, self.journal, self.snapshot)
        self.secondary.on_failed_disk = self._post_disk_failed
        self.resync = Resync(config, keys, folder / disk.RECEIVER_FOLDER, root, self.peer, self.primary.pace)
        self.resync.last_verify.on_finding = lambda is_disputed: self.post(on.ReplicasDisputed(is_disputed))
        self.throttle = Throttle(config, self.primary.stats, self.resync)
        self.comparisons = Comparisons(
            self.resync, self.primary, self.post, self._connection_tasks, self.submit, self._epoch
        )
        settings = core_settings(config, has_module=config.has_module(folder))
        self.core = MirrorCore(
            settings, files.record.record, lambda: random.SystemRandom().randrange(1, 1 << 64), read_marks(folder)
        )
        self.marking = Marking(self)

    def prepare(self) -> None:
        """Listen on the mirror's port, and recover the activity log's journal, noting whether it is usable.

        Raises FarmError or OSError.
        """
        self.peer.listen()
        self._is_log_usable = self.journal.recover(is_new=self.files.record.record is None)

    async def run(self) -> None:
        """Run the agent's event loop until a request stops it, then answer the waiting requests.
        Call `prepare` first.
        """
        if (record := self.files.record.record) is not None and record.consistent:
            self.arbiter.note_own_generation(record.generation)
        self.failover.former_arbiters.set_current(self.config.arbiter, self.core.record.generation)
        self.snapshot.remove_leftovers(is_consistent=self.core.record.consistent)
        self._spare.prepare()
        self._tasks.start(self.throttle.run())
        self._tasks.start(self.primary.watch(self.publish_event))
        self._tasks.start(self._watch_directories())
        self._tasks.start(self.marking.watch_writes(self.primary.stats))
        self._tasks.start(self.marking.keep_storing())
        self._tasks.start(self.marking.keep_noting())
        self._tasks.start(disk.watch_room(self.config, self.folder, self.files.image, self.post))
        try:
            await self._carry_out_all(self.core.tick(boot_ns()))
            while not self._halted:
                await self._step()
        finally:
            await self.peer.close()
            await self.primary.unmount()
            await self.secondary.stop()
            self._tasks.cancel()
            self._connection_tasks.cancel()
            await self._spare.end()
            self.files.record.close()
            guard_mounts.close_replicas(self.folder)
        stopped = AGENT_STOPPED.error()
        for request, _ in self._requests.values():
            self._answer_request(
                do.RequestDone(request) if isinstance(request, Stop) else do.RequestRefused(request, stopped)
            )

    # ---- the loop ----

    async def wait_for_turn(self, within_s: float) -> None:
        """Wait until the core has had all events so far, as a request does, but no longer than `within_s`."""
        turn = asyncio.Event()
        self._queue.put_nowait(turn)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(turn.wait(), within_s)

    async def _step(self) -> None:
        """Wait for one event or for the state machine's next timer, and carry out the resulting commands."""
        event: on.MirrorInput | asyncio.Event | None = self._urgent
        self._urgent = None
        wait_s = max(0.0, (self.core.next_wakeup_ns() - boot_ns()) / _S)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(wait_s, 3600.0)):
                event = event or await self._queue.get()
        if isinstance(event, asyncio.Event):
            event.set()
            return
        if isinstance(event, on.PeerConnected):
            self.questions.end_delay()
            self.failover.notify_peer()
            # Send the peer now what the last verify found. A resync would do so, but the finding may prevent a resync.
            if self.core.phase is MirrorPhase.PRIMARY:
                self.resync.last_verify.remind_peer()
        if isinstance(event, on.ReplicaTouched):
            self.own_files.note_stray_writes(self.files.record.written_ns)
        if isinstance(event, on.PeerLost):
            await self._lose_peer(event)
        else:
            await self._carry_out_all(self.core.handle(boot_ns(), event) if event else self.core.tick(boot_ns()))
        self._primary_monitor.observe(event)

    async def _lose_peer(self, event: on.PeerLost) -> None:
        """End all work for the lost connection, then tell the state machine that the peer is gone."""
        # First end all work for that connection. A new connection may exist already: the core hears of it later.
        self._connection_tasks.cancel()
        await self._connection_tasks.wait()
        self.comparisons.on_peer_lost()
        await self.primary.detach()
        self.secondary.begin_stopping()
        commands = self.core.handle(boot_ns(), event)
        if self.journal.is_untrusted and not self.primary.is_mounted:
            # This replica's disk has failed. If the receiving process saw that, it has only left a flag file.
            commands += self.core.handle(boot_ns(), on.DiskFailed(_WHY_UNTRUSTED))
        await self._carry_out_all(commands)
        await self.primary.go_on_alone()

    async def _carry_out_all(self, commands: Sequence[do.MirrorCommand]) -> None:
        """Carry out the state machine's `commands` in order, skipping those for an earlier connection."""
        self.is_mounting |= do.StartServing() in commands
        for command in commands:
            if isinstance(command, do.StartReceiving) and command.before is not None:
                # Before the record says "half-synced". A crash between the two would leave no way back.
                self.snapshot.save_record_before_resync(command.before)
        for command in commands:
            _log.debug("%s", command)
            if getattr(command, "session", self.peer.session) == self.peer.session:  # else it is for an old connection
                with self.promotion_times.part(type(command)):
                    await self._carry_out(command)

    async def _carry_out(self, command: do.MirrorCommand) -> None:
        match command:
            case do.Recover():
                await self._recover()
            case do.Persist():
                self._persist(command)
            case do.StoreMarks():
                self.marking.store(command)
            case do.NoteMarks():
                self.marking.note(command)
            case do.ClaimRegister() | do.ReadRegister():
                self._tasks.start(self._ask_arbiter(command))
            case do.Connect():
                self.peer.connect()
            case do.Disconnect():
                self.peer.drop(command.cause)
            case do.SendToPeer():
                self.peer.send_core_message(command.message)
            case do.SetGate():
                await self.primary.set_gate(command.gate)
            case do.StartServing():
                await self._mount()
            case do.StopServing(when_idle=True):
                self._tasks.start(self.primary.stop_when_idle(self._warn_of_cut_off))
            case do.StopServing():
                await self.primary.unmount()
                self._spare.prepare()
            case do.StartReceiving():
                self._is_not_receiving.clear()
                await self._start_receiving(command)
            case do.StopReceiving():
                await self.secondary.stop()
                self._is_not_receiving.set()
                self._urgent = self._event_if_unchanged()
            case do.StartResync():
                self._connection_tasks.start(self._resync_peer(command))
            case do.Checkpoint():
                self._connection_tasks.start(self.primary.checkpoint(command.session))
            case do.MayForget():
                self._connection_tasks.start(self.primary.may_forget(command.number))
            case do.Verify():
                self.comparisons.verify(command)
            case do.Flush():
                self._tasks.start(self._flush(command.number))
            case do.MarkEverything():
                await self._mark_everything()
            case do.MarkUnsyncedData() if self.secondary.received:
                self.journal.mark_unsynced_data()
            case do.ClearActivityLog():
                self.journal.clear()
                self.snapshot.forget_failure()
            case do.PublishEvent():
                self.publish_event(command)
            case do.RequestDone() | do.RequestRefused():
                self._answer_request(command)
            case do.StopAgent():
                self._halted = True

    # ---- what commands do: the record ----

    async def _recover(self) -> None:
        """Sync the replica at the agent's start, and tell the state machine what is known about it.

        That is whether the activity log can be trusted, and whether the disk has failed, a verify has found
        differences, programs have written past the mirror, or an interrupted resync has left the replica unchanged.
        """
        await asyncio.to_thread(absence.flag_writes_since_stop, self.config, self.folder)
        if self.journal.bypassed:  # Before the core writes a record.
            self.own_files.note_stray_writes(self.files.record.written_ns)
        with contextlib.suppress(OSError):
            await asyncio.to_thread(self.journal.sync)
        if self.journal.is_untrusted:
            self._post_disk_failed()
        if self.resync.last_verify.differences:
            self.post(on.ReplicasDisputed(True))
        self.post(on.Recovered(log_usable=self._is_log_usable and not self.journal.is_untrusted))
        if path := self.journal.bypassed:
            self.post(on.ReplicaTouched(path))
        if intact := self._event_if_unchanged():
            self.post(intact)

    def _persist(self, command: do.Persist) -> None:
        """Write the mirror's record to disk, and update the snapshot and the arbiter to match."""
        replaced = self.files.record.record
        if replaced is not None and replaced.consistent:
            self._consistent_at_s = self.files.record.written_ns // _S
        self.files.record.write(command.record)
        self.snapshot.record_written(command.record, replaced, self._consistent_at_s)
        if command.record.consistent or command.record.is_blank:
            self.arbiter.note_own_generation(command.record.generation)

    async def _ask_arbiter(self, question: do.ClaimRegister | do.ReadRegister) -> None:
        """Claim or read the register at the arbiter, and set or clear the failure that the status shows."""
        if failure := await self.questions.ask(question):
            self.failure = failure
        elif self.questions.is_answered:
            self.clear_failure(ARBITER_FAILED)

    def clear_failure(self, kind: FindingKind) -> None:
        """Clear the failure that the status shows, if it is of this `kind`."""
        if self.failure is not None and self.failure.kind is kind:
            self.failure = None

    # ---- the replica ----

    async def _mount(self) -> None:
        """Mount the mirror as primary. If that fails, report a local failure to the state machine.

        On success, the notes about writes past the mirror are cleared, and a sync of data received as secondary is
        started if one is due.
        """
        self._mount_error, must_sync = None, self.journal.has_unsynced_data
        try:
            await self.primary.mount()
        except FarmError as error:
            self._mount_error = error
            self.post(on.LocalFailure(str(error)))
            return
        self.is_mounting = False
        self.journal.forget_bypass()
        self.own_files.forget()
        self.snapshot.forget_failure()
        if must_sync:
            self._tasks.start(self._sync_received())

    async def _start_receiving(self, command: do.StartReceiving) -> None:
        """Prepare the replica for a resync: make its snapshot, and set aside files that this node had of its own.

        The secondary accepts the resync only if both are done. If they take long, the resync is refused: the primary
        waits twice `peer_timeout_s`, and then tries again.
        """
        has_snapshot = await self.snapshot.make(command.before, self._stale_since_s(command.before))
        why_not = await self.own_files.set_aside(self.config.peer_timeout_s)
        if not has_threads():  # A receiver that fails to start ends the connection, and the next try follows at once.
            why_not = "it has run out of processes"
        self.secondary.why_not_receiving = why_not or str(self.snapshot.finding or "")
        self.secondary.receiving = has_snapshot and not self.secondary.why_not_receiving

    def _stale_since_s(self, record: MirrorRecord | None) -> int:
        """Return the Unix time at which the peer went on without the replica that `record` describes.

        If the peer's history does not say, return when the replica was last known to be consistent.
        """
        for entry, following in pairwise(self.peer.hello.history if self.peer.hello else ()):
            if record is not None and entry.generation == record.generation:
                return following.at_s
        return self._consistent_at_s

    def _emit_set_aside(self, path: str, place: Path) -> None:
        text = f"this node's own files in {path} are set aside in {place}. Delete them when you do not need them"
        self.publish_event(do.PublishEvent(MirrorEventType.SET_ASIDE, text, {"path": path, "place": place}))

    async def _warn_of_cut_off(self) -> None:
        with contextlib.suppress(OSError, FarmError, RuntimeError):  # The unmount must follow in any case.
            if cause := await asyncio.to_thread(who_is_cut_off, self.config, self.folder.resolve(), self.files.image):
                text = f"{cause}. They get errors from now on, and lose what they have not written yet"
                self.publish_event(do.PublishEvent(MirrorEventType.CUT_OFF, text, {}))

    async def _watch_directories(self) -> None:
        """Check the mirror's mounts every second, until cancelled.

        On a primary, a shut-down disk or a read-only remount is reported to the state machine. On any other node,
        unless a package update runs, leftover scratch directories are removed, and guard mounts that were made writable
        are renewed.
        """
        while True:
            await asyncio.sleep(_WATCH_S)
            if (
                self.core.phase is not MirrorPhase.PRIMARY
            ):  # On a primary, a new guard mount could hide the mirror's mount.
                if package_update.manager(self.folder):
                    continue
                with contextlib.suppress(FarmError, OSError):
                    for path in self.config.paths:  # The package manager was killed.
                        package_update.drop_scratch(path)
                    for path in guard_mounts.renew_writable_guard_mounts(self.config, self.folder):
                        text = (
                            f"somebody made the guard mount of {path} writable; "
                            "what was written there is not in the replica"
                        )
                        self.publish_event(do.PublishEvent(MirrorEventType.MOUNTED_AGAIN, text, {"path": path}))
            elif cause := disk.why_shut_down(self.config, self.folder):  # An idle data path does not notice that.
                self.post(on.DiskFailed(cause))
            else:
                with contextlib.suppress(OSError):  # For example, descriptors ran out. The next round checks again.
                    for path in guard_mounts.remounted_read_only(self.config)[:1]:
                        self.post(on.LocalFailure(f"somebody has remounted {path} read-only"))

    async def _sync_received(self) -> None:
        """Sync what this node received before its promotion. Until then the journal says "everything"."""
        try:
            await asyncio.to_thread(self.journal.sync)
        except OSError:
            self._post_disk_failed()
            return
        self.secondary.received = False
        await self.primary.received_is_synced()

    def _post_disk_failed(self) -> None:
        """Tell the state machine that this replica's disk has failed a read or a write."""
        self.post(on.DiskFailed(_WHY_UNTRUSTED))

    def _event_if_unchanged(self) -> on.ReplicaIsIntact | None:
        """Return ReplicaIsIntact if an interrupted resync has changed nothing in the replica, otherwise None."""
        before = self.snapshot.record_if_unchanged
        # A former primary's replica counts as consistent even after a disk error: the peer may lack its writes.
        if before is not None and (before.was_primary or not self.journal.is_untrusted):  # see `core._on_disk_failed`
            return on.ReplicaIsIntact(before, from_snapshot=False)
        return None

    async def restore_snapshot(self) -> None:
        """Roll a half-synced replica back to its snapshot, and tell the state machine that it is intact. Raises
        FarmError.

        This first waits up to `peer_timeout_s` for receiving to stop, and makes the next resync compare everything.
        Nothing is restored if the replica is still receiving then, or is consistent.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self.config.peer_timeout_s):
                await self._is_not_receiving.wait()
        await self._mark_everything()  # Do this first: no log names what an interrupted restore has changed.
        # Otherwise a resync has begun or ended meanwhile, and the core decides about the replica as it is.
        if self._is_not_receiving.is_set() and not self.core.record.consistent:
            record = await self.snapshot.restore()
            if record is not None:
                self.post(on.ReplicaIsIntact(record, from_snapshot=True))

    async def _resync_peer(self, command: do.StartResync) -> None:
        """Resync the peer and report the end. After a failure, pause and drop the connection so that it starts over."""
        try:
            await self.resync.run(self.primary, self._epoch())
            self.failure = None
            self.post(on.ResyncSent(command.session))
        except (OSError, TimeoutError, FarmError) as error:
            self.failure = RESYNC_FAILED(cause=reason_and_file(error))
            _log.warning("%s", self.failure)
            if isinstance(error, SourceUnreadable):  # Then the core begins no more resyncs by itself.
                self.post(on.DiskFailed(error.cause))
            await asyncio.sleep(self.resync.next_pause_s(error))
            self.peer.drop("the resync starts over")

    def _epoch(self) -> int:
        return self.core.record.generation.epoch

    async def _flush(self, number: int) -> None:
        """Sync the replica to disk, then report flush `number`, or the failure, to the state machine."""
        try:
            await asyncio.to_thread(self.journal.sync, ends_resync=self.secondary.receiving)
            self.post(on.Flushed(number))
        except OSError as error:
            self.post(on.LocalFailure(f"the disk cannot be synced: {reason_and_file(error)}"))

    async def _mark_everything(self) -> None:
        """Make the next resync compare all files: mark everything in the activity log, and delete the cached file
        lists.
        """
        try:
            await self.primary.mark_everything()
        except FarmError as error:  # An OSError is not caught: the caller must stop, as the journal may be wrong.
            self.post(on.LocalFailure(str(error)))
        self.resync.delete_memos()
        sync_folder(self.folder / disk.RECEIVER_FOLDER)

    # ---- requests, and events for farmd ----

    async def submit(self, request: MirrorRequest, timeout_s: float) -> None:
        """Pass `request` to the state machine, and wait up to `timeout_s` until it is done.

        Raises its refusal, or TimedOut; a timeout does not cancel the request. If only this node's own files keep a
        resync from beginning, a `GiveUp` just releases those, without the state machine. The same holds for the
        snapshot of a target.
        """
        if isinstance(request, GiveUp) and (release := self.release_for_resync()):
            release()
            return
        answer = asyncio.get_running_loop().create_future()
        self._requests[id(request)] = request, answer
        self.post(on.Requested(request))
        self.promotion_times.begin(request)
        try:
            async with asyncio.timeout(timeout_s):
                await answer
        except TimeoutError as error:
            if (silence := self.questions.error_while_claiming()) is not None:
                raise silence from error
            name = type(request).__name__.lower().removesuffix("request")
            raise COMMAND_TIMED_OUT.error(command=name, timeout_s=timeout_s, trouble=self.failure) from error
        finally:
            del self._requests[id(request)]

    def release_for_resync(self) -> Callable[[], None] | None:
        """Return the function that gives up what alone holds a resync up: own files, or a snapshot. Else None."""
        if self.own_files.finding:
            return self.own_files.forget
        return self.snapshot.waive if self.snapshot.finding and self.core.phase is MirrorPhase.TARGET else None

    def _answer_request(self, command: do.RequestDone | do.RequestRefused) -> None:
        """Wake the caller of `submit` with the result or the refusal of its request."""
        request = command.request
        mount_error = self._mount_error if isinstance(request, Promote) else None
        error = command.error if isinstance(command, do.RequestRefused) else mount_error
        self.promotion_times.end(request, error)
        _, answer = self._requests.get(id(request), (request, None))
        if answer is None or answer.done():
            return  # The agent or the core gave this request itself, or the caller no longer waits.
        if error is not None:
            answer.set_exception(error)
        else:
            answer.set_result(None)

    def publish_event(self, command: do.PublishEvent) -> None:
        """Publish the event in `command`: log it, keep it in `events`, and give it to farmd.

        Events about this node's role also set or clear `stepped_down` and `failure`, which the status shows.
        """
        data = {name: str(value) for name, value in command.data.items()}
        event = {"at": utc_text(), "type": command.kind.value, "text": command.text, "data": data}
        self.events.append(event)
        self.old_application.on_mirror_event(command.kind)
        self.on_event(event)
        if command.kind is MirrorEventType.STEPPED_DOWN:
            self.stepped_down = command.text
        elif command.kind in (MirrorEventType.PRIMARY, MirrorEventType.SECONDARY, MirrorEventType.ALONE):
            self.failure, self.stepped_down = None, ""
        elif command.kind is MirrorEventType.RESIGNED:
            self.clear_failure(RESYNC_FAILED)
        log = _log.warning if command.kind in _WARNINGS else _log.info
        (disk.log_in_a_thread if self.hanging_disk else log)("%s: %s", command.kind.value, command.text)

    def _task_failed(self, error: BaseException) -> None:
        _log.error("a task failed", exc_info=error)
        self.post(on.LocalFailure(f"a defect in farmd: {error!r}"))
