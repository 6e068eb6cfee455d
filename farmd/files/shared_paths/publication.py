# SPDX-License-Identifier: Apache-2.0
"""The commands of `farmctl sync`: which version each makes, and whether the modules' checks let it stand."""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import replace
from typing import Any

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.migrations import ROLLBACK_NEEDS_DATA
from farmd.base.findings.catalogue.sync import (
    NO_SUCH_VERSION,
    SYNC_BUSY,
    SYNC_NOT_UNDONE,
    SYNC_SOURCE_LOST,
    SYNC_SOURCE_UNHEALTHY,
    SYNC_UNDONE,
)
from farmd.files.shared_paths import trees
from farmd.files.shared_paths.agent_calls import SyncRequest
from farmd.files.shared_paths.applications.loading import pending_load
from farmd.files.shared_paths.changes import ChangeKind, Changes, first_of, significant, some_names
from farmd.files.shared_paths.check_results import ResultsByNode, fails_only_on, newly_failing
from farmd.files.shared_paths.coordinator import LOCK_S, CommitCoordinator, NodeStep
from farmd.files.shared_paths.deployed import changed_folders, deployed_in, spared_changes, without
from farmd.files.shared_paths.node import SharedTree, SyncNode, SyncWork
from farmd.files.shared_paths.transaction import ReportStep
from farmd.files.shared_paths.turns import SteeredTurns
from farmd.files.shared_paths.versions import Version, rejected_in, version_at, version_before
from farmd.model.migrations import DataLineage
from farmd.model.rolling import CheckOutcome

_SHOWN = 1000
_SIGNAL_S = 1.0
"""Most reloads only send a signal. By then the program has acted on it."""
_RECOVERS_S = 15.0
"""A check may fail for so long after a reload, since that may be a restart."""


class Publication:
    """One command of `farmctl sync`: publish, compare, roll back or discard. Its methods raise FarmError."""

    def __init__(self, node: SyncNode, request: SyncRequest, on_step: NodeStep) -> None:
        self._node = node
        self._request = request
        self._on_step = on_step
        self._named = node.named_folders(request.paths)
        self._chosen = node.chosen(list(self._named))
        self._trees = [tree for tree in self._chosen if tree.path in self._named or not tree.config.application]
        self._all = CommitCoordinator(node, self._trees, request, on_step)
        self.turns = SteeredTurns(on_step)
        """For a request with a `roll`."""

    def compare(self) -> None:
        """Report what `publish` would publish, and change nothing. Raises Refused as it would, after the report."""
        with self._node.locked(SyncWork.LOOKING, LOCK_S):
            for tree in self._trees:
                self._report_changes(tree, self._changes_to_publish(tree))
                self._report_deployed(tree)
            for tree in self._trees:
                self._refuse_lost_files(tree)
                self._all.is_stale(tree)

    def publish(self) -> None:
        """Publish this node's changes in the requested paths as the next version on all nodes.

        If that breaks a module's check, it is rolled back and FarmError is raised. With a `roll` in the request, the
        nodes switch one by one as that operation commands. With `prefers_turns`, it only reports `needs-turns` if that
        would serve clients better.
        """
        me = self._node.me
        with self._all.locked():
            changed = self._changed_paths()
            if self._request.prefers_turns and self._needs_turns(changed):
                self._all.report("needs-turns")
                return
            for tree in self._trees:
                self._report_deployed(tree)
            self._snapshot(changed)
            if not self._all.prepare():
                return
            guarded = self._revertible_trees()
            before = self._all.run_checks() if guarded else {}
            if failing := fails_only_on(me, before):
                raise SYNC_SOURCE_UNHEALTHY.error(me=me, accept="unhealthy", **_check_values(failing))
            if self._request.roll:
                self.turns.follow(self._all, before)
                return
            failure = self._all.commit()
            if not (broken := self._find_broken_check(guarded, before)):
                self._all.conclude(failure)
                return
            version = self._node.pending
        raise self._undo(guarded, version, *broken)

    def roll_back(self, rejected: Version | None = None) -> None:
        """Publish an earlier version of the requested paths as their next version.

        `rejected` is a version that has broken a check; it must still be the current one. With `prefers_turns` in the
        request, it only reports `needs-turns`.
        """
        self._node.chosen(self._request.paths)  # It refuses a deployed folder: only a whole path has versions.
        with self._all.locked():
            if rejected and any(self._node.ledger[tree.path].version != rejected for tree in self._trees):
                raise SYNC_BUSY.error(me=self._node.me, work="a later version")
            if self._request.prefers_turns:
                self._all.report("needs-turns")
                return
            for path, goal in self._rollback_targets().items():
                self._rewind(self._node.trees[path], goal, rejected)
            if not self._all.prepare():
                return
            if not self._request.only_builds:
                self._switch_back()
        if self._request.only_builds:
            self._all.await_builds()

    def _switch_back(self) -> None:
        if self._request.roll or self._request.data:
            self.turns.follow(self._all, self._all.run_checks())
        else:
            self._all.conclude(self._all.commit())

    def discard(self) -> None:
        """Undo this node's unpublished changes to the requested paths."""
        node = self._node
        with node.locked(SyncWork.LOOKING, LOCK_S), self._all.transaction as transaction:
            for tree in (tree for tree in self._chosen if node.ledger[tree.path].version):
                if tree.config.application and not tree.live.loss(node.ledger[tree.path]):
                    continue  # Its changes are what `prepare` has built.
                local = self._changes_of(tree)
                named = self._named.get(tree.path, {""})
                spared = self._spared(tree, local) if self._request.roll or "" not in named else {}
                self._report_changes(tree, changes := without(local, spared))
                if (changes or node.state_of(tree) == "unmounted") and (current := node.current(tree)):
                    transaction.take(tree, node.ledger[tree.path].version, current, spared=spared)
            transaction.prepare(may_overwrite=True, keeps_additions=False)
            transaction.commit()

    # -- what is published ------------------------------------------------------------------------------------------

    def _changes_of(self, tree: SharedTree) -> Changes:
        """Return this node's unpublished changes in `tree`. If it has no version yet, all its entries are additions."""
        node, live = self._node, tree.live
        node.refresh(tree, scan=self._request.scan or live.is_blind)
        if node.ledger[tree.path].version:
            return dict(live.local)
        with node.failing(tree.path):
            names = [entry.name for entry in live.place.iterdir()] if live.place.exists() else []
        return {name: ChangeKind.ADDED for name in names if not trees.is_excluded(live.patterns, name)}

    def _spared(self, tree: SharedTree, local: Changes) -> Changes:
        """Return those of the `local` changes in `tree` that the request leaves alone, such as in deployed folders."""
        record = self._node.ledger[tree.path]
        if tree.config.application and record.version:
            return dict(local)
        named = self._named.get(tree.path, {""})
        if "empty" in self._request.accept and "" in named and tree.live.loss(record):
            return {}
        return spared_changes(local, deployed_in(record.history), self._named.get(tree.path, ()))

    def _changes_to_publish(self, tree: SharedTree) -> Changes:
        """Return the unpublished changes in `tree`, without those that the request leaves alone."""
        local = self._changes_of(tree)
        return without(local, self._spared(tree, local))

    def _report_deployed(self, tree: SharedTree) -> None:
        local = tree.live.local
        spared = self._spared(tree, local)
        deployed = deployed_in(self._node.ledger[tree.path].history)
        by_folder: dict[tuple[str, str], list[str]] = {}
        for name, kind in significant(local).items():
            step = "deployed-spared" if name in spared else "deployed-changed"
            for folder in changed_folders({name: kind}, deployed):
                by_folder.setdefault((step, folder), []).append(name)
        for (step, folder), names in sorted(by_folder.items()):
            self._all.report(step, path=tree.path, folder=str(tree.live.place / folder), names=some_names(names))

    def _report_changes(self, tree: SharedTree, changes: Changes) -> None:
        report_changes(self._all.report, tree, changes, is_first=not self._node.ledger[tree.path].version)

    def _changed_paths(self) -> list[tuple[SharedTree, Changes]]:
        """Return the requested trees that have something to publish, each with its changes.

        Raises Refused if a directory has lost its files or is stale, unless the request accepts that.
        """
        changed = []
        for tree in self._trees:
            self._node.tidy(tree)
            self._refuse_lost_files(tree)
            is_stale = self._all.is_stale(tree)
            if (changes := self._changes_to_publish(tree)) or is_stale:
                changed.append((tree, changes))
        return changed

    def _refuse_lost_files(self, tree: SharedTree) -> None:
        record = self._node.ledger[tree.path]
        if record.version and (loss := tree.live.loss(record)) and "empty" not in self._request.accept:
            raise SYNC_SOURCE_LOST.error(path=tree.path, state=loss, me=self._node.me, accept="empty")

    def _needs_turns(self, changed: list[tuple[SharedTree, Changes]]) -> bool:
        """Return whether to publish node by node: programs must load the changes, and all paths can be rolled back."""
        if not all(self._node.ledger[tree.path].version for tree, _ in changed):
            return False
        for tree, changes in changed:
            if tree.config.reload or pending_load(tree.config, tree.live.place, significant(changes), None):
                return True
        return False

    def _snapshot(self, changed: list[tuple[SharedTree, Changes]]) -> None:
        """Record each tree's changes in `changed` as its next version, and offer that to the other nodes."""
        for tree, changes in changed:
            self._report_changes(tree, changes)
        for tree, changes in changed:
            is_in_turn = bool(self._request.roll)
            version = self._all.next_release(tree, changes) if is_in_turn else self._all.next_version(tree, changes)
            self._all.offer(tree, version, self._all.transaction.snapshot(tree, version, changes))

    def _rollback_targets(self) -> dict[str, Version]:
        """Return the version to which the requested rollback takes each path that it changes. Raises NotFound."""
        node = self._node
        number = self._request.version
        for tree in self._trees:
            node.tidy(tree)
        # An old certificate is of no use to somebody who only wants his pages back.
        named = [tree for tree in self._trees if self._request.paths or not tree.config.certbot]
        histories = {tree.path: history for tree in named if (history := node.ledger[tree.path].history)}
        candidates = [version for path in histories for version in histories[path]]
        if number:
            candidates = [
                version
                for record in node.ledger.records.values()
                for version in record.history
                if version.number == number
            ]
        if not candidates:
            raise NO_SUCH_VERSION.error(version=number, previous=not number, me=node.me)
        goals = {}
        for path, history in histories.items():
            if number:
                goal = version_at(history, max(candidates).at_ns)
            elif history[-1] < max(candidates):
                goal = history[-1]
            elif (goal := version_before(history)) == history[-1]:
                self._all.is_stale(node.trees[path])
                self._all.report("undone-already", path=path, version=history[-1].number)
            if goal is None:
                raise NO_SUCH_VERSION.error(version=number, previous=not number, path=path, me=node.me)
            goals[path] = goal
        return {path: goal for path, goal in goals.items() if goal != histories[path][-1]}

    def _rewind(self, tree: SharedTree, goal: Version, rejected: Version | None) -> None:
        """Offer the files of the earlier version `goal` as the next version of `tree`.

        `rejected` is recorded as a version that has broken a check.
        """
        node = self._node
        self._all.is_stale(tree)
        node.refresh(tree, scan=tree.live.is_blind)
        record = node.ledger[tree.path]
        manifest = tree.store.manifest(record, goal)
        with node.failing(tree.path):
            changes = manifest.changes_since(tree.store.manifest(record, record.version))
        self._all.report("rewinding", path=tree.path, version=goal.number)
        schema, present = (goal.data or DataLineage()).schema, record.version.data or DataLineage()
        needs_other_data = schema != present.schema
        if needs_other_data and not (self._request.data or self._request.only_builds):
            raise ROLLBACK_NEEDS_DATA.error(application=tree.config.application, version=goal.number)
        migrated = [version.number for version in record.history if version > goal and version.has_migration]
        if migrated and not needs_other_data:
            self._all.report("migrated", path=tree.path, versions=migrated)
        if goal.at_ns in rejected_in(record.history):
            self._all.report("was-rejected", path=tree.path, version=goal.number)
        version = self._all.next_version(tree, changes, goal.deployed or ())
        if rejected:
            version = replace(version, rejected_ns=(*version.rejected_ns, rejected.at_ns))
        note = f"rollback to {self._request.version or goal.number}"
        if schema in present.copies:
            note += ", with its data"
        version = replace(version, note=version.note or note)
        site = "" if tree.config.application else None  # An application's path is deployed as a whole.
        self._all.transaction.take(tree, version, manifest, site)
        self._all.offer(tree, version, manifest, site)

    # -- whether it stands ------------------------------------------------------------------------------------------

    def _revertible_trees(self) -> list[SharedTree]:
        """Return the trees being published that are rolled back if a check breaks; none if the request accepts
        `unhealthy`.

        Those are the trees with an earlier version, except certbot's: a new certificate is never the worse one.
        """
        if "unhealthy" in self._request.accept:
            return []
        offered = (tree for tree in self._trees if tree.path in self._all.offers)
        return [tree for tree in offered if self._node.ledger[tree.path].version and not tree.config.certbot]

    def _find_broken_check(self, guarded: list[SharedTree], before: ResultsByNode) -> tuple[str, CheckOutcome] | None:
        """Rerun the checks, and return a node and a check that passed there `before` the commit and keeps failing now.

        Return None if there is none, or a node cannot be asked. A check gets `_RECOVERS_S` to recover. If one of the
        `guarded` trees has a reload command, the first run waits a moment.
        """
        if not any(before.values()):
            return None
        if any(tree.config.reload for tree in guarded):
            time.sleep(_SIGNAL_S)
        with suppress(FarmError):  # A node that cannot be asked proves nothing against the version.
            if failing := newly_failing(before, self._all.run_checks()):
                self._on_step("check-fails", failing[0], _check_values(failing[1]))
                return newly_failing(before, self._all.run_checks(_RECOVERS_S))
        return None

    def _undo(self, guarded: list[SharedTree], version: Version, name: str, failing: CheckOutcome) -> FarmError:
        """Roll the trees `guarded` back because `version` broke the check `failing` on the node `name`.

        Return the error with which the publication ends.
        """
        values = {"version": version.number, "peer": name, **_check_values(failing)}
        note = f"undoes {version.number}: check {failing['check']} failed on {name}"
        request = SyncRequest([tree.path for tree in guarded], note=note, by=self._request.by)
        try:
            Publication(self._node, request, self._on_step).roll_back(rejected=version)
        except FarmError as error:
            return SYNC_NOT_UNDONE.error(cause=error.cause, **values)
        undone = SYNC_UNDONE.error(**values)
        self._node.emit("sync.undone", f"{undone.subject}: {undone.cause}", values)
        return undone


def report_changes(report: ReportStep, tree: SharedTree, changes: Changes, *, is_first: bool) -> None:
    """Report the `changes` of `tree` as a step by calling `report`, unless there are none.

    `is_first` says that the tree has no version yet.
    """
    if changes:
        report("changes", path=tree.path, count=len(changes), changes=first_of(changes, _SHOWN), is_first=is_first)


def _check_values(result: CheckOutcome) -> dict[str, Any]:
    return {"module": result["module"], "check": result["check"], "said": result["said"]}
