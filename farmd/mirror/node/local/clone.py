# SPDX-License-Identifier: Apache-2.0
"""Clones a directory while it is being written. Each round copies what has changed since the previous round.

A `trial`, the test start of an application on the secondary, runs on such a clone. So does a backup.
The last round has to run while nothing changes. Then the clone has the directory's folders, files and symlinks as they
are at that moment. It does not keep the times of folders, and each name of a hard-linked file is a file of its own.

Users may put a symlink in the place of any name meanwhile, so the source is opened only through `beneath`. The clone is
written by path, and its folders belong to users. So it must lie in a `links.private_folder`.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import math
import os
import stat
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile
from pathlib import Path

from farmd.base import libc
from farmd.base.files import btrfs
from farmd.base.files.durable import write_all
from farmd.base.files.handles import OpenFd, scoped
from farmd.base.findings.catalogue.replica import CLONE_DISK_FULL, NO_ROOM_FOR_CLONE
from farmd.base.phrases import in_bytes
from farmd.config.mirror.reader import IMAGE_FILE
from farmd.files.copying import attributes
from farmd.files.copying.beneath import SuppressGone, open_below, open_regular, remove_tree
from farmd.files.copying.native import PIECE_BYTES, PIECES, excludes
from farmd.files.copying.reflinks import FICLONE, mkdir_and_test_sharing
from farmd.mirror.activitylog.ranges import Range, split_data_and_holes

_BLOCK_BYTES = 1 << 20
_YOUNG_NS = 50_000_000
"""File times are coarse: for this long after a change, a file may change again and keep the same ctime."""
_RESERVE = 0.1
"""This part of a file system stays free: the mirror has to go on writing there."""
_FLUSH_BYTES = 8 << 20
_SYNC_FILE_RANGE_WRITE = 2
_SYNC_FILE_RANGE_WAIT_AFTER = 4


class ClonePace:
    """Throttles the copying of a clone, so that it does not slow the mirror down."""

    def __init__(self) -> None:
        self.is_hurried = False
        """The primary waits for this round, or will wait for what changes during it."""
        self.is_stopped = False
        self._unflushed_bytes = 0

    def check(self) -> None:
        """Raise InterruptedError if the copying has been told to stop."""
        if self.is_stopped:
            raise InterruptedError

    def wrote(self, fd: int, length: int) -> None:
        """Start flushing the `length` bytes just written to `fd`, and pause so that the disk is idle half of the time.

        The pause comes after every `_FLUSH_BYTES`, and nothing is done while `is_hurried`. A promotion syncs the whole
        file system, so it would wait for all of the clone that is only in memory.
        """
        if self.is_hurried:
            return
        whole = ctypes.c_int64(0)
        libc.call("sync_file_range", fd, whole, whole, _SYNC_FILE_RANGE_WRITE)
        self._unflushed_bytes += length
        if self._unflushed_bytes >= _FLUSH_BYTES:
            self._unflushed_bytes = 0
            began_s = time.monotonic()
            libc.call("sync_file_range", fd, whole, whole, _SYNC_FILE_RANGE_WAIT_AFTER)
            time.sleep(min(time.monotonic() - began_s, 1.0))


class DirectoryClone:
    """A clone of `source` at `place`. It shares blocks with the source if the file system can do that."""

    def __init__(self, source: Path, place: Path, excluded: tuple[str, ...] = ()) -> None:
        """Make the empty folder `place`. Raises OSError. Call `check_room` before the first round.

        The clone lacks what the patterns `excluded` name.
        """
        self._source, self.place, self._excluded = source, place, excluded
        # Files share blocks only within one file system. If the replicated directory has its own, `place` is not on it.
        self.shares = mkdir_and_test_sharing(place) and _is_one_file_system(source, place)
        self._known: dict[str, tuple[int, int, int]] = {}
        """For each path: the inode number, type and ctime that it had when it was copied. ctime -1: copy it again."""
        self.pace = ClonePace()
        self._written: list[int] | None = None
        self._written_until_ns: float = math.inf
        self.needs_bytes = 0 if self.shares else sum(status.st_blocks * 512 for _, status in self._walk())

    def note_written(self, pieces: Iterable[int], until_ns: int) -> None:
        """Limit the next `copy_changes` to the numbered `pieces`, of `PIECE_BYTES` each, in files that are already
        cloned.

        `until_ns` is a Unix time. The pieces must cover all writes to any file between the previous call's `until_ns`
        and this one's.
        """
        self._written = sorted(pieces)
        self._written_until_ns = until_ns

    def copy_changes(self) -> None:
        """Bring the clone up to date with the source: copy what has changed, and delete what is
        gone. Raises OSError.
        """
        seen: dict[str, tuple[int, int, int]] = {}
        made: set[str] = set()  # Folders that this round has made. They lack even files that have not changed.
        for path, status in self._walk():
            now = status.st_ino, stat.S_IFMT(status.st_mode), status.st_ctime_ns
            self.pace.check()
            # Decide now: the copying may take long.
            is_young = min(time.time_ns(), self._written_until_ns) - status.st_ctime_ns < _YOUNG_NS
            before = self._known.pop(path, None)
            is_new = before is None or before[:2] != now[:2] or os.path.dirname(path) in made
            if (is_new or before != now) and not self._copy(path, status, is_new=is_new):
                now = (-1, now[1], -1)  # The next round copies all of what has this name then.
            if is_new and stat.S_ISDIR(status.st_mode):
                made.add(path)
            seen[path] = (*now[:2], -1) if is_young else now
        for path in self._known:  # The paths still listed here are gone from the source.
            # Skip a path whose parent is no longer a folder. The path was removed with that folder, and a symlink in
            # the folder's place would lead out of the clone.
            if (above := seen.get(os.path.dirname(path))) is not None and stat.S_ISDIR(above[1]):
                remove_tree(self.place / path)
        self._known = seen

    def _walk(self) -> Iterator[tuple[str, os.stat_result]]:
        """Yield the relative path and `lstat` of every name in the source, each folder before its contents.

        Names that vanish meanwhile are left out.
        """
        folders = [""]
        yield "", self._source.stat()
        while folders:
            folder = folders.pop()
            with SuppressGone(errno.EXDEV), self._folder(folder) as fd:
                for name in os.listdir(fd):
                    path = os.path.join(folder, name)
                    if excludes(self._excluded, os.fsencode(path)):
                        continue
                    with SuppressGone():
                        status = os.lstat(name, dir_fd=fd)
                        yield path, status
                        if stat.S_ISDIR(status.st_mode):
                            folders.append(path)

    def _folder(self, path: str) -> OpenFd[int]:
        """Open a folder of the source. Raises OSError."""
        with scoped(os.open(self._source, os.O_PATH | os.O_DIRECTORY)) as root:
            return scoped(open_below(root, os.fsencode(path or "."), os.O_RDONLY | os.O_DIRECTORY))

    def _read(self, path: str, about: os.stat_result) -> bytes | OpenFd[int] | None:
        """Return the target of the source's symlink `path`, or the open descriptor of its regular file `path`.

        `about` is the status that the name had when it was listed. The result is None if it is gone, has changed its
        type, or is neither of these, such as a pipe.
        """
        above, name = os.path.split(os.fsencode(path))
        with SuppressGone(errno.EINVAL, errno.EXDEV), self._folder(os.fsdecode(above)) as folder:
            if stat.S_ISLNK(about.st_mode):
                return os.readlink(name, dir_fd=folder)
            return scoped(open_regular(folder, name, os.O_RDONLY))
        return None

    def _copy(self, path: str, about: os.stat_result, *, is_new: bool) -> bool:
        """Copy the file, folder or symlink `path`, whose status is `about`, into the clone, with owner and attributes.

        With `is_new`, whatever the clone has under that name is deleted first. Returns False if the name was replaced
        meanwhile, or is of a kind that cannot be copied, such as a socket.
        """
        target = self.place / path
        if is_new and path:
            remove_tree(target)
        if stat.S_ISDIR(about.st_mode):
            target.mkdir(exist_ok=True)
        elif (source := self._read(path, about)) is None:
            return False  # A socket or pipe is recreated by its program.
        elif isinstance(source, bytes):
            target.unlink(missing_ok=True)
            target.symlink_to(os.fsdecode(source))
        else:
            with source as old:
                if not os.path.samestat(os.fstat(old), about):
                    return False
                self._copy_contents(old, target)
        with scoped(os.open(target, os.O_PATH | os.O_NOFOLLOW)) as fd:
            attributes.give_owner_and_mode(fd, about)
            self._copy_attributes(path, about, fd)
        return True

    def _copy_contents(self, old: int, target: Path) -> None:
        """Make `target` equal to the open file `old`: by a reflink if possible, or else by writing the ranges that
        differ.
        """
        pieces = self._written if target.exists() else None
        with scoped(os.open(target, os.O_RDWR | os.O_CREAT, 0o600)) as new:
            if self.shares:
                os.ftruncate(new, 0)  # FICLONE does not shorten its target.
                if btrfs.is_on_btrfs(old):
                    btrfs.set_nocow(new, btrfs.has_nocow(old))
                fcntl.ioctl(new, FICLONE, old)
                return
            size = os.fstat(old).st_size
            os.ftruncate(new, size)
            for at, length in _all_ranges(old, new, size) if pieces is None else self._changed(old, new, size, pieces):
                self.pace.check()
                # After `fstrim` all free pieces count as written. Writing zeros over zeros would fill the disk.
                if (data := os.pread(old, length, at)) != os.pread(new, length, at):
                    write_all(new, data, at)
                    self.pace.wrote(new, length)

    def _changed(self, old: int, new: int, size: int, pieces: Sequence[int]) -> Iterator[Range]:
        """Yield the byte ranges in which the open source file `old`, of `size` bytes, may differ from its copy `new`.

        These are the written `pieces`, and what a truncation may have changed.
        """
        yield from _piece_ranges(pieces, size)
        # No piece tells that a file was cut and has grown again. That leaves a hole, and zeros just before it.
        for filled, holes in split_data_and_holes(old, [(0, size)], size + 1, block_bytes=1):
            yield from _filled_ranges(new, holes)
            yield from ((max(0, at + length - PIECE_BYTES), PIECE_BYTES) for at, length in filled)

    def _copy_attributes(self, path: str, about: os.stat_result, new: int) -> None:
        """Copy the modification time and extended attributes of the source's `path` to the descriptor `new` in the
        clone.

        Nothing is copied if `path` is no longer the inode `about`, or the file system does not support that.
        """
        above, name = os.path.split(path)
        with (
            SuppressGone(errno.EXDEV, errno.EOPNOTSUPP),
            self._folder(above) as folder,
            scoped(os.open(name or ".", os.O_PATH | os.O_NOFOLLOW, dir_fd=folder)) as old,
        ):
            if os.path.samestat(os.fstat(old), about):
                attributes.apply(new, attributes.read(old, about))


class ImageClone(DirectoryClone):
    """A clone of a directory in image mode."""

    def copy_changes(self) -> None:
        """Bring the cloned image file up to date with the source. Raises OSError."""
        with self._folder("") as folder, scoped(open_regular(folder, os.fsencode(IMAGE_FILE), os.O_RDONLY)) as old:
            self._copy_contents(old, self.place / IMAGE_FILE)

    def _changed(self, old: int, new: int, size: int, pieces: Sequence[int]) -> Iterator[Range]:
        """Return the byte ranges of the written `pieces`. Holes are ignored: an image is never
        truncated, and has many.
        """
        return _piece_ranges(pieces, size)


def _piece_ranges(pieces: Sequence[int], size: int) -> Iterator[Range]:
    """Yield the byte ranges that the sorted `pieces` name in a file of `size` bytes.

    Piece numbers wrap after `PIECES`, so in a huge file one number names several ranges.
    """
    for piece in takewhile(lambda number: number * PIECE_BYTES < size, pieces):
        yield from ((at, PIECE_BYTES) for at in range(piece * PIECE_BYTES, size, PIECES * PIECE_BYTES))


def _all_ranges(old: int, new: int, size: int) -> Iterator[Range]:
    """Yield the byte ranges in the first `size` bytes where the open file `old` or `new` has data, not a hole."""
    for filled, holes in split_data_and_holes(old, [(0, size)], _BLOCK_BYTES, block_bytes=1):
        yield from filled
        yield from _filled_ranges(new, holes)


def _filled_ranges(fd: int, ranges: list[Range]) -> list[Range]:
    """Return the parts of `ranges` in which the file `fd` has data, not holes."""
    return [
        byte_range
        for filled, _ in split_data_and_holes(fd, ranges, _BLOCK_BYTES, block_bytes=1)
        for byte_range in filled
    ]


def room_bytes(clone: DirectoryClone) -> int:
    """Return how many more bytes the disk of `clone` can take while a tenth of it stays free.

    Raises Refused if less than a tenth of its blocks or inodes is free already.
    """
    disk = os.statvfs(clone.place)
    room = disk.f_bavail * disk.f_frsize - int(_RESERVE * disk.f_blocks * disk.f_frsize)
    if room < 0 or disk.f_favail < _RESERVE * disk.f_files:
        free = f"{in_bytes(disk.f_bavail * disk.f_frsize)} of {in_bytes(disk.f_blocks * disk.f_frsize)}"
        if room >= 0:
            free = f"{disk.f_favail} of {disk.f_files} inodes"
        raise CLONE_DISK_FULL.error(directory=str(clone.place.resolve().parents[1]), reserve=_RESERVE, free=free)
    return room


def check_room(clones: Sequence[DirectoryClone]) -> None:
    """Raise Refused if a disk has no room for all `clones` on it together."""
    needed = Counter[int]()
    for clone in clones:
        device, above = clone.place.stat().st_dev, clone.place.resolve().parents[1]  # Above the private folder.
        needed[device] += clone.needs_bytes
        room = room_bytes(clone)  # Even a clone that shares blocks needs room for what the trial writes.
        if room < needed[device]:
            cause = (
                f"a clone of the data needs {in_bytes(needed[device])} here, and only {in_bytes(room)} can be used, "
                f"as {_RESERVE:.0%} of the disk must stay free"
            )
            step = (
                "Make room, or keep the directory and the folder above it on one XFS or Btrfs, "
                "where a clone needs almost no space"
            )
            raise NO_ROOM_FOR_CLONE.error(directory=str(above), cause=cause, remedy=step)


def _is_one_file_system(source: Path, place: Path) -> bool:
    """Return whether both paths are on one file system. On Btrfs device numbers cannot tell: each subvolume has its
    own.
    """
    if not (btrfs.is_on_btrfs(source) and btrfs.is_on_btrfs(place)):
        return source.stat().st_dev == place.stat().st_dev
    return btrfs.file_system(source) == btrfs.file_system(place)
