# SPDX-License-Identifier: Apache-2.0
"""Writes that are on the disk when the call returns, so that a power loss cannot take them (man 2 fsync)."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from farmd.base import libc
from farmd.base.files import handles

_HERE, _EXCHANGE = -100, 2
"""AT_FDCWD and RENAME_EXCHANGE."""


def sync_folder(folder: Path) -> None:
    """Flush the entries of `folder` to the disk (fsync), so that new names survive a power loss. Raises OSError."""
    with handles.scoped(os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as fd:
        os.fsync(fd)


def sync_tree(folder: Path) -> None:
    """Flush `folder` and all files and folders in it to the disk. Raises OSError.

    A rename makes only the folder's name durable, not its files.
    """
    for path in (*folder.rglob("*"), folder):
        if path.is_symlink() or not (path.is_file() or path.is_dir()):
            continue
        with handles.scoped(os.open(path, os.O_RDONLY | os.O_CLOEXEC)) as fd:
            os.fsync(fd)


def exchange(first: Path, other: Path) -> None:
    """Swap the names of two files or folders in one step (renameat2). Raises OSError."""
    libc.call("renameat2", _HERE, os.fsencode(first), _HERE, os.fsencode(other), _EXCHANGE)


def write_all(fd: int, data: bytes, offset: int) -> None:
    """Write all of `data` to `fd` at `offset`. It is durable only if `fd` has O_DSYNC. Raises OSError."""
    view = memoryview(data)
    while view:
        done = os.pwrite(fd, view, offset)
        view, offset = view[done:], offset + done


def replace_file(path: Path, data: bytes, *, mode: int = 0o600, group: int = -1) -> None:
    """Replace the file `path` with `data` durably, or create it. Raises OSError.

    After a crash the file has all of the old contents or all of the new. It gets the permissions `mode` and the gid
    `group`; -1 is the group of this process.
    """
    new = path.with_name(f"{path.name}.new.{os.getpid()}")
    new.unlink(missing_ok=True)  # A mirror's receiver may have put a link or a device there, to have it written.
    try:
        with handles.scoped(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)) as fd:
            os.fchown(fd, -1, group)
            os.fchmod(fd, mode)
            write_all(fd, data, 0)
            os.fsync(fd)
        os.rename(new, path)
    except OSError:
        with suppress(OSError):
            new.unlink()
        raise
    sync_folder(path.parent)
