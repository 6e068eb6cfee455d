# SPDX-License-Identifier: Apache-2.0
"""Tells Syncthing of each file once it is closed and on the disk. Syncthing's own watcher waits a second, and takes
files that are half written.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import select
import stat
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress

from farmd.base.files.handles import scoped
from farmd.sync import trees
from farmd.sync.changes import ChangeKind, is_within, parent_of
from farmd.sync.watch import TreeWatch
from farmd.uploads import kept
from farmd.uploads.folder import MANY_FILES, OwnedFolder
from farmd.uploads.names import CONFLICT_MARK, IGNORE_FILE, KEPT_FOLDER, OWN_PATTERNS, TEMPORARY_PREFIX

_GATHER_S = 0.005
"""The pause after an event, in which a new file gets its writer, or its last name."""
_OPEN_POLL_S, _IDLE_POLL_S = 0.05, 1.0
_AGAIN_S = 0.25
_BLIND_SCAN_S = 30.0
_DELETION_QUIET_S, _DELETION_MOST_S = 1.0, 30.0
"""Deletions wait a moment, and a wave of them until it has ended. By then it is plain whether all is going."""
_ABSENT_S = 2.0
"""A deployment moves the folder away for a moment, if it exchanges a directory above it."""
_RECENT_S = 3600.0
_LONG_OPEN_S = 300.0
_NAMES_A_SCAN = 200


class FolderReplaced(Exception):
    """The upload folder is no longer the one that Syncthing's index describes."""


class ChangeAnnouncer:
    """Watches an upload folder, and passes the changed names to `scan`, which raises OSError if it must be repeated."""

    def __init__(self, folder: OwnedFolder, scan: Callable[[Sequence[str]], None]) -> None:
        """Begin to watch, and prepare the folder for the scan with which Syncthing starts. Raises OSError."""
        self._folder = folder
        self._root = folder.path
        self._scan = scan
        self._changed: set[str] = set()
        self._deleted: set[str] = set()
        self._first_deletion_s = self._last_deletion_s = 0.0
        self._open_since_s: dict[str, float] = {}
        self._ignored: set[str] | None = None
        self._seen_s = self._scanned_s = time.monotonic()
        self._watch = TreeWatch(self._root, OWN_PATTERNS)
        self._examine_tree("")
        self._flush([""])
        self._ignore_open_files()

    @property
    def is_blind(self) -> bool:
        """Whether the kernel has refused the watches, so that the whole folder is scanned now and then."""
        return self._watch.is_blind

    def long_open(self) -> list[str]:
        """Return the files that have been open for writing for minutes. Another thread may call this."""
        now_s = time.monotonic()
        return sorted(name for name, since_s in self._open_since_s.copy().items() if now_s - since_s > _LONG_OPEN_S)

    def step(self) -> None:
        """Wait up to a second for changes, and announce those that are due. Raises FolderReplaced."""
        timeout_s = _OPEN_POLL_S if self._open_since_s or self._deleted else _IDLE_POLL_S
        if select.select([] if self.is_blind else [self._watch], [], [], timeout_s)[0]:
            time.sleep(_GATHER_S)
        now_s = time.monotonic()
        if not self._folder.is_same():
            if now_s - self._seen_s > _ABSENT_S:
                raise FolderReplaced("is gone, or has another owner")
            time.sleep(_OPEN_POLL_S)
            return
        try:
            self._announce(now_s)
        except OSError:  # Syncthing is starting, or its status has the error.
            time.sleep(_AGAIN_S)
        self._seen_s = time.monotonic()

    def _announce(self, now_s: float) -> None:
        """Take the watch's events, and have Syncthing scan the names that are ready. Raises OSError."""
        self._changed.update(filter(None, self._watch.take()))
        if self._watch.has_missed or (self.is_blind and now_s - self._scanned_s > _BLIND_SCAN_S):
            self._watch.close()
            self._watch, self._scanned_s = TreeWatch(self._root, OWN_PATTERNS), now_s
            self._changed.add("")
        ready = [name for name in {*self._changed, *self._open_since_s} if self._examine(name, now_s)]
        self._changed = set(ready)
        is_wave = len(self._deleted) >= MANY_FILES and now_s - self._last_deletion_s < _DELETION_QUIET_S
        if now_s - self._first_deletion_s > (_DELETION_MOST_S if is_wave else _DELETION_QUIET_S):
            self._changed |= self._deleted
            self._deleted.clear()
        if not self._changed:
            return
        if self._folder.is_emptied():
            raise FolderReplaced("has lost all of its files")
        names = sorted(name for name in self._changed if not (name and is_within(parent_of(name), self._changed)))
        self._flush(self._changed)
        self._ignore_open_files()
        for start in range(0, len(names), _NAMES_A_SCAN):
            self._scan(names[start : start + _NAMES_A_SCAN])
        self._changed.clear()

    def _examine(self, name: str, now_s: float) -> bool:
        """Return whether the changed `name` can be announced now. If not, note that it is open or deleted."""
        if trees.is_excluded(OWN_PATTERNS, name):
            return False
        open_since_s = self._open_since_s.pop(name, now_s)
        try:
            mode = os.lstat(self._root / name).st_mode
        except (FileNotFoundError, NotADirectoryError):
            self._first_deletion_s = self._first_deletion_s if self._deleted else now_s
            self._last_deletion_s = now_s
            self._deleted.add(name)
            return False
        except OSError:  # Syncthing reports it.
            return True
        self._deleted.discard(name)
        if stat.S_ISDIR(mode):
            with suppress(PermissionError):
                self._watch.add(name)
            self._examine_tree(name)
        elif stat.S_ISREG(mode) and _is_being_written(f"{self._root}/{name}"):
            self._open_since_s[name] = open_since_s
            return False
        elif CONFLICT_MARK in name:
            kept.set_conflict_aside(self._root, name)
            return False
        return True

    def _examine_tree(self, top: str) -> None:
        """Note the files below the directory `top` that are being written, and set the losers of conflicts aside."""
        recent_s = time.time() - _RECENT_S
        for name, entry in trees.walk(self._root, top, OWN_PATTERNS):
            with suppress(OSError):
                if not entry.is_file(follow_symlinks=False) or trees.is_excluded(OWN_PATTERNS, name):
                    continue
                if entry.stat().st_ctime > recent_s and _is_being_written(entry.path):
                    self._open_since_s.setdefault(name, time.monotonic())
                elif CONFLICT_MARK in name:
                    kept.set_conflict_aside(self._root, name)

    def _flush(self, names: Collection[str]) -> None:
        """Make the changes of `names` durable.

        Else: 1. the peers get a file; 2. a power cut leaves it empty here; 3. the peers get the empty one.
        """
        covered = trees.covered(self._root, dict.fromkeys(names, ChangeKind.CHANGED), OWN_PATTERNS)
        try:
            trees.flush(self._root, covered)
        except OSError:  # Such as another user's file.
            trees.flush_all(self._root)

    def _ignore_open_files(self) -> None:
        """Have Syncthing skip the files that are being written. It scans a whole directory that is new to it."""
        file = self._root / IGNORE_FILE
        if self._ignored == self._open_since_s.keys() and file.exists():
            return
        draft = self._root / f"{TEMPORARY_PREFIX}{IGNORE_FILE}.tmp"
        draft.unlink(missing_ok=True)
        draft.write_bytes(os.fsencode(ignore_text(self._open_since_s)))
        os.utime(draft, ns=(time.time_ns(),) * 2)  # Syncthing goes by the time, and the kernel's own is coarse.
        draft.replace(file)
        self._ignored = set(self._open_since_s)


def ignore_text(open_files: Iterable[str]) -> str:
    """Return the text of Syncthing's ignore file, with the names of `open_files`."""
    lines = ["// farmd writes this file.", f"/{KEPT_FOLDER}", "/lost+found", f"*{CONFLICT_MARK}*"]
    # A visitor chooses the name, and one bad pattern would stop the folder.
    lines += ["/" + re.sub(r"[^\w./-]", "?", name) for name in sorted(open_files)]
    return "\n".join([*lines, ""])


def _is_being_written(path: str) -> bool:
    """Return whether a program has the file `path` open for writing, in which case the kernel refuses a lease.

    False if the file is another user's. The caller must ignore SIGIO.
    """
    try:
        with scoped(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)) as fd:
            fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except OSError as error:
        return error.errno == errno.EAGAIN
    return False
