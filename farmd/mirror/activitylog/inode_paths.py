# SPDX-License-Identifier: Apache-2.0
"""Finds the present paths of the files and directories that the activity log names by file handle.

The kernel knows the path of every directory. For a file, the log has the name under which it was last seen, and the
kernel may know another one. A path is used only if the wanted inode is really there.

In this file a `folder` is any directory of the replicated tree, not the mirror's folder with its record.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass

from farmd.base.files import handles
from farmd.files.copying import beneath
from farmd.mirror.activitylog.extents import Extent, ExtentKind, NameInFolder, extent_of_name

_ELSEWHERE = (errno.EXDEV,)
"""The path leads onto another mount."""
_PATH_MAX = 4096
"""`open_below` refuses a path of this many bytes or more.

Its error does not name the path, so `_paths_of_inodes` checks the length first and raises an error that does."""
_LINKS_OF_A_LEAF = 2
"""A directory without subdirectories has two links: its name, and its own `.`."""


class Unfindable(Exception):
    """The inode exists, but no path below the replicated directory is known for it."""


@dataclass(frozen=True, slots=True)
class FoundInode:
    """An inode and its path. `fd` is open as O_PATH, and the caller closes it."""

    path: bytes
    fd: int
    st: os.stat_result


class InodePaths:
    """Resolves file handles to paths. It caches the paths of directories, so use it for one round
    of a resync at most.
    """

    def __init__(self, root: int, last_seen: dict[bytes, NameInFolder]) -> None:
        """Resolve paths below the directory descriptor `root`.

        `last_seen` maps a file's handle to the directory's handle and the name under which the log last saw it.
        """
        self._root, self._last_seen = root, last_seen
        self._prefix = handles.path_of(root).rstrip(b"/")
        """The root's path without a final slash. It is empty if the mirror has several directories: their common root
        is a detached mount, whose path the kernel reports as `/`."""
        self._folders: dict[bytes, bytes | None] = {}

    def folder(self, handle: bytes) -> bytes | None:
        """Return the path of the directory `handle`, or None if it is gone. Raises Unfindable outside the root."""
        if handle not in self._folders:
            self._folders[handle] = self._find_folder(handle)
        return self._folders[handle]

    def paths_and_folders(self, extents: Iterable[Extent]) -> tuple[set[bytes], set[bytes]]:
        """Return two sets of paths: the names that the NAME `extents` cover, and the directories of the NAMES ones.

        Raises Unfindable if a directory is outside the root.

        Leaves out an extent whose directory is gone. The path of a NAME extent itself need not exist.
        """
        paths, folders = set[bytes](), set[bytes]()
        for extent in extents:
            if extent.kind is ExtentKind.NAME:
                parent, name = extent.parent_and_name
                if (folder := self.folder(parent)) is not None:
                    paths.add(join(folder, name))
            elif extent.kind is ExtentKind.NAMES and (folder := self.folder(extent.handle)) is not None:
                folders.add(folder)
        return paths, folders

    def inode(self, handle: bytes) -> FoundInode | None:
        """Open the inode `handle` and return it with its path, or None if it is gone. Raises Unfindable."""
        if (fd := _open(self._root, handle)) is None:
            return None
        try:
            st = os.fstat(fd)
            if st.st_nlink == 0:
                os.close(fd)
                return None
            return FoundInode(self._path(handle, fd, st), fd, st)
        except BaseException:
            os.close(fd)
            raise

    def last_seen_path(self, handle: bytes, st: os.stat_result) -> bytes | None:
        """Return the path under which the log last saw the file `handle`, if that still names the inode `st`.

        Otherwise, or if the log has no name for it, the result is None. Raises Unfindable if its directory is outside
        the root.
        """
        if handle not in self._last_seen:
            return None
        parent, name = self._last_seen[handle]
        folder = self.folder(parent)
        path = None if folder is None else join(folder, name)
        return path if path is not None and self._leads_to(path, st) else None

    def _path(self, handle: bytes, fd: int, st: os.stat_result) -> bytes:
        """Return the path of the inode `handle`: where the log last saw it, or else the kernel's. Raises Unfindable.

        `fd` is the open inode and `st` its status, by which a path is verified.
        """
        path = self.last_seen_path(handle, st)
        if path is None:
            path = self._path_from_kernel(fd, st)
        if path is None:
            raise Unfindable(f"farmd cannot find the path of inode {st.st_ino}")
        return path

    def _find_folder(self, handle: bytes) -> bytes | None:
        """Ask the kernel for the path of the directory `handle`. Return None if it is gone. Raises Unfindable."""
        if (fd := _open(self._root, handle, os.O_PATH | os.O_DIRECTORY)) is None:
            return None
        with handles.scoped(fd):
            st = os.fstat(fd)
            if st.st_nlink == 0:
                return None
            path = self._path_from_kernel(fd, st)
            if path is None:
                raise Unfindable(f"directory {st.st_ino} is not below the replicated directory")
            return path

    def _path_from_kernel(self, fd: int, st: os.stat_result) -> bytes | None:
        """Return the kernel's path for `fd`, relative to the root; None if it is outside, or leads to another inode."""
        path = handles.path_of(fd)
        below = path[len(self._prefix) + 1 :]
        return below if (path + b"/").startswith(self._prefix + b"/") and self._leads_to(below, st) else None

    def _leads_to(self, path: bytes, st: os.stat_result) -> bool:
        try:
            with handles.scoped(beneath.open_below(self._root, path, os.O_PATH)) as fd:
                return os.path.samestat(os.fstat(fd), st)
        except OSError:
            return False


def names_of(root: int, wanted: Collection[bytes], skips: Callable[[bytes], bool]) -> tuple[set[bytes], set[bytes]]:
    """Return all paths of the files with the `wanted` handles, and the handles that exist but were not found.

    Reads every directory, because no index leads from a file to its names. Leaves out paths for which `skips` is true,
    and all below them. Raises OSError.
    """
    inode_numbers = {handle: st.st_ino for handle in wanted if (st := _stat(root, handle)) is not None}
    numbers, missing = set(inode_numbers.values()), set(inode_numbers)
    paths: set[bytes] = set()
    for path in _paths_of_inodes(root, numbers, skips) if numbers else ():
        with beneath.opened(root, path, os.O_PATH, also=_ELSEWHERE) as fd:
            if fd is not None and (handle := beneath.handle_of(fd, beneath.part_of(root, path))) in wanted:
                paths.add(path)
                missing.discard(handle)
    return paths, {handle for handle in missing if _stat(root, handle) is not None}


def extents_of_names(root: int, paths: Iterable[bytes]) -> Iterator[Extent]:
    """Yield the NAME extent of each of `paths` that exists below `root`. Raises OSError."""
    for path in paths:
        folder, name = os.path.split(path)
        with beneath.SuppressGone(*_ELSEWHERE), handles.scoped(beneath.open_below(root, folder, os.O_PATH)) as fd:
            os.stat(name, dir_fd=fd, follow_symlinks=False)
            yield extent_of_name(beneath.handle_of(fd, beneath.part_of(root, folder)), name)


def hides_unreadable(root: int, extents: Iterable[Extent], last_seen: Mapping[bytes, NameInFolder]) -> bool:
    """Return whether an inode in `extents` only seems to be deleted, because the disk cannot read it.

    `root` is the descriptor of the replicated directory. `last_seen` maps a file's handle to the directory and name
    under which it was last seen.

    Asked by handle, the kernel says ESTALE both for a deleted inode and for an unreadable inode. Asked by name, the
    kernel gives different errors. So this function asks for a file by its last name. The log keeps no such name for the
    directory of a NAME or NAMES extent, or for a file's directory. If such a directory seems to be gone, this function
    opens all directories.
    """
    files, folders = set[bytes](), set[bytes]()
    for extent in extents:
        if extent.kind is ExtentKind.NAME:
            folders.add(extent.parent_and_name[0])
        else:
            (folders if extent.kind is ExtentKind.NAMES else files).add(extent.handle)
    try:
        for parent, name in (last_seen[handle] for handle in files & last_seen.keys() if _stat(root, handle) is None):
            folders.add(parent)
            with (
                beneath.SuppressGone(errno.ESTALE),
                handles.scoped(beneath.open_by_handle(root, parent, os.O_PATH)) as fd,
            ):
                os.stat(name, dir_fd=fd, follow_symlinks=False)
        if any(_stat(root, handle) is None for handle in folders):
            _open_all_folders(root)
    except OSError:
        return True
    return False


def _open(root: int, handle: bytes, flags: int = os.O_PATH) -> int | None:
    """Open an inode by its file handle. Return None if the inode is gone.

    The kernel gives the same answer if the disk cannot read the inode: see `hides_unreadable`.
    """
    with beneath.SuppressGone(errno.ESTALE):
        return beneath.open_by_handle(root, handle, flags)
    return None


def _stat(root: int, handle: bytes) -> os.stat_result | None:
    """Return the `stat` of the inode `handle`, or None if the inode is gone or has no name any more."""
    if (fd := _open(root, handle)) is None:
        return None
    with handles.scoped(fd):
        st = os.fstat(fd)
        return st if st.st_nlink else None


def _open_all_folders(root: int) -> None:
    """Open every directory below `root`, and raise OSError if any is unreadable.

    Skips other mounts, and paths that are too long to open.
    """
    folders = [b""]
    while folders:
        folder = folders.pop()
        with beneath.opened(root, folder, os.O_RDONLY | os.O_DIRECTORY, also=_ELSEWHERE) as fd:
            # A directory without subdirectories need not be listed, and most files are in such directories. Its link
            # count is 2. (On Btrfs the count is always 1, so all directories are listed there.)
            if fd is None or (folder and os.fstat(fd).st_nlink == _LINKS_OF_A_LEAF):
                continue
            with os.scandir(fd) as entries:
                below = [
                    join(folder, os.fsencode(entry.name)) for entry in entries if entry.is_dir(follow_symlinks=False)
                ]
        folders += [path for path in below if len(path) < _PATH_MAX]


def _paths_of_inodes(root: int, numbers: Collection[int], skips: Callable[[bytes], bool]) -> Iterator[bytes]:
    """Yield the paths below the descriptor `root` of all non-directories whose inode number is in `numbers`.

    Paths for which `skips` is true are left out, with all below them, and other mounts are not entered. Raises OSError.
    """
    folders = [b""]
    while folders:
        folder = folders.pop()
        if len(folder) >= _PATH_MAX:
            raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG), folder)
        with beneath.opened(root, folder, os.O_RDONLY | os.O_DIRECTORY, also=_ELSEWHERE) as fd:
            if fd is None:
                continue
            with os.scandir(fd) as entries:
                for entry in entries:
                    is_folder = entry.is_dir(follow_symlinks=False)
                    path = join(folder, os.fsencode(entry.name))
                    if not (is_folder or entry.inode() in numbers) or skips(path):
                        continue
                    if is_folder:
                        folders.append(path)
                    else:
                        yield path


def join(folder: bytes, name: bytes) -> bytes:
    """Return the path of `name` in `folder`. The replicated directory itself has the empty path."""
    return folder + b"/" + name if folder else name
