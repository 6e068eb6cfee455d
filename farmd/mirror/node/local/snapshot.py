# SPDX-License-Identifier: Apache-2.0
"""A snapshot of a secondary's copy from before a resync. During the resync the replica mixes old and new files.

If the primary is lost during the resync, `promote --accept stale` restores the copy from its snapshot. The snapshot
of `/srv/data` lies beside it, in `/srv/.data.farmd-snapshot`, until the resync ends. When the snapshot is durable,
the agent writes the matching record to `FOLDER/snapshot`, where FOLDER is the mirror's folder. A snapshot needs a
file system whose files can share blocks (XFS, Btrfs), and a directory that is not itself a mount point.

Another user may own `/srv`, and replace any name in it. So the agent works only in a `private_folder`. The files lie
one level down, in `farmd-files`, because their top folder gets the owner and mode of the replicated directory.

Root can change or remove the snapshot like any folder. The agent keeps its fingerprint in `FOLDER/snapshot.sum`, and
restores only a snapshot that still has this fingerprint.
"""

from __future__ import annotations

import asyncio
import fcntl
import hashlib
import itertools
import os
import socket
import stat
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from pathlib import Path

from farmd.base import programs
from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files import btrfs
from farmd.base.files.durable import replace_file, sync_folder
from farmd.base.files.handles import scoped
from farmd.base.files.links import private_folder, shut_out_others
from farmd.base.phrases import counted
from farmd.config.mirror.reader import MirrorConfig
from farmd.findings.catalogue.replica import SEE_LOG, SNAPSHOT_GONE, SNAPSHOT_INCOMPLETE, SNAPSHOT_UNREADABLE
from farmd.mirror.datapath.guard_mounts import backing
from farmd.mirror.datapath.kernel_mounts import without_links
from farmd.mirror.datapath.replica_state import BEFORE, SNAPSHOT, beside, read_record
from farmd.mirror.protocol.record import MirrorRecord, encode_slot
from farmd.model.generation import Generation
from farmd.trees.beneath import remove_private, remove_tree, sync_file_system
from farmd.trees.checksum import ChecksumRun, Options, PassMode

FICLONE = 0x40049409
FILES = "farmd-files"
_WAIT_S = 2.0
"""Seconds that the agent's main loop waits at most for a snapshot. If the snapshot takes longer, this node refuses
the resync, and the primary tries again. The work on the snapshot goes on meanwhile."""
_CHECK_PAUSE_FACTOR = 20
"""Limits the cost of `poll`: after a check, `poll` starts no other for this many times the check's duration."""


class ReplicaSnapshot:
    """The snapshot of one node's replica. Call the methods only in the agent's event loop."""

    def __init__(self, folder: Path, config: MirrorConfig) -> None:
        self._folder, self._config = folder, config
        self._path = folder / SNAPSHOT
        self.before = folder / BEFORE
        """The file with the record from before a resync. The receiver empties it before it changes the replica."""
        self._fingerprint_file = folder / "snapshot.sum"
        self._work: asyncio.Task[None] | None = None
        self._awaited: Generation | None = None
        """The generation of the snapshot for which a resync waits. `make` clears it when it lets the resync begin."""
        self._is_given_up = False
        """The replica was given up, so its snapshot may still be in the making."""
        self._next_poll_s = 0.0
        self._is_damaged = False
        self.lost = ""
        """Why this resync's snapshot failed, is damaged or was given up.
        Empty if none of these happened. A file system that cannot make snapshots does not count as a failure."""
        self.on_lost: Callable[[str], None] = lambda _: None
        """Called with each new reason in `lost`."""

    @property
    def record(self) -> MirrorRecord | None:
        """The record that belongs to the snapshot; None if there is none, or the last check found damage."""
        return None if self._is_damaged else read_record(self._path)

    @property
    def record_if_unchanged(self) -> MirrorRecord | None:
        """The record that belongs to the replica itself, if the resync has not changed it yet."""
        return read_record(self.before)

    def remove_old_record(self) -> None:
        """Remove the file `before`: the replica has a new record. Durable on return."""
        if os.path.lexists(self.before):
            self.before.unlink()
            sync_folder(self.before.parent)

    def remove_leftovers(self) -> None:
        """At the agent's start: remove what a crash has left of a snapshot that was half made or half removed."""
        if not self._path.exists():
            self._begin(self._remove)

    def record_written(self, record: MirrorRecord, replaced: MirrorRecord | None = None) -> None:
        """The agent has written `record` over `replaced`. If the replica is consistent again, remove the snapshot.

        If a consistent replica was given up, make its snapshot now: only `replaced` still describes that replica.
        """
        if record.is_blank and replaced is not None and replaced.consistent:
            self._is_given_up = True
            self._begin(lambda: self._make(replaced))
        if not record.consistent:
            return
        self.remove_old_record()
        if record.generation == self._awaited:
            return  # Keep the snapshot for the resync's next try: making a new one would take too long again.
        self.lost = ""
        if self._path.exists() or self._awaited is not None or self._is_given_up:
            self._path.unlink(missing_ok=True)
            sync_folder(self._folder)
            self._begin(self._remove)
        self._awaited, self._is_given_up = None, False

    async def make(self, record: MirrorRecord | None) -> bool:
        """Make a snapshot of the replica that `record` describes. None: the replica is not consistent, so make none.

        Returns whether the resync may begin. False: the snapshot is still being made. The result is also True if no
        snapshot can be made, because the resync is more important.
        """
        if record is not None:
            self.remove_old_record()
            with suppress(OSError):  # as on a full disk; then the replica counts as half-synced from now on
                replace_file(self.before, encode_slot(record, 0))
            if record.generation != self._awaited:
                self._awaited = record.generation
                self._begin(lambda: self._make(record))
        if self._work is not None:
            await asyncio.wait({self._work}, timeout=_WAIT_S)
            if not self._work.done():
                return False
        self._awaited = None
        return True

    async def poll(self) -> None:
        """For the status: call `check`, unless other work on the snapshot runs or the last check is too recent."""
        is_idle = self._work is None or self._work.done()
        if is_idle and time.monotonic() >= self._next_poll_s:
            await self.check()

    async def check(self) -> None:
        """Compare the snapshot with its fingerprint now. If they differ, `record` is None afterwards."""
        if self._path.exists():
            await asyncio.wait({self._begin(self._check)})

    def make_room(self) -> None:
        """Receiving has failed on a full disk. Remove the snapshot: it keeps the replaced blocks from being freed."""
        if self._path.exists():
            self._begin(self._remove_for_room)

    async def restore(self) -> MirrorRecord | None:
        """Restore the copy from its snapshot. Returns the snapshot's record, or None. Raises FarmError."""
        record = self.record
        if record is not None:
            await asyncio.shield(self._begin(self._restore))
        return record

    # ---- work in threads, one after the other ----

    def _begin(self, act: Callable[[], None]) -> asyncio.Task[None]:
        before = self._work

        async def work() -> None:
            if before is not None:
                await asyncio.wait({before})
            reported = self.lost
            try:
                await asyncio.to_thread(act)
            finally:
                if self.lost not in ("", reported):
                    self.on_lost(self.lost)

        self._work = asyncio.create_task(work())
        return self._work

    @property
    def _places(self) -> list[Path]:
        return [beside(each, SNAPSHOT) for each in self._config.directories]

    @contextmanager
    def _opened(self) -> Iterator[list[Path]]:
        """For each directory, a path to the snapshot's files that no other user can redirect. Raises OSError."""
        with ExitStack() as stack:
            yield [stack.enter_context(private_folder(place, make=False)) / FILES for place in self._places]

    def _make(self, record: MirrorRecord) -> None:
        self._remove()
        try:
            with ExitStack() as stack:
                made: list[Path] = []
                for each, place in zip(self._config.directories, self._places, strict=True):
                    if each.own_mount or not mkdir_and_test_sharing(
                        files := stack.enter_context(private_folder(place)) / FILES
                    ):
                        self._remove()
                        return
                    share_tree(stack.enter_context(without_links(backing(self._folder, each))), files)
                    made.append(files)
                replace_file(self._fingerprint_file, _fingerprint(made))
            replace_file(self._path, encode_slot(record, 0))
        except OSError as error:
            self._remove()
            self.lost = f"no snapshot of this replica could be made ({reason_and_file(error)})"

    def _check(self, opened: list[Path] | None = None) -> None:
        began = time.monotonic()
        try:
            with nullcontext(opened) if opened else self._opened() as sources:
                is_same = _fingerprint(sources) == self._fingerprint_file.read_bytes()
            damage = "" if is_same else "was changed by somebody"
        except OSError as error:
            damage = f"cannot be read ({error.strerror})"
        self._next_poll_s = began + (1 + _CHECK_PAUSE_FACTOR) * (time.monotonic() - began)
        if self._path.exists():  # else it was removed on purpose meanwhile
            # What is left of a damaged snapshot stays until the resync ends: people may want to rescue files from it.
            self._is_damaged = bool(damage)
            self.lost = damage and f"its snapshot in {self._shown} {damage}"

    @property
    def _shown(self) -> str:
        return ", ".join(map(str, self._places))

    def _remove_for_room(self) -> None:
        if self._path.exists():
            self._remove()
            self.lost = f"its snapshot in {self._shown} was removed to make room for the resync"

    def _remove(self) -> None:
        with suppress(FileNotFoundError):
            self._path.unlink()
            sync_folder(self._folder)
        self._fingerprint_file.unlink(missing_ok=True)
        self._is_damaged, self.lost = False, ""
        for place in self._places:
            with suppress(OSError):
                remove_private(place, FILES)

    def _restore(self) -> None:
        with ExitStack() as stack:
            try:
                sources = stack.enter_context(self._opened())
            except OSError as error:
                self._refuse_if_damaged()
                raise _not_restored(self._shown, error) from error
            self._refuse_if_damaged(sources)
            for each, source in zip(self._config.directories, sources, strict=True):
                target = backing(self._folder, each)
                try:
                    with without_links(target) as place:
                        _clear_names(source, place)
                        share_tree(source, place, or_copy=True)
                except OSError as error:
                    raise _not_restored(each.path, error) from error
                _make_equal(source, target, each.exclude)
            self._refuse_if_damaged(sources)  # somebody may have changed it while it was read

    def _refuse_if_damaged(self, opened: list[Path] | None = None) -> None:
        self._check(opened)
        if self.record is None:
            cause = f"this replica cannot be restored: {self.lost or 'its snapshot is gone'}"
            raise SNAPSHOT_GONE.error(cause=cause)


def _not_restored(subject: str, error: OSError) -> FarmError:
    cause = f"it cannot be restored from its snapshot ({reason_and_file(error)})"
    return SNAPSHOT_UNREADABLE.error(path=subject, cause=cause)


def walk(root: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Every name below `root`, always in the same order, a folder before what is in it. Raises OSError."""
    folders = [""]
    while folders:
        folder = folders.pop()
        for name in sorted(os.listdir(root / folder)):
            path = os.path.join(folder, name)
            about = os.lstat(os.path.join(root, path))
            yield path, about
            if stat.S_ISDIR(about.st_mode):
                folders.append(path)


def _fingerprint(places: list[Path]) -> bytes:
    """A digest of all names in `places`. Reads no contents: every change of a file sets its ctime. Raises OSError."""
    digest = hashlib.blake2b()
    for place in places:
        for path, about in itertools.chain([("", place.lstat())], walk(place)):
            facts = about.st_ino, about.st_mode, about.st_size, about.st_mtime_ns, about.st_ctime_ns
            digest.update(os.fsencode(f"{path}\0{facts}"))
    return digest.digest()


def _clear_names(source: Path, target: Path) -> None:
    """Remove from `target` each name that `source` has, unless it is a folder in both. Raises OSError.

    If `target` has a symbolic link where `source` has a folder, the link is removed before any name below it is looked
    at. So nothing outside `target` is touched. Only root may enter the remaining folders until cp has filled them.
    """
    shut_out_others(target)
    for path, about in walk(source):
        with suppress(FileNotFoundError):
            if not stat.S_ISDIR((target / path).lstat().st_mode):
                (target / path).unlink()
            elif not stat.S_ISDIR(about.st_mode):
                remove_tree(target / path)
            else:
                shut_out_others(target / path)


def mkdir_and_test_sharing(place: Path) -> bool:
    """Make the folder `place`, and return whether files in it can share blocks. It must lie in a `private_folder`."""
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


def share_tree(source: Path, place: Path, *, or_copy: bool = False) -> None:
    """Give the folder `place` files that share the blocks of those in `source`. Durable on return.

    `place` must have none of these names yet, except folders. `or_copy`: copy a file that cannot share its blocks.
    Raises OSError, with the reason that cp gave.
    """
    with scoped(os.open(place, os.O_RDONLY | os.O_DIRECTORY)) as fd:
        if btrfs.has(fd):
            _prepare_files(source, place)
        command = ["cp", "-a", "--reflink=auto" if or_copy else "--reflink=always", f"{source}/.", f"{place}/"]
        programs.run(command).checked()
        sync_file_system(fd)


def _prepare_files(source: Path, place: Path) -> None:
    """On Btrfs, make sure that each file in `place` will have the same flag `chattr +C` as its original in `source`.

    Two files share blocks only if they agree in this flag. cp does not copy it: a new file inherits it from its folder.
    Where the inherited flag would be wrong, this creates the file empty, and sets or clears the flag.
    """
    for path, about in walk(source):
        target = place / path
        if stat.S_ISDIR(about.st_mode):
            target.mkdir(mode=0o700, exist_ok=True)
        elif stat.S_ISREG(about.st_mode) and (wanted := _has_nocow(source / path)) != _has_nocow(target.parent):
            with scoped(os.open(target, os.O_WRONLY | os.O_CREAT, 0o600)) as new:
                btrfs.set_nocow(new, wanted)


def _has_nocow(path: Path) -> bool:
    with scoped(os.open(path, os.O_RDONLY)) as fd:
        return btrfs.has_nocow(fd)


def _make_equal(source: Path, target: Path, excluded: tuple[str, ...]) -> None:
    """Make `target` equal to `source` with the checksum engine. Excluded files stay. Raises FarmError."""
    sender, receiver = (ChecksumRun(Options(root, mode=PassMode.COPY, excluded=excluded)) for root in (source, target))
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
        names = counted(counters.errors, "file or folder", "files or folders")
        cause = f"{names} could not be restored from the snapshot"
        raise SNAPSHOT_INCOMPLETE.error(path=str(target), cause=cause, remedy=SEE_LOG)
