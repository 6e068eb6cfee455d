# SPDX-License-Identifier: Apache-2.0
"""The folders of a shared path that `farmctl deploy` fills, and the changes that `farmctl sync` leaves there. Pure.

A deployment removes each published file that its release lacks. A node's own file there, such as `.env`, survives only
while nobody publishes it. Folders are names as in `changes`, so "" is the shared path itself.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from farmd.files.shared_paths.changes import ChangeKind, Changes, above, is_within
from farmd.files.shared_paths.versions import Version


def deployed_in(history: Sequence[Version]) -> tuple[str, ...]:
    """Return the folders of a shared path that `farmctl deploy` fills, according to its versions in `history`.

    The newest version that lists them counts: release 43bfc5d9 has stored versions without them.
    """
    return next((version.deployed for version in reversed(history) if version.deployed is not None), ())


def deployed_after(deployed: Collection[str], changes: Changes) -> tuple[str, ...]:
    """Return the deployed folders that these changes do not remove."""
    removed = {name for name, kind in changes.items() if kind in (ChangeKind.REMOVED, ChangeKind.CHANGED)}
    return tuple(sorted(folder for folder in deployed if not is_within(folder, removed)))


def changed_folders(changes: Changes, deployed: Collection[str]) -> set[str]:
    """Return those of the `deployed` folders that `changes` affect.

    A change affects each folder that it replaces, or else the innermost folder that holds it.
    """
    folders: set[str] = set()
    for name, kind in changes.items() if deployed else ():
        replaced = [folder for folder in deployed if kind is not ChangeKind.PERMISSIONS and is_within(folder, {name})]
        folders.update(replaced or [folder for folder in (name, *above(name)) if folder in deployed][:1])
    return folders


def spared_changes(changes: Changes, deployed: Collection[str], named: Collection[str]) -> Changes:
    """Return those of `changes` that a `farmctl sync` command leaves alone.

    `named` are the folders on its command line, with "" for the shared path itself. A change in one of the `deployed`
    folders is left alone unless that folder is named. Any other change is left alone only if just deployed folders are
    named.
    """
    spared = {}
    for name, kind in changes.items():
        folders = changed_folders({name: kind}, deployed)
        is_chosen = folders.issubset(named) if folders else not named or "" in named
        if not is_chosen:
            spared[name] = kind
    return spared


def untouched_changes(local: Changes, published: Changes, deployed: Collection[str]) -> Changes:
    """Return a node's own changes within those deployed folders in which a version has `published` nothing."""
    touched = changed_folders(published, deployed)
    untouched = {}
    for name, kind in local.items():
        folders = changed_folders({name: kind}, deployed)
        if folders and folders.isdisjoint(touched) and is_within(name, folders):
            untouched[name] = kind
    return untouched


def without(changes: Changes, spared: Changes) -> Changes:
    """Return the changes that are not spared."""
    return {name: kind for name, kind in changes.items() if name not in spared}
