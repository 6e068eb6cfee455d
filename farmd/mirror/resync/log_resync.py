# SPDX-License-Identifier: Apache-2.0
"""The primary's side of a resync from the activity log: carries out the steps whose order is in `steps`.

That module also explains *round*, *last round* and *frozen*. An *extent* is a part of the tree that has one entry, its
*mark*, in the log. An extent is *suspect* if the log does not know what has changed in it.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from farmd.base.errors import FarmError, reason
from farmd.base.findings.catalogue.resync import (
    FOLDERS_TOO_DEEP,
    FRAME_IS_NO_LOG,
    LOG_RESYNC_CANNOT_READ,
    PATHS_NOT_FOUND,
    SOURCE_FILE_UNREADABLE,
    TARGET_LOG_SAYS_EVERYTHING,
)
from farmd.files.copying.beneath import DISK_ERRORS
from farmd.files.copying.native import excludes
from farmd.mirror.activitylog.extents import BLOCK_BYTES, BLOCKS_PER_EXTENT, EXTENT_BYTES, Bitmap, ExtentKind, Mark
from farmd.mirror.activitylog.inode_paths import InodePaths, Unfindable, extents_of_names, names_of
from farmd.mirror.activitylog.log_manager import LogManager
from farmd.mirror.activitylog.ranges import Range
from farmd.mirror.resync.frames import FieldsOf, FrameSocket, Meta, Op, path_from
from farmd.mirror.resync.pace import RateLimiter
from farmd.mirror.resync.round import RoundSender, RoundWork
from farmd.mirror.resync.steps import AFTER_FAILURE, ResyncStep, resync_steps

_QUICK_S = 0.25
"""If a round takes less than this many seconds and skips no file, the last round follows."""
_FEW_BYTES, _FEW_EXTENTS = 32 << 20, 1024
"""If the log names no more than this, the resync may skip to its last round: see `LogResync.has_little`."""
_SYNC_BYTES = 512 << 20
"""If a round sent more than this and skipped no file, both nodes sync their disks, and the log forgets the data.

After an interruption, the next resync then need not send that data again.
"""


@dataclass(slots=True)
class LogResyncResult:
    """What a resync did. `frozen_s`: the longest time for which changes were frozen."""

    rounds: int = 0
    files: int = 0
    bytes_moved: int = 0
    frozen_s: float = 0.0
    seconds: float = 0.0


class LogResync:
    """One resync over one connection. `run` blocks; call it once. `steps` calls the other public methods."""

    def __init__(
        self,
        log_manager: LogManager,
        root: int,
        link: FrameSocket,
        rate_bytes_s: Callable[[], int],
        freeze_s: float,
        excluded: tuple[str, ...],
    ) -> None:
        """Set up a resync of the replica below the descriptor `root`, to the peer on `link`.

        `rate_bytes_s` returns the limit while applications write; 0 means none. `freeze_s` limits how long writes are
        frozen for the last round. Paths that match the patterns in `excluded` are not sent.
        """
        self._log_manager, self._root, self._link = log_manager, root, link
        self._rate_bytes_s, self._freeze_s, self._excluded = rate_bytes_s, freeze_s, excluded
        self._limiter = RateLimiter(time.monotonic_ns())
        self._frozen_at: float | None = None
        """Since when changes are frozen."""
        self._round_began = 0.0
        self._sender: RoundSender
        """The sender of the current round, or of the round that has just ended."""
        self._work = RoundWork()
        """What the next round must send besides what the log names."""
        self.result = LogResyncResult()

    def run(self, attach: Callable[[], None]) -> LogResyncResult:
        """Make the peer's replica equal to this node's, and return the resync's counters. Blocks.

        `attach` is called while changes are frozen and both replicas are equal; it must start the replication stream.
        Raises MustCompareAll if the activity logs do not suffice, or another FarmError.
        """
        began = time.monotonic()
        actions: dict[ResyncStep, Callable[[], None]] = {
            ResyncStep.RECEIVE_BITMAP: self._receive_bitmap,
            ResyncStep.FIND_NAMES: self._find_names,
            ResyncStep.TAKE: self._begin_round,
            ResyncStep.SEND: self._send,
            ResyncStep.AWAIT_APPLIED: self._await_applied,
            ResyncStep.SYNC_DISKS: self._sync_disks,
            ResyncStep.FORGET_SENT: self._forget_sent,
            ResyncStep.FREEZE: self._freeze,
            ResyncStep.ATTACH: attach,
            ResyncStep.THAW: self._thaw,
            ResyncStep.GIVE_BACK: self._log_manager.give_back,
        }
        try:
            for step in resync_steps(self):
                actions[step]()
        except BaseException as error:
            for step in AFTER_FAILURE:
                actions[step]()
            if isinstance(error, RecursionError) or (isinstance(error, OSError) and error.errno == errno.ENAMETOOLONG):
                raise FOLDERS_TOO_DEEP.error() from error
            # A full comparison names the bad files. E2BIG: Linux cannot list that many extended attributes.
            if isinstance(error, OSError) and error.errno in (*DISK_ERRORS, errno.E2BIG):
                raise SOURCE_FILE_UNREADABLE.error() from error
            if isinstance(error, OSError):
                raise LOG_RESYNC_CANNOT_READ.error(cause=reason(error)) from error
            raise
        with suppress(FarmError):
            self._link.send(Op.ANSWER)  # From the primary, this means that the resync is over.
            self._link.flush()
        self.result.seconds = round(time.monotonic() - began, 4)
        return self.result

    # ---- what the order of steps depends on ----

    def log_says_everything(self) -> bool:
        """Return whether the activity log has stopped tracking extents, so that everything must be compared."""
        return self._log_manager.everything

    def has_little(self) -> bool:
        """Return whether so little is left to send that the resync's last round, which freezes writes, can follow.

        That is at most `_FEW_EXTENTS` entries of the activity log, and `_FEW_BYTES`.

        The answer is always no while `_work` is not empty, or while the log has an extent that is suspect, WHOLE or
        NAME (see `ActivityLog.has_little`).

        The last round ignores the rate limit. So before the first round, "little" is also at most what the rate limit
        allows in `_QUICK_S`. Later rounds do not use this lower threshold: programs might write more than that during
        every round, and the resync might never end.
        """
        rate = 0 if self.result.rounds else self._rate_bytes_s()
        few_bytes = min(_FEW_BYTES, int(rate * _QUICK_S)) if rate else _FEW_BYTES
        return self._work.empty and self._log_manager.has_little(_FEW_EXTENTS, few_bytes // BLOCK_BYTES)

    def was_quick(self) -> bool:
        """Return whether the resync's previous round of sending took under 0.25 s, so that the last
        round can follow.
        """
        return time.monotonic() - self._round_began < _QUICK_S

    def sent_much(self) -> bool:
        """Return whether the resync's previous round sent over 512 MiB, so that both disks should be synced."""
        return self._sender.content_bytes > _SYNC_BYTES

    def is_complete(self) -> bool:
        """Return whether the resync's previous round of sending has left no file for the next round."""
        return self._work.empty

    # ---- the steps ----

    def _receive_bitmap(self) -> None:
        """Read the paths that the target's own activity log names, as work for the first round. Raises FarmError."""
        self._link.flush()
        op, meta, _ = self._link.receive()
        if op is not Op.BITMAP:
            raise FRAME_IS_NO_LOG.error()
        if meta.get("everything"):
            raise TARGET_LOG_SAYS_EVERYTHING.error()
        with FieldsOf("an activity log"):
            files = {path_from(path): [_range(*pair) for pair in ranges] for path, ranges in meta["files"]}
            self._work = RoundWork(_paths(meta["paths"]), _paths(meta["folders"]), files)

    def _find_names(self) -> None:
        """Search the tree for the unknown names of hard-linked files, and mark the next round's paths in the activity
        log.

        Raises PATHS_NOT_FOUND if the search misses a file's names.
        """
        work = self._work
        if work.unknown_names:
            paths, missing = names_of(self._root, work.unknown_names, lambda path: excludes(self._excluded, path))
            if missing:
                raise PATHS_NOT_FOUND.error(count=len(missing))
            work.found_by_search = paths - work.paths
            work.paths |= paths
            work.unknown_names.clear()
        self._mark(work.paths)

    def _mark(self, paths: set[bytes]) -> None:
        """Put paths into this node's log before the target changes them.

        The target's log names files by handle, and a file that this resync recreates gets a new handle. So after an
        interruption the target's log might not name these paths.
        """
        if extents := list(extents_of_names(self._root, paths)):
            with self._log_manager.changing_for("the resync") as log:
                for extent in extents:
                    log.note_coarse(extent)

    def _begin_round(self) -> None:
        """Begin one round of sending: take the current differences out of the activity log, and
        make a sender for them.
        """
        self._round_began = time.monotonic()
        frozen = self._frozen_at is not None
        self._sender = RoundSender(
            self._root, self._link, self._log_manager.take(), frozen=frozen, paced=self._paced, excluded=self._excluded
        )

    def _send(self) -> None:
        """Send the peer the differences taken from the activity log for this round, and what the previous round has
        left.
        """
        self._sender.send(self._work)

    def _await_applied(self) -> None:
        """Wait until the target has applied the round, then keep its leftover work and add up its counters."""
        self._sender.await_applied()
        self._work = self._sender.left
        self.result.rounds += 1
        self.result.files += self._sender.files
        self.result.bytes_moved += self._sender.content_bytes

    def _sync_disks(self) -> None:
        self._sender.make_durable()

    def _forget_sent(self) -> None:
        """Remove the sent blocks from the activity log, once both nodes have recorded that their disks are synced.

        They record that by raising their tally (see `farmd.mirror.protocol.tally`).
        """
        self._log_manager.await_tally(lambda: not self._link.is_aborted)
        with self._log_manager.changing_for("the resync") as log:
            log.forget_sent()

    def _freeze(self) -> None:
        """Make applications' changes wait for the last round, and start its time limit."""
        self._frozen_at = time.monotonic()
        self._link.limit(self._freeze_s)
        self._log_manager.fs.freeze()

    def _thaw(self) -> None:
        """Let applications' changes go on if they are frozen, and record how long they had to wait."""
        if self._frozen_at is not None:
            self._log_manager.fs.thaw()
            self._link.limit(None)
            self.result.frozen_s = round(max(self.result.frozen_s, time.monotonic() - self._frozen_at), 4)
            self._frozen_at = None

    def _paced(self, size: int) -> None:
        """Sleep as long as the rate limit demands after `size` bytes were sent, unless changes are frozen."""
        if self._frozen_at is None and (rate := self._rate_bytes_s()):
            wait_ns = self._limiter.take(size, time.monotonic_ns(), rate)
            if wait_ns:
                self._link.flush()
                time.sleep(wait_ns / 1e9)


def differences_by_path(root: int, bitmap: Bitmap) -> Meta:
    """Translate the standby's activity log `bitmap` into a message of changed `paths`, `folders` and `files`.

    The log has file handles, which are valid on one node only; they are looked up below the descriptor `root`. The
    result is `{"everything": True}` if the log says so, or a path cannot be found.

    Files that are gone are left out: the log has the directory that they were in. A file that is marked as a whole is
    listed with all its names, because the primary may have another file under any of them. Raises OSError.
    """
    everything: Meta = {"everything": True}
    if bitmap.everything:
        return everything
    places = InodePaths(root, bitmap.last_seen)
    files: dict[bytes, list[Range]] = {}
    linked: set[bytes] = set()
    try:
        paths, folders = places.paths_and_folders(bitmap.marks)
        for extent, mark in sorted(bitmap.marks.items()):
            if (
                extent.kind not in (ExtentKind.NAME, ExtentKind.NAMES)
                and (inode := places.inode(extent.handle)) is not None
            ):
                os.close(inode.fd)
                if extent.kind is ExtentKind.WHOLE:
                    paths.add(inode.path)
                    if inode.st.st_nlink > 1 and stat.S_ISREG(inode.st.st_mode):
                        linked.add(extent.handle)
                elif not stat.S_ISREG(inode.st.st_mode):
                    # This mark covers only attributes. A directory in `paths` would be sent with everything below it.
                    (folders if stat.S_ISDIR(inode.st.st_mode) else paths).add(inode.path)
                else:
                    ranges = files.setdefault(inode.path, [])
                    if extent.kind is ExtentKind.DATA:
                        ranges.append(_marked_range(mark))
        paths |= names_of(root, linked, lambda _: False)[0]
    except (Unfindable, OSError) as error:
        if isinstance(error, OSError) and error.errno != errno.ENAMETOOLONG:
            raise
        return everything
    return {
        "paths": [path.hex() for path in sorted(paths)],
        "folders": [path.hex() for path in sorted(folders)],
        "files": [[path.hex(), ranges] for path, ranges in sorted(files.items())],
    }


def _marked_range(mark: Mark) -> Range:
    """Return offset and length of the bytes from the first to the last block that the DATA `mark` names."""
    mask = mark.extent.full_mask if mark.compare else mark.mask
    first, last = (mask & -mask).bit_length() - 1, mask.bit_length()
    return (mark.extent.number * BLOCKS_PER_EXTENT + first) * BLOCK_BYTES, (last - first) * BLOCK_BYTES


def _paths(hexes: list[str]) -> set[bytes]:
    """Decode hexadecimal paths from the peer. Raises ValueError if one could lead out of the mirror."""
    return {path_from(text, root=True) for text in hexes}


def _range(offset: int, length: int) -> Range:
    """Return a byte range from the peer as (offset, length). Raises ValueError if it is out of bounds."""
    if not (0 <= offset < 1 << 62 and 0 <= length <= EXTENT_BYTES):
        raise ValueError("an extent's offset or length is out of range")
    return int(offset), int(length)
