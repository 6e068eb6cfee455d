# SPDX-License-Identifier: Apache-2.0
"""Copies changes from one tree to another with the checksum engine: on this node, or as one end of a connection."""

from __future__ import annotations

import errno
import grp
import os
import pwd
import socket
import stat
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.files.owners import group_id, user_id
from farmd.findings.catalogue.sync import SYNC_UNKNOWN_OWNER, SYNC_UNREADABLE
from farmd.sync import trees
from farmd.sync.changes import ChangeKind, Changes, merged, parent_of, readable, whole
from farmd.sync.sandbox import confined, in_thread
from farmd.trees.checksum import ChecksumRun, Difference, DifferenceKind, Options, PassMode

Owners = Mapping[str, Mapping[str, int]]
"""The numbers of the `user`s and `group`s that own a tree's files, by name."""
Renumbering = Mapping[str, Sequence[Sequence[int]]]
"""For `user` and `group`: pairs of the source's number and the target's."""

_SEEDED_BYTES = 64 << 10
"""The engine's block. For a smaller file an old copy saves nothing."""
_SILENCE_S = 300.0
"""A busy disk may stall an end for long. A dead peer is noticed sooner, by TCP."""


def selection(source: Path, changes: Changes | None) -> list[str] | None:
    """The changes as the engine's `only`; see `farmd.mirror.resync.recheck`. None: the whole tree."""
    if changes is None:
        return None
    names = [trees.joined(name, ".") if kind is ChangeKind.PERMISSIONS else name for name, kind in changes.items()]
    return names + [f"{name}/" for name in whole(changes) if trees.is_directory(source, name)]


def engine(
    root: Path,
    path: str,
    only: Sequence[str] | None,
    patterns: trees.Patterns,
    mode: PassMode = PassMode.COPY,
    renumbering: Renumbering | None = None,
) -> ChecksumRun:
    """One end of a pass over `root`, which errors call `path`. The caller closes it, and flushes what it writes."""
    users, groups = (tuple((a, b) for a, b in (renumbering or {}).get(kind, ())) for kind in ("user", "group"))
    names = None if only is None else tuple(map(os.fsencode, only))
    return ChecksumRun(
        Options(
            root,
            mode=mode,
            only=names,
            excluded=patterns,
            name=path,
            timeout_s=_SILENCE_S,
            users=users,
            groups=groups,
            unsynced=True,
        )
    )


def copy(
    source: Path,
    target: Path,
    changes: Changes | None,
    path: str,
    patterns: trees.Patterns,
    progress: Callable[[int], None] = lambda _: None,
) -> None:
    """Make `target` equal to `source` at these changes; None: everywhere. `progress` gets the bytes copied so far.

    `target` has the directories above the changes. Nothing else can be written meanwhile. Raises FarmError, OSError.
    """
    only = selection(source, changes)
    reading, writing = engine(source, path, only, patterns), engine(target, path, only, patterns)

    def work() -> None:
        seed(source, target, changes or {})
        ours, theirs = socket.socketpair()
        with theirs:
            sent = in_thread(lambda: reading.source(theirs.fileno(), theirs.fileno()))
            try:
                with ours:
                    writing.target(ours.fileno(), ours.fileno())
            finally:
                sent.exception()  # The target has the same error. The socket must stay open until then.

    with closing(reading), closing(writing):
        confined(work, target, tick=ticker(writing, progress))
        refuse_uncopied(writing.findings(), path)


def ticker(run: ChecksumRun, progress: Callable[[int], None]) -> Callable[[], None]:
    """A function that gives `progress` the state of `run`. If that raises FarmError, nobody waits: the run stops."""

    def tick() -> None:
        try:
            progress(run.progress().bytes_differing)
        except FarmError:
            run.stop()

    return tick


def seed(source: Path, target: Path, changes: Changes) -> None:
    """Copy the large files among `changes` that `target` lacks, so that the engine finds most blocks equal.

    The kernel does that faster than the engine, and without a write where the file system can share blocks.
    """
    for name in whole(changes):
        found = trees.about(source, name)
        if found is None or not stat.S_ISREG(found.st_mode) or found.st_size <= _SEEDED_BYTES:
            continue
        if found.st_blocks * 512 < found.st_size // 2 or trees.about(target, name) is not None:
            continue  # The engine keeps holes.
        with (
            trees.opened(source, name, os.O_RDONLY | os.O_NONBLOCK) as old,
            trees.opened(target, parent_of(name)) as folder,
            open(os.path.basename(name), "xb", opener=lambda n, f: os.open(n, f, 0o600, dir_fd=folder)) as new,
        ):
            _clone(old, new.fileno())


def _clone(old: int, new: int) -> None:
    try:
        while os.copy_file_range(old, new, 1 << 30):
            pass
    except OSError as error:
        if error.errno not in (errno.EXDEV, errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS):
            raise
        while os.sendfile(new, old, None, 1 << 30):
            pass


def refuse_uncopied(findings: Iterable[Difference], path: str) -> None:
    """Raise FarmError if a pass has left a name out."""
    for one in findings:
        if one.kind in (DifferenceKind.CHANGING, DifferenceKind.UNREADABLE):
            cause = "a file system is mounted there" if one.error == errno.EXDEV else os.strerror(one.error)
            cause = "it changes all the time" if one.kind is DifferenceKind.CHANGING else cause
            raise SYNC_UNREADABLE.error(path=path, name=readable(os.fsdecode(one.path)) or ".", cause=cause)


def changes_of(findings: Iterable[Difference], target: Path) -> Changes:
    """What a pass that only compares has found, as changes to `target`."""
    kinds = {DifferenceKind.MISSING: ChangeKind.ADDED, DifferenceKind.EXTRA: ChangeKind.REMOVED}
    found: Changes = {}
    for one in findings:
        name = os.fsdecode(one.path)
        if one.kind is DifferenceKind.META and trees.is_directory(target, name):
            found.setdefault(name, ChangeKind.PERMISSIONS)
        elif one.kind is not DifferenceKind.LINKS:  # A version that changes one name of a file makes it two files.
            found[name] = kinds.get(one.kind, ChangeKind.CHANGED)
    return merged(found)


def owners_of(root: Path, changes: Changes | None) -> Owners:
    """Who owns what a copy of these changes sends. An owner without a name keeps his number."""
    found = {(one.st_uid, one.st_gid) for name in trees.covered(root, changes) if (one := trees.about(root, name))}
    owners: dict[str, dict[str, int]] = {"user": {}, "group": {}}
    for user, group in found:
        with suppress(KeyError):
            owners["user"][pwd.getpwuid(user).pw_name] = user
        with suppress(KeyError):
            owners["group"][grp.getgrgid(group).gr_name] = group
    return owners


def renumbered(owners: Owners, path: str, me: str) -> Renumbering:
    """Another node's owners with their numbers here. Raises Refused if this node lacks one."""
    pairs: dict[str, list[tuple[int, int]]] = {"user": [], "group": []}
    for kind, found in pairs.items():
        for name, theirs in owners[kind].items():
            if (ours := user_id(name) if kind == "user" else group_id(name)) is None:
                raise SYNC_UNKNOWN_OWNER.error(path=path, kind=kind, name=name, me=me)
            found += [(theirs, ours)] if theirs != ours else []
    return pairs
