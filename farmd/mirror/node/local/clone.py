# SPDX-License-Identifier: Apache-2.0
"""Clones a directory while it is being written. Each round copies what has changed since the previous round.

A `trial`, the test start of an application on the secondary, runs on such a clone.
The last round has to run while nothing changes. Then the clone has the directory's folders, files and symlinks as they
are at that moment. It does not keep the times of folders, and each name of a hard-linked file is a file of its own.

Users may put a symlink in the place of any name meanwhile, so the source is opened only through `beneath`. The clone is
written by path, and its folders belong to users. So it must lie in a `links.private_folder`.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from farmd.base.files import btrfs
from farmd.base.files.durable import write_all
from farmd.base.files.handles import OpenFd, scoped
from farmd.config.mirror.reader import IMAGE_FILE
from farmd.findings.catalogue.replica import CLONE_DISK_FULL, NO_ROOM_FOR_CLONE
from farmd.mirror.activitylog.ranges import layout
from farmd.mirror.node.local.snapshot import FICLONE, mkdir_and_test_sharing
from farmd.trees import attributes
from farmd.trees.beneath import SuppressGone, open_below, open_regular, remove_tree
from farmd.trees.native import PIECE_BYTES, PIECES

_BLOCK_BYTES = 1 << 20
_YOUNG_NS = 50_000_000
"""File times are coarse: for this long after a change, a file may change again and keep the same ctime."""
_RESERVE = 0.05
"""This part of a file system stays free: the mirror has to go on writing there."""


class DirectoryClone:
    """A clone of `source` at `place`. It shares blocks with the source if the file system can do that."""

    def __init__(self, source: Path, place: Path) -> None:
        """Make the empty folder `place`. Raises OSError. Call `check_room` before the first round."""
        self._source, self.place = source, place
        # Files share blocks only within one file system. If the replicated directory has its own, `place` is not on it.
        self.shares = mkdir_and_test_sharing(place) and _is_one_file_system(source, place)
        self._known: dict[str, tuple[int, int, int]] = {}
        """For each path: the inode number, type and ctime that it had when it was copied. ctime -1: copy it again."""
        self.needs_bytes = 0 if self.shares else sum(about.st_blocks * 512 for _, about in self._walk())

    def copy_changes(self) -> None:
        """One round. Raises OSError."""
        found: dict[str, tuple[int, int, int]] = {}
        made: set[str] = set()  # Folders that this round has made. They lack even files that have not changed.
        for path, about in self._walk():
            now = about.st_ino, stat.S_IFMT(about.st_mode), about.st_ctime_ns
            is_young = time.time_ns() - about.st_ctime_ns < _YOUNG_NS  # Decide now: the copying may take long.
            before = self._known.pop(path, None)
            is_new = before is None or before[:2] != now[:2] or os.path.dirname(path) in made
            if is_new or before != now:
                self._copy(path, about, is_new=is_new)
            if is_new and stat.S_ISDIR(about.st_mode):
                made.add(path)
            found[path] = (*now[:2], -1) if is_young else now
        for path in self._known:  # The paths still listed here are gone from the source.
            # Skip a path whose parent is no longer a folder. The path was removed with that folder, and a symlink in
            # the folder's place would lead out of the clone.
            if (above := found.get(os.path.dirname(path))) is not None and stat.S_ISDIR(above[1]):
                remove_tree(self.place / path)
        self._known = found

    def _walk(self) -> Iterator[tuple[str, os.stat_result]]:
        """Every name, a folder before what is in it. What vanishes meanwhile is left out."""
        folders = [""]
        yield "", self._source.stat()
        while folders:
            folder = folders.pop()
            with SuppressGone(errno.EXDEV), self._folder(folder) as fd:
                for name in os.listdir(fd):
                    with SuppressGone():
                        path, about = os.path.join(folder, name), os.lstat(name, dir_fd=fd)
                        yield path, about
                        if stat.S_ISDIR(about.st_mode):
                            folders.append(path)

    def _folder(self, path: str) -> OpenFd[int]:
        """Open a folder of the source. Raises OSError."""
        with scoped(os.open(self._source, os.O_PATH | os.O_DIRECTORY)) as root:
            return scoped(open_below(root, os.fsencode(path or "."), os.O_RDONLY | os.O_DIRECTORY))

    def _read(self, path: str, about: os.stat_result) -> bytes | OpenFd[int] | None:
        """Return the target of a symlink, or open a regular file and return its descriptor.

        None: the name is gone, has changed its type, or is neither of these, such as a pipe.
        """
        above, name = os.path.split(os.fsencode(path))
        with SuppressGone(errno.EINVAL, errno.EXDEV), self._folder(os.fsdecode(above)) as folder:
            if stat.S_ISLNK(about.st_mode):
                return os.readlink(name, dir_fd=folder)
            return scoped(open_regular(folder, name, os.O_RDONLY))
        return None

    def _copy(self, path: str, about: os.stat_result, *, is_new: bool) -> None:
        target = self.place / path
        if is_new and path:
            remove_tree(target)
        if stat.S_ISDIR(about.st_mode):
            target.mkdir(exist_ok=True)
        elif (source := self._read(path, about)) is None:
            return  # The next round sees what is there now. A socket or pipe is recreated by its program.
        elif isinstance(source, bytes):
            target.unlink(missing_ok=True)
            target.symlink_to(os.fsdecode(source))
        else:
            with source as old:
                _copy_contents(old, target, shares=self.shares)
        with scoped(os.open(target, os.O_PATH | os.O_NOFOLLOW)) as fd:
            attributes.give_owner_and_mode(fd, about)
            self._copy_attributes(path, about, fd)

    def _copy_attributes(self, path: str, about: os.stat_result, new: int) -> None:
        """Copy the modification time and the extended attributes, if the clone's file system supports those."""
        above, name = os.path.split(path)
        with (
            SuppressGone(errno.EXDEV, errno.EOPNOTSUPP),
            self._folder(above) as folder,
            scoped(os.open(name or ".", os.O_PATH | os.O_NOFOLLOW, dir_fd=folder)) as old,
        ):
            if os.path.samestat(os.fstat(old), about):
                attributes.apply(new, attributes.read(old, about))


class ImageClone(DirectoryClone):
    """A clone of a directory in image mode. Without shared blocks, later rounds copy only the pieces in `written`."""

    def __init__(self, source: Path, place: Path) -> None:
        super().__init__(source, place)
        self.written: set[int] = set()
        """The caller adds the *pieces* (ranges of `PIECE_BYTES`) that have changed since the previous round began."""

    def copy_changes(self) -> None:
        """One round. Raises OSError."""
        target, pieces, self.written = self.place / IMAGE_FILE, sorted(self.written), set()
        with self._folder("") as folder, scoped(open_regular(folder, os.fsencode(IMAGE_FILE), os.O_RDONLY)) as old:
            if self.shares or not target.exists():
                _copy_contents(old, target, shares=self.shares)
                return
            size = os.fstat(old).st_size
            with scoped(os.open(target, os.O_RDWR)) as new:
                os.ftruncate(new, size)
                # Piece numbers wrap after `PIECES`, so in a huge image one number names several ranges.
                changed = (at for piece in pieces for at in range(piece * PIECE_BYTES, size, PIECES * PIECE_BYTES))
                _copy_pieces(old, new, changed)


def _copy_pieces(old: int, new: int, places: Iterable[int]) -> None:
    """Copy the pieces that begin at the offsets `places`, but write no zeros over zeros.

    After `fstrim` all free pieces count as written. Writing them all would fill the disk.
    """
    zeros = bytes(PIECE_BYTES)
    for at in places:
        data = os.pread(old, PIECE_BYTES, at)
        if data != zeros or os.pread(new, PIECE_BYTES, at) != zeros:
            write_all(new, data, at)


def check_room(clones: Sequence[DirectoryClone]) -> None:
    """Raises Refused if a disk has no room for all clones on it together."""
    needed = Counter[int]()
    for clone in clones:
        device, above = clone.place.stat().st_dev, clone.place.resolve().parents[1]  # Above the private folder.
        needed[device] += clone.needs_bytes
        disk = os.statvfs(clone.place)
        room = disk.f_bavail * disk.f_frsize - int(_RESERVE * disk.f_blocks * disk.f_frsize)
        if room < 0:  # Even a clone that shares blocks needs room for what the trial writes.
            raise CLONE_DISK_FULL.error(directory=str(above), reserve=_RESERVE)
        if room < needed[device]:
            size = needed[device] / 1e9
            cause = f"the trial's clone of the data needs {size:.1f} GB here, and only {room / 1e9:.1f} GB can be used"
            step = (
                "Make room, or keep the directory and the folder above it on one XFS or Btrfs, "
                "where a clone needs almost no space"
            )
            raise NO_ROOM_FOR_CLONE.error(directory=str(above), cause=cause, remedy=step)


def _is_one_file_system(source: Path, place: Path) -> bool:
    """Whether both paths are on one file system. On Btrfs device numbers cannot tell: each subvolume has its own."""
    if not (btrfs.has(source) and btrfs.has(place)):
        return source.stat().st_dev == place.stat().st_dev
    return btrfs.file_system(source) == btrfs.file_system(place)


def _copy_contents(old: int, target: Path, *, shares: bool) -> None:
    """With `shares`, share the blocks of `old`. Otherwise write only what differs, and skip the holes of both files."""
    with open(os.open(target, os.O_RDWR | os.O_CREAT, 0o600), "r+b", 0) as new:
        if shares:
            new.truncate(0)  # FICLONE does not shorten its target.
            if btrfs.has(old):
                btrfs.set_nocow(new.fileno(), btrfs.has_nocow(old))
            fcntl.ioctl(new, FICLONE, old)
            return
        size, fd = os.fstat(old).st_size, new.fileno()
        new.truncate(size)
        for filled, holes in layout(old, [(0, size)], _BLOCK_BYTES, block_bytes=1):
            emptied = [each for ranges, _ in layout(fd, holes, _BLOCK_BYTES, block_bytes=1) for each in ranges]
            for at, length in filled + emptied:
                if (data := os.pread(old, length, at)) != os.pread(fd, length, at):
                    write_all(fd, data, at)
