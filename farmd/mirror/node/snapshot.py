# SPDX-License-Identifier: Apache-2.0
"""A snapshot of a secondary's copy from before a resync. During the resync the copy mixes old and new files.

If the primary is lost during the resync, `promote --accept stale` takes the copy back to its snapshot. The snapshot
lies beside the replicated directory, in `.NAME.farmd-whole`, until the resync has ended. When the snapshot is durable,
the node writes the matching record to `FOLDER/whole`. A snapshot needs a file system whose files can share blocks (XFS,
Btrfs), and a directory that is not itself a mount point.
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import shutil
import socket
import stat
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from farmd.base import btrfs
from farmd.base.durable import replace_file, sync_folder
from farmd.base.errors import FarmError
from farmd.base.handles import scoped
from farmd.config.mirrorfile import Directory, MirrorConfig
from farmd.mirror.datapath.beneath import sync_file_system
from farmd.mirror.datapath.covers import backing
from farmd.mirror.datapath.filesystem import SEE_LOG
from farmd.mirror.node.disk import RECORDS
from farmd.mirror.protocol.record import MirrorRecord, decode_slots, encode_slot
from farmd.mirror.resync.checksum import ChecksumRun, Options, PassMode

_log = logging.getLogger(__name__)
FICLONE = 0x40049409
_WHOLE = "whole"
_WAIT_S = 2.0
"""Seconds that the node's main loop waits at most for a snapshot. If it takes longer, the primary tries the resync
again meanwhile."""


class CopySnapshot:
    """The snapshot of one node's copy. Call the methods only in the node's event loop."""

    def __init__(self, folder: Path, config: MirrorConfig) -> None:
        self._folder, self._config = folder, config
        self._path = folder / "whole"
        self.before = folder / RECORDS / "before"
        """This file holds the record that the copy had before the resync. It is emptied before anything changes."""
        self._work: asyncio.Task[None] | None = None

    @property
    def record(self) -> MirrorRecord | None:
        """The record that belongs to the snapshot; None if there is none."""
        return _read(self._path)

    @property
    def untouched_record(self) -> MirrorRecord | None:
        """The record that belongs to the copy itself, if the resync has not changed it yet."""
        return _read(self.before)

    def begin_change(self) -> None:
        """Note that the resync is about to change the copy. Durable on return."""
        if self.before.exists():
            self.before.unlink()
            sync_folder(self.before.parent)

    def remove_leftovers(self) -> None:
        """At the node's start: remove what a crash has left of a snapshot that was half made or half removed."""
        if not self._path.exists():
            self._begin(self._remove)

    def record_written(self, record: MirrorRecord) -> None:
        """The node has written `record`. If the copy is up to date again, remove the snapshot."""
        if not record.uptodate:
            return
        self.begin_change()
        if self._path.exists():
            self._path.unlink()
            sync_folder(self._folder)
            self._begin(self._remove)

    async def make(self, record: MirrorRecord | None) -> bool:
        """Make a snapshot of the copy, which `record` describes. If `record` is None, the copy is not whole: make none.

        Returns whether the resync may begin. False: the snapshot is still being made. The result is also True if no
        snapshot can be made, because the resync is more important.
        """
        if record is not None:
            replace_file(self.before, encode_slot(record, 0))
            self._begin(lambda: self._make(record))
        if self._work is not None:
            await asyncio.wait({self._work}, timeout=_WAIT_S)
        return self._work is None or self._work.done()

    async def restore(self) -> MirrorRecord | None:
        """Take the copy back to its snapshot. Returns its record; None without a snapshot. Raises FarmError."""
        record = self.record
        if record is not None:
            self._begin(self._restore)
            assert self._work is not None
            await asyncio.shield(self._work)
        return record

    # ---- work in threads, one after the other ----

    def _begin(self, act: Callable[[], None]) -> None:
        before = self._work

        async def work() -> None:
            if before is not None:
                await asyncio.wait({before})
            await asyncio.to_thread(act)

        self._work = asyncio.create_task(work())

    def _make(self, record: MirrorRecord) -> None:
        self._remove()
        try:
            for each in self._config.directories:
                if each.own_mount or not can_share(beside(each, _WHOLE)):
                    self._remove()
                    return
                share_tree(backing(self._folder, each), beside(each, _WHOLE))
            replace_file(self._path, encode_slot(record, 0))
        except (OSError, subprocess.CalledProcessError) as error:
            _log.warning("the last whole state of this copy cannot be kept: %s", error)
            self._remove()

    def _remove(self) -> None:
        for each in self._config.directories:
            shutil.rmtree(beside(each, _WHOLE), ignore_errors=True)

    def _restore(self) -> None:
        for each in self._config.directories:
            _make_equal(beside(each, _WHOLE), backing(self._folder, each), each.exclude)


def _read(path: Path) -> MirrorRecord | None:
    found = decode_slots(path.read_bytes()) if path.exists() else None
    return found[0] if found else None


def beside(directory: Directory, what: str) -> Path:
    """A hidden folder beside a replicated directory, mostly on the same file system."""
    path = Path(directory.path)
    return path.with_name(f".{path.name}.farmd-{what}")


def can_share(place: Path) -> bool:
    """Make the folder `place`, and return whether files in it can share blocks."""
    place.mkdir(mode=0o700)
    one, two = place / "1", place / "2"
    one.write_bytes(bytes(4096))
    try:
        with one.open("rb") as source, two.open("wb") as target:
            fcntl.ioctl(target, FICLONE, source.fileno())
        return True
    except OSError:
        return False
    finally:
        one.unlink()
        two.unlink(missing_ok=True)


def share_tree(source: Path, place: Path) -> None:
    """Fill the empty folder `place` with files that share the blocks of those in `source`. Durable on return.

    Raises OSError or CalledProcessError.
    """
    with scoped(os.open(place, os.O_RDONLY | os.O_DIRECTORY)) as fd:
        if btrfs.has(fd):
            _prepare_files(source, place, btrfs.is_in_place(fd))
        subprocess.run(["cp", "-a", "--reflink=always", f"{source}/.", place], check=True, capture_output=True)
        sync_file_system(fd)


def _prepare_files(source: Path, place: Path, usual: bool) -> None:
    """On Btrfs cp does not copy `chattr +C`. So make those files empty that differ from what is `usual` in `place`."""
    for folder, _, names in os.walk(source):
        for path in (Path(folder, name) for name in names):
            if not stat.S_ISREG(path.lstat().st_mode):
                continue
            with scoped(os.open(path, os.O_RDONLY | os.O_NOFOLLOW)) as old:
                if btrfs.is_in_place(old) == usual:
                    continue
            target = place / path.relative_to(source)
            target.parent.mkdir(parents=True, exist_ok=True)
            with scoped(os.open(target, os.O_WRONLY | os.O_CREAT, 0o600)) as new:
                btrfs.set_in_place(new, not usual)


def _make_equal(source: Path, target: Path, excluded: tuple[str, ...]) -> None:
    """Make `target` equal to `source` with the checksum engine. Excluded files stay. Raises FarmError."""
    sender, receiver = (ChecksumRun(Options(root, mode=PassMode.SYNC, excluded=excluded)) for root in (source, target))
    ours, theirs = socket.socketpair()

    def send() -> None:
        try:
            sender.source(ours.fileno(), ours.fileno())
        finally:
            ours.shutdown(socket.SHUT_RDWR)

    with closing(sender), closing(receiver), ours, theirs, ThreadPoolExecutor(1) as other:
        sending = other.submit(send)
        counters = receiver.target(theirs.fileno(), theirs.fileno())
        sending.result()
    if counters.errors:
        cause = f"{counters.errors} names could not be taken back"
        raise FarmError(str(target), cause, SEE_LOG)
