# SPDX-License-Identifier: Apache-2.0
"""The primary's side of a resync: makes the peer's replica equal, then attaches the stream of changes.

If the activity logs of both nodes say what differs, the data path sends only that (`farmd.mirror.resync.log_resync`).
Otherwise the checksum engine compares both replicas in several passes. Applications write meanwhile, but each pass
usually finds less than the one before. During the last pass changes are frozen. Then both replicas are equal, and the
stream is attached: every later change goes to both nodes.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from farmd.base.errors import FarmError, PeerError
from farmd.base.files.handles import through
from farmd.base.findings.catalogue.agent import PEER_FAILED, RESYNC_INCOMPLETE, RESYNC_TIMED_OUT
from farmd.base.findings.catalogue.resync import SOURCE_UNREADABLE, VERIFY_FOUND_TOO_MUCH, MustCompareAll
from farmd.base.phrases import counted
from farmd.cluster.node_tls.keys import Keys, node_name
from farmd.config.mirror.reader import MirrorConfig
from farmd.files.copying.beneath import DISK_ERRORS
from farmd.files.copying.checksum import Difference, DifferenceKind, Options, PassMode, PassProgress, Reads
from farmd.mirror.connection.peer import ConnectionKind, MirrorPeer
from farmd.mirror.node import peer_messages as messages
from farmd.mirror.node.local.disk import NO_ROOM, names_errno
from farmd.mirror.node.local.worker_calls import PassEnded
from farmd.mirror.node.replication.last_verify import LastVerify
from farmd.mirror.node.replication.primary import PrimarySide
from farmd.mirror.resync.checksum_pass import ChecksumPass, in_parts
from farmd.mirror.resync.frames import WRITE_LESS

_log = logging.getLogger(__name__)
_MOST_FREEZE_FACTOR = 8
"""The last pass gets at most this many times `freeze_s`. A secondary that hangs must not stop programs for longer."""
ANSWER_S = 30.0
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 1.0, 30.0
_QUICK_S = 0.25
"""If a pass takes less than this many seconds, the next pass is the last."""
_MOST_PASSES = 5
"""At most this many passes run before the last one, during which changes are frozen."""
PROBE_BYTES = 8 << 20
"""A diff sends this many bytes to measure the link's speed."""
READ_FACTOR = 8
"""A throttled pass may read this many bytes for each byte that it may send: reading disturbs applications less."""
_PATH_SHOWN = 200
"""An error shows at most this many characters of a path."""
NOT_COMPARED = (DifferenceKind.UNREADABLE, DifferenceKind.CHANGING)


class TooManyFindings(FarmError):
    """A verify has found more than its report holds. `first_findings` are those that fit."""

    def __init__(self, findings: list[Difference]) -> None:
        error = VERIFY_FOUND_TOO_MUCH.error(count=len(findings))
        super().__init__(error.subject, error.cause, error.next_step)
        self.finding, self.values, self.first_findings = error.finding, error.values, findings


@dataclass(slots=True)
class RunningWork:
    """A running resync or comparison, as the status shows it."""

    what: str
    began: float = field(default_factory=time.monotonic)
    pass_began: float = field(default_factory=time.monotonic)
    passes: int = 0
    bytes_moved: int = 0
    """Bytes of contents that finished passes have sent."""
    names_differing: int = 0
    freezes_changes: bool = False
    """Applications wait for this pass, so its speed is not limited."""


class Resync:
    """Runs resyncs, and single passes of the checksum engine for comparisons. Every method may raise FarmError."""

    def __init__(
        self,
        config: MirrorConfig,
        keys: Keys | None,
        receiver_folder: Path,
        root: int,
        peer: MirrorPeer,
        pace_log_resync: Callable[[int], Awaitable[None]],
    ) -> None:
        """Start with no resync running, and handle the reports that `peer` sends about comparisons.

        `root` is a descriptor of the replica. `receiver_folder` holds the checksum engine's notes. `pace_log_resync`
        sets the bytes per second of a resync from the activity log.
        """
        self.config, self._keys, self._receiver_folder, self.root = config, keys, receiver_folder, root
        self._peer, self._pace_log_resync = peer, pace_log_resync
        self._answers: dict[int, asyncio.Future[PassEnded]] = {}
        self._findings_by_token: dict[int, list[Difference]] = {}
        self._checksum_pass: ChecksumPass | None = None
        self._rate = self.ceiling_bytes_s = config.rate_bytes_s
        """`ceiling_bytes_s` is the administrator's limit. `_rate` is the present limit, which `pace` sets. 0: none."""
        self.running: RunningWork | None = None
        self.last: dict[str, Any] | None = None
        """Result of the last complete resync: plan, passes, bytes moved, names and seconds."""
        self.last_verify = LastVerify(config, peer, receiver_folder.parent)
        self.failures_for_room = 0
        """How many resyncs in a row have failed on a full disk, since the last request to resync."""
        self._pause_s = _FIRST_PAUSE_S
        self._last_pass_s = config.freeze_s
        """The time limit of the last pass. Each timeout doubles it, up to a maximum. A successful resync resets it.

        That pass looks at every name, so no fixed limit is enough for every tree.
        """
        self._next_try_s = 0.0
        """After a timeout of the last pass, the next try waits until this monotonic time. Programs write meanwhile."""
        self._target_progress: PassProgress | None = None
        peer.handlers |= messages.TargetCounted.handled_by(self._on_progress)
        peer.handlers |= messages.TargetFound.handled_by(self._on_found)
        peer.handlers |= messages.TargetEnded.handled_by(self._on_answer)

    async def limit(self, rate_bytes_s: int) -> None:
        """Limit from now on how many bytes of contents resyncs send per second; 0: no limit."""
        self._rate = self.ceiling_bytes_s = rate_bytes_s
        if self._checksum_pass is not None and self.may_be_throttled:
            self._checksum_pass.limit(rate_bytes_s)
        await self._pace_log_resync(rate_bytes_s)

    @property
    def may_be_throttled(self) -> bool:
        """Whether a resync or comparison runs while applications write, so that it may have to be throttled."""
        return self.running is not None and not self.running.freezes_changes

    async def pace(self, rate_bytes_s: int) -> None:
        """Set the current rate at which a resync or comparison sends, and in proportion reads on both nodes.

        0 means no limit. Unlike `limit`, this leaves the administrator's ceiling as it is. A comparison that has frozen
        changes is not slowed down.
        """
        self._rate, reads = rate_bytes_s, READ_FACTOR * rate_bytes_s
        if self._checksum_pass is not None and self.may_be_throttled:
            self._checksum_pass.limit(rate_bytes_s, reads)
            self._peer.send_message(messages.PassPace(reads).encode())
        await self._pace_log_resync(rate_bytes_s)

    def _on_found(self, message: messages.TargetFound) -> None:
        """Collect the differences that the peer has found in a running comparison. Its final answer
        follows them all.
        """
        if message.event.token in self._answers:
            self._findings_by_token.setdefault(message.event.token, []).extend(message.event.findings)

    def _on_answer(self, message: messages.TargetEnded) -> None:
        """Wake the task, if any, that waits for the peer's final answer to a checksum comparison or resync."""
        waiting = self._answers.get(message.event.token)
        if waiting is not None and not waiting.done():
            waiting.set_result(message.event)

    def progress(self) -> PassProgress | None:
        """Return the counters of the running checksum comparison, or None if none runs.

        The peer's counters are preferred, because the receiving side knows best what is left.
        """
        if self._checksum_pass is None:
            return None
        local = self._checksum_pass.progress()
        return (
            replace(self._target_progress, bytes_sent=local.bytes_sent) if self._target_progress is not None else local
        )

    def _on_progress(self, message: messages.TargetCounted) -> None:
        """Store the counters that the peer reports for the running checksum comparison. Others are ignored."""
        if message.event.token in self._answers and self._checksum_pass is not None:
            self._target_progress = PassProgress.read(message.event.progress)

    def delete_memos(self) -> None:
        """Delete the checksum engine's memos (its notes of equal files), so that the next pass reads every file."""
        for path in self._receiver_folder.glob("checksum*"):
            path.unlink()

    async def run(self, primary: PrimarySide, epoch: int) -> None:
        """Make the peer's replica equal to this node's, then start the replication stream under `epoch`.

        Uses the activity log if that suffices, and otherwise compares all files. Raises FarmError; failures on a full
        disk are counted in `failures_for_room`.
        """
        try:
            await self._make_equal(primary, epoch)
        except FarmError as error:
            self.failures_for_room = self.failures_for_room + 1 if names_errno(str(error), *NO_ROOM) else 0
            raise
        self.forget_failures()
        self._last_pass_s = self.config.freeze_s

    def forget_failures(self) -> None:
        """Reset the count of failed resyncs and the retry pause, after a success or a person's request."""
        self.failures_for_room, self._pause_s = 0, _FIRST_PAUSE_S

    def next_pause_s(self, error: Exception) -> float:
        """Return the seconds to wait after a resync has failed with `error`, and double the pause for the next time.

        The longer pause, of at most 30 s, applies only if `error` is the peer's failure.

        A bad disk there may last for days, and each try writes an event on both nodes and may freeze changes.
        """
        pause_s = self._pause_s if isinstance(error, PeerError) else _FIRST_PAUSE_S
        self._pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
        return pause_s

    async def _make_equal(self, primary: PrimarySide, epoch: int) -> None:
        """Resync the peer from the activity log, or by a full comparison if the log does not suffice.

        Afterwards the replication stream runs under `epoch`.
        """
        self._rate = self.ceiling_bytes_s
        self.last_verify.remind_peer()  # A resync from the log does not fix what a verify has found.
        if not await primary.must_compare_everything():
            try:
                await self._resync_from_log(primary, epoch)
                return
            except (MustCompareAll, PeerError) as error:
                # The stream that `_resync_from_log` announced was closed unused. The target treats a stream's end as a
                # failure, unless a newer stream was announced. So announce one, and never open it.
                self._peer.send_message(messages.ExpectStream(_token(), epoch).encode())
                if not isinstance(error, MustCompareAll):
                    raise
                _log.warning("%s", error)
                await primary.mark_everything()
        await self._resync_by_comparing(primary, epoch)

    async def _resync_from_log(self, primary: PrimarySide, epoch: int) -> None:
        """Send the peer only the changes that the activity logs list, then start the replication stream under `epoch`.

        The result is stored in `last`. Raises MustCompareAll if the logs do not suffice.
        """
        self.running = RunningWork("resync from the log")
        try:
            expected_bytes = (await primary.stats()).get("dirty_bytes", 0)
            log_token, token = _token(), _token()
            # Announce the stream first: that makes the target end the old stream's child before the resync begins.
            self._peer.send_message(messages.ExpectStream(token, epoch).encode())
            self._peer.send_message(messages.ExpectResync(log_token, self.config.shape, expected_bytes).encode())
            async with self._expecting_answer(log_token):
                link = await self._peer.call(ConnectionKind.LOG_RESYNC, log_token)
                with link, await self._peer.call(ConnectionKind.STREAM, token) as stream:
                    result = await primary.resync_from_log(link, stream, token, epoch, self._rate)
            self.last = {"plan": "log", "passes": result.rounds, "bytes_moved": result.bytes_moved}
            self.last |= {"names": result.files, "seconds": result.seconds}
        finally:
            self.running = None

    async def _resync_by_comparing(self, primary: PrimarySide, epoch: int) -> None:
        """Resync the peer by comparing and copying all files repeatedly, the last time with changes frozen.

        Then start the replication stream under `epoch`, clear the last verify's differences, and store the result in
        `last`.
        """
        self.running = work = RunningWork("resync")
        try:
            await asyncio.sleep(self._next_try_s - time.monotonic())
            for _ in range(_MOST_PASSES):
                settled_ns = time.time_ns()
                async with changes_frozen(primary):
                    pass  # Only wait for the writes that began before `settled_ns`: see `cext/checksum/memo.h`.
                began = time.monotonic()
                await self._copying_pass(work, self._rate, settled_ns)
                if time.monotonic() - began < _QUICK_S:
                    break
            async with changes_frozen(primary):
                work.freezes_changes = True
                await self._last_pass(primary, work, epoch)
            self.last_verify.record_result()
            self.last = {"plan": "compare", "passes": work.passes, "bytes_moved": work.bytes_moved}
            self.last |= {"names": work.names_differing, "seconds": round(time.monotonic() - work.began, 3)}
        finally:
            self.running = None

    async def _last_pass(self, primary: PrimarySide, work: RunningWork, epoch: int) -> None:
        """Copy the remaining differences while the caller has frozen changes, then start replicating under `epoch`.

        The counters are added to `work`. Raises FarmError if a name could not be read or compared, or if the copying
        times out; the next try then gets more time.
        """
        try:
            async with asyncio.timeout(self._last_pass_s):
                counters, findings = await self._copying_pass(work, 0)
        except TimeoutError as error:
            within_s = self._last_pass_s
            self._last_pass_s = min(2 * self._last_pass_s, _MOST_FREEZE_FACTOR * self.config.freeze_s)
            self._next_try_s = time.monotonic() + self._last_pass_s
            raise RESYNC_TIMED_OUT.error(
                within_s=within_s, next_s=self._last_pass_s, write_less=WRITE_LESS, folder=self._receiver_folder
            ) from error
        if bad := disk_errors(findings):
            first = os.fsdecode(self.config.shown_path(bad[0]))[:_PATH_SHOWN]
            why = os.strerror(
                next(finding.error for finding in findings if finding.path == bad[0] and finding.error in DISK_ERRORS)
            )
            names = counted(len(bad), "file or folder", "files or folders")
            raise SOURCE_UNREADABLE.error(names=names, cause=why.lower(), path=first, mirror=self.config.name)
        if counters["errors"] or counters["files_changing"]:
            cause = f"{counted(counters['errors'] + counters['files_changing'], 'name')} could not be compared"
            step = (
                "Look at that path on both nodes. Unmount what is mounted on it, shorten it if it is over 32 KiB, or "
                "stop the program that holds a file lease (F_SETLEASE) on it or writes to it without the mirror"
            )
            for finding in [candidate for candidate in findings if candidate.kind in NOT_COMPARED][:1]:
                cause += f", the first is {os.fsdecode(self.config.shown_path(finding.path))[:_PATH_SHOWN]}"
                if finding.error == errno.E2BIG:
                    step = "It has too many extended attributes: copy it to another name without them, and remove it"
            step += ". The resync is tried again. What you remove on the primary is removed from both replicas"
            raise RESYNC_INCOMPLETE.error(cause=cause, remedy=step)
        await self.attach_stream(primary, epoch)

    async def attach_stream(self, primary: PrimarySide, epoch: int, *, anew: bool = False) -> None:
        """Open a new replication stream under `epoch`, which sends the peer every change from now on.

        With `anew`, end the current stream first.
        """
        token = _token()
        # Send the new token first, so that the peer does not treat the end of the old stream as a failure.
        self._peer.send_message(messages.ExpectStream(token, epoch).encode())
        if anew:
            await primary.end_stream()
        with await self._peer.call(ConnectionKind.STREAM, token) as sock:
            await primary.attach(sock, token, epoch)

    async def _copying_pass(
        self, work: RunningWork, rate: int, settled_ns: int = 0
    ) -> tuple[dict[str, int], list[Difference]]:
        """Compare all files once, and copy the differences to the peer. Return the counters and the differences.

        `rate` is in bytes a second; 0: no limit. The counters are also added to `work`. All writes that began before
        the time `settled_ns` must have ended.
        """
        counters, findings = await self.run_pass(PassMode.COPY, Reads.QUICK, rate=rate, settled_ns=settled_ns)
        work.passes += 1
        work.pass_began = time.monotonic()
        work.bytes_moved += counters["bytes_differing"]
        work.names_differing += counters["files_differing"]
        return counters, findings

    async def run_pass(
        self, mode: PassMode, reads: Reads, *, rate: int = 0, only: tuple[bytes, ...] | None = None, settled_ns: int = 0
    ) -> tuple[dict[str, int], list[Difference]]:
        """Run the checksum engine once over both replicas, and return the peer's counters and the differences found.

        `mode` says whether to copy or only compare, and `reads` whether to read all contents. `only` restricts the run
        to those paths, and `rate` limits the bytes sent per second (0: no limit). All writes that began before the time
        `settled_ns` must have ended. Raises FarmError, which is TooManyFindings if a verify finds more than its report
        holds.
        """
        token = _token()
        for names in in_parts(only or (), lambda path: path):
            self._peer.send_message(messages.PassPaths(token, names).encode())
        probe = PROBE_BYTES if mode is PassMode.DIFF else 0
        async with self._expecting_answer(token) as answered:
            self._peer.send_message(
                messages.ExpectPass(token, mode, reads, probe, self.config.shape, only is not None).encode()
            )
            sock = await self._peer.call(ConnectionKind.CHECKSUM_PASS, token)
            options = Options(Path(through(self.root)), self._receiver_folder / "checksum", mode, reads, only)
            options = replace(options, rate_bytes_s=rate, probe_bytes=probe, excluded=self.config.exclude)
            options = replace(options, name=", ".join(map(str, self.config.paths)), settled_ns=settled_ns)
            checksum_pass = self._checksum_pass = ChecksumPass(options)
            name = node_name(self.config.other)
            try:
                await asyncio.to_thread(checksum_pass.run, sock, source=True, keys=self._keys, peer=name)
            finally:
                checksum_pass.stop()
                self._checksum_pass = self._target_progress = None
            done, _ = await asyncio.wait([answered], timeout=ANSWER_S)
            if not done:
                raise _peer_error(f"it did not answer within {ANSWER_S:g} s")
            answer = answered.result()
            if answer.error is not None or answer.progress is None:
                raise _peer_error(answer.error or "its answer has no counters")
        findings = self._findings_by_token.pop(token, [])
        if answer.more and mode is PassMode.VERIFY:
            raise TooManyFindings(findings)
        return answer.progress, findings

    @asynccontextmanager
    async def _expecting_answer(self, token: int) -> AsyncIterator[asyncio.Future[PassEnded]]:
        """Yield a future for the peer's answer to the pass or resync with `token`.

        If the work fails and the peer sends a reason, raise the peer's reason. This node's own error may say only that
        the connection broke. But if the peer only repeats this node's error, raise that error as this node's.
        """
        self._findings_by_token.clear()
        answered = self._answers[token] = asyncio.get_running_loop().create_future()
        try:
            yield answered
        except MustCompareAll:
            raise
        except FarmError as error:
            await asyncio.wait([answered], timeout=2)
            answer = answered.result() if answered.done() else PassEnded(token)
            if answer.error is not None and not answer.failed_on_source:
                raise _peer_error(answer.error) from error
            raise
        finally:
            self._answers.pop(token).cancel()


def disk_errors(findings: list[Difference]) -> list[bytes]:
    """Return the sorted, distinct paths in `findings` that the primary's disk has failed to read."""
    return sorted(
        {
            finding.path
            for finding in findings
            if finding.kind is DifferenceKind.UNREADABLE and finding.error in DISK_ERRORS
        }
    )


def _peer_error(cause: str) -> FarmError:
    """Return the PEER_FAILED error for a `cause` that the peer has reported. Agents send it as one sentence."""
    return PEER_FAILED.error(cause=cause.removeprefix("the peer: "))


@asynccontextmanager
async def changes_frozen(primary: PrimarySide) -> AsyncIterator[None]:
    """Make applications' writes on `primary` wait during the `async with` block.

    They resume afterwards, even after an error or a cancellation.
    """
    try:
        await primary.freeze()
        yield
    finally:
        await asyncio.shield(primary.thaw())


def _token() -> int:
    """Return a random token that pairs a connection with the message that announces it."""
    return random.SystemRandom().randrange(1, 1 << 63)
