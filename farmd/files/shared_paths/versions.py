# SPDX-License-Identifier: Apache-2.0
"""Which version is the newest, whether a node knows that it has it, and where a rollback leads. Pure.

A publication has one number for the whole cluster. A path's version is the last publication that changed it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated

from farmd.base.net.codec import SPARSE
from farmd.model.migrations import DataLineage

_MOST_REJECTED = 20


@dataclass(frozen=True, slots=True, order=True)
class Version:
    """One version of a path. The later one counts: both sides of a partition can make the same number."""

    at_ns: int = 0
    """Since 1970, and later than all versions that its node knew of. 0: the path has no version."""
    node: str = ""
    number: int = field(default=0, compare=False)
    by: str = field(default="", compare=False)
    note: str = field(default="", compare=False)
    parent_ns: int = field(default=0, compare=False)
    """The `at_ns` of the path's version before this one."""
    changes: int = field(default=0, compare=False)
    rejected_ns: Annotated[tuple[int, ...], SPARSE] = field(default=(), compare=False)
    """The `at_ns` of the path's last versions that broke a check, and were undone. Each version passes them on, so a
    node that has missed the undo learns of it."""
    has_migration: Annotated[bool, SPARSE] = field(default=False, compare=False)
    is_new_release: Annotated[bool, SPARSE] = field(default=False, compare=False)
    """An application's deployment has made it. A node with undeclared data refuses that, but never a rollback."""
    deployed: Annotated[tuple[str, ...] | None, SPARSE] = field(default=None, compare=False)
    """The path's folders that deployments fill. Each version passes them on. None: not known to the version's node."""

    data: Annotated[DataLineage | None, SPARSE] = field(default=None, compare=False)
    """Of an application, once it has had a migration in maintenance."""

    def __bool__(self) -> bool:
        """Return whether this is a real version, and not `NO_VERSION`."""
        return bool(self.at_ns)

    @property
    def is_undo(self) -> bool:
        """Whether farmd has made this version to undo the one before it."""
        return self.parent_ns in self.rejected_ns or _is_undo_note(self.note)


NO_VERSION = Version()


@dataclass(frozen=True, slots=True)
class FailedRelease:
    """What would have been a version, had its deployment passed."""

    version: Version
    cause: str


@dataclass(frozen=True, slots=True)
class PeerVersions:
    """What an agent reports to another about itself, by shared path."""

    held: Mapping[str, Version]
    newest: Mapping[str, Version]
    """The newest that it has heard of. A witness holds nothing, and knows these."""
    is_sure: bool = False
    """It has been in the view since it last asked the others, so no publication has passed it by."""
    is_publishing: bool = False


def is_conclusive(others: Collection[str], answers: Mapping[str, PeerVersions]) -> bool:
    """Return whether `answers` prove that a node which was away now knows the newest versions.

    `others` are the other members of its view.

    1. A publication begins without this node. 2. This node returns, and hears of the old version only. 3. The others
    switch. So no answer counts while a publication is under way.
    """
    if any(answer.is_publishing for answer in answers.values()):
        return False
    return set(others) <= answers.keys() or any(answer.is_sure for answer in answers.values())


def next_version(known: Iterable[Version], now_ns: int, node: str, by: str, note: str) -> Version:
    """Return a new version that outranks all `known` ones, even if this node's clock `now_ns` is behind.

    `node` publishes it, for the user `by`, with the comment `note`.
    """
    known = [NO_VERSION, *known]
    return Version(max(now_ns, max(known).at_ns + 1), node, max(version.number for version in known) + 1, by, note)


def is_bypassed(mine: Version, theirs: Iterable[Version]) -> bool:
    """Return whether one of the later versions `theirs` was made without knowing of `mine`, as in a partition."""
    return any(version.parent_ns < mine.at_ns < version.at_ns for version in theirs)


def rejected_in(history: Sequence[Version]) -> tuple[int, ...]:
    """Return the `at_ns` of the last rejected versions that a path's `history` knows of, oldest first."""
    rejected: set[int] = set()
    for version in history:
        rejected.update(version.rejected_ns)
        if version.is_undo:
            rejected.add(version.parent_ns)
    return tuple(sorted(rejected)[-_MOST_REJECTED:])


def version_before(history: Sequence[Version]) -> Version | None:
    """Return the version in `history` to which a rollback leads by default, or None if there is none.

    After an undo that is the current version: the last publication is undone already, and nobody has asked for more.
    """
    if history[-1].is_undo:
        return history[-1]
    rejected = rejected_in(history)
    return next((version for version in reversed(history[:-1]) if version.at_ns not in rejected), None)


def version_at(history: Sequence[Version], at_ns: int) -> Version | None:
    """Return the version that a path had at the time `at_ns`, or its first one if it had none yet.

    Return None if this node has missed that version, or has dropped it.

    `history` are the versions that this node has held, oldest first.
    """
    later = next((place for place, version in enumerate(history) if version.at_ns > at_ns), None)
    if later is None:
        return history[-1]
    if later and history[later - 1].at_ns in (at_ns, history[later].parent_ns):
        return history[later - 1]
    return None if history[later].parent_ns else history[later]


def _is_undo_note(note: str) -> bool:
    """Return whether the `note` of a shared path's version says that it undoes a rejected version.

    Release 8c51dd8b has stored only that note.
    """
    return re.fullmatch(r"undoes \d+: check .+ failed on \S+", note) is not None
