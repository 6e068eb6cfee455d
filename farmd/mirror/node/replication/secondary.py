# SPDX-License-Identifier: Apache-2.0
"""A node's work as secondary: receives the primary's stream and its resyncs, while the state machine allows it."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import secrets
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.handles import path_of, scoped, through
from farmd.base.findings.catalogue.agent import CLONE_NOT_IN_SYNC, NOT_RECEIVING
from farmd.base.net.rpc_format import Message
from farmd.base.tasks import Tasks
from farmd.cluster.node_tls.keys import node_name
from farmd.config.mirror.reader import MirrorConfig
from farmd.files.copying.checksum import PassMode, PassProgress, Reads
from farmd.mirror.connection.agent_calls import StreamWrites
from farmd.mirror.connection.peer import ConnectionKind, MirrorPeer
from farmd.mirror.datapath.confine import pipe_to_log
from farmd.mirror.node import peer_messages as messages
from farmd.mirror.node.local import worker_calls as calls
from farmd.mirror.node.local.child import ChildProcess
from farmd.mirror.node.local.disk import NO_ROOM, names_errno
from farmd.mirror.node.local.files import AgentFiles
from farmd.mirror.node.local.journal import NodeJournal, as_memory_file
from farmd.mirror.node.local.snapshot import ReplicaSnapshot

_log = logging.getLogger(__name__)
_MOST_WAITING = 16
"""At most this many tokens wait for their connection, and this many connections wait for their token."""
_MEMO_SCOPE = secrets.randbits(63)
"""Lets all children of this agent use one *memo*, although each has a new bind mount. See `cext/checksum/api.h`.
A memo lets a comparison skip the files that were equal last time and have not changed since."""
_SEARCH_S = 3.0
"""Seconds to find the paths that this node's log names. The primary waits 5 s for the TLS handshake that follows."""


class SecondarySide:
    """Takes the connections that the primary has announced, and gives each to the receiving child process.

    The primary sends a token in a message, and again on the new connection. Either may arrive first.
    """

    def __init__(
        self,
        config: MirrorConfig,
        files: AgentFiles,
        take_child: Callable[[], Awaitable[ChildProcess]],
        peer: MirrorPeer,
        journal: NodeJournal,
        snapshot: ReplicaSnapshot,
    ) -> None:
        """Start without receiving, and handle the announcements and connections that come from `peer`.

        `take_child` provides the child process that will apply the primary's changes.
        """
        self._journal, self._snapshot = journal, snapshot
        self._config, self._keys = config, files.keys
        self._receiver_folder, self._root = files.receiver_folder, files.root
        self._take_child, self._say, self._drop_peer = take_child, peer.send_message, peer.drop
        self._expected: dict[int, messages.ExpectedConnection] = {}
        self._unmatched: dict[int, tuple[ConnectionKind, socket.socket]] = {}
        self._child: ChildProcess | None = None
        self.last_child: ChildProcess | None = None
        """The newest child, also after it was asked to end. It cannot end while it waits for a disk."""
        self._with_stream: ChildProcess | None = None
        """The child that got the last stream."""
        self._replaced: ChildProcess | None = None
        """The child with the old stream, once the primary has announced a new one. That stream's end is no failure."""
        self._child_lock = asyncio.Lock()
        self._writers_begun = 0
        """Counts the streams, resyncs and passes that have begun to change the replica."""
        self._outcomes: dict[int, asyncio.Future[calls.PassEnded]] = {}
        """The future result of each running pass or resync, by token."""
        self._comparing: set[int] = set()
        """The tokens of those that change nothing, so that the replica can be cloned meanwhile."""
        self._names: dict[int, list[list[bytes]]] = {}
        self.progress: PassProgress | None = None
        """Counters of the running pass, if there is one."""
        self.received = False
        """A stream or a resync from the log has begun, so the replica may have changes that a power loss could take.

        The agent clears this only when it has synced the replica after a promotion.
        """
        self._tasks = Tasks()
        self._syncing: asyncio.Task[None] | None = None
        """The sync that `begin_stopping` begins. It is not in `_tasks`, because `stop` must not wait for it."""
        self.receiving = False
        """The core allows the primary to change this replica, and no snapshot is still being made."""
        self.why_not_receiving = ""
        """Why `receiving` is False although the core allows it, for the primary's status."""
        self.on_failed_disk: Callable[[], None] = lambda: None
        """Called if the sync that `begin_stopping` has begun fails."""
        self.own_error = ""  # The error with which the last resync failed here, for the status.
        self._is_read_from_disk = False
        """A pass of this resync has read all of the replica past the page cache."""
        self._is_room_checked = False
        peer.handlers[messages.ANNOUNCE] = self._on_announcement
        peer.handlers |= messages.PassPaths.handled_by(self._on_pass_paths) | messages.PassPace.handled_by(self._pace)
        peer.on_socket = self._on_socket

    def _on_socket(self, kind: ConnectionKind, token: int, sock: socket.socket) -> None:
        """Keep a new connection until the primary announces its token. If too many wait, close the oldest."""
        self._unmatched[token] = (kind, sock)
        while len(self._unmatched) > _MOST_WAITING:
            self._unmatched.pop(next(iter(self._unmatched)))[1].close()
        self._start_if_matched(token)

    def _on_announcement(self, data: Message) -> None:
        """Remember the primary's announcement of a new connection, and start its work if the connection has arrived."""
        message = messages.AnnouncedConnection.decode(data)
        if not isinstance(message, messages.ExpectedConnection):
            return
        if isinstance(message, messages.ExpectStream):
            self._replaced = self._with_stream
        self._expected[message.token] = message
        while len(self._expected) > _MOST_WAITING:
            self._expected.pop(next(iter(self._expected)))
        self._start_if_matched(message.token)

    def _on_pass_paths(self, message: messages.PassPaths) -> None:
        """Store paths that the primary sends ahead of a checksum comparison, which will compare only those paths."""
        while len(self._names) >= _MOST_WAITING:
            self._names.pop(next(iter(self._names)))
        self._names.setdefault(message.token, []).append(message.paths)

    def _pace(self, message: messages.PassPace) -> None:
        """Limit how fast the running checksum comparison reads, as the primary asks, to spare its applications."""
        if self._outcomes and self._child is not None:
            self._tasks.start(self._pace_pass(self._child, message.read_bytes_s))

    async def stop(self) -> None:
        """Stop receiving. On return nothing that the primary sent is written any more."""
        self.receiving = self._is_read_from_disk = False
        self._is_room_checked = False
        for _, sock in self._unmatched.values():
            sock.close()
        self._unmatched.clear()
        self._expected.clear()
        self._names.clear()
        async with self._child_lock:
            self.begin_stopping()
        await self._tasks.wait()

    async def pause(self, ms: int) -> None:
        """Let the primary's changes wait for `ms` milliseconds, so that this replica stays as it is; 0: go on at once.

        Raises Refused without a stream, or during a repair or resync.
        """
        await calls.PauseStream(ms).send(self._stream_child().do)

    async def written(self) -> StreamWrites:
        """Return which 64 KiB ranges the replication stream has written since the last call.

        The result also has a counter that rises with each new stream, resync or repair. Raises Refused without a
        stream, or during a repair or resync.
        """
        turn = self._writers_begun
        return StreamWrites(await calls.TakePieces().send(self._stream_child().do), turn)

    def _stream_child(self) -> ChildProcess:
        """Return the child process that applies the stream. Raises Refused without one, or in a repair or resync."""
        if self._child is None or self._child is not self._with_stream or self._outcomes.keys() - self._comparing:
            raise CLONE_NOT_IN_SYNC.error()
        return self._child

    def begin_stopping(self) -> None:
        """Start ending the receiving process and syncing what it wrote, without waiting for either.

        Both begin now to save time. A promotion must wait for the child's end, and the application's first fsync must
        wait for the sync.
        """
        self._fail_outcomes("this node does not receive any more")
        child, self._child = self._child, None
        if child is not None:
            self._tasks.start(child.end())
            self._syncing = asyncio.create_task(self._sync())

    async def _sync(self) -> None:
        try:
            await asyncio.to_thread(self._journal.sync)
        except OSError:  # Linux reports a failed write only once, so `sync` has flagged the replica as untrusted.
            self.on_failed_disk()

    def _start_if_matched(self, token: int) -> None:
        """Start the stream, resync or comparison for `token`, once its announcement and its connection have both
        arrived.

        Refuse it, and tell the primary why, if the two mirrors' settings differ, or if it would change a replica that
        is not receiving.
        """
        if token not in self._expected or token not in self._unmatched:
            return
        message, (kind, sock) = self._expected.pop(token), self._unmatched.pop(token)
        changes = not isinstance(message, messages.ExpectPass) or message.mode == PassMode.COPY
        refusal = "" if isinstance(message, messages.ExpectStream) else self._difference_in_shape(message.shape)
        if kind.wire_name != message.NAME or (changes and not self.receiving):
            refusal = self.why_not_receiving or "this node does not receive now"
        if refusal:
            sock.close()
            self._say(messages.TargetEnded(calls.PassEnded(token, error=refusal)).encode())
        elif isinstance(message, messages.ExpectStream):
            self.received = True
            self._tasks.start(self._receive_stream(sock, message))
        elif isinstance(message, messages.ExpectResync):
            self.received = True
            self._tasks.start(self._receive_resync(sock, message))
        else:
            self._tasks.start(self._run_pass(sock, message))

    def _difference_in_shape(self, theirs: Message) -> str:
        """Return a refusal that lists how the peer's mirror settings `theirs` differ from this node's; "" if they
        agree.
        """
        own_shape = self._config.shape
        if theirs == own_shape:
            return ""
        names = [name for name in own_shape | theirs if theirs.get(name) != own_shape.get(name)]
        mismatches = [
            f"this node has {_setting(own_shape, name)}, the peer has {_setting(theirs, name)}" for name in names
        ]
        step = (
            "a module's standby follows `farmctl module change` by itself, or `farmctl status` on the two nodes says "
            "what is missing. If it has no module, stop and remove this mirror on the node with the wrong "
            "settings, and create it there again with its old --id"
        )
        return f"the two nodes were not created alike ({'; '.join(mismatches)}): {step}"

    async def _receiver(self, *, changes: bool) -> ChildProcess:
        """Return the confined child process that receives from the primary; start one if there is none.

        It lives until its stream is replaced or stopped. `changes` says that the child will change the replica, so it
        first gets the snapshot's undo logs. Raises FarmError, also with `changes` if this node no longer receives.
        """
        self._writers_begun += changes
        async with self._child_lock:
            if self._child is None:
                child = await self._take_child()
                keys = (Path(self._config.keys),) if self._config.keys else ()
                try:
                    with scoped(pipe_to_log()) as log:
                        await calls.Confine(self._root, self._receiver_folder, keys).send(child.do, log)
                except FarmError:
                    await child.end()
                    raise
                child.on_event = lambda event: self._on_event(child, event)
                self._child = self.last_child = child
            child = self._child
            if changes and self.receiving:
                await self._snapshot.protect(child, self._root)
            if changes and not self.receiving:  # `stop` ran meanwhile: nothing may be written any more
                self._child = None
                await child.end()
                raise NOT_RECEIVING.error()
            return child

    async def _run_pass(self, sock: socket.socket, message: messages.ExpectPass) -> None:
        """Run this node's side of the checksum comparison or copy that `message` announces, on `sock`.

        The result is sent to the primary. An I/O error while copying flags this replica as untrusted.
        """
        token, changes = message.token, message.mode == PassMode.COPY
        names, receiver_folder = self._names.pop(token, []), through(self._receiver_folder)
        # With `must_read_disk`, the first pass reads the whole copy from the disk. Later passes may use its memo.
        from_disk = changes and not message.only and self._journal.must_read_disk and not self._is_read_from_disk
        command = calls.ReceivePass(
            message.mode,
            Reads.CONTENTS if from_disk else message.reads,
            message.probe_bytes,
            message.only,
            self._target_settings(token),
            root=Path(through(self._root)),
            memo=Path(receiver_folder, "checksum"),
            memo_scope=_MEMO_SCOPE,
            name=", ".join(map(str, self._config.paths)),
            from_disk=from_disk,
        )
        if self._child is not None and self._child is self._replaced:
            self._fail_outcomes("everything is compared instead")
            await self._end_replaced()

        async def begin() -> None:
            """Prepare the replica, and hand the checksum comparison to the receiving process."""
            if from_disk:
                await asyncio.to_thread(self._journal.watch_disk, self._root)
            if changes and not self._is_room_checked:  # Only the first pass: applications wait for the last one.
                self._is_room_checked = True
                await self._snapshot.check_room(None)
            child = await self._receiver(changes=changes)
            for part in names:
                await calls.AddPassPaths(token, part).send(child.do)
            await command.send(child.do, sock.fileno())

        if not changes:
            self._comparing.add(token)
        try:
            answer = await self._answer_after(token, sock, begin)
        finally:
            self._comparing.discard(token)
        self._is_read_from_disk |= from_disk and answer.error is None
        if changes:
            self._distrust_if_failed(answer)

    async def _receive_resync(self, sock: socket.socket, message: messages.ExpectResync) -> None:
        """Receive on `sock` the resync from the activity log that `message` announces, and send the primary the result.

        An I/O error on this node flags its replica as untrusted.
        """

        async def begin() -> None:
            """Hand the resync and this node's own differences to the receiving process."""
            await self._end_replaced()
            await self._snapshot.check_room(message.expected_bytes)
            # Search the replica before waiting for the child, which may still be starting. If the search began only
            # after that wait, the primary's TLS handshake could time out.
            with os.fdopen(as_memory_file(await self._paths_that_differ())) as differences:
                child = await self._receiver(changes=True)
                command = calls.ReceiveResync(self._root, self._target_settings(message.token))
                await command.send(child.do, sock.fileno(), differences.fileno())

        self._distrust_if_failed(await self._answer_after(message.token, sock, begin))

    async def _paths_that_differ(self) -> Message:
        """Return the paths that this node's activity log lists as changed, as a message for the primary.

        With TLS the search may take only three seconds; after that the result is `{"everything": True}`.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(_SEARCH_S if self._keys else None):
                return await asyncio.to_thread(self._journal.paths_that_differ, self._root)
        return {"everything": True}

    def _distrust_if_failed(self, answer: calls.PassEnded) -> None:
        """Store this node's error from `answer` in `own_error`, and flag the replica as untrusted if it is an I/O
        error.

        The next resync then reads the whole replica from the disk.
        """
        self.own_error = _own_error(answer)
        if names_errno(self.own_error, errno.EIO):
            with suppress(OSError):  # the flag file may be on the failed disk
                self._journal.distrust()

    async def _answer_after(
        self, token: int, sock: socket.socket, begin: Callable[[], Awaitable[None]]
    ) -> calls.PassEnded:
        """Start a comparison or resync by awaiting `begin`, wait for its result, send that to the primary and return
        it.

        `token` identifies the work. `begin` hands `sock` to the receiving process; it is then closed here. Errors are
        put into the result, and not raised. After a full disk, the next resync waits for room.
        """
        outcome = self._outcomes[token] = asyncio.get_running_loop().create_future()
        try:
            with sock:
                await begin()
            answer: calls.PassEnded = await outcome
        except (OSError, FarmError) as error:
            answer = calls.PassEnded(token, error=reason_and_file(error))
        finally:
            del self._outcomes[token]
            self.progress = None
        if answer.error is not None:
            folder = self._receiver_folder  # The confined child knows this folder only by its descriptor.
            cause = answer.error.replace(f"{through(folder)}/", f"{os.fsdecode(path_of(folder))}/")
            answer = replace(answer, error=cause)
            _log.warning("a pass or resync ended early: %s", cause)
            for code in NO_ROOM:
                if names_errno(_own_error(answer), code):
                    self._snapshot.note_failure(cause, code)
        self._say(messages.TargetEnded(answer).encode())
        return answer

    def _fail_outcomes(self, cause: str) -> None:
        for token, outcome in self._outcomes.items():
            if not outcome.done():
                outcome.set_result(calls.PassEnded(token, error=cause))

    async def _pace_pass(self, child: ChildProcess, read_bytes_s: int) -> None:
        """Tell `child` to read at most `read_bytes_s` in its running checksum comparison. Errors are ignored."""
        with suppress(FarmError):
            await calls.PacePass(read_bytes_s).send(child.do)

    def _target_settings(self, token: int) -> calls.TargetSettings:
        keys, peer = self._config.keys, node_name(self._config.other)
        before = f"{through(self._receiver_folder)}/{self._snapshot.before.name}"
        return calls.TargetSettings(token, self._config.exclude, keys, peer, before)

    async def _receive_stream(self, sock: socket.socket, message: messages.ExpectStream) -> None:
        """Hand the primary's stream of changes on `sock` to the receiving process. Drop the peer if that fails."""
        try:
            await self._end_replaced()
            child = self._with_stream = await self._receiver(changes=True)
            tls = self._keys.for_data_path(self._config.other) if self._keys else None
            command = calls.ReceiveStream(
                Path(through(self._root)),
                message.token,
                message.epoch,
                self._receiver_folder,
                self._config.exclude,
                tls,
            )
            with sock:
                await command.send(child.do, sock.fileno())
        except FarmError as error:
            self._drop_peer(f"this node could not receive the primary's changes: {error}")

    async def _end_replaced(self) -> None:
        """End the receiving process if the primary has announced a new replication stream in place of that process's.

        That child knows inodes that a resync may replace. So the new stream, and a resync before it, need a new child.
        """
        async with self._child_lock:
            if self._child is None or self._child is not self._replaced:
                return
            child, self._child = self._child, None
        await child.end()

    def _on_event(self, child: ChildProcess, data: Message) -> None:
        """Handle an event of the receiving process: pass progress and results on, and react to its failures."""
        match event := calls.WorkerEvent.decode(data):
            case calls.PassCounted():
                self.progress = PassProgress.read(event.progress)
                self._say(messages.TargetCounted(event).encode())
            case calls.PassFound():
                self._say(messages.TargetFound(event).encode())
            case calls.PassEnded(token) if token in self._outcomes and not self._outcomes[token].done():
                self._outcomes[token].set_result(event)
            case calls.StreamEnded() if child is self._child:
                # A primary that resigns also ends the stream, and its `Resigned` may come later if its disk hangs.
                self._lose_stream(child, event.text, self._config.peer_timeout_s)
                if event.code in NO_ROOM:
                    self._snapshot.note_failure(event.text, event.code)
            case calls.UndoLogFailed():
                _log.warning("the undo log has failed: %r", event.text)
                self._snapshot.note_failure(event.text, event.code)
            case calls.WorkerGone() if child is self._child:
                self._lose_stream(child, "", 0.0)

    def _lose_stream(self, child: ChildProcess, cause: str, wait_s: float) -> None:
        """Fail all running comparisons and resyncs, because the replication stream of `child` has ended with `cause`.

        After `wait_s` the peer is disconnected, unless the stream has been replaced by then.
        """
        self._fail_outcomes("the receiving process ended")
        why = f"the stream ended: {cause or 'the primary closed it'}"
        asyncio.get_running_loop().call_later(wait_s, self._stream_ended, child, why)

    def _stream_ended(self, child: ChildProcess, why: str) -> None:
        """Drop the peer for the reason `why`, unless the stream of `child` has been replaced meanwhile."""
        if child is self._child and child is not self._replaced:
            self._drop_peer(why)


def _own_error(answer: calls.PassEnded) -> str:
    """Return the error of `answer` if it happened on this node; "" after a success or an error on the primary."""
    return "" if answer.failed_on_source else answer.error or ""


def _setting(shape: Message, name: str) -> str:
    """Describe the setting `name` of a `MirrorConfig.shape` in words, such as "no exclusions"."""
    value = shape.get(name)
    listed = ", ".join(map(str, value)) if isinstance(value, list) else value
    match name:
        case "directories":
            return f"the directories {listed}" if value else "a single directory"
        case "exclude":
            return f"the exclusions {listed}" if value else "no exclusions"
        case "image" if isinstance(value, str):
            return f"an image in {value}, its first directory"
        case "image":
            return "an image" if value else "no image"
    return f"{name} = {value}"
