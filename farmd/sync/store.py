# SPDX-License-Identifier: Apache-2.0
"""A node's versions on its disk. Everything here may raise OSError.

ledger.json        which version each path has. Replacing it is the commit, for all paths at once
PATH/tree/         the current version. Only the agent writes there, so it is what was published
PATH/pending/      while `tree` becomes the next version: the names that change, and what was there before
PATH/undo/AT_NS/   `pending` of an earlier version
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any
from urllib.parse import quote

from farmd.base.files.durable import replace_file, sync_folder
from farmd.base.net.codec import from_json
from farmd.sync import trees
from farmd.sync.changes import ChangeKind, Changes, CheckedChanges, directories_of, merged, read_changes, whole
from farmd.sync.versions import NO_VERSION, Version

_CHANGES = "changes.json"


@dataclass(frozen=True, slots=True)
class PathRecord:
    """What the ledger says of one shared path."""

    history: tuple[Version, ...] = ()
    """The versions that this node has held and can go back to, oldest first."""
    heard: Version = NO_VERSION
    """The newest version that another node has reported."""
    unswitched: CheckedChanges = field(default_factory=dict)
    """The names at which the directory may still have the previous version."""
    owes_reload: bool = False
    since_ns: int = 0
    """The directory was equal to the version at this time; 0 while a switch is being cleared up."""
    mount: str = "/"
    """Where the file system that holds the directory was mounted then."""
    is_empty: bool = True
    boot: str = ""
    """The boot in which an agent looks after the directory; "" once it has ended in order."""
    flushed_ns: int = 0
    """What was written to the directory before this time is on the disk."""

    @property
    def version(self) -> Version:
        """The current version."""
        return self.history[-1] if self.history else NO_VERSION

    @property
    def newest(self) -> Version:
        """The newest version that this node knows of."""
        return max(self.version, self.heard)


class VersionLedger:
    """The records of all paths. Any thread may read `records`."""

    def __init__(self, folder: Path) -> None:
        self._file, self._lock = folder / "ledger.json", threading.Lock()
        self.records: dict[str, PathRecord] = {}
        try:
            self.records = from_json(dict[str, PathRecord], json.loads(self._file.read_bytes())["paths"])
        except FileNotFoundError:
            pass
        except (ValueError, KeyError, TypeError, AttributeError):  # This node then fetches everything, as a new one.
            self._file.replace(self._file.with_suffix(".damaged"))

    def __getitem__(self, path: str) -> PathRecord:
        return self.records.get(path) or PathRecord()

    def update(self, fields: Mapping[str, Mapping[str, Any]], *, must: bool = True) -> None:
        """Change these fields of these paths, in one durable step. Without `must`, a full disk changes the memory."""
        with self._lock:
            records = self.records | {path: replace(self[path], **new) for path, new in fields.items()}
            try:
                text = json.dumps({"paths": {path: asdict(record) for path, record in records.items()}})
                replace_file(self._file, text.encode())
            except OSError:
                if must:
                    raise
            self.records = records

    def hear(self, newest: Mapping[str, Version]) -> None:
        """Remember the versions among these that are news."""
        if news := {path: {"heard": one} for path, one in newest.items() if one > self[path].newest}:
            self.update(news, must=False)


class PathStore:
    """The files of one path's versions."""

    def __init__(self, folder: Path, path: str) -> None:
        self.folder = folder / quote(path, safe="").replace(".", "%2E")
        self.tree, self._pending, self._undo = (self.folder / name for name in ("tree", "pending", "undo"))
        self.before = self._pending / "tree"
        """What `begin` has moved out of `tree`."""

    def clear(self) -> None:
        """Begin with an empty tree. For a path that has no version."""
        trees.remove(self.folder.parent, self.folder.name)
        self.tree.mkdir(0o700, parents=True)
        self._undo.mkdir()
        trees.flush(self.folder.parent, ["", self.folder.name])

    def begin(self, version: Version, changes: Changes) -> None:
        """Move what `version` changes out of `tree`. From now on `settle` can put it back, also after a power cut."""
        self.before.mkdir(0o700, parents=True)
        trees.copy_directories(self.tree, self.before, directories := directories_of(changes))
        trees.flush(self.before, directories)
        there = {name for name in whole(changes) if trees.about(self.tree, name) is not None}
        kinds = changes | dict.fromkeys(whole(changes), ChangeKind.ADDED) | dict.fromkeys(there, ChangeKind.CHANGED)
        replace_file(self._pending / _CHANGES, json.dumps({"at_ns": version.at_ns, "changes": kinds}).encode())
        sync_folder(self.folder)
        for name in there:
            trees.move(self.tree, self.before, name)
        trees.flush(self.before, directories)

    def settle(self, current: Version) -> None:
        """End what `begin` began: keep it as history if `current` is that version, else undo it. Safe to repeat."""
        if (self._pending / _CHANGES).exists():
            at_ns, changes = _read(self._pending)
            if at_ns == current.at_ns:
                self._pending.rename(self._undo / str(at_ns))
                return
            for name in whole(changes):
                was_moved = trees.about(self.before, name) is not None
                if was_moved or changes[name] is ChangeKind.ADDED:
                    trees.remove(self.tree, name)
                if was_moved:
                    trees.move(self.before, self.tree, name)
            trees.copy_directories(self.before, self.tree, directories := directories_of(changes))
            trees.flush(self.tree, directories)
            (self._pending / _CHANGES).unlink()
            sync_folder(self._pending)
        trees.remove(self.folder, self._pending.name)

    def undo_of(self, version: Version) -> tuple[Path, Changes]:
        """A tree with what was there before `version`, and the names that `version` changed."""
        folder = self._undo / str(version.at_ns)
        return folder / "tree", _read(folder)[1]

    def changed_by(self, versions: Iterable[Version]) -> Changes:
        """The names that any of these versions changed."""
        return merged(*(self.undo_of(one)[1] for one in versions))

    def prune(self, history: Iterable[Version]) -> None:
        """Remove what only leads back to versions before `history`."""
        needed = {str(one.at_ns) for one in list(history)[1:]}
        for name in {one.name for one in self._undo.iterdir()} - needed:
            trees.remove(self._undo, name)


def _read(folder: Path) -> tuple[int, Changes]:
    data = json.loads((folder / _CHANGES).read_bytes())
    return data["at_ns"], read_changes(data["changes"])
