# SPDX-License-Identifier: Apache-2.0
"""Guards the replicated directories on both nodes, so that programs cannot write to a replica without the mirror.

    DIRECTORY       the guard mount: an empty read-only file system with a notice. The primary mounts over it
    MOUNTS/apart/backing
                    the backing directory (the real one, under the guard mount), for the mirror's own processes
    FOLDER/copy     the same, read-only, for people

FOLDER (`folder` in the code) is the mirror's folder, where the agent keeps its own files. MOUNTS is in /run: see
`mount_places`.

`apart` is a small tmpfs. It keeps out programs that walk through one file system, such as `find / -xdev ... -exec
chown`. They would otherwise reach the backing directory, and change the replica without the mirror.

Without a guard mount: 1. a database starts before its mirror, and writes to the backing directory; 2. the peer never
gets these writes, and the next failover loses them. With a guard mount, the database finds no data and fails at once.

With several directories, each has a folder with its name below `backing` and `copy`. The agent mounts `backing` and
`copy` when it starts, and unmounts them when it stops. The guard mount stays.

The kernel's table of mounts shows for which path each guard mount was made: `farmd-cover[/srv/data]` in `findmnt`. So
the agent finds a guard mount even after somebody has renamed a folder above it, or has mounted a disk over such a
folder.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from farmd.base.clock import boot_id
from farmd.base.errors import FarmError
from farmd.base.files.links import open_folder
from farmd.base.files.mount_table import Mount, MountEntry, MountTable
from farmd.base.findings.catalogue.directories import (
    BACKING_DIRECTORY_IN_USE,
    GUARD_MOUNT_GONE,
    GUARD_MOUNT_HIDDEN,
    GUARD_MOUNT_MOVED,
    GUARD_MOUNT_REFUSED,
    MIRROR_STAYS_MOUNTED,
)
from farmd.base.phrases import some_of
from farmd.config.mirror.reader import Directory, MirrorConfig
from farmd.mirror.datapath import directory_identity
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.in_use import users
from farmd.mirror.datapath.kernel_mounts import (
    FUSE_TYPE,
    GUARD_MOUNT,
    bind,
    bind_below,
    bind_shared,
    make_shared,
    mount_empty_tmpfs,
    mount_tmpfs,
    mounted_in,
    top,
    unmount_all,
)
from farmd.mirror.datapath.mount_places import APART, BACKING, POINT, mounts, new_mounts

COPY = "copy"
NOTICE = "MIRROR-IS-NOT-MOUNTED-HERE.txt"
_WARNING = "THESE-ARE-THE-REAL-DATA--DO-NOT-DELETE"
"""The name of an empty file that warns people: in the output of `du`, `backing` looks like a spare copy."""
_GUARDED_IN = "covered-in"
"""This file in the mirror's folder names the boot in which the last guard mount was made."""
BYPASSED = "bypassed"
"""This flag in the mirror's folder says that programs may have written to this node's replica without the mirror.

The flag is set in these cases:

- `in_use.users` finds a backing directory in use;
- `farmctl mirror cover`, which runs at boot, cannot guard a directory;
- farmd's package is removed (`leftbehind`);
- somebody has removed a guard mount (`flag_removed_guard_mounts`, `PrimarySide.keep_guarded`);
- a starting agent finds a file that was written after the last agent's stop (`farmd.mirror.node.local.absence`).

`FlagFile.detail` holds the directory's path, if that is known.
The flag stays set until this replica is promoted, or a resync has overwritten it.
"""


def backing(folder: Path, directory: Directory) -> Path:
    """Return the path at which the mirror's processes reach the real `directory`. Writes there are not replicated."""
    return mounts(folder) / BACKING / directory.name


def replica_path(folder: Path, directory: Directory) -> Path:
    """Return the read-only path at which people can see this node's replica of `directory`, with excluded files."""
    return folder / COPY / directory.name


def guard(config: MirrorConfig, folder: Path) -> None:
    """Put a guard mount over each mirrored directory that lacks one. The caller must hold the agent's lock.

    `folder` is the mirror's state folder. If something uses a backing directory (see `in_use.users`), this sets the
    flag BYPASSED and raises Refused: what it writes there would be lost.
    """
    text = _notice(config, folder)
    bare = []
    for path in config.paths:
        with _guard_errors(path):
            os.close(open_folder(path))  # `users` would follow a link, and name programs that use another folder.
            if is_guarded(path) and _owner_line(folder) in (path / NOTICE).read_text():  # else another mirror's
                make_shared(path)  # Release 80bd2e1d has made private guard mounts: see `_mount_guard`.
                continue
            if programs := users(path, BACKING):
                raise _flag_use_and_refuse(folder, path, programs)
        bare.append(path)
    for path in bare:
        unmount_all(path, _is_guard_mount)
        with _guard_errors(path):
            _mount_guard(folder, path, text)
    if bare:
        with suppress(OSError):  # A full disk must not keep the mirror from starting.
            (folder / _GUARDED_IN).write_text(boot_id())


def had_guard_mount(folder: Path) -> bool:
    """Return whether the mirror in `folder` has had a guard mount since the server booted."""
    with suppress(OSError):
        return (folder / _GUARDED_IN).read_text() == boot_id()
    return False


def open_replicas(config: MirrorConfig, folder: Path) -> None:
    """Mount the real directories from below their guard mounts: writable at `backing`, read-only at `replica_path`.

    Mounts of an earlier run are removed first. `folder` is the mirror's state folder. The caller must hold the agent's
    lock. Raises FarmError.
    """
    close_replicas(folder)  # a killed run may have left mounts of a file system that was replaced since
    with _guard_errors(apart := new_mounts(folder) / APART):
        for made in (apart.parent.parent, apart.parent, apart):
            made.mkdir(mode=0o700, exist_ok=True)
        mount_empty_tmpfs(apart)
        (apart / _WARNING).touch()
    for directory in config.directories:
        place, readable = backing(folder, directory), replica_path(folder, directory)
        with _guard_errors(Path(directory.path)):
            for made in (place, readable):
                made.mkdir(mode=0o700, parents=True, exist_ok=True)
            bind_below(Path(directory.path), _is_guard_mount, place)
            bind(place, readable, read_only=True)


def refuse_if_inside(config: MirrorConfig, folder: Path) -> None:
    """Set the flag BYPASSED and raise Refused if something uses a backing directory in spite of its guard mount.

    `in_use.users` says what counts as use.

    Call it between `open_replicas` and `close_replicas`.
    """
    for directory in config.directories:
        if programs := users(Path(directory.path), BACKING, backing(folder, directory)):
            raise _flag_use_and_refuse(folder, Path(directory.path), programs)


def flag_bypass(folder: Path, path: Path | str = "") -> None:
    """Set the flag BYPASSED in the mirror's `folder`, to say that programs may have written to the replica directly.

    `path` is the directory concerned, or "" if it is unknown. A flag that is set already keeps its path, and errors are
    ignored. The flag notifies the next agent, even if the programs have ended by then.
    """
    with suppress(OSError):  # The disk of `folder` has failed. The caller's own error matters more.
        if not (flag := FlagFile(folder / BYPASSED)).is_set:
            flag.set(os.fsencode(path))


def flag_removed_guard_mounts(config: MirrorConfig, folder: Path) -> None:
    """Set the flag BYPASSED if somebody has unmounted a guard mount since boot. Call before guarding a replica.

    A disk that was mounted over a guard mount does not count: with `nofail` in fstab, that can happen at every boot.
    """
    for path in unguarded(config):
        if had_guard_mount(folder) and not places_of_guard_mount(path):
            flag_bypass(folder, path)


def _flag_use_and_refuse(folder: Path, path: Path, programs: list[str]) -> FarmError:
    """Set the flag BYPASSED, and return the error that says which `programs` use the backing directory `path`."""
    flag_bypass(folder, path)
    return BACKING_DIRECTORY_IN_USE.error(path=path, programs=some_of(programs))


def own_mounts(folder: Path) -> list[Path]:
    """Return the mount points in the mirror's folder below /run, then those in `folder`, each oldest first."""
    return [*mounted_in(new_mounts(folder)), *mounted_in(folder)]


def close_replicas(folder: Path) -> None:
    """Unmount everything in the mirror's own folders, so that a stopped mirror keeps no file system in use."""
    homes = (folder, new_mounts(folder))  # Release 80bd2e1d mounts in `folder`.
    for place in reversed(own_mounts(folder)):
        unmount_all(place)
        if any(entry.path in [home / APART for home in homes] for entry in MountTable().way_to(place)[-1:]):
            # A sandboxed service that started after the mirror has a copy of this mount, and no unmount in `apart`
            # reaches that copy. The kernel unmounts all copies when their mount point is removed.
            with suppress(OSError):
                place.rmdir()
    for place in (*(home / name for home in homes for name in (APART, POINT)), new_mounts(folder)):
        with suppress(OSError):
            place.rmdir()


@contextmanager
def close_replicas_on_failure(folder: Path) -> Iterator[None]:
    """Unmount the backing directories of the mirror in `folder` if the block raises FarmError or OSError.

    Otherwise they could keep a wrongly mounted disk in use.
    """
    try:
        yield
    except (FarmError, OSError):
        close_replicas(folder)
        raise


def refuse_if_moved(config: MirrorConfig, folder: Path) -> None:
    """Raise Refused if a directory's path no longer leads to this node's replica. Use while the agent runs.

    Somebody has renamed a folder above it, or has mounted something else over it or over such a folder. The files at
    the path are then not the mirror's. The agent must not guard them, and must not report that programs use its
    replica.
    """
    table = MountTable()
    for directory in config.directories:
        path = Path(directory.path)
        if _hides(table, directory):
            continue
        place = backing(folder, directory)
        locations = [entry.location(place) for entry in table.entries if entry.path == place]
        if (location := table.location(path)) is not None and location not in locations:
            raise _moved_error(table, path)


def refuse_if_guard_mount_moved(folder: Path, directory: Directory) -> None:
    """Raise Refused if the directory's path no longer leads to this node's replica. Use while no agent runs.

    `refuse_if_moved` finds the replica at `backing`, which is not mounted now. So this looks below the path's guard
    mount.
    """
    path = Path(directory.path)
    if path.resolve() == path and directory_identity.is_remembered(folder, path):
        # The path leads to the replica itself: its disk may have been mounted late at boot, over the guard mount.
        return
    table = MountTable()
    guard_mounts = _guard_mounts_for(table, path)
    if not guard_mounts:
        return  # No guard mount shows where the replica was.
    at_path = [layer.mount for layer in table.layers(path)]  # the lowest mount first
    if _hides(table, directory):
        return  # The usual case: the guard mount, or the mirror's own mount, is uppermost at the path.
    if directory.own_mount and at_path and _is_guard_mount(at_path[0]):
        # The guard mount was made while the replica's disk was missing, so no replica lies below it. A disk is mounted
        # over it now, and `directory_identity` judges whether that is the right disk.
        return
    guarded = [table.location_below(entry) for entry in guard_mounts]
    if table.location(path) not in guarded:
        raise _moved_error(table, path)


def places_of_guard_mount(path: Path) -> list[Path]:
    """Return the current mount points of the guard mounts that were made for `path`; they move with a rename."""
    return [entry.path for entry in _guard_mounts_for(MountTable(), path)]


def _guard_mounts_for(table: MountTable, path: Path) -> list[MountEntry]:
    """Return the entries of `table` that are guard mounts made for `path`, wherever they are now."""
    return [entry for entry in table.entries if _is_guard_mount(entry.mount) and entry.root == path]


def _moved_error(table: MountTable, path: Path) -> FarmError:
    guards = _guard_mounts_for(table, path)
    at_path = [entry for entry in guards if entry.path == path]
    if at_path:
        return GUARD_MOUNT_HIDDEN.error(path=path, over=table.hidden_by(at_path[-1]) or path)
    return GUARD_MOUNT_MOVED.error(path=path, now=guards[-1].path) if guards else GUARD_MOUNT_GONE.error(path=path)


def guard_again(config: MirrorConfig, folder: Path) -> list[Path]:
    """Put back the guard mounts that are missing while the agent runs, and return their paths. Raises FarmError.

    A person who finds the directory empty may mount its disk again, above the guard mount. That exposes it, too.
    """
    return _hide_all(config, folder, _exposed_paths(config, [MountTable()]))


def _hide_all(config: MirrorConfig, folder: Path, paths: list[Path]) -> list[Path]:
    """Put a guard mount over each of `paths`, and return `paths`. Raises FarmError."""
    for path in paths:
        with _guard_errors(path):
            _mount_guard(folder, path, _notice(config, folder))
    return paths


def unguarded(config: MirrorConfig) -> list[Path]:
    """Return the mirrored directories that neither a guard mount nor the mirror's own mount hides from programs.

    systemd hides folders such as /home from farmd, with the guard mounts in them. So a guard mount that init sees
    counts, too.
    """
    tables = [MountTable()]
    with suppress(OSError):
        tables.append(MountTable(Path("/proc/1")))
    return _exposed_paths(config, tables)


def _exposed_paths(config: MirrorConfig, tables: list[MountTable]) -> list[Path]:
    """Return the mirrored directories that are hidden in none of the mount `tables`."""
    return [
        Path(directory.path)
        for directory in config.directories
        if not any(_hides(table, directory) for table in tables)
    ]


def renew_writable_guard_mounts(config: MirrorConfig, folder: Path) -> list[Path]:
    """Put a new guard mount over each one that was remounted writable, and return their paths. Raises FarmError.

    Programs would take such a guard mount for the directory, and write into memory. The guard mount cannot simply be
    made read-only again: the kernel refuses that while a file is open for writing.
    """
    table = MountTable()
    uppermost = [entry for path in config.paths for entry in table.layers(path)[-1:]]
    writable = [entry.path for entry in uppermost if _is_guard_mount(entry.mount) and "ro" not in entry.options]
    return _hide_all(config, folder, writable)


def remounted_read_only(config: MirrorConfig) -> list[Path]:
    """Return the mirrored directories whose uppermost mount is read-only, though it is not a guard mount."""
    table = MountTable()
    uppermost = [entry for path in config.paths for entry in table.layers(path)[-1:]]
    return [entry.path for entry in uppermost if not entry.is_writable and not _is_guard_mount(entry.mount)]


def unguard(config: MirrorConfig, folder: Path) -> None:
    """Remove the guard mounts, and what is mounted in `folder`: the directories are ordinary ones again.

    The caller must hold the agent's lock. Raises KernelError if something stays mounted. Then `folder` must not be
    deleted: a mount in it may lead to the replicated files.
    """
    for path in config.paths:
        unmount_all(path, _is_guard_mount)
    close_replicas(folder)
    if stays := [*own_mounts(folder), *filter(is_guarded, config.paths)]:
        raise MIRROR_STAYS_MOUNTED.error(mirror=config.name, places=" ".join(map(str, stays)))


def _hides(table: MountTable, directory: Directory) -> bool:
    """Return whether a guard mount or the mirror's own mount hides the real `directory` in the mount `table`."""
    stacked = [layer.mount for layer in table.layers(Path(directory.path))]
    if directory.image_bytes and stacked and stacked[-1].kind == "ext4" and stacked[-1].source.startswith("/dev/loop"):
        return any(map(_is_guard_mount, stacked))  # On the primary the image's ext4 is mounted over the guard mount.
    return bool(stacked) and (_is_guard_mount(stacked[-1]) or stacked[-1].kind == FUSE_TYPE)


def is_guarded(path: Path) -> bool:
    """Return whether programs see a guard mount at `path`. They do not if another file system was mounted over it
    later.
    """
    return _is_guard_mount(top(path))


def _is_guard_mount(mount: Mount) -> bool:
    return mount.source == GUARD_MOUNT


@contextmanager
def _guard_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise GUARD_MOUNT_REFUSED.error(path=path, cause=error.strerror) from error


def _mount_guard(folder: Path, path: Path, text: str) -> None:
    """Mount a guard over `path`: a read-only tmpfs that holds only a notice with `text`. Raises OSError."""
    staged, inside = folder / "cover", path.relative_to("/")
    staged.mkdir(mode=0o700, exist_ok=True)
    mount_tmpfs(GUARD_MOUNT, staged, {inside / NOTICE: text})
    try:
        # Else: 1. a sandboxed service, such as farmd, starts on a primary; 2. the mirror is unmounted, but not in the
        # service's namespace; 3. the service gets ENOTCONN there until it restarts, even after the mirror's removal.
        bind_shared(staged / inside, path)
    finally:
        unmount_all(staged)


def _notice(config: MirrorConfig, folder: Path) -> str:
    """Return the text of the notice file in a guard mount, which tells people why the directory is empty."""
    step = f"`farmctl node promote {config.name}` makes this server the primary."
    if config.has_module(folder):
        step = f"A module decides which server is primary: `farmctl switchover {config.name}` moves it."
    return (
        f"This directory belongs to farmd's mirror {config.name}, and this server is not its primary now.\n"
        "Mount and unmount nothing here. Programs that work with it must run on the primary. This says which server "
        "that is:\n\n"
        f"    farmctl status {config.name}\n\n{_owner_line(folder)}{step}\n"
    )


def _owner_line(folder: Path) -> str:
    """Return the line of the notice by which `guard` knows a mount, also that of another release. Do not reword it."""
    return f"This server's copy can be read, not written, below {folder / COPY}.\n"
