# SPDX-License-Identifier: Apache-2.0
"""Takes one node's paths to other versions: fill the store, stage, validate, commit, switch, reload.

All that can fail for want of room, or for what the files say, comes before the commit, and changes nothing that
programs see.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Protocol, Self

from farmd.base.errors import FarmError
from farmd.findings.catalogue.sync import (
    SYNC_CONFLICT,
    SYNC_EXCLUSION_LOST,
    SYNC_FAILED,
    SYNC_FIRST_CONFLICT,
    SYNC_INVALID,
)
from farmd.sync import copying, trees
from farmd.sync.changes import (
    ChangeKind,
    Changes,
    above,
    is_within,
    merged,
    overwritten,
    readable,
    significant,
    some_names,
    whole,
)
from farmd.sync.node import SharedTree, SyncNode
from farmd.sync.peer_calls import FetchVersion, NewVersion
from farmd.sync.sandbox import confined, run_command
from farmd.sync.versions import Version
from farmd.trees.checksum import Difference, PassMode


class ReportStep(Protocol):
    """Reports progress to the caller. Raises FarmError if the caller is gone."""

    def __call__(self, step: str, **values: Any) -> None:
        """`values` are plain JSON values."""


@dataclass(slots=True)
class _PathPlan:
    tree: SharedTree
    version: Version
    changes: Changes | None
    """The names at which the store's tree was changed; None: anywhere."""
    is_live: bool = False
    """The version is a copy of this node's directory, so there is nothing to switch."""
    began_ns: int = field(default_factory=lambda: time.time_ns() - trees.TICK_NS)
    todo: Changes = field(default_factory=dict)
    lost: Changes = field(default_factory=dict)
    kept: Path | None = None


class Transaction:
    """Use it under the node's lock, in a `with` block. Its methods raise FarmError."""

    def __init__(self, node: SyncNode, report: ReportStep) -> None:
        self._node, self._report = node, report
        self._plans: list[_PathPlan] = []
        self._is_committed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._node.ended_s = time.monotonic()
        for plan in () if self._is_committed else self._plans:
            with suppress(OSError, FarmError):  # The next look at the files tries again.
                if plan.kept is not None:
                    trees.remove(plan.kept.parent, plan.kept.name)
                self._node.tidy(plan.tree)

    # -- where the version comes from -------------------------------------------------------------------------------

    def snapshot(self, tree: SharedTree, version: Version, changes: Changes | None) -> None:
        """From this node's directory."""
        with self._node.failing(tree.path):
            tree.live.locate()
            for old, new in tree.live.lost_exclusions(changes or {}):  # A rollback would delete it on all nodes.
                raise SYNC_EXCLUSION_LOST.error(path=tree.path, old=readable(old), new=readable(new))
            self._begin(_PathPlan(tree, version, changes, is_live=True))
            self._copy(tree, tree.live.real, changes)
            trees.flush(tree.store.tree, trees.covered(tree.store.tree, changes))

    def rewind(self, tree: SharedTree, version: Version, undone: list[Version], changes: Changes) -> None:
        """From this node's history, without the latest versions `undone`. They have made these `changes`."""
        with self._node.failing(tree.path):
            self._begin(_PathPlan(tree, version, changes))
            self._copy(tree, tree.store.before, changes)
            for one in reversed(undone):
                self._copy(tree, *tree.store.undo_of(one))
            trees.flush(tree.store.tree, trees.covered(tree.store.tree, changes))

    def restore(self, tree: SharedTree) -> None:
        """The version that this node has already."""
        tree.is_untidy = True
        self._plans.append(_PathPlan(tree, self._node.ledger[tree.path].version, {}))

    def receive(self, tree: SharedTree, peer: str, offer: NewVersion, *, is_exact: bool) -> None:
        """From another node. `is_exact`: the offer's changes are those of one publication, which is under way."""
        node, store, changes = self._node, tree.store, offer.changes
        pull = partial(self._pull, tree, peer, offer.version, copying.renumbered(offer.owners, tree.path, node.me))
        with node.failing(tree.path):
            if not node.ledger[tree.path].version:
                changes = None
                self._begin(_PathPlan(tree, offer.version, None))
                tree.live.locate()
                if trees.has_entries(tree.live.real, tree.live.patterns):  # They need not cross the network.
                    self._copy(tree, tree.live.real, None)
            else:
                if changes is None or (changes and not is_exact):
                    changes = copying.changes_of(pull(changes, PassMode.VERIFY), store.tree)
                self._begin(_PathPlan(tree, offer.version, changes))
                copying.seed(store.before, store.tree, changes)
            if changes is None or changes:
                pull(changes, PassMode.COPY)
                if wrong := whole(copying.changes_of(pull(changes, PassMode.VERIFY), store.tree)):
                    cause = f"its copy differs from that of {peer}: {some_names(wrong)}"
                    raise SYNC_FAILED.error(path=tree.path, me=node.me, cause=cause)
            trees.flush(store.tree, trees.covered(store.tree, changes))

    def _begin(self, plan: _PathPlan) -> None:
        plan.tree.is_untidy = True
        self._plans.append(plan)
        if plan.changes is not None:
            plan.tree.store.begin(plan.version, plan.changes)

    def _copy(self, tree: SharedTree, source: Path, changes: Changes | None) -> None:
        if changes is None or changes:
            copying.copy(source, tree.store.tree, changes, tree.path, tree.live.patterns, self._progress(tree))

    def _progress(self, tree: SharedTree) -> Callable[[int], None]:
        return lambda count: self._report("copying", path=tree.path, bytes=count)

    def _pull(
        self,
        tree: SharedTree,
        peer: str,
        version: Version,
        renumbering: copying.Renumbering,
        changes: Changes | None,
        mode: PassMode,
    ) -> list[Difference]:
        """One pass of the engine from the peer's store to ours. The thread that reads the peer can write only there."""
        root, patterns = tree.store.tree, tree.live.patterns
        with self._node.dial(peer) as channel:
            only = channel.ask(FetchVersion(tree.path, version, changes, renumbering))
            with closing(copying.engine(root, f"{tree.path} on {self._node.me}", only, patterns, mode)) as run:
                fd = channel.for_engine()
                try:
                    confined(partial(run.target, fd, fd), root, tick=copying.ticker(run, self._progress(tree)))
                except FarmError:
                    channel.cut()
                    raise
                if mode is PassMode.COPY:
                    self._report("received", path=tree.path, bytes=run.progress().bytes_received)
                    copying.refuse_uncopied(run.findings(), tree.path)
                    return []
                return list(run.findings())

    # -- how it gets into use ---------------------------------------------------------------------------------------

    def prepare(self, *, may_overwrite: bool) -> None:
        """Stage the versions, and validate them."""
        for plan in self._plans:
            with self._node.failing(plan.tree.path):
                if not plan.is_live:
                    self._stage(plan, may_overwrite)
                _flush_own(plan)
        for plan in (plan for plan in self._plans if plan.tree.config.validate):
            tree, command = plan.tree, plan.tree.config.validate
            with self._node.failing(tree.path):
                previews = [mount for each in self._plans for mount in _preview(each.tree)]
                try:
                    said = run_command(command, tree.live.place, previews)
                finally:
                    for each in self._plans:
                        _end_preview(each.tree, previews)
            if said:
                raise SYNC_INVALID.error(path=tree.path, command=command, me=self._node.me, said=said)

    def _stage(self, plan: _PathPlan, may_overwrite: bool) -> None:
        node, tree, live = self._node, plan.tree, plan.tree.live
        live.locate()
        if plan.changes is None:
            plan.todo = trees.compare(live.real, tree.store.tree, None, live.patterns)
            plan.lost = {n: kind for n, kind in significant(plan.todo).items() if n and kind is not ChangeKind.ADDED}
        else:
            plan.todo = trees.compare(live.real, tree.store.tree, merged(plan.changes, live.local), live.patterns)
            plan.lost = overwritten(live.local, plan.todo)
        if plan.lost and not may_overwrite:
            kind, names = SYNC_CONFLICT if plan.changes is not None else SYNC_FIRST_CONFLICT, some_names(plan.lost)
            raise kind.error(path=tree.path, me=node.me, names=names, kept=node.settings.kept, accept="overwrite")
        plan.kept = node.keep(tree, live.real, plan.lost)
        node.clear_stage(tree)
        if plan.todo and len(units := live.stage(plan.todo, self._progress(tree))) > 1:
            self._report("piecewise", path=tree.path, count=len(units))

    def commit(self) -> None:
        """Switch and reload. If this raises, the node is left with the old versions, or goes on to the new ones."""
        node = self._node
        with node.switching:
            with node.failing("sync"):
                node.ledger.update({plan.tree.path: self._record(plan) for plan in self._plans})
            self._is_committed = True
            for plan in self._plans:
                plan.tree.has_switched = True
                plan.tree.live.assume_equal()
                if plan.todo:
                    with node.failing(plan.tree.path):
                        plan.tree.live.switch(plan.todo, partial(self._keep_late, plan.tree))
                if plan.lost:
                    node.emit_kept(plan.tree, plan.lost, plan.kept)
            failed = [plan.tree for plan in self._plans if node.reload(plan.tree)]
        for plan in (plan for plan in self._plans if plan.lost):
            with suppress(FarmError):
                self._report("kept", path=plan.tree.path, count=len(plan.lost), folder=str(plan.kept or ""))
        for plan in (plan for plan in self._plans if plan.todo):
            with suppress(FarmError, OSError):  # The stage stays until `tidy` succeeds in this.
                if data := node.set_aside(plan.tree):
                    self._report("set-aside", **data)
        for tree in failed:
            raise SYNC_FAILED.error(path=tree.path, me=node.me, cause=f"`{tree.config.reload}`: {tree.cause}")

    def _record(self, plan: _PathPlan) -> dict[str, Any]:
        tree, history = plan.tree, self._node.ledger[plan.tree.path].history
        if plan.version not in history:
            history = (*history, plan.version)[-1 - tree.config.keep :]
        return {
            "history": history,
            "unswitched": plan.todo,
            "owes_reload": True,
            "since_ns": plan.began_ns if plan.is_live else 0,
            "boot": self._node.boot,
            "mount": tree.live.mount(),
            "is_empty": not trees.has_entries(tree.store.tree, tree.live.patterns),
        }

    def _keep_late(self, tree: SharedTree, displaced: Path, lost: Changes) -> None:
        with suppress(FarmError):
            self._node.emit_kept(tree, lost, self._node.keep(tree, displaced, lost))


def _flush_own(plan: _PathPlan) -> None:
    """Make durable what the directory has of the version already. Editors do not, and a power cut would empty it."""
    live, replaced = plan.tree.live, whole(plan.todo)
    own = plan.changes if plan.is_live or plan.changes is None else live.local
    if own != {}:
        names = trees.covered(plan.tree.store.tree, own)
        trees.flush(live.real, (name for name in names if not is_within(name, replaced)))
        trees.flush(live.real.parent, [""])


def _preview(tree: SharedTree) -> Iterator[tuple[Path, Path]]:
    """The mounts that show the store's tree at the shared path, with this node's excluded entries in it.

    Their mount points in the store do no harm if they stay: whatever reads the store skips excluded names.
    """
    root, live = tree.store.tree, tree.live
    for name, entry in live.excluded_entries():
        if all(trees.is_directory(root, each) for each in above(name)):
            trees.remove(root, name)
            if entry.is_symlink():
                (root / name).symlink_to(os.readlink(entry.path))
                continue
            (root / name).mkdir() if entry.is_dir() else (root / name).touch()
            yield live.real / name, root / name
    yield root, live.real


def _end_preview(tree: SharedTree, mounts: list[tuple[Path, Path]]) -> None:
    for _, target in mounts:
        if target.is_relative_to(tree.store.tree):
            trees.remove(tree.store.tree, str(target.relative_to(tree.store.tree)))
