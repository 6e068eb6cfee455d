# SPDX-License-Identifier: Apache-2.0
"""What differs between two trees, and in which steps one becomes the other. Pure.

A *name* is a path below a shared path, such as `css/site.css`. The empty name is the shared path itself.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping
from enum import StrEnum
from typing import Annotated

from farmd.base.net.codec import WireForm
from farmd.base.phrases import some_of
from farmd.base.terminal import printable
from farmd.model.sync import ChangeData


class ChangeKind(StrEnum):
    """How a name differs in the newer tree. All kinds but PERMISSIONS stand for everything below the name, too."""

    ADDED = "added"
    REMOVED = "removed"
    CHANGED = "changed"
    TOUCHED = "touched"
    """Only a file's time. It is published, since ETags are made of it, but it is no loss if it is overwritten."""
    PERMISSIONS = "permissions"
    """A directory's owner, mode or extended attributes. Its time never counts."""


Changes = dict[str, ChangeKind]


def parent_of(name: str) -> str:
    """Return the name of the directory that holds `name`; "" for the shared path itself."""
    return name.rpartition("/")[0]


def above(name: str) -> Iterator[str]:
    """Yield the directories above `name`, innermost first, ending with "" for the shared path."""
    while name:
        yield (name := parent_of(name))


def whole(changes: Changes) -> set[str]:
    """Return the names in `changes` that are replaced with everything below them: all but permission changes."""
    return {name for name, kind in changes.items() if kind is not ChangeKind.PERMISSIONS}


def is_within(name: str, names: Container[str]) -> bool:
    """Return whether `name` is one of `names`, or lies below one of them."""
    return name in names or any(parent in names for parent in above(name))


def merged(*several: Changes) -> Changes:
    """Merge `several` sets of changes, without the names that lie below another replaced name."""
    combined: Changes = {}
    for changes in several:
        for name, kind in changes.items():
            if kind is not ChangeKind.PERMISSIONS or name not in combined:
                combined[name] = kind
    tops = whole(combined)
    return {name: kind for name, kind in combined.items() if not any(parent in tops for parent in above(name))}


def directories_of(changes: Changes) -> list[str]:
    """Return the directories that lead to `changes`, and those whose permissions change. Parents come first."""
    directories = {name for name, kind in changes.items() if kind is ChangeKind.PERMISSIONS}
    for name in changes:
        directories.update(above(name))
    return sorted(directories)


def significant(changes: Changes) -> Changes:
    """Return `changes` without those that only touch a file's time."""
    return {name: kind for name, kind in changes.items() if kind is not ChangeKind.TOUCHED}


def overwritten(local: Changes, todo: Changes) -> Changes:
    """Return the changes in `todo` that would destroy one of a node's own changes, `local`.

    An own change that the new version has, too, is not in `todo`. So it is no conflict.
    """
    local = significant(local)
    tops, holders = whole(local), {parent for name in local for parent in above(name)}

    def is_loss(name: str, kind: ChangeKind) -> bool:
        """Return whether the change `kind` to `name` conflicts with a local change."""
        if kind is ChangeKind.ADDED:  # Nothing is there to lose, unless somebody has removed it.
            return any(local.get(part) is ChangeKind.REMOVED for part in (name, *above(name)))
        return name in local or is_within(name, tops) or (kind is not ChangeKind.PERMISSIONS and name in holders)

    return {name: kind for name, kind in significant(todo).items() if is_loss(name, kind)}


def inverted(changes: Changes) -> Changes:
    """Return the changes that undo `changes`: additions become removals, and the reverse."""
    opposite = {ChangeKind.ADDED: ChangeKind.REMOVED, ChangeKind.REMOVED: ChangeKind.ADDED}
    return {name: opposite.get(kind, kind) for name, kind in changes.items()}


def staying(local: Changes, published: Changes, site: str, *, keeps_additions: bool) -> Changes:
    """Return those of a node's `local` changes that stay when a version with the `published` changes is installed.

    Changes stay if they lie outside the folder `site`. With `keeps_additions` new names stay too, such as programs make
    while they run. Nothing stays that `published` replaces, or needs as a directory.
    """
    replaced = whole(published)
    needed = set(directories_of(published))
    return {
        name: kind
        for name, kind in local.items()
        if (keeps_additions and kind is ChangeKind.ADDED) or not is_within(name, {site})
        if name not in needed and not is_within(name, replaced)
    }


def in_safe_order(todo: Changes, links: Mapping[str, str]) -> list[str]:
    """Return the names that `todo` replaces, in an order of exchange in which nothing refers to what is not there yet.

    New names come first, then changed ones from the deepest up, and removed ones last. A link waits for its target;
    `links` maps each new link's name to that. Changes of permissions are left out.
    """
    ranks = {ChangeKind.ADDED: 0, ChangeKind.REMOVED: 2}
    left = sorted(whole(todo), key=lambda name: (ranks.get(todo[name], 1), -name.count("/"), name), reverse=True)
    coming = {name for name in left if todo[name] is not ChangeKind.REMOVED}
    targets = dict(links)
    order: dict[str, None] = {}
    while left:
        if target := targets.pop(left[-1], ""):
            left += [needed for needed in (target, *above(target)) if needed in coming]
        else:
            order[left.pop()] = None
    return list(order)


def read_changes(data: Mapping[str, str]) -> Changes:
    """Parse changes from a file or a peer. Raises ValueError if a name could lead out of the shared path."""
    changes = {name: ChangeKind(kind) for name, kind in data.items()}
    for name, kind in changes.items():
        is_root = not name and kind is ChangeKind.PERMISSIONS
        if not is_root and ("\0" in name or {"", ".", ".."} & set(name.split("/"))):
            raise ValueError(f"{name!r} is not a name below a shared path")
    return merged(changes)


CheckedChanges = Annotated[Changes, WireForm(dict, read_changes)]


def readable(name: str) -> str:
    """Return the file `name` as printable UTF-8 on one line, whatever bytes it has."""
    text = name.encode(errors="surrogateescape").decode(errors="backslashreplace")
    return printable(text.replace("\n", "\\n").replace("\r", "\\r").replace("\x1b", "\\x1b"))


def first_of(changes: Changes, most: int) -> list[ChangeData]:
    """Return the first `most` of `changes`, sorted by name, in the form of the API's answers."""
    return [ChangeData(name=readable(name), kind=changes[name].value) for name in sorted(changes)[:most]]


def some_names(names: Iterable[str]) -> str:
    """Return a short, printable list of `names` for use in a sentence."""
    return some_of([readable(name) or "." for name in sorted(names)])
