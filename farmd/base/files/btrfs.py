# SPDX-License-Identifier: Apache-2.0
"""Handles the peculiarities of Btrfs: subvolumes, and files that are overwritten in place (`chattr +C`)."""

from __future__ import annotations

import fcntl
import os
import stat
import struct
from pathlib import Path

from farmd.base import libc
from farmd.base.files import handles
from farmd.base.files.walk import names_below

_MAGIC, _FS_INFO = 0x9123683E, 0x8400941F
_GET_FLAGS, _SET_FLAGS, _IN_PLACE = 0x80086601, 0x40086602, 0x00800000
_FLAGS = struct.Struct("=I")
_LOOK_UP, _ROOT_INODE = 0xD0009412, 256


def is_on_btrfs(place: Path | int) -> bool:
    """Return whether the path or descriptor `place` is on a Btrfs file system. Raises OSError."""
    return libc.file_system_magic(place) == _MAGIC


def is_mount_point(path: Path) -> bool:
    """Return whether `path` is a mount point. Unlike `Path.is_mount`, this does not count a Btrfs subvolume."""
    if not path.is_mount():
        return False
    return not is_on_btrfs(path) or _mount_of(path) != _mount_of(path / "..")


def _mount_of(path: Path) -> str:
    """Return the `mnt_id` line of /proc that identifies the mount which `path` is on."""
    with handles.scoped(os.open(path, os.O_PATH | os.O_CLOEXEC)) as fd:
        return next(line for line in Path(f"/proc/self/fdinfo/{fd}").read_text().splitlines() if "mnt_id" in line)


def file_system(folder: Path) -> bytes:
    """Return the UUID of the Btrfs file system that `folder` is on. Raises OSError."""
    with handles.scoped(os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as fd:
        return fcntl.ioctl(fd, _FS_INFO, bytes(1024))[16:32]


def subvolume(fd: int) -> int:
    """Return the id of the Btrfs subvolume that the open file `fd` is in; 0 on other file systems. Raises OSError."""
    if not is_on_btrfs(fd):
        return 0
    question = bytearray(struct.pack("=QQ4080x", 0, _ROOT_INODE))  # The kernel replaces the 0 by the subvolume.
    fcntl.ioctl(fd, _LOOK_UP, question)
    return int(struct.unpack_from("=Q", question)[0])


def subvolume_below(directory: Path) -> Path | None:
    """Return a Btrfs subvolume below `directory`, or None. Other mounts are not entered. Raises OSError."""
    if not is_on_btrfs(directory):
        return None
    device = directory.stat().st_dev
    for path, entry_stat in names_below(directory, enters=lambda child_stat: child_stat.st_dev == device):
        if stat.S_ISDIR(entry_stat.st_mode) and entry_stat.st_dev != device and not is_mount_point(Path(path)):
            return Path(path)
    return None


def has_nocow(fd: int) -> bool:
    """Return whether the Btrfs file `fd` is overwritten in place (NOCOW); for a folder, whether new files are.

    Raises OSError.
    """
    return bool(_flags(fd) & _IN_PLACE)


def overwrite_in_place(fd: int) -> None:
    """Turn copy-on-write off for the empty file `fd` if it is on Btrfs, so that overwriting needs no new room.

    Raises OSError.
    """
    if is_on_btrfs(fd):
        set_nocow(fd, True)


def set_nocow(fd: int, wanted: bool) -> None:
    """Set or clear the NOCOW flag of an empty file or a folder. Raises OSError.

    Files that differ in this flag cannot share blocks.
    """
    fcntl.ioctl(fd, _SET_FLAGS, _FLAGS.pack(_flags(fd) & ~_IN_PLACE | _IN_PLACE * wanted))


def _flags(fd: int) -> int:
    """Return the inode flags of `fd`, which lsattr shows."""
    return int(_FLAGS.unpack(fcntl.ioctl(fd, _GET_FLAGS, bytes(_FLAGS.size)))[0])
