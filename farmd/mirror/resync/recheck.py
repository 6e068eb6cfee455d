# SPDX-License-Identifier: Apache-2.0
"""Chooses what to compare again after a comparison has found differences, to see whether they are still there."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable

from farmd.files.copying.checksum import Difference, DifferenceKind

_MAY_DIFFER_BELOW = frozenset(
    {DifferenceKind.MISSING, DifferenceKind.TYPE, DifferenceKind.CHANGING, DifferenceKind.UNREADABLE}
)
"""If a directory has one of these findings, everything below it may differ, too."""


def paths_to_recheck(findings: Iterable[Difference], root_fd: int) -> tuple[bytes, ...]:
    """Return the paths to compare again after `findings`, for `Options.only`. `root_fd` is the source's directory.

    A path that ends in a slash includes everything below it. A path that ends in `/.` means the attributes of that
    directory.
    """
    paths = set[bytes]()
    for finding in findings:
        paths.add(finding.path)
        if finding.kind is DifferenceKind.MISSING and _type_of(root_fd, finding.path) not in (stat.S_IFDIR, None):
            continue  # With a slash after a file's name, the engine would compare its directory twice.
        if finding.kind in _MAY_DIFFER_BELOW:
            paths.add(finding.path + b"/")
        elif finding.kind is DifferenceKind.META and finding.path and _type_of(root_fd, finding.path) == stat.S_IFDIR:
            paths.add(finding.path + b"/.")
    return tuple(sorted(paths))


def is_unchanged_since(root_fd: int, path: bytes, since_ns: int) -> bool:
    """Return whether the source's inode at `path` last changed before `since_ns`.

    If `path` does not exist, check the nearest directory above it that exists.
    """
    while True:
        try:
            return os.stat(path or b".", dir_fd=root_fd, follow_symlinks=False).st_ctime_ns < since_ns
        except OSError as error:
            if not (path and isinstance(error, FileNotFoundError)):
                return False
            path = os.path.dirname(path)


def _type_of(root_fd: int, path: bytes) -> int | None:
    """Return the file type bits of `path` below `root_fd`, or None if it cannot be examined."""
    try:
        return stat.S_IFMT(os.stat(path, dir_fd=root_fd, follow_symlinks=False).st_mode)
    except OSError:
        return None
