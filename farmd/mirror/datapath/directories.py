# SPDX-License-Identifier: Apache-2.0
"""Prepares a node's directories: takes the agent's lock, removes old mounts, opens the backing directories."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import time
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from farmd.base.errors import FarmError, Refused
from farmd.base.files import btrfs
from farmd.base.files.durable import sync_folder
from farmd.base.files.handles import scoped
from farmd.base.files.links import open_folder
from farmd.base.findings.catalogue.directories import (
    DIRECTORY_UNREACHABLE,
    MIRROR_STILL_RUNS,
    MIRROR_WAS_REMOVED,
    MOUNT_POINT_EMPTY,
    NESTED_SUBVOLUME,
)
from farmd.config.mirror import reader
from farmd.config.mirror.reader import MirrorConfig
from farmd.files.copying import beneath
from farmd.mirror.datapath import guard_mounts
from farmd.mirror.datapath.filesystem import compose
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.kernel_mounts import GUARD_MOUNT, abort, layers, top, unmount_fuse
from farmd.mirror.datapath.mount_places import fuse_point
from farmd.mirror.datapath.replica_state import MUST_COMPARE_ALL, read_record

UNWATCHED = "unwatched"
"""A file of this name in the mirror's folder says that the server has run without an agent that watches the guard
mounts.

`farm-cover.service` makes the file at boot. So does an agent that ends outside a shutdown while its mirror is still
wanted (WANTED); a killed agent cannot. The next agent checks the guard mounts, and removes the file.
"""


def lock(path: Path, wait_s: float = 10.0) -> int:
    """Take the exclusive lock on the mirror's lock file `path`, and return the descriptor that holds it.

    The children inherit the lock. So when this returns, no process of an earlier run can still change the replica.
    Raises Refused after `wait_s` seconds, and NotFound if the mirror was removed in that time.
    """
    fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    end = time.monotonic() + wait_s
    while True:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except OSError as error:
            if error.errno != errno.EWOULDBLOCK or time.monotonic() > end:
                os.close(fd)
                name = path.parent.name
                raise MIRROR_STILL_RUNS.error(mirror=name, path=path) from error
        time.sleep(0.05)
    if not any(path.with_name(file).exists() for file in (reader.FILE, reader.STARTED_WITH)):
        os.close(fd)
        raise MIRROR_WAS_REMOVED.error(mirror=path.parent.name)
    return fd


def is_running(folder: Path) -> bool:
    """Return whether an agent or one of its children holds the lock in the mirror's `folder`. Raises OSError and
    NotFound.
    """
    try:
        os.close(lock(folder / "lock", wait_s=0))
    except Refused:
        return True
    return False


def flag_unguarded_replicas(state: Path, *, at_boot: bool) -> None:
    """Force a full comparison (MUST_COMPARE_ALL) for each mirror in `state` whose replica was open to writes.

    Call this function before the guard mounts are made.

    Otherwise: 1. somebody unmounts the guard mount of a stopped mirror, and a program writes there; 2. the directory is
    guarded again; 3. the next start finds a guard mount, and trusts the activity log, which does not name those writes.
    At boot no directory has a guard mount yet, so a missing guard mount proves nothing. Then only two kinds of mirror
    get the flag: those that were stopped (they lack the file WANTED), and those that have the file UNWATCHED. The
    others get the file UNWATCHED now.
    `systemctl restart farm-cover` sets `at_boot`, too. So `at_boot` is ignored for a mirror that has had a guard mount
    since the server booted.
    """
    for record in state.glob("*/record"):
        folder = record.parent
        was_watched = (folder / reader.WANTED).exists() and not (folder / UNWATCHED).exists()
        if at_boot and was_watched and not guard_mounts.had_guard_mount(folder):
            set_watched(folder, is_watched=False)
            continue
        with contextlib.suppress(FarmError, OSError):  # `guard_all` or the agent's start reports such a fault.
            stored_record = read_record(record)
            if not (stored_record and stored_record.is_blank) and guard_mounts.unguarded(
                config := reader.load_or_recall(folder)
            ):
                guard_mounts.flag_removed_guard_mounts(config, folder)
                FlagFile(folder / MUST_COMPARE_ALL).set()


def set_watched(folder: Path, *, is_watched: bool) -> None:
    """Record in the mirror's `folder` whether an agent watches its guard mounts, by removing or making UNWATCHED.

    Errors are ignored: a bad disk must not stop the caller.
    """
    with contextlib.suppress(OSError):
        if is_watched:
            (folder / UNWATCHED).unlink()
        else:
            (folder / UNWATCHED).touch(mode=0o600)
        sync_folder(folder)


def guard_all(state: Path) -> Iterator[tuple[str, FarmError | OSError | None]]:
    """Guard the directories of all mirrors that have a folder in `state`. Yields each path, and the error if it failed.

    A mirror without a record was never started: programs still use its directories, so these are not guarded.
    """
    for folder in sorted(path.parent for path in state.glob("*/record")):
        try:
            if is_running(folder) and not guard_mounts.unguarded(config := reader.load_or_recall(folder)):
                yield from ((directory.path, None) for directory in config.directories)
                continue
            with scoped(lock(folder / "lock")):
                yield from _guard_mirror(folder)
        except (FarmError, OSError) as error:
            yield str(folder), error


def _guard_mirror(folder: Path) -> Iterator[tuple[str, FarmError | None]]:
    """Put guard mounts over the directories of the mirror in `folder`, and yield each path with its error or None.

    A failure sets the flag BYPASSED, because programs can then write to the replica unseen. Raises FarmError if the
    mirror's configuration cannot be read.
    """
    try:
        config = reader.load_or_recall(folder)
    except FarmError:
        guard_mounts.flag_bypass(folder)
        raise
    for directory in config.directories:
        try:
            guard_mounts.guard(replace(config, directories=(directory,)), folder)
        except FarmError as error:
            guard_mounts.flag_bypass(folder, directory.path)
            yield directory.path, error
        else:
            yield directory.path, None


def clear(config: MirrorConfig, folder: Path) -> None:
    """Unmount the FUSE mounts of earlier data paths. Guard mounts stay. The caller must hold the agent's lock."""
    # The kernel does not abort a killed data path's FUSE connection while one of its threads waits for the disk.
    abort(point := fuse_point(folder))
    moved = [place for path in config.paths for place in guard_mounts.places_of_guard_mount(path) if place != path]
    for path in (*config.paths, *moved, point):
        unmount_fuse(path)


def open_root(config: MirrorConfig, folder: Path) -> int:
    """Guard the mirror's directories, mount the real ones for the agent, and return a descriptor of their root.

    That is the backing directory itself, or one root over several of them (`cext/mirror/compose.c`). `folder` is the
    mirror's state folder. Raises FarmError if a directory is missing, in use, part of another mirror, or no longer the
    mount point it was.
    """
    if (clash := reader.overlap_error(config, folder.parent)) is not None:
        raise clash
    for directory in config.directories:
        os.close(_open(Path(directory.path), config))
    guard_mounts.guard(config, folder)
    refuse_if_disk_missing(config)
    guard_mounts.open_replicas(config, folder)
    guard_mounts.refuse_if_inside(config, folder)
    with contextlib.ExitStack() as stack:
        places = (guard_mounts.backing(folder, directory) for directory in config.directories)
        opened = [stack.enter_context(scoped(_open(place, config))) for place in places]
        fuse_point(folder).mkdir(mode=0o700, exist_ok=True)
        return (
            compose([directory.name for directory in config.directories], opened)
            if config.several
            else os.dup(opened[0])
        )


@contextlib.contextmanager
def open_directories(config: MirrorConfig, root: int) -> Iterator[dict[str, int]]:
    """Open the replicated directories below `root`, and yield their descriptors by path. Raises OSError."""
    with contextlib.ExitStack() as stack:
        descriptors = {}
        for directory in config.directories:
            descriptors[directory.path] = beneath.open_part(root, os.fsencode(directory.name) or b".")
            stack.callback(os.close, descriptors[directory.path])
        yield descriptors


def _open(path: Path, config: MirrorConfig) -> int:
    """Open the directory `path` for reading, and return its descriptor. Raises DIRECTORY_UNREACHABLE."""
    try:
        with scoped(open_folder(path)) as path_fd:
            return os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=path_fd)
    except OSError as error:
        raise DIRECTORY_UNREACHABLE.error(path=path, cause=error.strerror, mirror=config.name) from error


def refuse_if_disk_missing(config: MirrorConfig) -> None:
    """Raise Refused if a directory was a mount point when the mirror was created, and nothing is mounted there now.

    Without this check: 1. the empty directory below counts as this node's replica; 2. a resync deletes the peer's files
    to match.
    """
    for directory in config.directories:
        if directory.own_mount and all(mount.source == GUARD_MOUNT for mount in layers(Path(directory.path))):
            raise MOUNT_POINT_EMPTY.error(path=directory.path)


def refuse_subvolumes(config: MirrorConfig) -> None:
    """Raise Refused if a Btrfs subvolume lies below a mirrored directory. Call before this node holds a replica.

    A subvolume repeats the inode numbers of other files, so the data path does not enter it. Later no check is needed:
    nobody can make a subvolume through the mounted mirror.
    """
    for path in filter(Path.is_dir, config.paths):
        if (subvolume := btrfs.subvolume_below(path)) is not None:
            raise NESTED_SUBVOLUME.error(path=subvolume)


def namespace_warnings(mounted: Mapping[str, str]) -> list[str]:
    """Return a warning for each path at which this process does not see the agent's mount (`mounted`: devices by path).

    That is so if the agent was started in its own mount namespace (`ip netns exec`, `unshare -m`, PrivateMounts in a
    unit). Writes from here then do not reach the mirror.
    """
    return [
        f"{path} is not the mirrored directory in this session: the mirror runs in another mount namespace, so what you"
        " write here is not replicated. Stop the mirror and start it again from here"
        for path, device in mounted.items()
        if top(Path(path)).device != device
    ]
