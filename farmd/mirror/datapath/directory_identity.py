# SPDX-License-Identifier: Apache-2.0
"""Checks that a replicated directory is still the one that the node's record describes.

Without this check: 1. Somebody replaces the disk or recreates the directory, and the record still says that the replica
is consistent. 2. The node is promoted with the empty directory, and the peer deletes its files to match. So the agent
remembers each directory's inode number and time of birth. The file system sets both, and nobody can change them. They
survive reboots and renames. A directory that was restored from a backup has a new identity.
"""

from __future__ import annotations

import json
import os
import struct
from collections.abc import Mapping
from dataclasses import astuple, dataclass, replace
from pathlib import Path

from farmd.base import libc
from farmd.base.clock import utc_of_s
from farmd.base.errors import reason
from farmd.base.files import btrfs
from farmd.base.files.durable import replace_file
from farmd.base.files.handles import scoped
from farmd.base.findings.catalogue.directories import (
    DIRECTORY_REPLACED,
    IDENTITIES_UNREADABLE,
    REPLICA_DIRECTORY_REPLACED,
)
from farmd.config.mirror.reader import MirrorConfig

FILE = "directories"
_EMPTY_PATH, _INO, _BTIME = 0x1000, 0x100, 0x800
_EXT4_MAGIC, _EXT4_ROOT = 0xEF53, 2
_STATX_BYTES, _INODE_AT, _BIRTH_AT = 256, 32, 80


@dataclass(frozen=True, slots=True)
class DirectoryIdentity:
    """What tells a directory from any other that was ever at its path."""

    inode: int
    born_ns: int
    """Time of birth in nanoseconds since 1970; 0 if the file system keeps none."""
    volume: int = 0
    """A third number, for two cases in which inode number and time of birth are not enough. 0: none, or not known.

    On Btrfs it is the subvolume, because a directory in a snapshot has the same inode number and time as the original.
    For the root of an ext4 it comes from the UUID, because that root is always inode 2, with a time in whole seconds.
    """


def check(folder: Path, directories: Mapping[str, int], *, holds_replica: bool) -> None:
    """Compare `directories` (descriptors by path) with the identities that `folder` remembers, and remember new ones.

    `holds_replica`: the directories already hold a replica of the mirror, according to the node's record. Raises
    Refused if a directory was replaced since then, and FarmError if the remembered identities cannot be read.
    """
    path = folder / FILE
    current = [identity(fd) for fd in directories.values()]
    remembered = _read(path) if holds_replica else []
    for directory, now, before in zip(directories, current, remembered, strict=False):
        if not _is_same(now, before):
            raise REPLICA_DIRECTORY_REPLACED.error(
                path=directory, now=_describe_identity(now), before=_describe_identity(before), mirror=folder.name
            )
    if current != remembered:
        replace_file(path, json.dumps([astuple(entry)[: 3 if entry.volume else 2] for entry in current]).encode())


def refuse_if_replaced_since_create(config: MirrorConfig, directories: Mapping[str, int]) -> None:
    """Raise Refused if a directory was replaced since `mirror create`. Call before this node holds a replica.

    Without this check: 1. A user who owns the parent directory renames another directory in it, which belongs to root,
    to the replicated directory's name. 2. The first resync deletes root's files, which that user could not delete.
    """
    for directory in config.directories:
        if directory.created_with and directory.created_with != label(directories[directory.path]):
            raise DIRECTORY_REPLACED.error(path=directory.path, mirror=config.name, mirror_id=config.mirror)


def label(fd: int) -> str:
    """Return "INODE-BIRTH_NS" of the directory `fd` (may be O_PATH), for `Directory.created_with`. Raises OSError."""
    return "-".join(map(str, _inode_and_birth(fd)))


def is_remembered(folder: Path, directory: Path) -> bool:
    """Return whether `directory` has an identity that the mirror's `folder` has stored. Raises
    FarmError if unreadable.
    """
    try:
        with scoped(os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as fd:
            now = identity(fd)
    except OSError:
        return False
    return any(_is_same(now, before) for before in _read(folder / FILE))


def _is_same(now: DirectoryIdentity, before: DirectoryIdentity) -> bool:
    """Return whether both identities are of the same directory. `volume` is compared only if `before` has a volume."""
    return replace(now, volume=before.volume and now.volume) == before


def identity(fd: int) -> DirectoryIdentity:
    """Return the inode number, birth time and volume of the open directory `fd`. Raises OSError."""
    inode, born_ns = _inode_and_birth(fd)
    is_ext4_root = inode == _EXT4_ROOT and libc.file_system_magic(fd) == _EXT4_MAGIC
    volume = os.fstatvfs(fd).f_fsid if is_ext4_root else btrfs.subvolume(fd)
    return DirectoryIdentity(inode, born_ns, volume)


def _inode_and_birth(fd: int) -> tuple[int, int]:
    """Return the inode number and birth time in ns (0 if unknown) of `fd`, by statx(2). Raises OSError."""
    answer = libc.buffer(_STATX_BYTES)
    libc.call("statx", fd, b"", _EMPTY_PATH, _INO | _BTIME, answer)
    (mask,) = struct.unpack_from("=I", answer)
    (inode,) = struct.unpack_from("=Q", answer, _INODE_AT)
    seconds, nanoseconds = struct.unpack_from("=qI", answer, _BIRTH_AT)
    return inode, seconds * 1_000_000_000 + nanoseconds if mask & _BTIME else 0


def _read(path: Path) -> list[DirectoryIdentity]:
    """Return the directory identities stored at `path`; an empty list if the file is missing. Raises FarmError."""
    try:
        return [DirectoryIdentity(*map(int, numbers)) for numbers in json.loads(path.read_bytes())]
    except FileNotFoundError:
        return []  # not written yet, or removed as the error below advises
    except (OSError, ValueError, TypeError) as error:
        raise IDENTITIES_UNREADABLE.error(path=path, cause=reason(error)) from error


def _describe_identity(directory: DirectoryIdentity) -> str:
    """Describe a directory's identity for an error message: inode, volume and time of creation."""
    where = f" of volume {directory.volume}" if directory.volume else ""
    born = utc_of_s(directory.born_ns // 1_000_000_000, "seconds")
    return f"inode {directory.inode}{where}, made {born}"
