# SPDX-License-Identifier: Apache-2.0
"""A node's work as primary: mounts the directory, and sets whether a write may return without the peer.

In every role, `PrimarySide` also watches the directories' guard mounts and paths (`watch`).
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from farmd.base.errors import FarmError, KernelError, Refused, reason_and_file
from farmd.base.files.handles import through
from farmd.base.findings.catalogue.agent import NOT_MOUNTED, UNMOUNTED
from farmd.base.findings.catalogue.replica import DATA_PATH_WORK_FAILED
from farmd.base.findings.catalogue.resync import LOG_RESYNC_GIVEN_UP
from farmd.base.net.declared import Reply
from farmd.base.net.rpc_format import Message
from farmd.config.mirror.reader import MirrorConfig
from farmd.mirror.connection.agent_calls import StreamWrites
from farmd.mirror.connection.peer import MirrorPeer
from farmd.mirror.datapath import directories, guard_mounts
from farmd.mirror.datapath.filesystem import MountSettings, MountState
from farmd.mirror.datapath.image import Image
from farmd.mirror.datapath.kernel_mounts import bind, is_mirror_mount
from farmd.mirror.datapath.mount_places import fuse_point
from farmd.mirror.node.local import worker_calls as calls
from farmd.mirror.node.local.child import ChildProcess
from farmd.mirror.node.local.files import AgentFiles
from farmd.mirror.node.local.journal import NodeJournal
from farmd.mirror.protocol.acks import AckGate, AckMode
from farmd.mirror.protocol.commands import PublishEvent
from farmd.mirror.protocol.events import (
    CheckpointEnded,
    DiskFailed,
    DisksSynced,
    LocalFailure,
    MirrorInput,
    PeerSlow,
    ReplicaTouched,
    ServingEnded,
)
from farmd.mirror.resync.log_resync import LogResyncResult
from farmd.model.runtime.events import MirrorEventType

_ENDED_HERE = "detached"
"""The data path gives this reason when this node itself has ended the *stream*, which brings changes to the peer."""
_POLL_S = 1.0
IDLE_WAIT_S = 10.0
"""Seconds that a resigning primary waits for programs to close their files. Then they get errors."""
FORCED_IDLE_WAIT_S = 1.0
"""As IDLE_WAIT_S, for a request with `force`. It is short, because a person's shell may never close its files."""


class PrimarySide:
    """The mounted directory, and the child process that serves it (the *data path*)."""

    def __init__(
        self,
        config: MirrorConfig,
        folder: Path,
        files: AgentFiles,
        take_child: Callable[[], Awaitable[ChildProcess]],
        post: Callable[[MirrorInput], None],
        peer: MirrorPeer,
        journal: NodeJournal,
    ) -> None:
        """Start with nothing mounted. `folder` holds the mirror's state.

        `take_child` provides the child process for a mount, and `post` gives the state machine an event.
        """
        self._config, self._folder, self._journal = config, folder, journal
        self._root, self._image = files.root, files.image
        self._tls = files.keys.for_data_path(config.other) if files.keys else None
        self._take_child, self._post, self._peer = take_child, post, peer
        self._child: ChildProcess | None = None
        self._mounted = self._unmounting = False
        self._unguarded: set[str] = set()
        """Directories that were found unguarded. They stay in this set until the activity log says "everything"."""
        self._must_check_backing = False
        """A directory was unguarded, and programs may still work in the backing directory."""
        self._is_moved = False
        """The path of a directory does not lead to this node's replica."""
        self._gate = AckGate.CLOSED
        self._stall_s = config.stall_s
        self._ack_mode = AckMode(config.ack)
        self._checkpoint_end: asyncio.Future[None] | None = None
        self._resync_end: asyncio.Future[LogResyncResult] | None = None
        """The data path answers these two commands at once, and reports their end with an event."""
        self.is_stuck = False
        """The data path waits for a hanging disk: see `hanging_disk`."""
        self._abandoned: ChildProcess | None = None
        """The last data path that was killed while it was stuck."""
        self.idle_wait_s = IDLE_WAIT_S
        """FORCED_IDLE_WAIT_S if the last request to resign had `force`; otherwise IDLE_WAIT_S."""
        self.last_stats: Message = {}
        """What `stats` returned last. While `stats` gets no answer, `unanswered_since_s` says when it first asked."""

    @property
    def data_path_pid(self) -> int | None:
        """Process id of the data path; None if this node does not serve."""
        return self._child.pid if self._child else None

    @property
    def is_mounted(self) -> bool:
        """Whether applications can use the directory."""
        return self._mounted

    @property
    def has_unreaped_data_path(self) -> bool:
        """Whether a killed data path still waits for a disk. It may then change the replica and the journal once
        more."""
        return self._abandoned is not None and not self._abandoned.is_reaped

    async def mount(self) -> None:
        """Start the data path's process, and mount the mirror's directories for applications. Raises FarmError."""
        child = await self._take_child()
        child.on_event = lambda event: self._on_event(child, event)
        # This exceeds the sum of all normal waits: for the peer's disk, for the arbiter, and for a resync's freeze.
        child.deadlock_s = 4 * self._config.peer_timeout_s + self._config.hold_s + 2 * self._config.freeze_s
        settings = MountSettings(
            backing=Path(through(self._root)),
            mount_point=fuse_point(self._folder),
            binds=tuple(
                (directory.name, Path(directory.path))
                for directory in self._config.directories
                if not directory.image_bytes
            ),
            excluded=self._config.exclude,
            ack=self._ack_mode,
            state=MountState.ALONE if self._gate is AckGate.ALONE else MountState.UNDECIDED,
            peer_ms=int(self._config.peer_timeout_s * 1000),
        )
        journal = self._journal
        log = calls.JournalSettings(journal.path, journal.owner, journal.has_unsynced_data)
        try:
            await calls.MountReplica(settings, log, stall_ms=round(1000 * self._stall_s)).send(child.do)
        except FarmError:
            await child.end()
            directories.clear(self._config, self._folder)  # the child may have died with some directories mounted
            raise
        self._child, self._mounted, self._unmounting = child, True, False
        journal.has_unsynced_data = False  # The data path tracks this from now on.
        if settings.ack is not self._ack_mode:  # It was changed during the mount.
            await self.set_ack_mode(self._ack_mode)
        if journal.must_compare_all:
            await self.mark_everything()
        if self._image is not None:
            try:
                await asyncio.to_thread(self._image.mount)
            except FarmError:
                await self.unmount()
                raise

    async def set_gate(self, gate: AckGate) -> None:
        """Set whether writes may return without the peer (ALONE), must wait for the peer, or must fail (CLOSED).

        CLOSED also ends the replication stream, or the whole data path if that is stuck or already unmounted. A failure
        of the data path is posted as `LocalFailure`, and not raised.
        """
        self._gate = gate
        try:
            if gate is AckGate.CLOSED and self.is_stuck:
                await self._end_data_path()
            elif gate is AckGate.ALONE and self._child is not None:
                # Once a resync has attached a stream, ALONE takes effect only after `detach` and `go_on_alone`.
                await calls.AckAlone(unless_attached=True).send(self._child.do)
            elif gate is AckGate.CLOSED and self._mounted:
                await self.detach()
                await calls.RefuseChanges().send(self._data_path().do)
            elif gate is AckGate.CLOSED and self._child is not None:
                await self._end_data_path()
        except KernelError as error:  # the data path is dead or hangs; the agent must go on
            self._post(LocalFailure(str(error)))

    async def limit_stall(self, stall_s: float) -> None:
        """Make the data path drop a peer that holds up a program's write for `stall_s` seconds."""
        self._stall_s = stall_s
        await self._do_if_mounted(calls.LimitStall(stall_ms=round(1000 * stall_s)))

    async def set_ack_mode(self, mode: AckMode) -> None:
        """Switch the acknowledgement `mode`, which says which changes wait for the peer."""
        self._ack_mode = mode
        await self._do_if_mounted(calls.SetAckMode(mode))

    async def detach(self) -> None:
        """End the replication stream to a lost peer. I/O is then suspended until the state machine decides how to go
        on.
        """
        await self._do_if_running(calls.DetachStream())

    async def go_on_alone(self) -> None:
        """Let writes return without the lost peer, but only if `set_gate` has allowed that with `AckGate.ALONE`."""
        if self._gate is AckGate.ALONE:
            await self._do_if_mounted(calls.AckAlone())

    async def unmount(self) -> None:
        """Unmount the mirror by force, and end its data path. Operations under way fail."""
        self._unmounting = True
        if self._child is not None:
            with contextlib.suppress(KernelError):
                if self._image is not None:
                    await self._drop_image(self._image)
                if self._mounted:
                    await calls.UnmountReplica(force=True).send(self._child.do)
            await self._end_data_path()

    async def stop_when_idle(self, warn: Callable[[], Awaitable[None]]) -> None:
        """Unmount as soon as no file is open, and post `ServingEnded`. The data path keeps running for a last
        checkpoint.

        After `idle_wait_s`, await `warn` and unmount by force. If even that fails, post `LocalFailure` instead.
        """
        self._unmounting = True
        end = time.monotonic() + self.idle_wait_s
        while (child := self._child) is not None and self._mounted:
            if late := time.monotonic() > end:
                await warn()
            try:
                if self._image is not None:
                    await asyncio.to_thread(self._image.close if late else self._image.unmount)
                await calls.UnmountReplica(keep=True, force=late).send(child.do)
                self._mounted = False
            except KernelError as error:
                if late:
                    self._post(LocalFailure(str(error)))
                    return
                await asyncio.sleep(0.1)
        self._post(ServingEnded())

    async def watch(self, publish: Callable[[PublishEvent], None]) -> None:
        """Check the guard mounts and a primary's directories every second, and mount again what was unmounted.

        Runs for ever. `publish` gets an event for each directory that is mounted again. An error is posted as
        `LocalFailure`.
        """
        while True:
            await asyncio.sleep(_POLL_S)
            try:
                with contextlib.suppress(Refused):  # the status shows the reason (`peer.barred`)
                    await self.keep_guarded()
                for path in await self._mount_again():
                    text = f"{path} was unmounted by somebody while this node is primary; it is mounted again"
                    publish(PublishEvent(MirrorEventType.MOUNTED_AGAIN, text, {"path": path}))
            except (FarmError, OSError) as error:
                self._post(LocalFailure(reason_and_file(error)))

    async def keep_guarded(self) -> None:
        """Put missing guard mounts back. Raises Refused if a directory has moved, or is used below its guard mount.

        If a guard mount was missing, the next resync must compare all files, and `ReplicaTouched` is posted. This node
        then accepts no connection until nothing uses the backing directory. Otherwise: 1. a resync compares everything
        and ends; 2. a program goes on writing there, while both replicas count as equal.
        """
        await self.refuse_if_moved()
        self._unguarded.update(map(str, guard_mounts.guard_again(self._config, self._folder)))
        if self._unguarded:
            self._unmounting = True  # A primary is about to step down: nothing may be mounted again meanwhile.
            self._peer.barred = "its directory was unguarded, and programs may still write to its replica"
            await asyncio.to_thread(guard_mounts.flag_bypass, self._folder, min(self._unguarded))
            await self.mark_everything()  # If this raises, `_unguarded` stays, and the next call tries again.
            for path in sorted(self._unguarded):
                self._post(ReplicaTouched(path))
            self._unguarded.clear()
            self._must_check_backing = True
        if not self._must_check_backing:
            return
        try:
            await asyncio.to_thread(guard_mounts.refuse_if_inside, self._config, self._folder)
        except Refused as error:
            self._peer.barred = str(error)
            raise
        self._must_check_backing, self._peer.barred = False, ""

    async def refuse_if_moved(self) -> None:
        """Raise Refused if a directory is not at its path. This node then steps down, and accepts no connection.

        Once the path is right again, a call removes leftover mounts and allows connections again.
        """
        try:
            guard_mounts.refuse_if_moved(self._config, self._folder)
        except Refused as error:
            self._is_moved, self._peer.barred = True, str(error)
            # Omit error.next_step: the status keeps this text after the path is fixed, when that advice is wrong.
            self._post(LocalFailure(f"{error.subject}: {error.cause}"))
            raise
        if self._is_moved and self._child is None:
            # The path is right again. Remove the mounts that this node could not reach when it stepped down.
            if self._image is not None:
                await asyncio.to_thread(self._image.drop)
            directories.clear(self._config, self._folder)
        if self._is_moved and not self._must_check_backing:
            self._peer.barred = ""
        self._is_moved = False

    async def _mount_again(self) -> list[str]:
        """Mount again the primary's directories that somebody has unmounted, and return their paths.

        Does nothing unless this node serves. Raises FarmError, for example if the FUSE mount itself is gone.
        """
        if self._child is None or not self._mounted or self._unmounting or self._is_moved:
            return []
        gone = [
            directory
            for directory in self._config.directories
            if not directory.image_bytes and not is_mirror_mount(Path(directory.path))
        ]
        if gone and not is_mirror_mount(fuse_point(self._folder)):
            raise UNMOUNTED.error()
        for directory in gone:
            bind(fuse_point(self._folder) / directory.name, Path(directory.path))
        if self._image is not None and await asyncio.to_thread(self._image.mount):
            gone.insert(0, self._config.directories[0])
        return [directory.path for directory in gone]

    async def checkpoint(self, session: int) -> None:
        """Flush both replicas to disk, and post `CheckpointEnded` for the peer connection numbered `session`.

        If the flush fails, disconnect the peer instead. Does nothing if no data path runs.
        """
        if self._child is None:
            return
        try:
            ended = self._checkpoint_end = asyncio.Future[None]()
            await calls.BeginCheckpoint().send(self._child.do)
            await ended  # Needs no timeout: the data path drops a slow peer, and `hanging_disk` watches the local disk.
            self._post(CheckpointEnded(session))
        except FarmError as error:
            self._peer.drop(f"the last checkpoint failed: {error.cause}")

    async def may_forget(self, number: int) -> None:
        """Let the activity log drop the changes that the disk sync numbered `number` has made durable on both nodes."""
        # Even if nothing is mounted: a resigning primary's checkpoint follows the unmount.
        await self._do_if_running(calls.ForgetSynced(number=number))

    async def stats(self) -> Message:
        """Return the data path's counters, or its last ones if it does not answer; empty if nothing is mounted."""
        self.last_stats.setdefault("unanswered_since_s", time.monotonic())  # The answer replaces it.
        if self._child is not None and self._child.is_frozen:  # The data path may be too busy to answer.
            self.last_stats["held_at_ns"] = time.monotonic_ns()
        if (stats := await self._do_if_mounted(calls.GetStats())) is not None or not self._mounted:
            self.last_stats = stats or {}
        return self.last_stats

    # ---- what a backup needs ----

    async def pause(self, ms: int) -> None:
        """Make changes wait for `ms` milliseconds; 0: go on at once. Raises KernelError if nothing is mounted."""
        await calls.PauseChanges(ms).send(self._data_path().do)

    async def written(self) -> StreamWrites:
        """Return which 64 KiB ranges programs have written since the last call. Raises as `pause` does."""
        child = self._data_path()
        return StreamWrites(await calls.TakePieces().send(child.do), child.pid)

    # ---- what a resync needs ----

    async def freeze(self) -> None:
        """Make new changes wait until `thaw`. On return no change is under way."""
        await calls.FreezeChanges().send(self._data_path().do)
        self._data_path().is_frozen = True

    async def thaw(self) -> None:
        """End the freeze: waiting changes go on."""
        if self._child is not None:
            self._child.is_frozen = False
        await self._do_if_mounted(calls.ThawChanges())

    async def await_acks(self, within_s: float) -> None:
        """Wait until the peer has applied every change. Raises TimeoutError after `within_s`."""
        try:
            await calls.AwaitAcks(timeout_ms=int(within_s * 1000)).send(self._data_path().do)
        except KernelError as error:
            raise TimeoutError("the peer is behind") from error

    async def received_is_synced(self) -> None:
        """Notify the activity log that this node has synced the data it received before its promotion."""
        await self._do_if_mounted(calls.ChangeLog(received_is_synced=True))

    async def mark_everything(self) -> None:
        """Record that the activity log is incomplete, so that the next resync compares all files of both replicas."""
        if self._mounted:
            # The flag MUST_COMPARE_ALL says "everything" until the journal does. Without it: 1. the data path dies
            # before it has written the journal; 2. the next resync trusts a log that lacks differences.
            self._journal.set_must_compare_all()
            await calls.ChangeLog(mark_everything=True).send(self._data_path().do)
            self._journal.clear_must_compare_all()
        elif self.has_unreaped_data_path:
            self._journal.set_must_compare_all()
        else:
            self._journal.mark_everything()

    async def set_repairing(self, *, begins: bool) -> None:
        """Durably set the flag that makes the next resync compare all files if `begins`; otherwise clear that flag.

        Call this before and after a repair of the peer's replica, which may be interrupted.
        """
        await asyncio.to_thread(self._journal.set_must_compare_all if begins else self._journal.clear_must_compare_all)

    async def must_compare_everything(self) -> bool:
        """Return whether the activity log cannot list the changes, so that a resync must compare all files."""
        return await calls.ChangeLog().send(self._data_path().do)

    async def resync_from_log(
        self, link: socket.socket, stream: socket.socket, token: int, epoch: int, rate_bytes_s: int
    ) -> LogResyncResult:
        """Send the peer the changes that the activity log lists over `link`, and return the resync's result.

        Afterwards `stream` carries all new changes, identified by `token` and `epoch`. `rate_bytes_s` limits the
        resync; 0: no limit. Raises MustCompareAll if the log does not suffice, or another FarmError.
        """
        child = self._data_path()
        command = calls.SendResync(token, epoch, rate_bytes_s, self._config.freeze_s, self._tls)
        ended = self._resync_end = asyncio.Future[LogResyncResult]()
        try:
            await command.send(child.do, link.fileno(), stream.fileno())
            return await ended
        except asyncio.CancelledError:
            # The peer is gone. The data path's own connection might notice that only after many minutes.
            with contextlib.suppress(KernelError):
                await calls.EndResync().send(child.do)
            raise

    async def pace(self, rate_bytes_s: int) -> None:
        """Limit how fast a running resync from the log sends; 0: no limit."""
        await self._do_if_mounted(calls.PaceResync(rate_bytes_s=rate_bytes_s))

    async def attach(self, sock: socket.socket, token: int, epoch: int) -> None:
        """Send every change from now on to the peer at the other end of `sock`.

        `token` and `epoch` identify this replication stream, as announced to the peer.
        """
        await calls.AttachStream(token, epoch, self._tls).send(self._data_path().do, sock.fileno())

    async def end_stream(self) -> None:
        """End the replication stream, so that the caller can attach a new one.

        Call this only while changes are frozen and the peer has applied all of them.
        """
        await calls.DetachStream().send(self._data_path().do)

    # ---- helpers ----

    async def _drop_image(self, image: Image) -> None:
        """Shut down and unmount the ext4 in `image` without a flush, after making suspended writes fail."""
        # First let suspended I/O fail: the image's file system would wait for it.
        await self.detach()
        await self._do_if_mounted(calls.RefuseChanges())
        await asyncio.to_thread(image.drop)

    async def _do_if_mounted(self, command: calls.MountingCall[Reply]) -> Reply | None:
        """Give the data path a command. Returns None if nothing is mounted or the command fails."""
        if not self._mounted:
            return None
        return await self._do_if_running(command)

    async def _do_if_running(self, command: calls.MountingCall[Reply]) -> Reply | None:
        """Send `command` to the data path, mounted or not. Return None if no data path runs or the command fails."""
        if self._child is not None:
            with contextlib.suppress(KernelError):  # If the data path has died, the event "gone" reports that.
                return await command.send(self._child.do)
        return None

    def _data_path(self) -> ChildProcess:
        """Return the child process that serves the mounted directory. Raises KernelError if nothing is mounted."""
        if self._child is None or not self._mounted:
            raise NOT_MOUNTED.error()
        return self._child

    async def _end_data_path(self) -> None:
        """End the data path's process, or abandon it if it is stuck on a disk, and remove its mounts."""
        child, self._child = self._child, None
        self._mounted = False
        _resolve(self._resync_end, DATA_PATH_WORK_FAILED.error(work="resync", cause="the directory was unmounted"))
        if child is not None and self.is_stuck:
            child.abandon()
            self._abandoned = child
        elif child is not None:
            await child.end()
        directories.clear(self._config, self._folder)
        if self._image is not None and self.is_stuck:  # Not earlier: the image's ext4 waited for the data path.
            await asyncio.to_thread(self._image.drop)

    def _on_event(self, child: ChildProcess, event: Message) -> None:
        """Act on an `event` from the data path's process `child`, unless `child` has been replaced since.

        The event completes a waiting checkpoint or resync, reports a lost stream, or is passed on to the state machine.
        """
        if child is not self._child:
            return
        match calls.WorkerEvent.decode(event):
            case calls.StreamLost(code=code, text=text) if text != _ENDED_HERE:
                self._peer.on_stream_end(code, text or "the stream ended")
            case calls.CheckpointDone():
                _resolve(self._checkpoint_end, None)
            case calls.CheckpointFailed(text):
                _resolve(self._checkpoint_end, DATA_PATH_WORK_FAILED.error(work="checkpoint", cause=text))
            case calls.LogResyncDone(result):
                _resolve(self._resync_end, result)
            case calls.LogResyncFailed(text, log_is_wrong):
                kind = LOG_RESYNC_GIVEN_UP if log_is_wrong else DATA_PATH_WORK_FAILED
                _resolve(self._resync_end, kind.error(work="resync", cause=text))
            case calls.BothSynced(number):
                self._post(DisksSynced(self._peer.session, number))
            case calls.BackingFailed(text=text):
                with contextlib.suppress(OSError):  # the flag file may be on the failed disk
                    self._journal.distrust()
                self._post(DiskFailed(text))
            case calls.StreamSlow(text=text):
                self._post(PeerSlow(text))
            case calls.LogFailed(text):
                self._post(DiskFailed(text, is_log=True))
            case calls.MountAborted() if not self._unmounting:
                self._post(LocalFailure("somebody has ended the mirror's file system, as `umount -f` does"))
            case calls.WorkerGone() if self._mounted:
                self._post(LocalFailure("the mirror's data path ended unexpectedly"))


def _resolve(end: asyncio.Future[Reply] | None, result: Reply | FarmError) -> None:
    """Complete the future `end` with `result`, or fail it if `result` is an error. Skip a missing or done future."""
    if end is None or end.done():
        return
    if isinstance(result, FarmError):
        end.set_exception(result)
    else:
        end.set_result(result)
