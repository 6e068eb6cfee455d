# SPDX-License-Identifier: Apache-2.0
"""Mounts, unmounts, and finds out what is mounted.

`BindMounts` shows the directories of one FUSE file system (the *tree*) at the paths where programs expect them:

    MOUNT_POINT/data --- bind mount ---> /srv/pg/data
    MOUNT_POINT/wal  --- bind mount ---> /ssd/pg/wal

The tree ends when the last of these mounts is gone. The kernel refuses renames and links from one to another with
EXDEV, as between file systems.

Users may own the folders above a directory. So nothing is mounted or unmounted there through a symbolic link.
"""

from __future__ import annotations

import errno
import os
import struct
import subprocess
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path

from farmd.base import libc
from farmd.base.files.handles import scoped, through, through_for_others
from farmd.base.files.links import open_folder
from farmd.base.files.mount_table import Mount, MountTable
from farmd.base.findings.catalogue.directories import DIRECTORY_NOT_MOUNTED

FUSE_TYPE = "fuse.farmd-mirror"
"""The file system type (`Mount.kind`) of a mirror's FUSE mount."""
GUARD_MOUNT = "farmd-cover"
"""A mount with this source is a guard mount."""
_FORCE, _DETACH, _EXPIRE, _NOFOLLOW = 1, 2, 4, 8
_READ_ONLY, _NOSUID, _NODEV, _NOEXEC, _REMOUNT, _BIND, _RECURSIVE, _PRIVATE = 1, 2, 4, 8, 32, 4096, 1 << 14, 1 << 18
_SHARED = 1 << 20
_AT_FDCWD, _AT_EMPTY_PATH = -100, 0x1000
_CLONE_NEWNS = 0x20000
_OPEN_TREE_CLONE = 1
_MOVE_MOUNT_F_EMPTY_PATH, _MOVE_MOUNT_T_EMPTY_PATH = 0x04, 0x40
_NO_LINKS = 0x200000
"""MOUNT_ATTR_NOSYMFOLLOW, since Linux 5.14."""


class BindMounts:
    """The bind mounts of one tree. A directory in image mode has none."""

    def __init__(self, mount_point: Path, places: tuple[tuple[str, Path], ...]) -> None:
        """Prepare the binds of the tree at `mount_point`. `places` pairs each name in the tree with its path for
        programs.
        """
        self._sources = {path: mount_point / name for name, path in places}

    def mount(self) -> None:
        """Mount all directories. If one fails, unmount the others and raise KernelError."""
        done: list[Path] = []
        for path, source in self._sources.items():
            try:
                _look_up_from_outside(source)
                bind(source, path)
            except OSError as error:
                for mounted in done:
                    _unmount(mounted, _DETACH)
                raise DIRECTORY_NOT_MOUNTED.error(path=path, cause=error.strerror) from error
            done.append(path)

    def unmount_unused(self) -> str:
        """Unmount all directories and return "". If a program uses one, leave all mounted and return its path."""
        # MNT_EXPIRE marks an unused mount the first time (EAGAIN), and unmounts it the second time if it is still
        # unused. So the first round only asks, and the second one unmounts.
        gone: list[Path] = []
        for is_second_round in (False, True):
            for path in self._sources:
                if path in gone or not is_mirror_mount(path):
                    continue
                if not is_second_round:
                    _unmark(path)
                code = _unmount(path, _EXPIRE)
                if code == 0:
                    gone.append(path)
                elif is_second_round or code != errno.EAGAIN:
                    for unmounted in gone:  # a program began to use `path` between the rounds: mount the others again
                        bind(self._sources[unmounted], unmounted)
                    return str(path)
        return ""

    def unmount_now(self) -> None:
        """Unmount all directories at once. Open files there stay usable until the data path ends."""
        for path in self._sources:
            unmount_fuse(path)


def _look_up_from_outside(path: Path) -> None:
    """Have another process bring `path` into the kernel's cache. Raises OSError.

    A process that is killed while it waits for its own FUSE mount never ends: the threads that would answer are gone,
    and the waiting thread keeps the connection open.
    """
    subprocess.run(["/usr/bin/test", "-e", path], check=False)


def unmount_fuse(directory: Path) -> None:
    """Lazily unmount the mirror FUSE mounts that are uppermost at `directory`, even if their data path still runs."""
    unmount_all(directory, lambda mount: mount.kind == FUSE_TYPE)


def abort(directory: Path) -> None:
    """Unmount the mirror at `directory`, if there is one, and abort its FUSE connection so that
    pending requests fail.
    """
    if is_mirror_mount(directory):
        _unmount(directory, _FORCE | _DETACH)


def is_mirror_mount(directory: Path) -> bool:
    """Return whether the uppermost mount at `directory` is a mirror's."""
    return top(directory).kind == FUSE_TYPE


def top(directory: Path) -> Mount:
    """Return the uppermost mount at `directory`, or an empty `Mount` if nothing is mounted there."""
    return (Mount(), *layers(directory))[-1]


def layers(directory: Path) -> list[Mount]:
    """Return the mounts stacked at `directory`, the uppermost last. A dead file system cannot block this call."""
    return [entry.mount for entry in MountTable().layers(directory)]


def mounted_in(folder: Path) -> list[Path]:
    """Return the mount points at or below `folder`, hidden or not, the latest mount last."""
    return [entry.path for entry in MountTable().entries if entry.path.is_relative_to(folder)]


def restrictions_at(directory: Path) -> int:
    """Return the nosuid, nodev and noexec flags of the real file system under `directory`'s guard and mirror mounts."""
    way = [entry for entry in MountTable().way_to(directory) if entry.mount.source != GUARD_MOUNT]
    return next((entry.restrictions for entry in reversed(way) if entry.mount.kind != FUSE_TYPE), 0)


def bind(source: Path, directory: Path, *, read_only: bool = False) -> None:
    """Bind-mount `source` at `directory`, privately: later mounts below either path do not appear at the other.

    The new mount keeps the restrictions of `source`. It is `read_only`, or else gets the directory's flags, too
    (`restrictions_at`). Raises OSError; then nothing was mounted.
    """
    # Other mount namespaces copy the mount when it is attached, and a later remount would not reach their copies.
    with _detached(source, _READ_ONLY if read_only else restrictions_at(directory)) as fd:
        _attach(fd, directory)


def bind_shared(source: Path, directory: Path) -> None:
    """Bind-mount `source` at `directory` as a shared mount, so other namespaces follow later mounts and unmounts there.

    `source` must be private. Raises OSError.
    """
    with _detached(source, restrictions_at(directory)) as fd:
        _move(fd, directory)


def make_shared(directory: Path) -> None:
    """Make the mount at `directory` shared, which affects mount namespaces created from now on. Raises OSError."""
    with scoped(open_folder(directory)) as place:
        _mount(None, Path(through(place)), None, _SHARED)


@contextmanager
def _detached(source: Path, flags: int) -> Iterator[int]:
    """Yield the descriptor of a detached bind mount of `source` that has the mount `flags`. Raises OSError."""
    with scoped(fd := libc.call("open_tree", _AT_FDCWD, os.fsencode(source), _OPEN_TREE_CLONE | os.O_CLOEXEC)):
        attributes = struct.pack("=4Q", flags, 0, 0, 0)
        libc.call("mount_setattr", fd, b"", _AT_EMPTY_PATH, attributes, len(attributes))
        yield fd


@contextmanager
def without_links(directory: Path) -> Iterator[Path]:
    """Yield a path to `directory` below which the kernel follows no symbolic link, also for children. Raises OSError.

    A user's process may still have a folder of a guarded replica open. That process could put a link in the place of a
    folder while root copies files into that folder.
    """
    with _detached(directory, _NO_LINKS) as fd:
        yield Path(through_for_others(fd))


def remount(directory: Path, *, read_only: bool) -> None:
    """Remount `directory` read-only or writable, keeping its other restrictions. Raises OSError."""
    kept = os.statvfs(directory).f_flag & (_NOSUID | _NODEV | _NOEXEC)
    _mount(None, directory, None, _REMOUNT | _BIND | kept | (_READ_ONLY if read_only else 0))


def bind_below(source: Path, above: Callable[[Mount], bool], directory: Path) -> None:
    """Bind-mount at `directory` the files that lie hidden below the mounts at `source`. Raises OSError.

    Mounts are skipped from the top down, as long as `above` is true for them. The skipped mounts stay where they are.
    """
    count = len(list(takewhile(above, reversed(layers(source)))))
    with ThreadPoolExecutor(1) as executor:  # the thread's mount namespace ends with it
        fd = executor.submit(_copy_hidden_mount, source, count).result()
    with scoped(fd):
        _attach(fd, directory)


def _attach(fd: int, directory: Path) -> None:
    _move(fd, directory)
    try:
        _mount(None, Path(through(fd)), None, _PRIVATE)
    except OSError:
        _unmount(directory, _DETACH)
        raise


def _move(fd: int, directory: Path) -> None:
    """Attach the detached mount `fd` at `directory`, following no symbolic link. Raises OSError."""
    with scoped(open_folder(directory)) as place:
        libc.call("move_mount", fd, b"", place, b"", _MOVE_MOUNT_F_EMPTY_PATH | _MOVE_MOUNT_T_EMPTY_PATH)


def _copy_hidden_mount(source: Path, count: int) -> int:
    """Return a detached copy of the mount that lies `count` mounts below the top at `source`.

    The calling thread moves into a new mount namespace, and unmounts the upper mounts only there.
    """
    libc.call("unshare", _CLONE_NEWNS)
    _mount(None, Path("/"), None, _PRIVATE | _RECURSIVE)
    for _ in range(count):
        unmount(source, _DETACH)
    with scoped(open_folder(source)) as below:
        return libc.call("open_tree", below, b"", _OPEN_TREE_CLONE | _AT_EMPTY_PATH | os.O_CLOEXEC)


def mount_tmpfs(name: str, directory: Path, files: Mapping[Path, str]) -> None:
    """Mount at `directory` a small tmpfs with the source `name` and the `files`, texts by relative path.

    It is read-only, and so are its bind mounts. Raises OSError.
    """
    flags = _NOSUID | _NODEV | _NOEXEC
    _mount(name, directory, "tmpfs", flags, "size=64k,mode=0555")
    _mount(None, directory, None, _PRIVATE)
    for file, text in files.items():
        (directory / file).parent.mkdir(parents=True, exist_ok=True)
        (directory / file).parent.chmod(0o555)
        (directory / file).write_text(text)
        (directory / file).chmod(0o444)
    _mount(None, directory, None, flags | _REMOUNT | _READ_ONLY, "size=64k,mode=0555")


def mount_empty_tmpfs(directory: Path) -> None:
    """Mount an empty tmpfs to hold mount points. Raises OSError."""
    _mount("farmd-apart", directory, "tmpfs", _NOSUID | _NODEV | _NOEXEC, "size=64k,mode=0700")
    _mount(None, directory, None, _PRIVATE)


def unmount(directory: Path, flags: int) -> None:
    """Unmount `directory` with the umount2(2) `flags`, following no symbolic link. Raises OSError."""
    with scoped(open_folder(directory.parent)) as above:
        libc.call("umount2", os.fsencode(Path(through(above), directory.name)), flags | _NOFOLLOW)


def unmount_all(directory: Path, which: Callable[[Mount], bool] = lambda _: True) -> None:
    """Unmount the uppermost mount at `directory`, as long as `which` is true for it. Open files there stay usable."""
    while (stacked := layers(directory)) and which(stacked[-1]) and _unmount(directory, _DETACH) == 0:
        pass


def _mount(source: Path | str | None, directory: Path, kind: str | None, flags: int, options: str = "") -> None:
    """Call mount(2) with `source`, the target `directory` and the file system type `kind`. Raises OSError."""
    words = (None if word is None else os.fsencode(word) for word in (source, directory, kind))
    libc.call("mount", *words, flags, options.encode() or None)


def _unmark(directory: Path) -> None:
    """Use the mount, which removes the mark that an earlier MNT_EXPIRE may have left."""
    os.close(os.open(directory, os.O_PATH | os.O_CLOEXEC))


def _unmount(directory: Path, flags: int) -> int:
    """Unmount `directory` with the umount2(2) `flags`. Return 0 on success, or else the errno."""
    try:
        unmount(directory, flags)
    except OSError as error:
        return error.errno or errno.EIO
    return 0
