# SPDX-License-Identifier: Apache-2.0
"""A node's versions on its disk. Everything here may raise OSError.

ledger.json   each path's versions, and the root of each. Replacing it is the commit, for all paths at once
PATH/N.pack   the blobs of these versions
"""

from __future__ import annotations

import json
import threading
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import quote

from farmd.base.files.durable import replace_file, sync_folder
from farmd.base.net.codec import SPARSE, from_json, to_json
from farmd.files.shared_paths.applications.loading import NOTHING_PENDING, PendingLoad
from farmd.files.shared_paths.changes import CheckedChanges
from farmd.files.shared_paths.version_store.manifest import Manifest, blobs_of
from farmd.files.shared_paths.version_store.packs import Packs
from farmd.files.shared_paths.versions import NO_VERSION, FailedRelease, Version


@dataclass(frozen=True, slots=True)
class PathRecord:
    """What the ledger says of one shared path."""

    history: tuple[Version, ...] = ()
    """The versions that this node has held and can go back to, oldest first."""
    roots: tuple[str, ...] = ()
    """The `Manifest.text` of each."""
    heard: Version = NO_VERSION
    """The newest version that another node has reported."""
    unswitched: CheckedChanges = field(default_factory=dict)
    """The names at which the directory may have the previous version, or a release that was not committed."""
    owes_reload: bool = False
    pending: Annotated[PendingLoad, SPARSE] = NOTHING_PENDING
    """What goes with the reload that is owed."""
    failed: Annotated[tuple[FailedRelease, ...], SPARSE] = ()
    """The last deployments that were undone."""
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
        """The version of the path that this node holds now."""
        return self.history[-1] if self.history else NO_VERSION

    @property
    def newest(self) -> Version:
        """The newest version that this node knows of."""
        return max(self.version, self.heard)


class VersionLedger:
    """The records of all paths. Any thread may read `records`."""

    def __init__(self, folder: Path) -> None:
        """Load `ledger.json` from `folder`. A damaged ledger is renamed, and counts as empty, as a missing one does."""
        self._file, self._lock = folder / "ledger.json", threading.Lock()
        self.records: dict[str, PathRecord] = {}
        try:
            self.records = from_json(dict[str, PathRecord], json.loads(self._file.read_bytes())["paths"])
        except FileNotFoundError:
            pass
        except (ValueError, KeyError, TypeError, AttributeError):  # This node then fetches everything, as a new one.
            self._file.replace(self._file.with_suffix(".damaged"))

    def __getitem__(self, path: str) -> PathRecord:
        """Return the record of the shared `path`; an empty one if the ledger has none."""
        return self.records.get(path) or PathRecord()

    def update(self, fields: Mapping[str, Mapping[str, Any]], *, must: bool = True) -> None:
        """Set the `fields` of each path's record, and save the ledger in one durable step. Raises OSError.

        Without `must`, a failed write is ignored, and only the records in memory change.
        """
        with self._lock:
            records = self.records | {path: replace(self[path], **new) for path, new in fields.items()}
            try:
                text = json.dumps({"paths": {path: to_json(record) for path, record in records.items()}})
                replace_file(self._file, text.encode())
            except OSError:
                if must:
                    raise
            self.records = records

    def record_newest(self, newest: Mapping[str, Version]) -> None:
        """Record those of the versions in `newest`, by path, that are newer than any this node knows of."""
        if news := {path: {"heard": version} for path, version in newest.items() if version > self[path].newest}:
            self.update(news, must=False)


class PathStore:
    """The files of one path's versions."""

    def __init__(self, folder: Path, path: str, seed: str) -> None:
        self.folder = folder / quote(path, safe="").replace(".", "%2E")
        self.packs = Packs(self.folder, seed)
        self.has_garbage = True
        """`prune` may find something."""
        self.built_root = ""
        """The `Manifest.text` of the release that was built last. It may be no version yet, but its blobs stay."""
        self._is_loaded = False

    def settle(self) -> None:
        """Create and load the store if need be, and drop the blobs that no commit has taken."""
        if not self.folder.is_dir():
            self._is_loaded, self.built_root = False, ""
            self.folder.mkdir(0o700, parents=True)
            sync_folder(self.folder.parent)
        if not self._is_loaded:
            self.packs.load()
            self._is_loaded = True
        self.packs.discard()

    def manifest(self, record: PathRecord, version: Version) -> Manifest:
        """Return the manifest of `version`, which must be in the history of `record`."""
        return Manifest.from_text(self.packs, record.roots[record.history.index(version)])

    def holds(self, record: PathRecord) -> bool:
        """Return whether the store has the current version of `record`, judged by its root blob."""
        return bool(record.roots) and self.manifest(record, record.version).root.data in self.packs

    def keep_built(self, release: Manifest) -> None:
        """Keep the blobs of `release` until another is built, so that its deployment neither reads nor sends them."""
        self.packs.commit()
        self.has_garbage |= bool(self.built_root)
        self.built_root = release.text()

    def prune(self, record: PathRecord) -> None:
        """Free the blobs that neither a version in `record` nor the last build needs. This reads all their listings."""
        if self.has_garbage and record.version:
            self.has_garbage = False
            roots = filter(None, (*record.roots, self.built_root))
            self.packs.retain(set(blobs_of(Manifest.from_text(self.packs, root) for root in roots)))
