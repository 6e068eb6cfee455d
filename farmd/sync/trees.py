# SPDX-License-Identifier: Apache-2.0
"""Walks, moves and flushes trees on this node. Every function may raise OSError.

Other users may own directories in these trees. So whatever writes opens its directory through no symbolic link.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from ctypes import c_int64
from itertools import islice
from pathlib import Path

from farmd.base import libc
from farmd.base.files.handles import scoped
from farmd.sync.changes import Changes, directories_of, parent_of, whole
from farmd.trees import attributes
from farmd.trees.beneath import SuppressGone, open_below, remove_at
from farmd.trees.native import excludes

Patterns = tuple[str, ...]

TICK_NS = 20_000_000
"""A ctime may be so much older than the clock."""
READING = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOATIME
WRITE_BEHIND_BYTES = 16 << 20
"""A writer calls `begin_flush` after so much."""
_BEGIN_WRITING = 2
"""SYNC_FILE_RANGE_WRITE."""
_MOST_FSYNCS = 64
"""Beyond this, one sync of the whole file system is faster. That also waits for what other programs have written."""


def joined(folder: str, name: str) -> str:
    """The name of an entry of the directory `folder`."""
    return f"{folder}/{name}" if folder else name


def is_excluded(patterns: Patterns, name: str) -> bool:
    """Whether a pattern names it, or a directory above it."""
    return bool(name) and excludes(patterns, os.fsencode(name))


@contextmanager
def opened(root: Path, name: str, flags: int = os.O_RDONLY | os.O_DIRECTORY) -> Iterator[int]:
    """A descriptor of `name`, reached through no symbolic link and no mount below `root`."""
    with scoped(os.open(root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)) as top:
        try:
            fd = open_below(top, os.fsencode(name or "."), flags)
        except OSError as error:
            raise OSError(error.errno, error.strerror, name or ".") from error
    with scoped(fd):
        yield fd


def about(root: Path | str, name: str) -> os.stat_result | None:
    """lstat(2); None if nothing is there."""
    try:
        return os.lstat(f"{root}/{name}")
    except (FileNotFoundError, NotADirectoryError):
        return None


def is_directory(root: Path, name: str) -> bool:
    """Whether a directory is there, and not a link to one."""
    return (found := about(root, name)) is not None and stat.S_ISDIR(found.st_mode)


def has_entries(root: Path, patterns: Patterns) -> bool:
    """Whether the directory exists, and holds anything that is shared."""
    with SuppressGone(), os.scandir(root) as entries:
        return any(not is_excluded(patterns, entry.name) for entry in entries)
    return False


def walk(root: Path, top: str, patterns: Patterns = ()) -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Every entry below the directory `top`, parents first. An excluded directory is named, but not entered."""
    left = [top]
    while left:
        folder = left.pop()
        with SuppressGone(), os.scandir(f"{root}/{folder}") as entries:
            for entry in entries:
                name = joined(folder, entry.name)
                yield name, entry
                if entry.is_dir(follow_symlinks=False) and not is_excluded(patterns, name):
                    left.append(name)


def covered(root: Path, changes: Changes | None, patterns: Patterns = ()) -> Iterator[str]:
    """The names in `root` that a copy of these changes writes to. None: the whole tree."""
    yield from directories_of(changes or {})
    for top in [""] if changes is None else whole(changes):
        if about(root, top) is not None:
            yield top
            if is_directory(root, top):
                yield from (name for name, _ in walk(root, top, patterns) if not is_excluded(patterns, name))


def flush(root: Path, names: Iterable[str]) -> None:
    """Make these files and directories durable."""
    few = list(islice(names, _MOST_FSYNCS + 1))
    if len(few) > _MOST_FSYNCS:
        flush_all(root)
        return
    for name in few:
        if (found := about(root, name)) and (stat.S_ISREG(found.st_mode) or stat.S_ISDIR(found.st_mode)):
            with opened(root, name, os.O_RDONLY | os.O_NONBLOCK) as fd:
                os.fsync(fd)


def begin_flush(fd: int) -> None:
    """Let the disk begin with what was written to a file, so that the flush at the end has little to wait for."""
    with suppress(OSError):
        libc.call("sync_file_range", fd, c_int64(0), c_int64(0), _BEGIN_WRITING)


def flush_all(root: Path) -> None:
    """Make the whole file system of `root` durable."""
    with opened(root, "") as fd:
        libc.call("syncfs", fd)


def remove(root: Path, name: str) -> None:
    """Remove a name and all below it, if it is there."""
    with SuppressGone(), opened(root, parent_of(name)) as folder:
        remove_at(folder, os.fsencode(os.path.basename(name)))


def move(source: Path, target: Path, name: str) -> None:
    """Move `name` from one tree to the same place in another."""
    last = os.path.basename(name)
    with opened(source, parent_of(name)) as old, opened(target, parent_of(name)) as new:
        os.rename(last, last, src_dir_fd=old, dst_dir_fd=new)


def can_move(source: Path, target: Path) -> bool:
    """Whether two directories are on one mount and one subvolume, so that `move` works between them."""
    try:
        os.rename(f"{source}/.", f"{target}/.")  # It always fails, but the kernel compares the mounts first.
    except OSError as error:
        if error.errno == errno.EXDEV:
            return False
    return os.stat(source).st_dev == os.stat(target).st_dev


def copy_directories(source: Path, target: Path, names: Iterable[str]) -> None:
    """Give `target` these directories of `source`, with their permissions and without their entries. Parents first."""
    for name in names:
        if name:
            with opened(target, parent_of(name)) as parent, suppress(FileExistsError):
                os.mkdir(os.path.basename(name), 0o700, dir_fd=parent)
        with opened(source, name) as old, opened(target, name) as new:
            attributes.apply(new, attributes.read(old, os.fstat(old)))
