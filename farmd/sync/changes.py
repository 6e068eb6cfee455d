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
    """The directory that holds it."""
    return name.rpartition("/")[0]


def above(name: str) -> Iterator[str]:
    """The directories above it, innermost first."""
    while name:
        yield (name := parent_of(name))


def whole(changes: Changes) -> set[str]:
    """The names that are replaced with all below them."""
    return {name for name, kind in changes.items() if kind is not ChangeKind.PERMISSIONS}


def is_within(name: str, names: Container[str]) -> bool:
    """Whether it is one of `names`, or lies below one."""
    return name in names or any(each in names for each in above(name))


def merged(*several: Changes) -> Changes:
    """All these changes, without those that another of them includes."""
    found: Changes = {}
    for changes in several:
        for name, kind in changes.items():
            if kind is not ChangeKind.PERMISSIONS or name not in found:
                found[name] = kind
    tops = whole(found)
    return {name: kind for name, kind in found.items() if not any(each in tops for each in above(name))}


def directories_of(changes: Changes) -> list[str]:
    """The directories that lead to the changes, and those whose permissions change. Parents come first."""
    found = {name for name, kind in changes.items() if kind is ChangeKind.PERMISSIONS}
    for name in changes:
        found.update(above(name))
    return sorted(found)


def significant(changes: Changes) -> Changes:
    """Those that a person would miss."""
    return {name: kind for name, kind in changes.items() if kind is not ChangeKind.TOUCHED}


def overwritten(local: Changes, todo: Changes) -> Changes:
    """What is lost of a node's own changes, `local`, if `todo` is done to its directory.

    An own change that the new version has, too, is not in `todo`. So it is no conflict.
    """
    local = significant(local)
    tops, holders = whole(local), {each for name in local for each in above(name)}

    def is_loss(name: str, kind: ChangeKind) -> bool:
        if kind is ChangeKind.ADDED:  # Nothing is there to lose, unless somebody has removed it.
            return any(local.get(each) is ChangeKind.REMOVED for each in (name, *above(name)))
        return name in local or is_within(name, tops) or (kind is not ChangeKind.PERMISSIONS and name in holders)

    return {name: kind for name, kind in significant(todo).items() if is_loss(name, kind)}


def inverted(changes: Changes) -> Changes:
    """The changes that lead back."""
    opposite = {ChangeKind.ADDED: ChangeKind.REMOVED, ChangeKind.REMOVED: ChangeKind.ADDED}
    return {name: opposite.get(kind, kind) for name, kind in changes.items()}


def staying(local: Changes, published: Changes, site: str, *, keeps_additions: bool) -> Changes:
    """Those of a node's own changes that a version leaves alone, unless they are in the way of what it has `published`.

    They are all outside of `site`, and with `keeps_additions` new names, such as programs make while they run.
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
    """The names to exchange, so that nothing refers to what is not there. `links` has the targets of the new links.

    New names come first, then changed ones from the deepest up, and removed ones last. A link waits for its target.
    """
    ranks = {ChangeKind.ADDED: 0, ChangeKind.REMOVED: 2}
    left = sorted(whole(todo), key=lambda name: (ranks.get(todo[name], 1), -name.count("/"), name), reverse=True)
    coming = {name for name in left if todo[name] is not ChangeKind.REMOVED}
    targets = dict(links)
    order: dict[str, None] = {}
    while left:
        if target := targets.pop(left[-1], ""):
            left += [each for each in (target, *above(target)) if each in coming]
        else:
            order[left.pop()] = None
    return list(order)


def read_changes(data: Mapping[str, str]) -> Changes:
    """Changes from a file or a peer. ValueError if a name could lead out of the shared path."""
    changes = {name: ChangeKind(kind) for name, kind in data.items()}
    for name, kind in changes.items():
        is_root = not name and kind is ChangeKind.PERMISSIONS
        if not is_root and ("\0" in name or {"", ".", ".."} & set(name.split("/"))):
            raise ValueError(f"{name!r} is not a name below a shared path")
    return merged(changes)


CheckedChanges = Annotated[Changes, WireForm(dict, read_changes)]


def readable(name: str) -> str:
    """A name on one line, in UTF-8, whatever bytes it has."""
    text = name.encode(errors="surrogateescape").decode(errors="backslashreplace")
    return printable(text.replace("\n", "\\n").replace("\r", "\\r").replace("\x1b", "\\x1b"))


def first_of(changes: Changes, most: int) -> list[ChangeData]:
    """For an answer."""
    return [ChangeData(name=readable(name), kind=changes[name].value) for name in sorted(changes)[:most]]


def some_names(names: Iterable[str]) -> str:
    """For a sentence."""
    return some_of([readable(name) or "." for name in sorted(names)])
