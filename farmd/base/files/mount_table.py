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
    """The file system that is mounted at a path, as this process sees it. The texts are empty if there is none."""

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
        """Return the directory that this mount shows at `path`, which is the mount point or lies below it."""
        return DirectoryLocation(self.mount.device, self.root / path.relative_to(self.path))


class MountTable:
    """The mounts of a process at one moment. `entries` has the latest mount last."""

    def __init__(self, process: Path = Path("/proc/self")) -> None:
        self.process = process
        self.entries, self._by_number, self._by_path = _parsed((process / "mountinfo").read_bytes())

    def way_to(self, path: Path) -> list[MountEntry]:
        """Return the mounts that a program passes on its way to `path`, in order. Symbolic links are not followed."""
        way: list[MountEntry] = []
        for folder in (*reversed(path.parents), path):
            candidates = list(self._by_path.get(folder, ()))
            while (entry := self._mounted_on(candidates, way[-1] if way else None)) is not None:
                candidates.remove(entry)
                way.append(entry)
                if folder == folder.parent:
                    break  # A mount over "/" does not change the root of a process.
        return way

    def _mounted_on(self, here: list[MountEntry], last: MountEntry | None) -> MountEntry | None:
        """Return the mount among the candidates `here` that is mounted on the mount `last`; None if there is none.

        If `last` is None, the root mount is looked for.
        """
        if last is None:
            return next((entry for entry in here if self._parent(entry) is None), None)
        return next((entry for entry in here if entry.parent == last.number), None)

    def _parent(self, entry: MountEntry) -> MountEntry | None:
        """Return the mount that `entry` is mounted on; None for the root mount."""
        return self._by_number.get(entry.parent) if entry.parent != entry.number else None

    def layers(self, path: Path) -> list[MountEntry]:
        """Return the mounts stacked at `path`, the uppermost last. Those that a mount further up hides are left out."""
        return [entry for entry in self.way_to(path) if entry.path == path]

    def location(self, path: Path) -> DirectoryLocation | None:
        """Return the file system and inner path that `path` leads to; None if its mount is outside
        this process's root.
        """
        way = self.way_to(path)
        return way[-1].location(path) if way else None

    def location_below(self, entry: MountEntry) -> DirectoryLocation | None:
        """Return the directory that the mount `entry` covers; None if its parent mount is outside
        this process's root.
        """
        parent = self._parent(entry)
        return parent.location(entry.path) if parent and entry.path.is_relative_to(parent.path) else None

    def hidden_by(self, entry: MountEntry) -> Path | None:
        """Return the folder above the mount `entry` that was mounted over and so hides it; None if it is not hidden."""
        way = self.way_to(entry.path)
        if entry in way:
            return None
        carriers: list[MountEntry] = []
        below = self._parent(entry)
        while below is not None and below not in carriers:
            carriers.append(below)
            below = self._parent(below)
        return next((passed.path for passed in way if passed not in carriers), None)


def lines_of(table: Path) -> list[bytes]:
    """Return the lines of the /proc file `table`. `splitlines` would also split at a carriage return in a path."""
    return table.read_bytes().split(b"\n")[:-1]


def unescaped(word: bytes) -> Path:
    """Decode a path from a kernel table, which writes blanks and backslashes as octal escapes."""
    return Path(os.fsdecode(re.sub(rb"\\([0-3][0-7]{2})", lambda match: bytes([int(match[1], 8)]), word)))


@lru_cache(maxsize=4)
def _parsed(text: bytes) -> tuple[Sequence[MountEntry], Mapping[int, MountEntry], Mapping[Path, Sequence[MountEntry]]]:
    """Parse the `text` of mountinfo to its entries, also indexed by mount number and by path.

    Cached, because agents read an unchanged table several times a second.
    """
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
    mount_options = fields[5].split(b",")
    restrictions = sum(_RESTRICTIONS.get(word, 0) for word in mount_options)
    return MountEntry(int(fields[0]), int(fields[1]), path, root, mount, options, b"rw" in mount_options, restrictions)
