# SPDX-License-Identifier: Apache-2.0
"""Walks, moves and flushes trees on this node. Every function may raise OSError.

Other users may own directories in these trees. So whatever writes opens its directory through no symbolic link.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from ctypes import c_int64
from itertools import islice
from pathlib import Path

from farmd.base import libc
from farmd.base.files.handles import scoped
from farmd.files.copying import attributes
from farmd.files.copying.beneath import SuppressGone, open_below, remove_at
from farmd.files.copying.native import excludes
from farmd.files.shared_paths.changes import Changes, directories_of, parent_of, whole

Patterns = tuple[str, ...]

STAGE = ".farmd-stage"
TICK_NS = 20_000_000
"""A ctime may be so much older than the clock."""
READING = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOATIME
WRITE_BEHIND_BYTES = 16 << 20
"""A writer calls `begin_flush` after so much."""
_EXCHANGE = 2
_BEGIN_WRITING = 2
"""SYNC_FILE_RANGE_WRITE."""
_MOST_FSYNCS = 64
"""Beyond this, one sync of the whole file system is faster. That also waits for what other programs have written."""


def joined(folder: str, name: str) -> str:
    """Return the relative path of the entry `name` in the directory `folder`, which is "" for the root."""
    return f"{folder}/{name}" if folder else name


def is_excluded(patterns: Patterns, name: str) -> bool:
    """Return whether one of `patterns` matches the relative path `name`, or a directory above it."""
    return bool(name) and excludes(patterns, os.fsencode(name))


@contextmanager
def opened(root: Path, name: str, flags: int = os.O_RDONLY | os.O_DIRECTORY) -> Iterator[int]:
    """Yield a descriptor of `name` below `root`, opened through no symbolic link and across no mount."""
    with scoped(os.open(root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)) as top:
        try:
            fd = open_below(top, os.fsencode(name or "."), flags)
        except OSError as error:
            raise OSError(error.errno, error.strerror, name or ".") from error
    with scoped(fd):
        yield fd


def lstat_or_none(root: Path | str, name: str) -> os.stat_result | None:
    """Return the `lstat` result of `name` below `root`, or None if nothing is there."""
    try:
        return os.lstat(f"{root}/{name}")
    except (FileNotFoundError, NotADirectoryError):
        return None


def is_directory(root: Path, name: str) -> bool:
    """Return whether `name` below `root` is a directory, and not a link to one."""
    return (status := lstat_or_none(root, name)) is not None and stat.S_ISDIR(status.st_mode)


def has_entries(root: Path, patterns: Patterns) -> bool:
    """Return whether the directory `root` exists, and has an entry that `patterns` do not exclude."""
    with SuppressGone(), os.scandir(root) as entries:
        return any(not is_excluded(patterns, entry.name) for entry in entries)
    return False


def walk(
    root: Path, top: str, patterns: Patterns = (), enters: Callable[[str], bool] = lambda _: True
) -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Yield the name and directory entry of everything below `top` in `root`, parents first.

    A directory that `patterns` exclude, or that `enters` refuses, is yielded but not entered.
    """
    left = [top]
    while left:
        folder = left.pop()
        with SuppressGone(), os.scandir(f"{root}/{folder}") as entries:
            for entry in entries:
                name = joined(folder, entry.name)
                yield name, entry
                if entry.is_dir(follow_symlinks=False) and not is_excluded(patterns, name) and enters(name):
                    left.append(name)


def covered(root: Path, changes: Changes | None, patterns: Patterns = ()) -> Iterator[str]:
    """Yield the names in `root` that a copy of `changes` writes to, or all names if `changes` is None.

    They are the directories above the changes, the changed names that exist, and all below those that `patterns` do not
    exclude.
    """
    yield from directories_of(changes or {})
    for top in [""] if changes is None else whole(changes):
        if lstat_or_none(root, top) is not None:
            yield top
            if is_directory(root, top):
                yield from (name for name, _ in walk(root, top, patterns) if not is_excluded(patterns, name))


def flush(root: Path, names: Iterable[str]) -> None:
    """Sync the files and directories `names` in `root` to disk; the whole file system if they are many."""
    few = list(islice(names, _MOST_FSYNCS + 1))
    if len(few) > _MOST_FSYNCS:
        flush_all(root)
        return
    for name in few:
        if (status := lstat_or_none(root, name)) and (stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode)):
            with opened(root, name, os.O_RDONLY | os.O_NONBLOCK) as fd:
                os.fsync(fd)


def begin_flush(fd: int) -> None:
    """Start writing the dirty pages of the file `fd` without waiting, so that the final sync has little to do."""
    with suppress(OSError):
        libc.call("sync_file_range", fd, c_int64(0), c_int64(0), _BEGIN_WRITING)


def flush_all(root: Path) -> None:
    """Make the whole file system of `root` durable."""
    with opened(root, "") as fd:
        libc.call("syncfs", fd)


def remove(root: Path, name: str) -> None:
    """Remove `name` below `root` with everything in it, if it exists."""
    with SuppressGone(), opened(root, parent_of(name)) as folder:
        remove_at(folder, os.fsencode(os.path.basename(name)))


def move(source: Path, target: Path, name: str) -> None:
    """Move `name` from the tree `source` to the same place in the tree `target`."""
    last = os.path.basename(name)
    with opened(source, parent_of(name)) as old, opened(target, parent_of(name)) as new:
        os.rename(last, last, src_dir_fd=old, dst_dir_fd=new)


def exchange(first: Path, first_name: str, second: Path, second_name: str) -> None:
    """Exchange `first_name` below `first` with `second_name` below `second`. Either may be missing."""
    with opened(first, parent_of(first_name)) as one, opened(second, parent_of(second_name)) as other:
        swap(one, os.path.basename(first_name), other, os.path.basename(second_name))


def can_move(source: Path, target: Path) -> bool:
    """Return whether `source` and `target` are on one mount and subvolume, so that `move` works between them."""
    try:
        os.rename(f"{source}/.", f"{target}/.")  # It always fails, but the kernel compares the mounts first.
    except OSError as error:
        if error.errno == errno.EXDEV:
            return False
    return os.stat(source).st_dev == os.stat(target).st_dev


def copy_directories(source: Path, target: Path, names: Iterable[str]) -> None:
    """Create the directories `names` in `target` with their permissions in `source`, and without their entries.

    `names` must list parents first.
    """
    for name in names:
        if name:
            with opened(target, parent_of(name)) as parent, suppress(FileExistsError):
                os.mkdir(os.path.basename(name), 0o700, dir_fd=parent)
        with opened(source, name) as old, opened(target, name) as new:
            attributes.apply(new, attributes.read(old, os.fstat(old)))


def swap(new: int, new_name: str, old: int, old_name: str) -> None:
    """Exchange `new_name` in the open directory `new` with `old_name` in `old`. Either may be missing."""
    try:
        libc.call("renameat2", new, os.fsencode(new_name), old, os.fsencode(old_name), _EXCHANGE)
    except FileNotFoundError:
        try:
            os.rename(new_name, old_name, src_dir_fd=new, dst_dir_fd=old)
        except FileNotFoundError:
            with suppress(FileNotFoundError):
                os.rename(old_name, new_name, src_dir_fd=old, dst_dir_fd=new)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        try:  # This file system cannot exchange. It still replaces a file in one step.
            os.rename(new_name, old_name, src_dir_fd=new, dst_dir_fd=old)
        except OSError:
            spare = f"{STAGE}-{time.time_ns()}"  # What is displaced keeps its name, by which `exclude` finds it.
            os.rename(new_name, spare, src_dir_fd=new, dst_dir_fd=new)
            os.rename(old_name, new_name, src_dir_fd=old, dst_dir_fd=new)
            os.rename(spare, old_name, src_dir_fd=new, dst_dir_fd=old)
