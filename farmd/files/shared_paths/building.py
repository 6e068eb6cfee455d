# SPDX-License-Identifier: Apache-2.0
"""Takes an application's folder to another release: by a build of that, and a switch to it. Raises FarmError."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from farmd.base.errors import FarmError
from farmd.files.shared_paths import trees
from farmd.files.shared_paths.applications import carrying
from farmd.files.shared_paths.applications.application import build_settings, prepare_build
from farmd.files.shared_paths.applications.application_data import app_of, note_prepare
from farmd.files.shared_paths.applications.builds import BuildMark
from farmd.files.shared_paths.changes import ChangeKind, Changes, inverted, merged, overwritten, significant, staying
from farmd.files.shared_paths.comparing import compare
from farmd.files.shared_paths.deployed import without
from farmd.files.shared_paths.node import SharedTree, SyncNode
from farmd.files.shared_paths.version_store.manifest import Manifest
from farmd.modules.apps import places
from farmd.modules.apps.layout import RELEASE_PART

KEPT_RELEASES = 3
"""The live release and the two before it keep their builds."""


def reload(node: SyncNode, tree: SharedTree, report: Callable[..., None] = lambda *_, **__: None) -> FarmError | None:
    """Do as `SyncNode.reload`. An application first gets the build of this node's version."""
    install = partial(ApplicationFolder(node, tree).install, report) if tree.has_app_file else None
    return node.reload(tree, report, install=install)


class ApplicationFolder:
    """The builds of the application in `tree`. All but `await_build` need the node's lock."""

    def __init__(self, node: SyncNode, tree: SharedTree) -> None:
        self._node, self._tree = node, tree
        self._builds = tree.builds

    def adopt(self) -> None:
        """Mark the live folder as the build of this node's version, unless it has a mark. Call it before a commit."""
        node, tree = self._node, self._tree
        with node.failing(tree.path):
            tree.live.locate()
            if self._builds.live() is None:
                record, current = node.ledger[tree.path], node.current(tree)
                is_whole = current and not (record.owes_reload or tree.live.loss(record))
                settings = build_settings(tree.config.application, tree.store.packs.digest_of)
                self._builds.adopt(BuildMark(current.text() if current else "", int(bool(is_whole)), settings))

    def begin_build(self, release: Manifest, *, is_fresh: bool = False) -> None:
        """Begin to build `release`, unless it has a build with today's secrets. With `is_fresh`, none counts."""
        node, tree = self._node, self._tree
        digest = tree.store.packs.digest_of
        with node.failing(tree.path):
            base = None if is_fresh else self._builds.newest(release.text())
            is_built = base and (
                base == self._builds.live() or base.settings == build_settings(tree.config.application, digest)
            )
            if is_built or self._builds.is_building(release.text()):
                return
            todo = {} if base else self._changes_to(release)[0]
            disposable = tuple(dict.fromkeys((*app_of(release).disposable, *places.USUAL)))
            prepare = partial(prepare_build, tree.config, node.me, node.daemon(), digest)
            self._builds.begin(node.extractor(tree, release), todo, base, disposable, prepare)

    def await_build(self, root: str, report: Callable[..., None], *, is_fresh: bool = False) -> str:
        """Wait for the build of the release with this `root`, and return its folder; "" if this node has begun none.

        If the build fails, a kept build of the same release is used, so that a rollback needs no package registry.
        With `is_fresh`, the failure is raised instead.
        """
        try:
            with self._node.failing(self._tree.path):
                self._builds.follow(root, report)
        except FarmError as error:
            if is_fresh or not self._builds.newest(root):
                raise
            report("build-kept", cause=error.cause)
        return str(self._builds.folder_of(mark)) if (mark := self._builds.newest(root)) else ""

    def install(self, report: Callable[..., None]) -> None:
        """Make a build of this node's version the live one, and build it first if need be."""
        if (release := self._node.current(self._tree)) is None:
            return
        self.adopt()
        live = self._builds.live()
        if not (live and live.made_ns and live.release == release.text()):
            self.begin_build(release)
            self.await_build(release.text(), report)
        self.switch(release, report)

    def switch(self, release: Manifest, report: Callable[..., None]) -> None:
        """Make the newest build of `release` the live one, if it has one. The application's own files go along."""
        node, tree, live = self._node, self._tree, self._tree.live
        with node.failing(tree.path):
            if (mark := self._builds.newest(release.text())) is None:
                return
            if is_other := mark != self._builds.live():
                self._carry_files(release, mark, report)
                live.expect_switch({""})
                tree.has_switched = tree.is_untidy = True
            self._builds.switch(mark)  # A crash may have left only the home to exchange.
            if is_other:
                note_prepare(live.real)

    def prune(self) -> None:
        """Delete the builds to which no rollback is likely to lead."""
        with self._node.failing(self._tree.path):
            self._builds.prune(self._node.ledger[self._tree.path].roots[-KEPT_RELEASES:])

    def _carry_files(self, release: Manifest, mark: BuildMark, report: Callable[..., None]) -> None:
        """Give the build `mark` of `release` the stray files of the live one. Set aside those that it replaces."""
        node, tree, live = self._node, self._tree, self._tree.live
        former, new = self._live_release(), self._builds.folder_of(mark) / RELEASE_PART
        local = live.differences(former) if former else {}
        _, lost = self._changes_to(release, local)
        if former:
            data = node.application_data(tree, former, local)
            if former.text() in node.ledger[tree.path].roots:  # What a failed release has declared counts for nothing.
                data.record()
            uploads = app_of(release).uploads
            for name in (name for name in uploads if (new / name).is_symlink() and trees.is_directory(live.real, name)):
                trees.remove(new, name)  # The launcher makes the link again, when it has moved the files.
            files = [place for place in data.files() if not places.is_in(place, lost)]
            lost |= dict.fromkeys(carrying.link_files(live.real, new, files), ChangeKind.ADDED)
            dropped = (name for name in app_of(former).uploads if name not in uploads and not release.entry(name))
            carrying.carry_upload_links(live.real, new, dropped)
        if lost and (kept := node.copy_to_kept(tree, live.real, lost)):
            node.emit_kept(tree, lost, kept)
            report("kept", path=tree.path, count=len(lost), folder=str(kept))

    def _live_release(self) -> Manifest | None:
        """Return the release in the live folder. If a crash has taken that from the store, this node's version."""
        tree = self._tree
        if (mark := self._builds.live()) and not mark.release:
            return None
        with suppress(OSError, ValueError, LookupError):
            if (
                mark
                and (release := Manifest.from_text(tree.store.packs, mark.release)).listing(release.root) is not None
            ):
                return release
        return self._node.current(tree)

    def _changes_to(self, release: Manifest, local: Changes | None = None) -> tuple[Changes, Changes]:
        """Return the changes that take the live folder to `release`, and those that replace files of this node.

        What `prepare` has built stays. `local` is how the folder differs from its own release, if that is known.
        """
        live = self._tree.live
        if (former := self._live_release()) is None:
            todo = inverted(compare(release, live.real, None, live.patterns))
            return todo, {
                name: kind for name, kind in significant(todo).items() if name and kind is not ChangeKind.ADDED
            }
        changes = release.changes_since(former)
        if local is None:
            local = live.differences(former)
        local = without(local, staying(local, changes, "", keeps_additions=True))
        todo = inverted(compare(release, live.real, merged(changes, local), live.patterns))
        return todo, overwritten({name: kind for name, kind in local.items() if not live.is_cache(name)}, todo)
