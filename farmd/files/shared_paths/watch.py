# SPDX-License-Identifier: Apache-2.0
"""Learns from inotify(7) which names of a tree may have changed, so that a publication need not look at the others."""

from __future__ import annotations

import os
import struct
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from farmd.base import libc
from farmd.files.copying.beneath import GONE
from farmd.files.shared_paths import trees
from farmd.files.shared_paths.changes import ChangeKind, Changes, is_within

_MODIFY, _ATTRIB, _CLOSE_WRITE, _MOVED_FROM, _MOVED_TO, _CREATE, _DELETE = 2, 4, 8, 0x40, 0x80, 0x100, 0x200
_OVERFLOW, _IGNORED, _IS_DIRECTORY = 0x4000, 0x8000, 0x40000000
_ONLY_DIRECTORY, _NO_FOLLOW, _NOT_UNLINKED = 0x1000000, 0x2000000, 0x4000000
_EVENTS = _MODIFY | _ATTRIB | _CLOSE_WRITE | _MOVED_FROM | _MOVED_TO | _CREATE | _DELETE
_HEAD = struct.Struct("=iIII")


class TreeWatch:
    """Watches the directories of one tree. It misses writes through a hard link elsewhere, or an open mapping."""

    def __init__(
        self,
        root: Path,
        patterns: trees.Patterns,
        *,
        is_blind: bool = False,
        enters: Callable[[str], bool] = lambda _: True,
    ) -> None:
        """Start watching all directories of `root` that `patterns` do not exclude; with `is_blind`, none.

        Directories that `enters` refuses are left out, too. If the kernel refuses, `is_blind` is set.
        """
        self._root, self._patterns, self._enters = root, patterns, enters
        self._names: dict[int, str] = {}
        self._installed: set[str] = set()
        self._fd = -1
        self.is_blind = is_blind
        """Nothing is watched. The caller has to look at the whole tree each time."""
        self.has_missed = False
        """The kernel has dropped events. The caller needs a new watch, and a look at the whole tree."""
        try:
            self._fd = -1 if is_blind else libc.call("inotify_init1", os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError:
            self.is_blind = True
        self.add("")

    def fileno(self) -> int:
        """Return the inotify descriptor, which is readable when `take` has names; -1 without one."""
        return self._fd

    def close(self) -> None:
        """Close the inotify descriptor, which ends all watches."""
        if self._fd >= 0:
            os.close(self._fd)
        self._fd = -1

    def add(self, top: str) -> None:
        """Watch the new directory `top` and all directories below it. Call this before reading its entries."""
        if self.is_blind or not trees.is_directory(self._root, top) or not self._add(top):
            return
        for name, entry in trees.walk(self._root, top, self._patterns, self._enters):
            if entry.is_dir(follow_symlinks=False):
                self._add(name)

    def _add(self, name: str) -> bool:
        """Add an inotify watch for the directory `name`, and return whether it is watched now.

        If the kernel refuses a watch, all watches are given up, and `is_blind` is set.
        """
        if self.is_blind or trees.is_excluded(self._patterns, name) or not self._enters(name):
            return False
        mask = _EVENTS | _ONLY_DIRECTORY | _NO_FOLLOW | _NOT_UNLINKED
        try:
            self._names[libc.call("inotify_add_watch", self._fd, os.fsencode(self._root / name), mask)] = name
        except OSError as error:
            if error.errno not in GONE:
                self.is_blind = True
                self.close()  # Other programs need watches, too.
            return False
        return True

    def take(self, skips_rename: Callable[[str, str], bool] | None = None) -> Changes:
        """Return the names that inotify has reported since the last call, including excluded ones.

        `skips_rename` gets the old and the new name of a renamed entry, and says whether the new name is no change.
        Then its next change of attributes is none either: a program that installs a file sets its times last.
        """
        changes: Changes = {}
        moved = set()
        moved_from = ""
        for number, mask, entry in self._events():
            old_name, moved_from = moved_from, ""
            self.has_missed |= bool(mask & _OVERFLOW)
            if mask & _IGNORED:
                self._names.pop(number, None)
            elif (folder := self._names.get(number)) is not None and mask & _EVENTS:
                name = trees.joined(folder, entry) if entry else folder
                if skips_rename and old_name and mask & _MOVED_TO and skips_rename(old_name, name):
                    self._installed.add(name)
                    continue
                if name in self._installed:
                    self._installed.remove(name)
                    if mask & _ATTRIB:
                        continue
                moved_from = name if mask & _MOVED_FROM else ""
                if not entry or (mask & _ATTRIB and mask & _IS_DIRECTORY):
                    changes.setdefault(name, ChangeKind.PERMISSIONS)
                else:
                    changes[name] = ChangeKind.CHANGED
                if mask & _MOVED_FROM and mask & _IS_DIRECTORY:
                    moved.add(name)
        for number in [number for number, name in self._names.items() if is_within(name, moved)] if moved else ():
            del self._names[number]
            with suppress(OSError):
                libc.call("inotify_rm_watch", self._fd, number)
        return changes

    def _events(self) -> list[tuple[int, int, str]]:
        """Read the pending inotify events, and return the watch number, mask and entry name of each."""
        events: list[tuple[int, int, str]] = []
        with suppress(BlockingIOError):
            while self._fd >= 0 and len(events) < 1 << 16:  # A busy writer must not keep the caller here.
                data, offset = os.read(self._fd, 1 << 16), 0
                while offset < len(data):
                    number, mask, _, length = _HEAD.unpack_from(data, offset)
                    offset += _HEAD.size + length
                    events.append((number, mask, os.fsdecode(data[offset - length : offset].rstrip(b"\0"))))
        return events
