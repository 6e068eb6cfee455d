# SPDX-License-Identifier: Apache-2.0
"""Takes one node's paths to other versions: fill the store, stage, validate, commit, switch, reload.

All that can fail for want of room, or for what the files say, comes before the commit, and changes nothing that
programs see. A deployment switches *tentatively*, before the commit: whatever ends it early takes the node back.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol, Self

from farmd.base.errors import FarmError
from farmd.base.files.user_tree import pinned_folder
from farmd.base.findings.catalogue.sync import (
    SYNC_CONFLICT,
    SYNC_EXCLUSION_LOST,
    SYNC_FIRST_CONFLICT,
    SYNC_INVALID,
    SYNC_LACKS_CERTIFICATE,
)
from farmd.base.privacy import private
from farmd.config.module.sharing import CERTBOT_FOLDER
from farmd.files.shared_paths import trees
from farmd.files.shared_paths.applications.application import report_refused_writes, unlink_uploads
from farmd.files.shared_paths.applications.application_data import app_of
from farmd.files.shared_paths.applications.loading import NOTHING_PENDING, PendingLoad, pending_load
from farmd.files.shared_paths.applications.stack_images import fetch_images, pin_images, stack_in
from farmd.files.shared_paths.building import ApplicationFolder, reload
from farmd.files.shared_paths.changes import (
    ChangeKind,
    Changes,
    inverted,
    is_within,
    merged,
    overwritten,
    readable,
    significant,
    some_names,
    staying,
    whole,
)
from farmd.files.shared_paths.cloning import clone_blocks
from farmd.files.shared_paths.comparing import compare
from farmd.files.shared_paths.deployed import deployed_in, untouched_changes, without
from farmd.files.shared_paths.node import SharedTree, SyncNode, SyncWork
from farmd.files.shared_paths.peer_calls import NewVersion
from farmd.files.shared_paths.sandbox import confined, in_thread, run_command
from farmd.files.shared_paths.version_store.fetching import fetch
from farmd.files.shared_paths.version_store.manifest import Manifest
from farmd.files.shared_paths.version_store.recording import TreeRecorder
from farmd.files.shared_paths.versions import FailedRelease, Version
from farmd.files.shared_paths.wire import PeerStep

_REPORT_S = 1.0
_KEPT_FAILURES = 10


class ReportStep(Protocol):
    """Reports progress to the caller. Raises FarmError if the caller is gone."""

    def __call__(self, step: str, **values: Any) -> None:
        """Report the progress `step` with its `values`, which are plain JSON values."""


class _ByteCounter:
    """Counts the bytes copied for a path, and reports the total every `_REPORT_S`."""

    def __init__(self, report: ReportStep, path: str) -> None:
        self._report = partial(report, "copying", path=path)
        self._due_s = time.monotonic() + _REPORT_S
        self.bytes = 0

    def count(self, more: int) -> None:
        """Add `more` bytes to the total, and report it if a report is due."""
        self.bytes += more
        if (now_s := time.monotonic()) > self._due_s:
            self._due_s = now_s + _REPORT_S
            self._report(bytes=self.bytes)


@dataclass(slots=True)
class _PathPlan:
    """What a transaction does to one shared path."""

    tree: SharedTree
    version: Version
    manifest: Manifest
    site: str | None = None
    """See `NewVersion`."""
    recorded_ns: int = 0
    """Not 0: the version is this node's directory as of then, so there is nothing to switch."""
    todo: Changes = field(default_factory=dict)
    lost: Changes = field(default_factory=dict)
    staying: Changes = field(default_factory=dict)
    kept: Path | None = None
    pending: PendingLoad = NOTHING_PENDING
    left_running: tuple[str, ...] = ()
    """Services with the old code that this switch does not restart, because the node has clients."""
    old: Manifest | None = None
    new_uploads: tuple[str, ...] = ()
    """The upload folders of an application to which its directory has no link yet."""


class Transaction:
    """Takes this node's shared paths to other versions. Use it in a `with` block under the node's lock. Its methods
    raise FarmError.
    """

    def __init__(self, node: SyncNode, report: ReportStep) -> None:
        self._node = node
        self._report = report
        self._plans: list[_PathPlan] = []
        self._touched: list[SharedTree] = []
        self._has_switched = False
        self._is_committed = False
        self.roll = ""
        """The rolling operation that is to end this transaction. If it does not, the node is on its own."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Undo whatever is not committed: revert a tentative switch, and tidy the stages. FarmErrors are ignored.

        If a rolling operation was to end the transaction, the node is drained for the revert.
        """
        # After an error here, the next look at the files tries again.
        with suppress(FarmError):
            if self.roll and not self._is_committed:
                has_switched = any(plan.tree.is_tentative for plan in self._plans)
                paths = [plan.tree.path for plan in self._plans]
                self._node.go_back_alone(self.roll, paths, self.revert if has_switched else None)
        with suppress(FarmError):
            self.revert()
        self._node.ended_s = time.monotonic()
        for plan in () if self._has_switched or self._is_committed else self._plans:
            if plan.kept is not None:
                with suppress(OSError):
                    trees.remove(plan.kept.parent, plan.kept.name)
        for tree in () if self._is_committed else self._touched:
            with suppress(FarmError):
                self._node.tidy(tree)

    # -- where the version comes from -------------------------------------------------------------------------------

    def take(
        self,
        tree: SharedTree,
        version: Version,
        manifest: Manifest,
        site: str | None = None,
        spared: Changes | None = None,
    ) -> None:
        """Add `version` of `tree`, whose `manifest` is in this node's store, to the transaction.

        `site` is the folder that a deployment fills. The directory keeps its local changes `spared`.
        """
        self._touch(tree)
        self._plans.append(_PathPlan(tree, version, manifest, site, staying=spared or {}))

    def snapshot(self, tree: SharedTree, version: Version, changes: Changes) -> Manifest:
        """Record the local `changes` of `tree` as `version`, add that to the transaction, and return its manifest.

        The directory's other changes stay unpublished.
        """
        began_ns = time.time_ns() - trees.TICK_NS
        base = self._node.current(tree)
        with self._node.failing(tree.path):
            tree.live.locate()
            for old, new in tree.live.lost_exclusions(base, changes) if base else ():  # A rollback would delete it.
                raise SYNC_EXCLUSION_LOST.error(path=tree.path, old=readable(old), new=readable(new))
        manifest = self.record(
            tree, tree.live.real, lambda recorder: recorder.changed(base, changes) if base else recorder.whole()
        )
        self._plans.append(
            _PathPlan(tree, version, manifest, recorded_ns=began_ns, staying=without(tree.live.local, changes))
        )
        return manifest

    def record(self, tree: SharedTree, source: Path, read: Callable[[TreeRecorder], Manifest]) -> Manifest:
        """Read the directory `source` into the store of `tree` by calling `read`, and return the resulting manifest."""
        self._touch(tree)
        count = _ByteCounter(self._report, tree.path).count
        with self._node.failing(tree.path), pinned_folder(source) as pinned:
            recorder = TreeRecorder(tree.store.packs, pinned, tree.path, tree.live.patterns, count)
            manifest = confined(partial(read, recorder), tree.store.folder)
            tree.store.packs.drain()
        return manifest

    def receive(self, tree: SharedTree, peer: str, offer: NewVersion) -> None:
        """Fetch the version `offer` of `tree` from the node `peer`, and add it to the transaction.

        The thread that reads from the peer can write only to the store.
        """
        node = self._node
        old = node.current(tree)
        self._touch(tree)
        with node.failing(tree.path):
            tree.live.locate()
            if old is None and trees.has_entries(tree.live.real, tree.live.patterns):
                self.record(tree, tree.live.real, TreeRecorder.whole)  # These need not cross the network.
                tree.store.has_garbage = True
            new = Manifest.from_text(tree.store.packs, offer.root)
            counter = _ByteCounter(self._report, tree.path)
            with node.dial(peer) as channel:
                confined(partial(fetch, channel, tree.path, new, old, counter.count), tree.store.folder)
        self._report("received", path=tree.path, bytes=counter.bytes)
        self.take(tree, offer.version, new, offer.site)

    def _touch(self, tree: SharedTree) -> None:
        """Mark `tree` as changed by this transaction, so that it is tidied if there is no commit."""
        tree.is_untidy = True
        self._touched.append(tree)

    # -- how it gets ready ------------------------------------------------------------------------------------------

    def prepare(self, *, may_overwrite: bool, keeps_additions: bool, only_builds: bool = False) -> None:
        """Stage the transaction's versions, and run the paths' validation commands on a preview of them.

        Raises FarmError if a validation fails, or if local changes would be lost without `may_overwrite`; with it, they
        are set aside. With `keeps_additions`, files that were added locally stay. With `only_builds`, an
        application's build is begun anew, and not awaited.
        """
        node = self._node
        for plan in self._plans:
            with node.failing(plan.tree.path):
                plan.old = old = node.current(plan.tree)
                if plan.version.is_new_release and node.work is SyncWork.PUBLISHING:
                    node.refuse_unprotected_data(plan.tree, plan.manifest, self._report)
                if plan.tree.has_app_file:
                    self._build(plan, only_begins=only_builds)
                elif not plan.recorded_ns:
                    # A node that catches up may have lost its files, and must get all of them back.
                    is_sync = node.work is SyncWork.PUBLISHING and plan.site is None
                    deployed = deployed_in(node.ledger[plan.tree.path].history) if is_sync else ()
                    # What a stack has written stays, and stands in the way of no release.
                    is_application = bool(plan.tree.config.application)
                    _plan_changes(plan, old, deployed, keeps_additions=keeps_additions or is_application)
                    self._stage(plan, may_overwrite=may_overwrite or is_application, is_first=old is None)
                plan.tree.store.packs.finish()
                if only_builds:
                    plan.tree.store.keep_built(plan.manifest)
                _flush_own(plan, is_first=old is None)
                self._find_loads(plan)
                if plan.tree.config.engine:
                    self._fetch_images(plan, old)
        if validated := [plan.tree for plan in self._plans if plan.tree.config.validate]:
            with node.failing(validated[0].path):
                previews = [mount for plan in self._plans for mount in _preview(plan)]
            for tree in validated:
                if failure := run_command(tree.config.validate, tree.live.place, previews):
                    kind = SYNC_LACKS_CERTIFICATE if CERTBOT_FOLDER in failure else SYNC_INVALID
                    raise kind.error(path=tree.path, command=private(tree.config.validate), me=node.me, said=failure)

    def _build(self, plan: _PathPlan, *, only_begins: bool) -> None:
        """Build the application's release in `plan`. A node that catches up builds later, when it holds up no peer."""
        folder = ApplicationFolder(self._node, plan.tree)
        folder.adopt()
        if self._node.work is SyncWork.PUBLISHING and not plan.recorded_ns:
            folder.begin_build(plan.manifest, is_fresh=only_begins and plan.version.is_new_release)
            if not only_begins:
                folder.await_build(plan.manifest.text(), self._report)

    def _fetch_images(self, plan: _PathPlan, old: Manifest | None) -> None:
        """Give this node the images of the stack's release in `plan`, which follows `old`. Raises OSError.

        A mirror's first release is down until it has switched, so its standby gets the images afterwards.
        """
        shared = plan.tree.config
        if (stack := stack_in(plan.manifest)) and not (shared.nodes and stack_in(old) is None):
            counter = _ByteCounter(self._report, f"the images of {shared.application}")
            if images := fetch_images(self._node, shared, stack, counter.count):
                self._report("images", images=images, bytes=counter.bytes)
        else:
            pin_images(shared, plan.manifest)

    def _find_loads(self, plan: _PathPlan) -> None:
        """Record in `plan` which services and release commands must load the new files.

        Services are restarted only on a node without clients: in a rolling operation, or while it catches up.
        """
        shared = plan.tree.config
        if shared.application:
            plan.pending = PendingLoad(releases=(shared.path,))
            return
        has_turn = bool(self.roll) or plan.site is not None
        if shared.auto and not has_turn:
            return
        changed = significant(
            without(plan.tree.live.local, plan.staying) if plan.recorded_ns and has_turn else plan.todo
        )
        if has_turn or self._node.work is SyncWork.CATCHING_UP:
            plan.pending = pending_load(shared, plan.tree.live.place, changed, plan.site)
        elif not shared.reload:
            services = pending_load(shared, plan.tree.live.place, changed, None).services
            plan.left_running = tuple(service.unit for service in services)

    def is_loaded(self) -> bool:
        """Return whether switching to the transaction's versions reloads or restarts anything."""
        return any(plan.pending or plan.tree.config.reload for plan in self._plans)

    def _stage(self, plan: _PathPlan, *, may_overwrite: bool, is_first: bool) -> None:
        """Set aside the local changes that `plan` overwrites, and build its stage.

        Raises Refused if there are such changes, unless `may_overwrite` is set or the version is an undo. `is_first`
        says that this node has no version yet, and only changes the error.
        """
        node = self._node
        tree = plan.tree
        # What the application has written to a broken version must not keep that version in use.
        if plan.lost and not (may_overwrite or plan.version.is_undo):
            kind = SYNC_FIRST_CONFLICT if is_first else SYNC_CONFLICT
            names = some_names(plan.lost)
            raise kind.error(path=tree.path, me=node.me, names=names, kept=node.settings.kept, accept="overwrite")
        plan.kept = node.copy_to_kept(tree, tree.live.real, plan.lost)
        node.clear_stage(tree)
        if plan.todo:
            files = node.extractor(tree, plan.manifest, _ByteCounter(self._report, tree.path).count)
            if plan.old:
                files.begin_file = partial(clone_blocks, tree.live.real, plan.old, node.ledger[tree.path].since_ns)
            renames = tree.stage.build(plan.todo, files, has_clients=plan.site is None)
            if renames > 1 and plan.site is None:
                self._report("piecewise", path=tree.path, count=renames)

    # -- how it gets into use ---------------------------------------------------------------------------------------

    def switch_tentatively(self, migrates: Collection[str] = ()) -> None:
        """Switch the files and reload before the commit, while the ledger keeps the old versions.

        After an error, only `revert` may follow.

        `migrates`: the paths whose migrations this node runs.
        """
        node = self._node
        if self._has_switched:
            return
        self._find_new_uploads()
        with node.switching, node.keeping_turn(self.roll):
            with node.failing("sync"):
                node.ledger.update({plan.tree.path: self._fields_before_switch(plan) for plan in self._plans})
            for plan in self._plans:
                plan.tree.is_tentative = True
            self._switch()
            for plan in self._plans:
                if failure := node.reload(plan.tree, self._report_quietly, migrates=plan.tree.path in migrates):
                    raise failure
        for plan in self._plans:
            if plan.version.is_new_release:
                self._refuse_new_databases(plan)

    def _find_new_uploads(self) -> None:
        for plan in self._plans:
            live = plan.tree.live
            if plan.tree.has_app_file and plan.old is not None:
                with self._node.failing(plan.tree.path):
                    plan.new_uploads = tuple(
                        name for name in app_of(plan.manifest).uploads if not (live.real / name).is_symlink()
                    )

    def _refuse_new_databases(self, plan: _PathPlan) -> None:
        """Raise Refused if the release in `plan` has made a database file, in `prepare`, `migrate` or at its start."""
        with self._node.failing(plan.tree.path):
            data = self._node.application_data(plan.tree, plan.manifest, plan.tree.live.differences(plan.manifest))
            self._node.refuse_databases(plan.tree, [*data.databases(), *data.uploaded_databases()])

    def revert(self) -> None:
        """Undo `switch_tentatively`, if that has begun. No commit may follow."""
        node = self._node
        if not (switched := [plan for plan in self._plans if plan.tree.is_tentative]):
            return
        with node.switching, node.keeping_turn(self.roll):
            for plan in switched:
                plan.tree.is_tentative = False
                if plan.version.is_new_release:
                    report_refused_writes(plan.tree.config.application, self._report_quietly)
                if plan.todo and (old := node.current(plan.tree)):
                    with suppress(OSError):  # `tidy` makes what is left from the store.
                        plan.tree.stage.switch_back(old)
                if plan.tree.has_app_file and plan.old:
                    with suppress(FarmError):  # The reload tries again.
                        ApplicationFolder(node, plan.tree).switch(plan.old, self._report_quietly)
            steps = [step for plan in switched for step in self._clear_release(plan)]
            for plan in switched:
                self._undo_links(plan)
            failures = [reload(node, plan.tree, self._report_quietly) for plan in switched]
        for step in steps:
            self._report_quietly(step.step, **step.values)
        for failure in filter(None, failures):
            raise failure

    def _undo_links(self, plan: _PathPlan) -> None:
        """Undo the links that a failed release has made.

        The upload folders that it has brought end with it, so the old release needs their files in its own folders.
        """
        if plan.new_uploads and plan.version.is_new_release:
            with suppress(FarmError):  # The links stay, and lead to the files.
                unlink_uploads(plan.tree.config, plan.new_uploads, self._node.me)

    def abort(self, cause: str, *, has_migrated: bool = False) -> None:
        """End the transaction without a commit, and revert any switch.

        With a `cause`, the history lists the attempt, and whether it `has_migrated` the data.
        """
        self.roll = ""
        for plan in self._plans if cause else ():
            version = replace(plan.version, has_migration=has_migrated and plan.version.has_migration)
            failed = (*self._node.ledger[plan.tree.path].failed, FailedRelease(version, cause))
            self._node.ledger.update({plan.tree.path: {"failed": failed[-_KEPT_FAILURES:]}}, must=False)
        self.revert()

    def _report_quietly(self, step: str, **values: Any) -> None:
        """Report a `step`, and ignore a failure to do so: the work must go on if the caller is gone."""
        with suppress(FarmError):
            self._report(step, **values)

    def _clear_release(self, plan: _PathPlan) -> list[PeerStep]:
        """Remove the files of a release that was switched back, and set aside what programs wrote to them.

        Return the steps that say where that is kept.
        """
        node = self._node
        steps = []
        with suppress(FarmError, OSError):  # `tidy` tries again, but drops the release's manifest first.
            steps += node.clear_stage(plan.tree, plan.manifest)
        try:
            steps += node.tidy(plan.tree)
        except FarmError:
            # If only the stage is left, as when `kept` is full, the old files are back and must be loaded.
            if node.ledger[plan.tree.path].unswitched:
                raise
        return steps

    def commit(self) -> None:
        """Commit the versions to the ledger, then switch the files and reload unless that was done tentatively.

        If this raises, the node is left with the old versions, or goes on to the new ones.
        """
        node = self._node
        failures = []
        with node.switching:
            with node.failing("sync"):
                for plan in self._plans:
                    plan.tree.store.packs.commit()
                node.ledger.update({plan.tree.path: self._committed_fields(plan) for plan in self._plans})
            self._is_committed = True
            for plan in self._plans:
                plan.tree.is_tentative = False
                plan.tree.live.local = plan.staying  # What has happened since the last `refresh` is still noticed.
            if not self._has_switched:
                self._switch()
                failures = self._reload()
        for plan in self._plans:
            with suppress(FarmError, OSError):  # The stage stays until `tidy` has set aside what is in it.
                self._report_leftovers(plan)
        for failure in filter(None, failures):
            raise failure

    def _reload(self) -> list[FarmError | None]:
        """Reload all paths, and return their failures. Applications need no other path, and may have to build."""
        load = partial(reload, self._node, report=self._report_quietly)
        running = [in_thread(partial(load, plan.tree)) for plan in self._plans if plan.tree.has_app_file]
        failures = [load(plan.tree) for plan in self._plans if not plan.tree.has_app_file]
        return [*failures, *(future.result() for future in running)]

    def _switch(self) -> None:
        """Put each path's staged files in place, and emit an event for overwritten local changes."""
        node = self._node
        self._has_switched = True
        for plan in self._plans:
            tree = plan.tree
            tree.has_switched = True
            tree.forget_survey()
            if plan.todo:
                with node.failing(tree.path):
                    tree.stage.switch(node.extractor(tree, plan.manifest))
            if tree.has_app_file and node.work is SyncWork.PUBLISHING:  # Else its reload builds it first.
                ApplicationFolder(node, tree).switch(plan.manifest, self._report_quietly)
            if plan.lost:
                node.emit_kept(tree, plan.lost, plan.kept)

    def _report_leftovers(self, plan: _PathPlan) -> None:
        """Report what the switch of `plan` has left behind: local changes, outdated mounts and
        services with old code.
        """
        path = plan.tree.path
        if plan.lost:
            self._report("kept", path=path, count=len(plan.lost), folder=str(plan.kept or ""))
        if not (plan.recorded_ns or plan.tree.config.application) and (unpublished := significant(plan.staying)):
            self._report("staying", path=path, names=some_names(unpublished))
        if mounted := plan.tree.stage.outdated_mounts():
            data = {"path": path, "names": some_names(mounted)}
            text = f"a program has mounted {data['names']} of {path}, and sees an earlier version until it is restarted"
            self._node.emit("sync.mount_outdated", text, data)
            self._report("mount-outdated", **data)
        if plan.version.is_new_release and self.roll:
            report_refused_writes(plan.tree.config.application, self._report)
        if plan.left_running:
            self._report("old-code", path=path, units=list(plan.left_running))
        for step in self._node.set_aside(plan.tree) if plan.todo else ():
            self._report(step.step, **step.values)

    def _fields_before_switch(self, plan: _PathPlan) -> dict[str, Any]:
        """Return the ledger fields to write for `plan` before its files are switched, so that a
        crash can be repaired.
        """
        pending = plan.pending | self._node.ledger[plan.tree.path].pending
        fields = {"unswitched": plan.todo, "owes_reload": True, "pending": pending}
        return fields if plan.recorded_ns else fields | {"since_ns": 0}

    def _committed_fields(self, plan: _PathPlan) -> dict[str, Any]:
        tree = plan.tree
        record = self._node.ledger[tree.path]
        names = plan.manifest.listing(plan.manifest.root)
        loaded = {"unswitched": {}, "owes_reload": False, "pending": NOTHING_PENDING}
        fields = loaded if self._has_switched else self._fields_before_switch(plan)
        if plan.version not in record.history:
            tree.store.has_garbage |= len(record.history) > tree.config.keep
            fields["history"] = (*record.history, plan.version)[-1 - tree.config.keep :]
            fields["roots"] = (*record.roots, plan.manifest.text())[-1 - tree.config.keep :]
        return fields | {
            "since_ns": plan.recorded_ns,
            "boot": self._node.boot,
            "mount": tree.live.mount(),
            "is_empty": all(trees.is_excluded(tree.live.patterns, name) for name in names),
        }


def _plan_changes(plan: _PathPlan, old: Manifest | None, deployed: Collection[str], *, keeps_additions: bool) -> None:
    """Set the `todo`, `lost` and `staying` changes of `plan`, by comparing its version with the live directory.

    `old` is this node's current version, or None if it has none. The folders `deployed` are left alone, unless the
    version changes them. With `keeps_additions`, files that were added locally stay.
    """
    live = plan.tree.live
    live.locate()
    if old is None:
        plan.todo = inverted(compare(plan.manifest, live.real, None, live.patterns))
        plan.lost = {
            name: kind for name, kind in significant(plan.todo).items() if name and kind is not ChangeKind.ADDED
        }
        return
    changes = plan.manifest.changes_since(old)
    plan.staying |= staying(live.local, changes, plan.site or "", keeps_additions=keeps_additions)
    plan.staying |= untouched_changes(live.local, changes, deployed)
    local = without(live.local, plan.staying)
    plan.todo = inverted(compare(plan.manifest, live.real, merged(changes, local), live.patterns))
    plan.lost = overwritten({name: kind for name, kind in local.items() if not live.is_cache(name)}, plan.todo)


def _flush_own(plan: _PathPlan, *, is_first: bool) -> None:
    """Flush to disk the files of the version in `plan` that the live directory has already.

    Editors do not sync, and a power cut would empty those files. Only locally changed files are flushed, or all if the
    version `is_first` on this node.
    """
    live = plan.tree.live
    replaced = whole(plan.todo)
    published = without(live.local, plan.staying)
    if published or is_first:
        names = trees.covered(live.real, None if is_first else published, live.patterns)
        trees.flush(live.real, (name for name in names if not is_within(name, replaced)))
        trees.flush(live.real.parent, [""])


def _preview(plan: _PathPlan) -> list[tuple[Path, Path]]:
    """Return the bind mounts that show the shared path of `plan` as it will be after the switch."""
    return plan.tree.stage.preview() if plan.todo else [(plan.tree.live.real, plan.tree.live.real)]
