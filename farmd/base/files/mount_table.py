# SPDX-License-Identifier: Apache-2.0
"""The kernel's table of mounts, and where a path really leads. This asks no file system, so a dead one cannot block it.

The table also lists mounts that no path leads to any more, because somebody has mounted over a folder above them.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

_RESTRICTIONS = {b"nosuid": os.ST_NOSUID, b"nodev": os.ST_NODEV, b"noexec": os.ST_NOEXEC}


class Mount(NamedTuple):
    """What is mounted at a path, as this process sees it. The texts are empty if nothing is mounted."""

    kind: str = ""
    source: str = ""
    device: str = ""
    """Device number of the file system, as `0:55`. It is the same in every mount namespace."""


class DirectoryLocation(NamedTuple):
    """Identifies a directory without regard to mounts: by its file system, and its path inside that file system."""

    device: str
    inside: Path


class MountEntry(NamedTuple):
    """One line of the table. `parent`: the number of the mount that this one is on.

    `root`: the directory that the mount shows at `path`, as a path inside its file system.
    """

    number: int
    parent: int
    path: Path
    root: Path
    mount: Mount
    options: list[str]
    """The options of the file system. All its mounts share them."""
    is_writable: bool
    """Whether this mount allows writes."""
    restrictions: int = 0
    """Which of nosuid, nodev and noexec this mount has, as flags of mount(2)."""

    def location(self, path: Path) -> DirectoryLocation:
        """The directory that this mount shows at `path`. `path` is the mount point, or lies below it."""
        return DirectoryLocation(self.mount.device, self.root / path.relative_to(self.path))


class MountTable:
    """The mounts of a process at one moment. `entries` has the latest mount last."""

    def __init__(self, process: Path = Path("/proc/self")) -> None:
        self.process = process
        self.entries, self._by_number, self._by_path = _parsed((process / "mountinfo").read_bytes())

    def way_to(self, path: Path) -> list[MountEntry]:
        """The mounts that a program passes on its way to `path`, in that order. Symbolic links are not followed."""
        way: list[MountEntry] = []
        for folder in (*reversed(path.parents), path):
            here = list(self._by_path.get(folder, ()))
            while (found := self._next(here, way[-1] if way else None)) is not None:
                here.remove(found)
                way.append(found)
                if folder == folder.parent:
                    break  # A mount over "/" does not change the root of a process.
        return way

    def _next(self, here: list[MountEntry], last: MountEntry | None) -> MountEntry | None:
        if last is None:
            return next((each for each in here if self._parent(each) is None), None)
        return next((each for each in here if each.parent == last.number), None)

    def _parent(self, entry: MountEntry) -> MountEntry | None:
        return self._by_number.get(entry.parent) if entry.parent != entry.number else None

    def layers(self, path: Path) -> list[MountEntry]:
        """The mounts at `path`, the uppermost last; without those that a mount over a folder above it hides."""
        return [each for each in self.way_to(path) if each.path == path]

    def location(self, path: Path) -> DirectoryLocation | None:
        """The directory that `path` leads to. None: its mount is outside the root of this process."""
        way = self.way_to(path)
        return way[-1].location(path) if way else None

    def location_below(self, entry: MountEntry) -> DirectoryLocation | None:
        """The directory that `entry` is mounted on. None: as for `location`."""
        parent = self._parent(entry)
        return parent.location(entry.path) if parent and entry.path.is_relative_to(parent.path) else None

    def hidden_by(self, entry: MountEntry) -> Path | None:
        """The folder above `entry` that somebody has mounted over; None if the path of `entry` leads to it."""
        way = self.way_to(entry.path)
        if entry in way:
            return None
        carriers: list[MountEntry] = []
        below = self._parent(entry)
        while below is not None and below not in carriers:
            carriers.append(below)
            below = self._parent(below)
        return next((each.path for each in way if each not in carriers), None)


def lines_of(table: Path) -> list[bytes]:
    """The lines of a table in /proc. `splitlines` would also split at a carriage return in a path."""
    return table.read_bytes().split(b"\n")[:-1]


def unescaped(word: bytes) -> Path:
    """A path from one of the kernel's tables, which write blanks and backslashes as octal numbers."""
    return Path(os.fsdecode(re.sub(rb"\\([0-3][0-7]{2})", lambda found: bytes([int(found[1], 8)]), word)))


@lru_cache(maxsize=4)
def _parsed(text: bytes) -> tuple[Sequence[MountEntry], Mapping[int, MountEntry], Mapping[Path, Sequence[MountEntry]]]:
    """Return the entries, also by number and by path. Agents read an unchanged table several times a second."""
    entries = tuple(_entry(line.split(b" ")) for line in text.split(b"\n")[:-1])
    by_path: dict[Path, list[MountEntry]] = {}
    for entry in entries:
        by_path.setdefault(entry.path, []).append(entry)
    return entries, {entry.number: entry for entry in entries}, by_path


def _entry(fields: list[bytes]) -> MountEntry:
    root, path = map(unescaped, fields[3:5])
    kind, source = fields[fields.index(b"-", 6) + 1 :][:2]
    mount = Mount(os.fsdecode(kind), os.fsdecode(source), os.fsdecode(fields[2]))
    options = os.fsdecode(fields[-1]).split(",")
    own = fields[5].split(b",")
    restrictions = sum(_RESTRICTIONS.get(word, 0) for word in own)
    return MountEntry(int(fields[0]), int(fields[1]), path, root, mount, options, b"rw" in own, restrictions)
