# SPDX-License-Identifier: Apache-2.0
"""Finds how a directory differs from a version. Raises OSError."""

from __future__ import annotations

import os
import stat
from pathlib import Path

from farmd.base.files.handles import scoped
from farmd.files.copying import attributes
from farmd.files.copying.beneath import SuppressGone
from farmd.files.shared_paths import trees
from farmd.files.shared_paths.changes import ChangeKind, Changes
from farmd.files.shared_paths.version_store.manifest import BLOCK_BYTES, LABEL, Manifest, ManifestEntry, OwnerNames


def compare(
    version: Manifest, root: Path, suspects: Changes | None, patterns: trees.Patterns, since_ns: int = 0
) -> Changes:
    """Return how the directory `root` differs from `version` at the names `suspects`, or anywhere if that is None.

    Sockets and names that match the exclude `patterns` do not count. A file with equal size, time, owner and mode is
    not read if its inode has not changed since `since_ns`.
    """
    changes: Changes = {}
    owners = OwnerNames()
    top = str(root)
    kinds = {"": ChangeKind.CHANGED} if suspects is None else suspects
    left = [(name, version.entry(name), kinds[name] is not ChangeKind.PERMISSIONS) for name in sorted(kinds)]
    while left:
        name, old, is_deep = left.pop()
        new = trees.lstat_or_none(top, name)
        if new is None or stat.S_ISSOCK(new.st_mode):
            kind = None if old is None else ChangeKind.REMOVED
        else:
            kind = (
                ChangeKind.ADDED if old is None else _change_kind(version, owners, f"{top}/{name}", old, new, since_ns)
            )
        are_directories = bool(old and new and old.is_directory and stat.S_ISDIR(new.st_mode))
        if not (kind or are_directories) or trees.is_excluded(patterns, name):
            continue
        if kind:
            changes[name] = kind
        if are_directories and is_deep:
            listing = version.listing(old)
            with SuppressGone():  # Whoever removes it meanwhile causes another comparison.
                entries = {*listing, *os.listdir(f"{top}/{name}")}
                left += [(trees.joined(name, last), listing.get(last), True) for last in entries]
    return changes


def _change_kind(
    version: Manifest, owners: OwnerNames, path: str, old: ManifestEntry, new: os.stat_result, since_ns: int
) -> ChangeKind | None:
    """Return how the file at `path`, whose stat is `new`, differs from its entry `old` in `version`; None if equal.

    A file with equal size, time, owner and mode is not read if its inode has not changed since `since_ns`.
    """
    differs = ChangeKind.PERMISSIONS if old.is_directory and stat.S_ISDIR(new.st_mode) else ChangeKind.CHANGED
    if (old.mode, owners.uid(old.user), owners.gid(old.group)) != (new.st_mode, new.st_uid, new.st_gid):
        return differs
    is_file = stat.S_ISREG(old.mode)
    if is_file and old.size != new.st_size:
        return differs
    is_touched = is_file and old.mtime_ns != new.st_mtime_ns
    if not is_touched and not stat.S_ISLNK(old.mode) and new.st_ctime_ns < since_ns:
        return None
    with SuppressGone():
        if stat.S_ISLNK(old.mode):
            return None if os.readlink(path) == old.data else differs
        with scoped(os.open(path, trees.READING if is_file else os.O_PATH | os.O_NOFOLLOW)) as fd:
            extended = attributes.extended(fd, is_open=is_file)
            if LABEL not in old.extended:
                extended.pop(LABEL, None)
            is_same = _has_contents(version, old, fd) if is_file else old.is_directory or old.data == str(new.st_rdev)
        if is_same and extended == old.extended:
            return ChangeKind.TOUCHED if is_touched else None
    return differs


def _has_contents(version: Manifest, file: ManifestEntry, fd: int) -> bool:
    """Return whether the open file `fd` begins with the blocks of `file`. The caller compares the sizes."""
    return all(version.packs.digest_of(os.read(fd, BLOCK_BYTES)) == digest for digest in version.blocks(file))
