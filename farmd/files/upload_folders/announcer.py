# SPDX-License-Identifier: Apache-2.0
"""Tells Syncthing of each file once it is closed and on the disk. Syncthing's own watcher waits a second, and takes
files that are half written.
"""

from __future__ import annotations

import errno
import fcntl
import os
import select
import stat
import time
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from functools import partial

from farmd.base.files.handles import scoped
from farmd.base.files.upload_names import (
    CONFLICT_MARK,
    COUNTING_FILE,
    MARKER,
    OWN_PATTERNS,
    is_reachable,
    temporary_name,
)
from farmd.files.shared_paths import trees
from farmd.files.shared_paths.changes import ChangeKind, Changes, above, is_within, parent_of
from farmd.files.shared_paths.watch import TreeWatch
from farmd.files.upload_folders import kept
from farmd.files.upload_folders.deletions import MANY_FILES, DeletionGuard
from farmd.files.upload_folders.folder import OwnedFolder
from farmd.files.upload_folders.ignore_file import IgnoreFile, ignore_text
from farmd.files.upload_folders.index import FolderIndex
from farmd.files.upload_folders.syncthing import TOO_LONG
from farmd.files.upload_folders.unsent import UnsentNames

_GATHER_S = 0.005
"""The pause after an event, in which a new file gets its writer, or its last name."""
_OPEN_POLL_S, _IDLE_POLL_S = 0.05, 1.0
_AGAIN_S = 0.25
_BLIND_SCAN_S = 30.0
_ABSENT_S = 2.0
"""A deployment moves the folder away for a moment, if it exchanges a directory above it."""
_RECENT_S = 3600.0
_LONG_OPEN_S = 300.0
_NAMES_A_SCAN = 200
_MOST_SHIELDED = 100
"""Syncthing tries each ignored name on each file that it scans."""


class FolderReplaced(Exception):
    """The upload folder is no longer the one that Syncthing's index describes."""


class ChangeAnnouncer:
    """Watches an upload folder, and has Syncthing scan the changed names: at once, or when the guard lets it."""

    def __init__(self, folder: OwnedFolder, index: FolderIndex, guard: DeletionGuard) -> None:
        """Begin to watch, and keep Syncthing from scanning until `scan_all`. Raises OSError."""
        self._folder = folder
        self._root = folder.path
        self._index = index
        self._guard = guard
        self._events: Changes = {}
        self._ready: set[str] = set()
        self._most_files: Counter[str] = Counter()
        """Has each directory that Syncthing may know, with at least the number of the files below it."""
        self._gone_directories: Counter[str] = Counter()
        """The larger directories whose deletion waits, with their `_most_files`."""
        self._set_aside: set[str] = set()
        """The files whose absence is no deletion."""
        self._newly_gone: Counter[str] = Counter()
        self._open_since_s: dict[str, float] = {}
        self._ignore_file = IgnoreFile(self._root)
        self._retries = 0
        """Is part of a pattern in the ignore file. When the patterns change, Syncthing tries its failures again."""
        self._is_reachable = partial(is_reachable, self._root)
        self.unsent = UnsentNames(self._root, index)
        self._seen_s = self._scanned_s = time.monotonic()
        self._ignore_file.rescue_upload()
        self._watch = TreeWatch(self._root, OWN_PATTERNS, enters=self._is_reachable)
        self._examine_tree("")
        self._flush([""])
        self._ignore_file.write(f"{ignore_text(())}#include {COUNTING_FILE}\n")

    def scan_all(self) -> None:
        """Have Syncthing scan the whole folder for the first time. Raises OSError."""
        self._update_ignored()
        self._index.scan([""])

    @property
    def is_blind(self) -> bool:
        """Whether the kernel has refused the watches, so that the whole folder is scanned now and then."""
        return self._watch.is_blind

    def long_open(self) -> list[str]:
        """Return the files that have been open for writing for minutes. Another thread may call this."""
        now_s = time.monotonic()
        return sorted(name for name, since_s in self._open_since_s.copy().items() if now_s - since_s > _LONG_OPEN_S)

    def step(self) -> None:
        """Wait up to a second for changes, and announce the due ones. Raises FolderReplaced, MostFilesMissing."""
        timeout_s = _OPEN_POLL_S if self._open_since_s or self._guard.is_waiting else _IDLE_POLL_S
        waiting = select.poll()
        if not self.is_blind:
            waiting.register(self._watch, select.POLLIN)
        if waiting.poll(1000 * timeout_s):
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
        self.unsent.review()
        self._seen_s = time.monotonic()

    def make_way_for_long_names(self) -> None:
        """Set aside the outdated files that Syncthing cannot, and have it try again. Raises OSError."""
        count = len(self._set_aside)
        for name, reason in self._index.failures().items():
            is_loser = CONFLICT_MARK in reason and reason.endswith(TOO_LONG)
            if name in self._open_since_s or not (is_loser or kept.is_too_long(name)):
                continue
            with suppress(OSError):
                if not self._index.is_outdated(name):
                    continue
                if is_loser:
                    kept.set_conflict_aside(self._root, name)
                else:
                    kept.keep_version(self._root, name, time.time())
                if not os.path.lexists(self._root / name):
                    self._set_aside.add(name)
        if len(self._set_aside) > count:  # By itself, Syncthing may wait for minutes.
            self._retries += 1
            self._update_ignored()
            self._index.scan([MARKER])

    def _announce(self, now_s: float) -> None:
        """Take the watch's events, and have Syncthing scan the names that are ready. Raises OSError."""
        self._take_events(now_s)
        if self._ready:
            self._guard.note_arrivals(self._ready)
            self._scan_ready(may_delete=False)
        # After the scan, in which Syncthing finds that a directory was only renamed.
        for name, most_files in self._newly_gone.most_common(_MOST_SHIELDED):
            if self._index.directory_mode(name) is not None:  # Else a peer has deleted it.
                self._gone_directories[name] = most_files
        self._newly_gone.clear()
        with suppress(OSError):  # On a full disk, deletions matter most.
            self._update_ignored()
        if due := self._guard.take_due(now_s):
            self._gone_directories.clear()
            for name in due:
                if name in self._most_files and not trees.is_directory(self._root, name):
                    del self._most_files[name]
            self._ready = {name for name in due if name not in self._open_since_s}
            self._scan_ready(may_delete=True)

    def _take_events(self, now_s: float) -> None:
        """Sort the names that have changed: ready, open, or for the guard. Raises OSError, and loses none then."""
        for name, kind in self._watch.take(self._note_fetched).items():
            if name and self._events.get(name) is not ChangeKind.CHANGED:
                self._events[name] = kind
        if self._watch.has_missed or (self.is_blind and now_s - self._scanned_s > _BLIND_SCAN_S):
            self._watch.close()
            self._watch, self._scanned_s = TreeWatch(self._root, OWN_PATTERNS, enters=self._is_reachable), now_s
            self._events[""] = ChangeKind.PERMISSIONS
        # A failed scan has left these. They may have gone since.
        self._events = dict.fromkeys([*self._ready, *self._open_since_s], ChangeKind.PERMISSIONS) | self._events
        self._ready.clear()
        while self._events:  # A directory may add its entries.
            for name, kind in list(self._events.items()):
                self.unsent.note(name)
                if self._is_reachable(name) and not trees.is_excluded(OWN_PATTERNS, name):
                    self._examine(name, kind, now_s)
                del self._events[name]

    def _scan_ready(self, *, may_delete: bool) -> None:
        names = sorted(name for name in self._ready if not (name and is_within(parent_of(name), self._ready)))
        self._flush(self._ready)
        self._update_ignored()
        for start in range(0, len(names), _NAMES_A_SCAN):
            batch = names[start : start + _NAMES_A_SCAN]
            if len(names) >= MANY_FILES and not may_delete:
                # A scan waits until Syncthing has fetched all it lacks. What goes meanwhile is for the guard.
                self._index.scan([MARKER])
                batch = [name for name in batch if os.path.lexists(self._root / name)]
            if batch:
                self._index.scan(batch)
        self._ready.clear()

    def _examine(self, name: str, kind: ChangeKind, now_s: float) -> None:
        """Note that the changed `name` is ready or open, or give it to the guard if its scan may delete files."""
        open_since_s = self._open_since_s.pop(name, now_s)
        try:
            mode = os.lstat(self._root / name).st_mode
        except (FileNotFoundError, NotADirectoryError):
            if name in self._set_aside:
                self._set_aside.remove(name)
                return
            self._guard.add(name, self._most_files.get(name, 1), now_s, is_gone=True)
            if self._most_files[name] >= MANY_FILES:
                self._newly_gone[name] = self._most_files[name]
            return
        except OSError:  # Syncthing reports it.
            self._ready.add(name)
            return
        self._gone_directories.pop(name, 0)
        self._set_aside.discard(name)
        is_known_directory, is_replaced = name in self._most_files, kind is ChangeKind.CHANGED
        is_same_directory = stat.S_ISDIR(mode) and not (is_known_directory and is_replaced)
        if name and is_same_directory and self._index.directory_mode(name) == mode & 0o777:
            if not is_known_directory:
                self._enter_peers_directory(name)
            return
        if is_known_directory:
            self._guard.add(name, self._most_files[name], now_s, is_gone=is_replaced)
        if stat.S_ISDIR(mode):
            with suppress(PermissionError):
                self._watch.add(name)
            closed_files = self._examine_tree(name)
            if not is_known_directory:
                self._ready.add(name)
            elif is_replaced:  # Its new files need not wait for the deletion of its old ones.
                self._ready.update(closed_files)
        elif stat.S_ISREG(mode) and _is_being_written(f"{self._root}/{name}"):
            self._open_since_s[name] = open_since_s
        elif kept.has_lost_conflict(self._root, name):
            kept.set_conflict_aside(self._root, name)
        elif not is_known_directory:
            self._ready.add(name)
            self._most_files.update(above(name))

    def _note_fetched(self, old_name: str, name: str) -> bool:
        """Return whether this rename is Syncthing's, of a peer's file.

        That needs no scan, which would wait behind the fetching, and then find what was deleted meanwhile.
        """
        is_fetched = old_name == temporary_name(name) and old_name not in self.unsent.faults
        if is_fetched:
            self._most_files.update(above(name))
        return is_fetched

    def _enter_peers_directory(self, name: str) -> None:
        """Watch a directory that Syncthing has made, and look at what else it holds by now."""
        self._most_files[name] = 0
        with suppress(OSError):
            self._watch.add(name)
            self._most_files.update(dict.fromkeys([name, *above(name)], len(os.listdir(self._root / name))))
            for entry in self._index.unknown_entries(name):
                self._events.setdefault(entry, ChangeKind.PERMISSIONS)

    def _examine_tree(self, top: str) -> list[str]:
        """Count the files below the directory `top`, note the open ones, and set the losers of conflicts aside.

        Return the other files.
        """
        recent_s = time.time() - _RECENT_S
        closed_files = []
        files_in = {top: 0}
        for name, entry in trees.walk(self._root, top, OWN_PATTERNS, self._is_reachable):
            self.unsent.note(name)
            with suppress(OSError):
                if trees.is_excluded(OWN_PATTERNS, name) or not self._is_reachable(name):
                    continue
                if entry.is_dir(follow_symlinks=False):
                    files_in[name] = 0
                    continue
                files_in[parent_of(name)] += 1
                is_recent = entry.is_file(follow_symlinks=False) and entry.stat().st_ctime > recent_s
                if is_recent and _is_being_written(entry.path):
                    self._open_since_s.setdefault(name, time.monotonic())
                elif kept.has_lost_conflict(self._root, name):
                    kept.set_conflict_aside(self._root, name)
                else:
                    closed_files.append(name)
        self._note_directories(top, files_in)
        return closed_files

    def _note_directories(self, top: str, files_in: dict[str, int]) -> None:
        """Raise `_most_files` by `files_in`: the number of files in each directory of the tree `top`, parents first."""
        for name in reversed(files_in):
            if name != top:
                files_in[parent_of(name)] += files_in[name]
        growth = max(0, files_in[top] - self._most_files[top])
        self._most_files.update(dict.fromkeys(above(top), growth))
        for name, count in files_in.items():
            self._most_files[name] = max(count, self._most_files[name])

    def _flush(self, names: Collection[str]) -> None:
        """Make the changes of `names` durable.

        Else: 1. the peers get a file; 2. a power cut leaves it empty here; 3. the peers get the empty one.
        """
        covered = trees.covered(self._root, dict.fromkeys(names, ChangeKind.CHANGED), OWN_PATTERNS)
        try:
            trees.flush(self._root, covered)
        except OSError:  # Such as another user's file.
            trees.flush_all(self._root)

    def _update_ignored(self) -> None:
        """Have Syncthing skip the files that are being written or too deep, and directories whose deletion waits.

        It scans a whole directory that is new to it, or that it has to make for a peer's file.
        """
        names = {*self._open_since_s, *dict(self._gone_directories.most_common(_MOST_SHIELDED))}
        names.update(self.unsent.too_long()[:_MOST_SHIELDED])
        if self._ignore_file.rescue_upload():  # Syncthing may have skipped anything by that file.
            self._events[""] = ChangeKind.PERMISSIONS
        self._ignore_file.write(f"{ignore_text(names)}/{COUNTING_FILE}{self._retries}\n")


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
