# SPDX-License-Identifier: Apache-2.0
"""Packs the versions of a shared path that release f4aa1ade has stored as trees.

tree/         the current version
undo/AT_NS/   for each version `changes.json`, the names that it changed, and `tree`, what was there before
pending/      the same for a version that was being written to `tree`, or had just been committed
"""

from __future__ import annotations

import json
from itertools import pairwise
from pathlib import Path

from farmd.files.shared_paths import trees
from farmd.files.shared_paths.changes import ChangeKind, Changes, directories_of, read_changes
from farmd.files.shared_paths.version_store.manifest import Manifest
from farmd.files.shared_paths.version_store.recording import TreeRecorder
from farmd.files.shared_paths.version_store.store import PathRecord, PathStore, VersionLedger

_CHANGES = "changes.json"


def migrate(ledger: VersionLedger, store: PathStore, path: str) -> None:
    """Convert the versions of the shared `path` from trees to packs, if needed, and delete the trees.

    The trees are only read until the ledger names the pack. Raises OSError, FarmError.
    """
    record = ledger[path]
    if record.version and not record.roots and (store.folder / "tree").is_dir():
        try:
            roots = _pack(store, record, path)
            store.packs.commit()
        finally:
            store.packs.discard()  # A disk without room for the pack must not stay full.
        ledger.update({path: {"history": record.history[-len(roots) :], "roots": tuple(roots)}})
    for name in ("tree", "undo", "pending", "scratch"):
        trees.remove(store.folder, name)


def _pack(store: PathStore, record: PathRecord, path: str) -> list[str]:
    """Pack the current tree of the shared `path`, and each older version in `record` that has an undo folder.

    Returns the texts of their manifests' roots, oldest first. The caller commits the pack.
    """
    undos = {folder.name: folder for folder in store.folder.glob("undo/*")}
    version = TreeRecorder(store.packs, store.folder / "tree", path, ()).whole()
    if ((pending := store.folder / "pending") / _CHANGES).exists():
        at_ns, _ = _read(pending)
        undos[str(at_ns)] = pending
        if at_ns != record.version.at_ns:
            version = _before(version, pending, path)
    roots = [version.text()]
    for newer, _ in pairwise(reversed(record.history)):
        if (undo := undos.get(str(newer.at_ns))) is None:
            break
        version = _before(version, undo, path)
        roots.insert(0, version.text())
    return roots


def _before(version: Manifest, undo: Path, path: str) -> Manifest:
    """Return the version before `version`, rebuilt from the changes and old files in the folder `undo`.

    After a crash, a changed name may not have been moved to `undo` yet, or may have been moved back.
    """
    old = undo / "tree"
    _, changes = _read(undo)
    moved = {name: kind for name, kind in changes.items() if kind is ChangeKind.ADDED or trees.lstat_or_none(old, name)}
    folders = dict.fromkeys(directories_of(changes), ChangeKind.PERMISSIONS)
    return TreeRecorder(version.packs, old, path, ()).changed(version, folders | moved)


def _read(folder: Path) -> tuple[int, Changes]:
    data = json.loads((folder / _CHANGES).read_bytes())
    return data["at_ns"], read_changes(data["changes"])
