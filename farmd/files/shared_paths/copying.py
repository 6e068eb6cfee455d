# SPDX-License-Identifier: Apache-2.0
"""Copies files from one tree to another with the checksum engine, such as those that a version overwrites."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Iterable, Sequence
from contextlib import closing
from pathlib import Path

from farmd.base.findings.catalogue.sync import SYNC_UNREADABLE
from farmd.files.copying.checksum import ChecksumRun, Difference, DifferenceKind, Options
from farmd.files.shared_paths import trees
from farmd.files.shared_paths.changes import ChangeKind, Changes, readable, whole
from farmd.files.shared_paths.sandbox import confined, in_thread

_SILENCE_S = 300.0
"""A busy disk may stall an end for long."""


def _selection(source: Path, changes: Changes) -> list[str]:
    """Convert `changes` to the checksum engine's `only` list. See `farmd.mirror.resync.recheck`."""
    names = [trees.joined(name, ".") if kind is ChangeKind.PERMISSIONS else name for name, kind in changes.items()]
    return names + [f"{name}/" for name in whole(changes) if trees.is_directory(source, name)]


def _engine(root: Path, path: str, only: Sequence[str], patterns: trees.Patterns) -> ChecksumRun:
    """Create one end of a copy of the names `only` in the directory `root`. The caller flushes what it writes."""
    names = tuple(map(os.fsencode, only))
    return ChecksumRun(Options(root, only=names, excluded=patterns, name=path, timeout_s=_SILENCE_S, unsynced=True))


def copy(source: Path, target: Path, changes: Changes, path: str, patterns: trees.Patterns) -> None:
    """Make the tree `target` equal to `source` at the names in `changes`, except those that match `patterns`.

    `target` must have the directories above the changes, and the copy can write nowhere else. `path` is the shared path
    that errors name. Raises FarmError, OSError.
    """
    only = _selection(source, changes)
    reading, writing = _engine(source, path, only, patterns), _engine(target, path, only, patterns)

    def work() -> None:
        """Run the engine's source and target ends against each other over a socket pair."""
        target_end, source_end = socket.socketpair()
        with source_end:
            sent = in_thread(lambda: reading.source(source_end.fileno(), source_end.fileno()))
            try:
                with target_end:
                    writing.target(target_end.fileno(), target_end.fileno())
            finally:
                sent.exception()  # The target has the same error. The socket must stay open until then.

    with closing(reading), closing(writing):
        confined(work, target)
        _refuse_uncopied(writing.findings(), path)


def _refuse_uncopied(findings: Iterable[Difference], path: str) -> None:
    """Raise FarmError if the `findings` of a copy show a file that was unreadable or kept changing."""
    for finding in findings:
        if finding.kind in (DifferenceKind.CHANGING, DifferenceKind.UNREADABLE):
            cause = "a file system is mounted there" if finding.error == errno.EXDEV else os.strerror(finding.error)
            cause = "it changes all the time" if finding.kind is DifferenceKind.CHANGING else cause
            raise SYNC_UNREADABLE.error(path=path, name=readable(os.fsdecode(finding.path)) or ".", cause=cause)
