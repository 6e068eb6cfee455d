# SPDX-License-Identifier: Apache-2.0
"""Opens files below a replicated directory, by name or by handle. Names are opened by C (`cext/beneath.h`).

A handle is the result of name_to_handle_at(2): `handle_type` in four bytes, then `f_handle`. Names are bytes, relative
to the directory.

A mirror of several directories has one root above them (`cext/parts.h`), and each directory is a *part*. A path then
begins with the name of its part, and the upper half of a handle's type is the part's number. Part 0 is that root. In a
mirror of one directory, everything is in part 0.

farmd.service forbids openat2(2). So farmd itself can use `open_regular`, but not `open_below` and what builds on it.
"""

from __future__ import annotations

import errno
import os
import stat
import struct
import time
from collections.abc import Generator, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from farmd.base import libc
from farmd.base.files.handles import OpenFd, scoped
from farmd.base.files.links import open_folder
from farmd.files.copying.native import checked, library

_HEAD = struct.Struct("=Ii")
_TYPE = struct.Struct("<I")
_MAX_HANDLE_BYTES = 128
_TRIES = 20
"""How often opening by handle is tried while the kernel answers ENOMEM."""
_AT_EMPTY_PATH = 0x1000
_PART_SHIFT = 16

GONE = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
"""Errors of `open_below`: nothing is at the path any more, because a name in it is missing or is not a directory."""
DISK_ERRORS = (errno.EIO, errno.EUCLEAN, errno.EBADMSG)
"""The disk cannot read something, or the file system finds it damaged."""


class SuppressGone:
    """Like `contextlib.suppress`, for an OSError whose number is in GONE or in `also`."""

    def __init__(self, *also: int) -> None:
        self._also = also

    def __enter__(self) -> None:
        """Enter the block. Only `__exit__` does anything."""

    def __exit__(self, _: object, error: object, __: object) -> bool:
        """Suppress `error` if it is an OSError with one of the expected numbers."""
        return isinstance(error, OSError) and error.errno in (*GONE, *self._also)


def opened(root: int, path: bytes, flags: int, *, also: tuple[int, ...] = ()) -> OpenFd[int | None]:
    """Open `path` safely below `root`, for a `with` statement. It gives None if the path is gone, or for an errno in
    `also`.
    """
    with SuppressGone(*also):
        return OpenFd(open_below(root, path, flags))
    return OpenFd(None)


def pack(kind: int, raw: bytes) -> bytes:
    """Join a handle's `handle_type` (`kind`) and `f_handle` (`raw`) into one string of bytes."""
    return _TYPE.pack(kind) + raw


def has_parts(root: int) -> bool:
    """Return whether `root` is the common root over several mirrored directories."""
    return bool(library()[1].mirror_has_parts(root))


def parts(root: int) -> list[bytes]:
    """Return the sorted names of the mirrored directories below `root`; empty for a single one. Raises OSError."""
    return sorted(map(os.fsencode, os.listdir(root))) if has_parts(root) else []


def part_of(root: int, path: bytes) -> int:
    """Return the number of the mirrored directory that `path` is in, from 1; 0 in a mirror of one. Raises OSError."""
    name, names = path.partition(b"/")[0], parts(root)
    return names.index(name) + 1 if name in names else 0


def open_part(root: int, name: bytes) -> int:
    """Open the mirrored directory `name` below `root`, the common root of several, and return its descriptor.

    Only this step of a path may lead onto another mount. Raises OSError.
    """
    return checked(library()[1].mirror_open_part(root, name))


@contextmanager
def file_systems(root: int) -> Iterator[list[int]]:
    """Yield a list with a descriptor on the file system of `root`, or on that of each mirrored directory below it.

    Raises OSError.

    syncfs(2) on such a descriptor reports each write that fails from now on. On a descriptor that is opened later,
    syncfs does not report a failure that any program's syncfs has reported already.
    """
    with ExitStack() as stack:
        yield [stack.enter_context(scoped(open_part(root, name))) for name in parts(root) or [b"."]]


def sync_each(opened: list[int]) -> None:
    """Sync the file system of each descriptor in `opened` to its disk, by syncfs(2). Raises OSError."""
    for fd in opened:
        libc.call("syncfs", fd)


def sync_file_system(fd: int) -> None:
    """Sync the file system of `fd` to disk; for the root over several mirrored directories, each
    one's. Raises OSError.
    """
    with file_systems(fd) as opened:
        sync_each(opened)


def handle_of(fd: int, part: int = 0) -> bytes:
    """Return the file handle of `fd`, which may be O_PATH, tagged with its directory's number
    `part`. Raises OSError.
    """
    kind, raw, _ = _name_to_handle(fd)
    return pack(kind | part << _PART_SHIFT, raw)


def mount_of(fd: int) -> int:
    """Return the id of the mount through which `fd` was opened. Raises OSError."""
    return _name_to_handle(fd)[2]


def _name_to_handle(fd: int) -> tuple[int, bytes, int]:
    """Call name_to_handle_at(2) on `fd`, and return the handle's type, its bytes and the mount's id."""
    buffer, mount = libc.buffer(_HEAD.pack(_MAX_HANDLE_BYTES, 0) + bytes(_MAX_HANDLE_BYTES)), libc.buffer(4)
    libc.call("name_to_handle_at", fd, b"", buffer, mount, _AT_EMPTY_PATH)
    size, kind = _HEAD.unpack_from(buffer.raw)
    return kind, buffer.raw[_HEAD.size : _HEAD.size + size], _TYPE.unpack(mount.raw)[0]


def link_inode(fd: int, folder: int, name: bytes) -> None:
    """Create the hard link `name` in the open directory `folder` to the file `fd`, which may be
    O_PATH. Raises OSError.
    """
    libc.call("linkat", fd, b"", folder, name, _AT_EMPTY_PATH)


def open_folder_by_handle(root: int, handle: bytes) -> int:
    """Open the directory with the file `handle`, in the only way that a confined process may, and return its
    descriptor.

    `root` is the mirror's open root directory. Raises OSError.
    """
    ffi, c = library()
    raw = handle[_TYPE.size :]
    wanted = ffi.new("struct mirror_handle *", [_TYPE.unpack_from(handle)[0], len(raw), list(raw)])
    return checked(c.mirror_open_folder_by_handle(root, wanted))


def open_by_handle(root: int, handle: bytes, flags: int) -> int:
    """Open the file with the `handle` from `handle_of` with `flags`, and return its descriptor.

    `root` is the mirror's open root directory; the handle says in which of its directories the file lies. Raises
    OSError: ESTALE if the file is gone.
    """
    kind = _TYPE.unpack_from(handle)[0]
    part = kind >> _PART_SHIFT
    if not part:
        return _open_by(root, kind, handle[_TYPE.size :], flags)
    names = parts(root)
    if part > len(names):
        raise OSError(errno.ESTALE, "the mirror has no such directory")
    with scoped(open_part(root, names[part - 1])) as mount:
        return _open_by(mount, kind & (1 << _PART_SHIFT) - 1, handle[_TYPE.size :], flags)


def _open_by(root: int, kind: int, raw: bytes, flags: int) -> int:
    """Call open_by_handle_at(2) with the handle's type `kind` and bytes `raw`, retrying on ENOMEM. Raises OSError."""
    wanted = _HEAD.pack(len(raw), kind) + raw
    for attempt in range(_TRIES):
        try:
            return libc.call("open_by_handle_at", root, wanted, flags | os.O_CLOEXEC | os.O_NOFOLLOW)
        except OSError as error:
            # ENOMEM is also what the kernel says while another inode of this number is being made (iget_locked).
            if error.errno != errno.ENOMEM:
                raise
            last = error
        time.sleep(0.0005 * attempt)
    raise last


def open_below(root: int, path: bytes, flags: int) -> int:
    """Open `path` below `root`, never through a symlink and never out of `root`. Raises OSError.

    The path may enter another mount only in its first step, from a root over several directories into a part.
    """
    return checked(library()[1].mirror_open_below(root, path, flags))


def open_regular(folder: int, name: bytes, flags: int) -> int:
    """Open `name` in `folder` if it is a regular file. Raises OSError: EINVAL for a link, a device and all else."""
    return checked(library()[1].mirror_open_regular(folder, name, flags))


def regular_file(path: Path, flags: int) -> OpenFd[int]:
    """Open `path` for a `with` statement, if it is a regular file. Raises OSError: EINVAL for a
    link or anything else.
    """
    with scoped(os.open(path.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)) as folder:
        return scoped(open_regular(folder, os.fsencode(path.name), flags))


def remove_tree(path: Path) -> None:
    """Remove `path` and all below it, following no symlink. Raises OSError, but not if nothing is there."""
    with SuppressGone(), scoped(os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as folder:
        remove_at(folder, os.fsencode(path.name))


def remove_private(path: Path, inside: str) -> None:
    """Remove the folder `path`, made by `links.private_folder`, if it is empty or holds only the entry `inside`.

    That entry is removed with all below it. A file or link at `path` is removed, too. Any other folder stays: the owner
    of the folder above may have renamed one of root's folders to this name. So `inside` must be a name that only farmd
    uses. Raises OSError.
    """
    with SuppressGone(), scoped(open_folder(path.parent)) as above:
        if _unlinked(above, name := os.fsencode(path.name)):
            return
        with scoped(open_below(above, name, os.O_RDONLY | os.O_DIRECTORY)) as folder:
            if set(os.listdir(folder)) <= {inside}:
                remove_at(folder, os.fsencode(inside))
                os.rmdir(name, dir_fd=above)


def remove_at(folder: int, name: bytes) -> None:
    """Remove `name` in the open directory `folder`, and all below it. A missing name is no error. Raises OSError.

    Never follows a symlink or enters another mount. Any user can nest folders without limit. So this does not recurse,
    and keeps only one folder open.
    """
    fd, left = os.dup(folder), [name]
    above: list[tuple[os.stat_result, list[bytes]]] = []
    try:
        while left or above:
            if not left:
                parent, left = above.pop()
                fd = _replace_fd(fd, _open_parent(fd, parent))
                os.rmdir(left.pop(), dir_fd=fd)
            elif _unlinked(fd, left[-1]):
                left.pop()
            else:
                above.append((os.fstat(fd), left))
                fd = _replace_fd(fd, open_below(fd, left[-1], os.O_RDONLY | os.O_DIRECTORY))
                left = list(map(os.fsencode, os.listdir(fd)))
    finally:
        os.close(fd)


def each_below(folder: int, names: Iterable[bytes]) -> Generator[int]:
    """Yield an O_PATH descriptor for each of `names` in `folder` and all below them, parents first. Raises OSError.

    Each descriptor is closed when the next is asked for. Missing names are skipped.
    """
    fd = os.dup(folder)
    left = list(names)
    above: list[tuple[os.stat_result, list[bytes]]] = []
    try:
        while left or above:
            if not left:
                parent, left = above.pop()
                fd = _replace_fd(fd, _open_parent(fd, parent))
                continue
            with opened(fd, left.pop(), os.O_PATH) as entry_fd:
                if entry_fd is None:
                    continue
                yield entry_fd
                if stat.S_ISDIR(os.fstat(entry_fd).st_mode):
                    above.append((os.fstat(fd), left))
                    fd = _replace_fd(fd, open_below(entry_fd, b"", os.O_RDONLY | os.O_DIRECTORY))
                    left = list(map(os.fsencode, os.listdir(fd)))
    finally:
        os.close(fd)


def _open_parent(folder: int, expected: os.stat_result) -> int:
    """Open the parent of `folder`. Raises OSError if it is not the `expected` directory, because one was moved."""
    with scoped(os.open("..", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=folder)) as fd:
        if not os.path.samestat(os.fstat(fd), expected):
            raise OSError(errno.EBUSY, "a folder was moved while it was being removed")
        return os.dup(fd)


def _replace_fd(old: int, new: int) -> int:
    os.close(old)
    return new


def _unlinked(folder: int, name: bytes) -> bool:
    """Unlink `name` in `folder`, unless it is a directory. Return whether the name is gone."""
    try:
        os.unlink(name, dir_fd=folder)
    except IsADirectoryError:
        return False
    except FileNotFoundError:
        pass
    return True
