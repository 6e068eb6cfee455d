# SPDX-License-Identifier: Apache-2.0
"""Compares Syncthing's index with the disk, above all for the files that a scan would delete on all nodes.

That count rests on no note of the agent's. The index merges the records of all nodes, and a scan can delete only what
is in it.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Container, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from farmd.base.files.upload_names import is_reachable
from farmd.files.shared_paths.changes import is_within, parent_of
from farmd.files.upload_folders.records import MissingFiles
from farmd.files.upload_folders.syncthing import Syncthing, fingerprint

_SHOWN_PLACES = 3


class FolderIndex:
    """Syncthing's index of the upload folder `root`. Its methods raise OSError."""

    def __init__(self, root: Path, syncthing: Syncthing) -> None:
        self._root = root
        self._syncthing = syncthing

    def file_count(self) -> int:
        """Return how many files the cluster has."""
        return int(self._syncthing.get("db/status")["globalFiles"])

    def directory_mode(self, name: str) -> int | None:
        """Return the permissions of the cluster's directory `name`.

        None if it has none, if the index has it as deleted on this node, or without an answer.
        """
        with suppress(OSError, KeyError, ValueError):
            records = self._syncthing.get("db/file", file=name)
            entry = records["global"]
            is_gone = entry["deleted"] or entry["invalid"] or records["local"]["deleted"]
            if entry["type"] == "FILE_INFO_TYPE_DIRECTORY" and not is_gone:
                return int(entry["permissions"], 8)
        return None

    def unknown_entries(self, directory: str) -> list[str]:
        """Return the names in `directory` on the disk, except the files that the cluster has just as they are."""
        names = [f"{directory}/{entry}" for entry in os.listdir(self._root / directory)]
        known = {}
        with suppress(OSError, ValueError):
            for entry in (self._syncthing.get("db/browse", prefix=directory, levels=0) or ()) if names else ():
                if entry["type"] == "FILE_INFO_TYPE_FILE":
                    known[f"{directory}/{entry['name']}"] = [fingerprint(entry["size"], entry["modTime"])]
        return [name for name in names if known.get(name) != list(self._fingerprints([name]))]

    def failures(self) -> dict[str, str]:
        """Return the reasons why Syncthing cannot read or write files, by name."""
        return self._syncthing.failures()

    def may_fetch(self, name: str) -> bool:
        """Return whether Syncthing may have begun to fetch the file `name`: it lacks it, or that is deleted by now."""
        with suppress(OSError):  # The index does not have that name.
            records = self._syncthing.get("db/file", file=name)
            return bool(records["global"]["deleted"] or records["local"]["version"] != records["global"]["version"])
        return False

    def is_outdated(self, name: str) -> bool:
        """Return whether a peer has changed or deleted the file `name`, and this node's is as the index has it."""
        records = self._syncthing.get("db/file", file=name)
        own = records["local"]
        is_recorded = list(self._fingerprints([name])) == [fingerprint(own["size"], own["modified"])]
        return is_recorded and own["version"] != records["global"]["version"]

    def scan(self, names: Sequence[str]) -> None:
        """Bring the index up to date for `names`, and for all below them."""
        self._syncthing.scan(names)

    def find_missing(self, arrivals: Container[str] = ()) -> MissingFiles:
        """Compare the whole index with the disk, which takes seconds for 100,000 files.

        A file does not count if one with its size and time has appeared: unknown to the index, or within `arrivals`.
        """
        present, unreadable = self._list_disk()
        unknown = set(present)
        absent = {}
        for name, size_and_time in self._syncthing.cluster_files():
            unknown.discard(name)
            if name not in present and not is_within(name, unreadable):
                absent[name] = size_and_time
        status = self._syncthing.get("db/status")
        if not absent:
            return MissingFiles(0, status["globalFiles"])
        present, _ = self._list_disk()  # Files of the peers have arrived meanwhile.
        new_names = unknown.union(name for name in present if arrivals and is_within(name, arrivals))
        new_files = Counter(self._fingerprints(new_names))
        missing = []
        for name in absent.keys() - present:
            if new_files[absent[name]]:
                new_files[absent[name]] -= 1
            else:
                missing.append(name)
        # What this node has yet to fetch is absent, too.
        return MissingFiles(max(0, len(missing) - status["needFiles"]), status["globalFiles"], main_places(missing))

    def _list_disk(self) -> tuple[set[str], set[str]]:
        """Return the names of all files and links, and those of the directories that cannot be read."""
        names, unreadable, left = set(), set(), [""]
        while left:
            folder = left.pop()
            try:
                with os.scandir(f"{self._root}/{folder}") as entries:
                    for entry in entries:
                        name = f"{folder}/{entry.name}" if folder else entry.name
                        if not entry.is_dir(follow_symlinks=False):
                            names.add(name)
                        elif is_reachable(self._root, name):
                            left.append(name)
                        else:
                            unreadable.add(name)
            except (FileNotFoundError, NotADirectoryError):
                continue
            except PermissionError:  # Syncthing deletes nothing there either.
                unreadable.add(folder)
        return names, unreadable

    def _fingerprints(self, names: Iterable[str]) -> Iterable[tuple[int, int]]:
        for name in names:
            with suppress(OSError):
                status = os.lstat(f"{self._root}/{name}")
                yield status.st_size, status.st_mtime_ns // 1000


def main_places(names: list[str]) -> list[str]:
    """Return the directories that hold most of the files `names`, just below their common one; "." is the top."""
    folders = Counter(map(parent_of, names))
    common = os.path.commonpath(list(folders)) if folders else ""
    depth = len(Path(common).parts) + 1
    places: Counter[str] = Counter()
    for folder, count in sorted(folders.items()):
        places[str(Path(*Path(folder).parts[:depth]))] += count
    return [place for place, _ in places.most_common(_SHOWN_PLACES)]
