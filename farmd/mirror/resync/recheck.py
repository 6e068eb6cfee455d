# SPDX-License-Identifier: Apache-2.0
"""Chooses what to compare again after a comparison has found differences, to see whether they are still there."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable

from farmd.mirror.resync.checksum import Difference, DifferenceKind

_NOT_COMPARED_BELOW = frozenset(
    {DifferenceKind.MISSING, DifferenceKind.TYPE, DifferenceKind.CHANGING, DifferenceKind.UNREADABLE}
)
"""If a directory has one of these findings, the checksum engine has not compared what is below it."""


def paths_to_recheck(findings: Iterable[Difference], root_fd: int) -> tuple[bytes, ...]:
    """The paths to compare again, for `Options.only` on both nodes. `root_fd` is the source's directory.

    A path that ends in a slash includes everything below it. A path that ends in `/.` means the attributes of that
    directory.
    """
    paths = set[bytes]()
    for one in findings:
        paths.add(one.path)
        if one.kind in _NOT_COMPARED_BELOW:
            paths.add(one.path + b"/")
        elif one.kind is DifferenceKind.META and one.path and _is_directory(root_fd, one.path):
            paths.add(one.path + b"/.")
    return tuple(sorted(paths))


def is_unchanged_since(root_fd: int, path: bytes, since_ns: int) -> bool:
    """Whether the source's inode at `path` last changed before `since_ns`.

    If `path` does not exist, check the nearest directory above it that exists.
    """
    while True:
        try:
            return os.stat(path or b".", dir_fd=root_fd, follow_symlinks=False).st_ctime_ns < since_ns
        except OSError as error:
            if not (path and isinstance(error, FileNotFoundError)):
                return False
            path = os.path.dirname(path)


def _is_directory(root_fd: int, path: bytes) -> bool:
    try:
        return stat.S_ISDIR(os.stat(path, dir_fd=root_fd, follow_symlinks=False).st_mode)
    except OSError:
        return False
