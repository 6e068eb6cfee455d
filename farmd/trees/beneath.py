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
from farmd.trees.native import checked, library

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
        """Nothing."""

    def __exit__(self, _: object, error: object, __: object) -> bool:
        """Whether to suppress the error."""
        return isinstance(error, OSError) and error.errno in (*GONE, *self._also)


def opened(root: int, path: bytes, flags: int, *, also: tuple[int, ...] = ()) -> OpenFd[int | None]:
    """`open_below` for a `with` statement. Gives None if opening fails with an error number in GONE or in `also`."""
    with SuppressGone(*also):
        return OpenFd(open_below(root, path, flags))
    return OpenFd(None)


def pack(kind: int, raw: bytes) -> bytes:
    """Join a handle's `handle_type` (`kind`) and `f_handle` (`raw`) into one string of bytes."""
    return _TYPE.pack(kind) + raw


def has_parts(root: int) -> bool:
    """Whether this is a root over several directories."""
    return bool(library()[1].mirror_has_parts(root))


def parts(root: int) -> list[bytes]:
    """The names of the parts below `root`, beginning with part 1. Empty for a single directory. Raises OSError."""
    return sorted(map(os.fsencode, os.listdir(root))) if has_parts(root) else []


def part_of(root: int, path: bytes) -> int:
    """The number of the part that `path` is in. Raises OSError."""
    name, names = path.partition(b"/")[0], parts(root)
    return names.index(name) + 1 if name in names else 0


def open_part(root: int, name: bytes) -> int:
    """Open the part `name` below `root`. Only this step of a path may lead onto another mount. Raises OSError."""
    return checked(library()[1].mirror_open_part(root, name))


@contextmanager
def file_systems(root: int) -> Iterator[list[int]]:
    """A descriptor on the file system of `root`, or on that of each part. Raises OSError.

    syncfs(2) on such a descriptor reports each write that fails from now on. On a descriptor that is opened later,
    syncfs does not report a failure that any program's syncfs has reported already.
    """
    with ExitStack() as stack:
        yield [stack.enter_context(scoped(open_part(root, name))) for name in parts(root) or [b"."]]


def sync_each(opened: list[int]) -> None:
    """syncfs(2) on these descriptors: what was written to their file systems is durable. Raises OSError."""
    for fd in opened:
        libc.call("syncfs", fd)


def sync_file_system(fd: int) -> None:
    """Sync the file system of `fd`, or those of its parts. Raises OSError."""
    with file_systems(fd) as opened:
        sync_each(opened)


def handle_of(fd: int, part: int = 0) -> bytes:
    """The handle of an open file or O_PATH descriptor in `part`. Raises OSError."""
    kind, raw, _ = _name_to_handle(fd)
    return pack(kind | part << _PART_SHIFT, raw)


def mount_of(fd: int) -> int:
    """The id of the mount through which `fd` was opened. Raises OSError."""
    return _name_to_handle(fd)[2]


def _name_to_handle(fd: int) -> tuple[int, bytes, int]:
    buffer, mount = libc.buffer(_HEAD.pack(_MAX_HANDLE_BYTES, 0) + bytes(_MAX_HANDLE_BYTES)), libc.buffer(4)
    libc.call("name_to_handle_at", fd, b"", buffer, mount, _AT_EMPTY_PATH)
    size, kind = _HEAD.unpack_from(buffer.raw)
    return kind, buffer.raw[_HEAD.size : _HEAD.size + size], _TYPE.unpack(mount.raw)[0]


def link_inode(fd: int, folder: int, name: bytes) -> None:
    """Give the inode behind `fd`, which may be O_PATH, a further name. Raises OSError."""
    libc.call("linkat", fd, b"", folder, name, _AT_EMPTY_PATH)


def open_folder_by_handle(root: int, handle: bytes) -> int:
    """`open_by_handle` for a directory, in the one way that a confined process may use. Raises OSError."""
    ffi, c = library()
    raw = handle[_TYPE.size :]
    wanted = ffi.new("struct mirror_handle *", [_TYPE.unpack_from(handle)[0], len(raw), list(raw)])
    return checked(c.mirror_open_folder_by_handle(root, wanted))


def open_by_handle(root: int, handle: bytes, flags: int) -> int:
    """Open the inode on the file system of `root`, or of its part. Raises OSError: ESTALE if it is gone."""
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
    """`open_regular` for a path, and for a `with` statement."""
    with scoped(os.open(path.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)) as folder:
        return scoped(open_regular(folder, os.fsencode(path.name), flags))


def remove_tree(path: Path) -> None:
    """`remove_at` for a path. Raises OSError, but not if nothing is there."""
    with SuppressGone(), scoped(os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as folder:
        remove_at(folder, os.fsencode(path.name))


def remove_private(path: Path, inside: str) -> None:
    """Remove a `links.private_folder` if it is empty, or holds only the name `inside`. Raises OSError.

    A file or link at `path` is removed, too.
    Any other folder stays: the owner of the folder above may have renamed one of root's folders to this name.
    So `inside` must be a name that only farmd uses.
    """
    with SuppressGone(), scoped(open_folder(path.parent)) as above:
        if _unlinked(above, name := os.fsencode(path.name)):
            return
        with scoped(open_below(above, name, os.O_RDONLY | os.O_DIRECTORY)) as folder:
            if set(os.listdir(folder)) <= {inside}:
                remove_at(folder, os.fsencode(inside))
                os.rmdir(name, dir_fd=above)


def remove_at(folder: int, name: bytes) -> None:
    """Remove a name and all below it. Never follows a symlink or enters another mount. Raises OSError.

    Any user can nest folders without limit. So this does not recurse, and keeps only one folder open.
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
    """Open with O_PATH each name that `remove_at` would remove, a folder before its contents. Raises OSError."""
    fd = os.dup(folder)
    left = list(names)
    above: list[tuple[os.stat_result, list[bytes]]] = []
    try:
        while left or above:
            if not left:
                parent, left = above.pop()
                fd = _replace_fd(fd, _open_parent(fd, parent))
                continue
            with opened(fd, left.pop(), os.O_PATH) as found:
                if found is None:
                    continue
                yield found
                if stat.S_ISDIR(os.fstat(found).st_mode):
                    above.append((os.fstat(fd), left))
                    fd = _replace_fd(fd, open_below(found, b"", os.O_RDONLY | os.O_DIRECTORY))
                    left = list(map(os.fsencode, os.listdir(fd)))
    finally:
        os.close(fd)


def _open_parent(folder: int, expected: os.stat_result) -> int:
    with scoped(os.open("..", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=folder)) as fd:
        if not os.path.samestat(os.fstat(fd), expected):
            raise OSError(errno.EBUSY, "a folder was moved while it was being removed")
        return os.dup(fd)


def _replace_fd(old: int, new: int) -> int:
    """Close `old`, and return `new`."""
    os.close(old)
    return new


def _unlinked(folder: int, name: bytes) -> bool:
    """Remove the name, unless it is a folder. Returns whether it is gone."""
    try:
        os.unlink(name, dir_fd=folder)
    except IsADirectoryError:
        return False
    except FileNotFoundError:
        pass
    return True
