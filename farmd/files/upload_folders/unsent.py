# SPDX-License-Identifier: Apache-2.0
"""Finds the uploads that stay on this node because of their names. Syncthing skips most of them without a word."""

from __future__ import annotations

import errno
import os
import re
import stat
import time
from contextlib import suppress
from pathlib import Path

from farmd.base.files.upload_names import KEPT_FOLDER, MARKER, TEMPORARY_PREFIX, NameFault, name_fault
from farmd.files.shared_paths.changes import is_within, parent_of
from farmd.files.shared_paths.trees import joined
from farmd.files.upload_folders import kept
from farmd.files.upload_folders.index import FolderIndex

_TEMPORARY = re.compile(rf"{re.escape(TEMPORARY_PREFIX)}(.+)\.tmp", re.DOTALL)
_CHECKSUM = re.compile("[0-9a-f]{64}")
_MARKERS_OWN = "syncthing-folder-"
"""A Syncthing that has made the marker itself has put a note into it."""
_SETTLED_S = 3.0
_ABANDONED_S = 86400.0
_LEAST_REST_S, _REST_FACTOR = 1.0, 20
"""The pause between two reviews: at least this, and so many times as long as a review."""


class UnsentNames:
    """The names in the upload folder `root` that Syncthing does not send. A directory stands for all below it."""

    def __init__(self, root: Path, index: FolderIndex) -> None:
        self._root = root
        self._index = index
        self._suspects: dict[str, NameFault] = {}
        self._next_review_s = 0.0
        self.faults: dict[str, NameFault] = {}
        """By name, as of the last review. Another thread may read it."""

    def note(self, name: str) -> None:
        """Note that `name` may exist. The directories above it must have been noted."""
        fault = name_fault(self._root, name)
        if fault and not is_within(parent_of(name), self._suspects):
            self._suspects[name] = fault

    def too_long(self) -> list[str]:
        """Return the noted names whose paths are too long or too deep. Syncthing does not skip the latter by itself."""
        return [name for name, fault in self._suspects.items() if fault is NameFault.TOO_LONG]

    def review(self) -> None:
        """Update `faults`, if that is due."""
        began_s = time.monotonic()
        if began_s < self._next_review_s:
            return
        faults = {}
        with suppress(OSError):
            entries = [entry for entry in os.listdir(self._root / MARKER) if not entry.startswith(_MARKERS_OWN)]
            faults = {f"{MARKER}/{entry}": NameFault.RESERVED for entry in entries}
        for name, fault in list(self._suspects.items()):
            try:
                if self._is_upload(name):
                    faults[name] = fault
            except (FileNotFoundError, NotADirectoryError):
                del self._suspects[name]
            except OSError:  # Syncthing reports a directory that cannot be read.
                continue
        self.faults = faults
        self._next_review_s = began_s + max(_LEAST_REST_S, (time.monotonic() - began_s) * _REST_FACTOR)

    def _is_upload(self, name: str) -> bool:
        """Return whether `name` is none of Syncthing's or the system's, and clear Syncthing's away. Raises OSError."""
        try:
            status = os.lstat(self._root / name)
        except OSError as error:
            if error.errno != errno.ENAMETOOLONG:
                raise
            if os.path.basename(name) not in os.listdir(self._root / parent_of(name)):
                raise FileNotFoundError(name) from None
            return True
        if name in (KEPT_FOLDER, "lost+found"):
            return (status.st_uid, status.st_mode) != (0, stat.S_IFDIR | 0o700)
        if not stat.S_ISREG(status.st_mode):
            return True
        if kept.has_lost_conflict(self._root, name):
            kept.set_conflict_aside(self._root, name)
            return False
        temporary = _TEMPORARY.fullmatch(os.path.basename(name))
        if temporary is None:
            return True
        age_s = time.time() - status.st_ctime
        if age_s < _SETTLED_S:
            return False
        if not (_CHECKSUM.fullmatch(temporary[1]) or self._index.may_fetch(joined(parent_of(name), temporary[1]))):
            return True
        if age_s > _ABANDONED_S:
            os.unlink(self._root / name)
        return False
