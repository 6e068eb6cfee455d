# SPDX-License-Identifier: Apache-2.0
"""The files' side of `farmctl deploy`: makes a folder the next version, and stages that on all nodes."""

from __future__ import annotations

import grp
import os
import pwd
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from farmd.base.errors import reason
from farmd.base.files import checkout
from farmd.base.files.links import real_path
from farmd.base.findings.catalogue.releases import NO_SUCH_OWNER
from farmd.base.findings.catalogue.sync import (
    DEPLOY_BEFORE_SYNC,
    NO_SUCH_VERSION,
    NOT_A_RELEASE,
    NOT_SHARED,
    SYNC_PATH_UNFIT,
)
from farmd.base.net.codec import to_json
from farmd.config.shared_paths import overlap
from farmd.files.shared_paths import trees
from farmd.files.shared_paths.agent_calls import SyncRequest
from farmd.files.shared_paths.applications.application_data import app_of, app_text, with_confined_mark, without_data
from farmd.files.shared_paths.applications.stack_images import stack_text
from farmd.files.shared_paths.changes import Changes, readable
from farmd.files.shared_paths.coordinator import LOCK_S, CommitCoordinator, NodeStep
from farmd.files.shared_paths.in_use import below
from farmd.files.shared_paths.node import SharedTree, SyncNode, SyncWork
from farmd.files.shared_paths.publication import report_changes
from farmd.files.shared_paths.turns import SteeredTurns
from farmd.files.shared_paths.version_store.extracting import TreeExtractor
from farmd.files.shared_paths.version_store.manifest import Manifest
from farmd.files.shared_paths.version_store.recording import TreeRecorder
from farmd.model.migrations import DataLineage


class ReleaseJob:
    """One deployment. Its methods raise FarmError."""

    def __init__(self, node: SyncNode, request: SyncRequest, on_step: NodeStep) -> None:
        self._node = node
        self._request = request
        self._tree, self._site = _target(node, request.paths[0] if request.paths else "")
        self._all = CommitCoordinator(node, [self._tree], request, on_step)
        self.turns = SteeredTurns(on_step)

    def compare(self) -> None:
        """Report what `deploy` would change, and change nothing."""
        with self._node.locked(SyncWork.LOOKING, LOCK_S), self._all.transaction:
            manifest, _ = self._record_release()
            if self._tree.has_app_file:
                with self._node.failing(self._tree.path):
                    self._node.refuse_unprotected_data(self._tree, manifest, self._all.report)

    def deploy(self) -> None:
        """Stage the release on all nodes, and then switch them as the rolling operation commands through `turns`.

        Blocks until that operation commits or aborts. Nothing is staged if the release equals the current version.
        """
        nodes, request = self._all, self._request
        migrates = []
        with nodes.locked():
            nodes.is_stale(self._tree)
            manifest, changes = self._record_release()
            if changes:
                version = nodes.next_release(self._tree, changes, [self._site])
                if self._tree.has_app_file:
                    with self._node.failing(self._tree.path):
                        migrates = [self._tree.path] * bool(app_of(manifest).migrate)
                    has_migration = bool(migrates) and not request.is_migration_empty
                    version = replace(version, has_migration=has_migration, is_new_release=True)
                nodes.transaction.take(self._tree, version, manifest, self._site)
                nodes.offer(self._tree, version, manifest, self._site)
            if nodes.prepare() and not request.only_builds:
                self.turns.follow(nodes, nodes.run_checks(), migrates)
        if nodes.offers and request.only_builds:
            nodes.await_builds()

    def restate(self) -> None:
        """Publish an application's current release again, or with a `failure` only list that in the history.

        The new version outranks one that a lost node has committed alone. That node would else bring it back.
        """
        node, nodes, tree = self._node, self._all, self._application_tree()
        with nodes.locked():
            node.tidy(tree)
            nodes.is_stale(tree)
            if (manifest := node.current(tree)) is None:
                return
            version = nodes.next_version(tree, {}, [""])
            nodes.transaction.take(tree, version, manifest, "")
            nodes.offer(tree, version, manifest, "")
            nodes.prepare()
            nodes.abort(self._request.failure) if self._request.failure else nodes.conclude(nodes.commit())

    def clear(self) -> None:
        """Publish an empty version of an application's path, to which its first deployment can go back.

        That also ends the releases of an earlier application of the same name.
        """
        node, nodes, tree = self._node, self._all, self._application_tree()
        with nodes.locked():
            node.refresh(tree, scan=True)
            with node.failing(tree.path):
                tree.live.locate()
            manifest = nodes.transaction.record(tree, tree.live.real, TreeRecorder.empty)
            version = nodes.next_version(tree, {}, [""])
            nodes.transaction.take(tree, version, manifest, "")
            nodes.offer(tree, version, manifest, "")
            nodes.prepare()
            nodes.conclude(nodes.commit())

    def describe(self) -> None:
        """Report the `farm-app.toml` of the requested version of an application, or of its current one for 0.

        Of a stack it is the `stack.json`. The text is "" if that version has no such file, or there is none at all.
        With `scan`, all nodes are asked first whether they know of a newer version.
        """
        node, tree, number = self._node, self._application_tree(), self._request.version
        with self._all.locked() if self._request.scan else node.locked(SyncWork.LOOKING, LOCK_S):
            node.tidy(tree)
            self._all.is_stale(tree)
            record = node.ledger[tree.path]
            versions = [version for version in record.history if number in (0, version.number)]
            if number and not versions:
                raise NO_SUCH_VERSION.error(version=number, previous=False, path=tree.path, me=node.me)
            with node.failing(tree.path):
                read = stack_text if tree.config.engine else app_text
                text = read(tree.store.manifest(record, versions[-1])) if versions else ""
        data = versions[-1].data if versions else None
        self._all.report("app-file", text=text, data=to_json(data or DataLineage()))

    def export(self) -> None:
        """Write an application's current release into a private folder, and report that. The caller deletes it.

        The live folder would not do for a backup: it also has what `prepare` has built for this server.
        """
        node, tree = self._node, self._application_tree()
        folder = Path(node.settings.kept).with_name("exported") / tree.config.application
        with node.locked(SyncWork.LOOKING, LOCK_S):
            node.tidy(tree)
            with node.failing(tree.path):
                shutil.rmtree(folder, ignore_errors=True)
                folder.parent.mkdir(0o700, exist_ok=True)
                folder.mkdir()
                if (release := node.current(tree)) is not None:
                    extractor = TreeExtractor(release, tree.path, node.me, tree.live.patterns)
                    extractor.extract(folder, release.listing(release.root))
            note = node.ledger[tree.path].version.note
        self._all.report("exported", folder=str(folder), note=note)

    def _application_tree(self) -> SharedTree:
        """Return the requested tree. Raises FarmError unless it is an application's."""
        if not self._tree.config.application:
            known = [tree.path for tree in self._node.trees.values() if tree.config.application]
            raise NOT_SHARED.error(path=self._tree.path, known=known)
        return self._tree

    def _record_release(self) -> tuple[Manifest, Changes]:
        node = self._node
        tree = self._tree
        node.refresh(tree, scan=tree.live.is_blind)
        if (base := node.current(tree)) is None:
            raise DEPLOY_BEFORE_SYNC.error(path=tree.path)
        if (loss := tree.live.loss(node.ledger[tree.path])) and not tree.config.application:
            raise SYNC_PATH_UNFIT.error(path=tree.path, state=loss, me=node.me)
        with node.failing(tree.path):
            source = self._source()
            left_out = self._left_out(source)
            owner = _owner(self._request.owner, node.me)

            def read(files: TreeRecorder) -> Manifest:
                release = files.release(base, self._site, owner, left_out)
                return with_confined_mark(without_data(release), base) if tree.has_app_file else release

            # A finished release is read once, for its build. The job that deploys it takes what was built.
            reading = source, source.stat().st_ctime_ns, owner, base.text()
            root, tree.recorded = tree.recorded.get(reading), {}
            if root and root in (base.text(), tree.store.built_root) and not self._request.only_builds:
                manifest = Manifest.from_text(tree.store.packs, root)
            else:
                manifest = self._all.transaction.record(tree, source, read)
            if self._request.only_builds and self._request.is_exact:
                tree.recorded = {reading: manifest.text()}
            changes = manifest.changes_since(base)
        report_changes(self._all.report, tree, changes, is_first=False)
        return manifest, changes

    def _source(self) -> Path:
        """Return the real path of the folder to deploy. Raises FarmError if it is missing or overlaps the site."""
        requested = self._request.source
        try:
            source = real_path(Path(requested))
        except OSError as error:
            raise NOT_A_RELEASE.error(source=requested, cause=reason(error)) from error
        if not os.path.isabs(requested) or not source.is_dir():
            cause = f"{self._node.me} has no such directory"
        elif overlap(source, self._tree.live.real):
            cause = f"it overlaps {self._tree.path}, which clients are served from"
        else:
            return source
        raise NOT_A_RELEASE.error(source=requested, cause=cause)

    def _left_out(self, source: Path) -> set[str]:
        """Report and return the names in `source` that are not for the nodes. Raises FarmError if no other remains."""
        left_out = set() if self._request.is_exact else checkout.left_out(source)
        if left_out:
            self._all.report("left-out", names=sorted(map(readable, left_out)))
        remaining = (name for name in os.listdir(source) if name not in left_out)
        is_empty = all(trees.is_excluded(self._tree.live.patterns, name) for name in remaining)
        if is_empty and "empty" not in self._request.accept:
            raise NOT_A_RELEASE.error(source=self._request.source, cause="it is empty, so it would erase the site")
        return left_out


def _owner(given: str, me: str) -> tuple[str, str] | None:
    """Parse `USER` or `USER:GROUP` in `given` into the names of a local user and group; None for "".

    The group defaults to the user's own. Raises FarmError, which names this node as `me`, if one does not exist.
    """
    if not given:
        return None
    user, _, group = given.partition(":")
    try:
        own_gid = pwd.getpwnam(user).pw_gid
    except (KeyError, ValueError):
        raise NO_SUCH_OWNER.error(me=me, kind="user", name=repr(user)) from None
    try:
        return user, (grp.getgrnam(group) if group else grp.getgrgid(own_gid)).gr_name
    except (KeyError, ValueError):
        raise NO_SUCH_OWNER.error(me=me, kind="group", name=repr(group or own_gid)) from None


def _target(node: SyncNode, target: str) -> tuple[SharedTree, str]:
    """Return the shared tree that holds the path `target`, and the target's name in it. Raises FarmError."""
    for tree in node.trees.values():
        for top in (Path(tree.path), tree.live.place):
            with suppress(ValueError):
                site = below(Path(os.path.normpath(target)), top)
                if not trees.is_excluded(tree.live.patterns, site):
                    return tree, site
    raise NOT_SHARED.error(path=target, known=list(node.trees))
