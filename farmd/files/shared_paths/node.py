# SPDX-License-Identifier: Apache-2.0
"""This node's shared paths, and the one lock under which they change."""

from __future__ import annotations

import os
import shutil
import threading
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from enum import StrEnum
from math import inf
from pathlib import Path
from typing import Any

from farmd.base.clock import boot_id, utc_of_s, utc_text
from farmd.base.errors import FarmError, reason_and_file
from farmd.base.findings.catalogue.application_data import DATABASE_FILE, UNDECLARED_FILES
from farmd.base.findings.catalogue.sync import NOT_SHARED, SYNC_BUSY, SYNC_FAILED
from farmd.client import Client
from farmd.config.shared_paths import SharedPath
from farmd.files.shared_paths import copying, trees, wire
from farmd.files.shared_paths.applications.application import load_application
from farmd.files.shared_paths.applications.application_data import NodeLocalData, app_of
from farmd.files.shared_paths.applications.builds import Builds
from farmd.files.shared_paths.applications.loading import NOTHING_PENDING, load
from farmd.files.shared_paths.applications.stack_loading import load_stack_release
from farmd.files.shared_paths.changes import (
    ChangeKind,
    Changes,
    directories_of,
    first_of,
    inverted,
    significant,
    some_names,
)
from farmd.files.shared_paths.comparing import compare
from farmd.files.shared_paths.deployed import deployed_in
from farmd.files.shared_paths.live import LiveDirectory
from farmd.files.shared_paths.settings import SyncSettings
from farmd.files.shared_paths.stage import VersionStage
from farmd.files.shared_paths.version_store import unpacked_store
from farmd.files.shared_paths.version_store.extracting import TreeExtractor
from farmd.files.shared_paths.version_store.manifest import Manifest
from farmd.files.shared_paths.version_store.store import PathStore, VersionLedger
from farmd.files.shared_paths.versions import NO_VERSION, PeerVersions
from farmd.model.rolling import CheckOutcome
from farmd.model.sync import ReleaseData, SharedPathData, UnprotectedData
from farmd.modules.apps.places import example_data, example_folder

_SHOWN = 20
_RECENT_COPIES = 4
"""So many of a path's folders in `kept` may be from the last switch. What they have is not set aside again."""
_SURVEY_S = 60.0
_SURVEY_SHARE = 0.002
"""The search of an application with many files is repeated less often, so that it takes only this share of a core."""
_VIEW_S = 3.0
"""farmd sends the view each second. An older one may be wrong."""


GoBackAlone = Callable[[str, Sequence[str], Callable[[], None] | None], object]
"""Ends this node's part in a rolling operation that has died. It gets the operation's id, its paths, and what reverts
them if this node has switched."""


class SyncWork(StrEnum):
    """What the lock is held for."""

    NOTHING = "nothing"
    LOOKING = "a look at its files"
    PUBLISHING = "a publication"
    CATCHING_UP = "fetching the current version"
    SERVING = "a node that fetches the current version"


@dataclass(frozen=True, slots=True)
class ViewSeen:
    """What farmd has sent last."""

    members: frozenset[str] = frozenset()
    """The members of the view; none if this node has no lease."""
    away_ns: int = 0
    """When this node was last seen without a lease, by CLOCK_BOOTTIME."""
    received_s: float = 0.0


@dataclass(slots=True)
class SharedTree:
    """A shared path whose files this node has."""

    config: SharedPath
    store: PathStore
    live: LiveDirectory
    stage: VersionStage
    builds: Builds
    """They take the place of the stage if it `has_app_file`."""
    is_untidy: bool = True
    """A transaction, or a crash, may have left something that `SyncNode.tidy` must clear."""
    has_switched: bool = False
    is_tentative: bool = False
    """The directory has a release whose deployment is under way."""
    cause: str = ""
    """Why the last attempt to catch up, to reload or to publish by itself has failed."""
    holders: tuple[str, ...] = ()
    """The peers that had the newest version at the last attempt to catch up."""
    strays: list[str] = field(default_factory=list)
    """Of an application, as the next two are: see `NodeLocalData`."""
    databases: list[str] = field(default_factory=list)
    uploaded_databases: list[str] = field(default_factory=list)
    survey_due_s: float = -inf
    """When to look for these three again, by `time.monotonic`."""
    refused: list[str] = field(default_factory=list)
    """Where the application's live release was not allowed to write."""
    recorded: dict[Hashable, str] = field(default_factory=dict)
    """The root of the finished release that the last job has read for a build, by all that its reading depends on."""

    def forget_survey(self) -> None:
        """Drop what is known of the application's data, because another release comes. It is looked for again soon."""
        self.strays, self.databases, self.uploaded_databases, self.refused = [], [], [], []
        self.survey_due_s = -inf

    @property
    def has_app_file(self) -> bool:
        """Whether the path has the releases of an application from a `farm-app.toml`."""
        return bool(self.config.application) and not self.config.engine

    @property
    def path(self) -> str:
        """The shared path as it is configured."""
        return self.config.path


class SyncNode:
    """This node's shared paths and their ledger. Any thread may read it; whatever changes files holds `locked`."""

    def __init__(
        self,
        settings: SyncSettings,
        emit: Callable[[str, str, Mapping[str, Any]], None],
        run_checks: Callable[[float], Sequence[CheckOutcome]],
    ) -> None:
        """Open this node's shared paths and their ledger, creating the agent's folder if it is missing.

        `emit` sends farmd an event's type, text and data. `run_checks` runs the modules' checks, and repeats the
        failing ones for at most so many seconds.
        """
        self.settings = settings
        self.me = settings.me
        self.emit = emit
        self.run_checks = run_checks
        self.go_back_alone: GoBackAlone = lambda _, __, revert: revert and revert()
        self.keeping_turn: Callable[[str], AbstractContextManager[object]] = nullcontext
        """Renews this node's lease of a rolling operation during a block."""
        folder = Path(settings.folder)
        folder.mkdir(0o700, parents=True, exist_ok=True)
        self.ledger = VersionLedger(folder)
        self.boot = boot_id()
        self.keys = wire.AgentKeys(Path(settings.keys))
        self.trees: dict[str, SharedTree] = {}
        for shared in settings.shared:
            store = PathStore(folder, shared.path, settings.seed)
            if not settings.holds(self.me, shared):
                if shared.application:  # farmd removes its release. If it returns, `tidy` has it fetched anew.
                    shutil.rmtree(store.folder, ignore_errors=True)
                continue
            live = LiveDirectory(shared, Path(settings.base, shared.path))
            self.trees[shared.path] = SharedTree(shared, store, live, VersionStage(live), Builds(live.place))
            if shared.application:
                with suppress(OSError):  # Each transaction tries again, and reports it.
                    live.locate()
        self.view = ViewSeen()
        self.sure_ns = 0
        """When this node last began to ask the others, and thereby learned the newest versions for certain."""
        self.work = SyncWork.NOTHING
        self.pending = NO_VERSION
        """The version whose publication this node takes part in."""
        self.switching = threading.Lock()
        """Held from the commit to the end of the reload. Meanwhile the ledger is ahead of the files."""
        self.ended_s = 0.0
        """When the last transaction ended."""
        self._has_ended = False
        self._lock = threading.Lock()

    @contextmanager
    def locked(self, work: SyncWork, within_s: float) -> Iterator[None]:
        """Hold this node's sync lock for `work` during the block. Raises Refused if it is not free
        within `within_s`.
        """
        if not self._lock.acquire(timeout=within_s):
            raise SYNC_BUSY.error(me=self.me, work=self.work)
        self.work = work
        try:
            yield
        finally:
            self.work, self.pending = SyncWork.NOTHING, NO_VERSION
            self._lock.release()

    @contextmanager
    def failing(self, path: str) -> Iterator[None]:
        """Turn an OSError in the block into a FarmError that names this node and the shared `path`."""
        try:
            yield
        except OSError as error:
            raise SYNC_FAILED.error(path=path, me=self.me, cause=reason_and_file(error)) from error

    def chosen(self, paths: Sequence[str]) -> list[SharedTree]:
        """Return the shared trees that `paths` name, or all trees if `paths` is empty. Raises NotFound."""
        names = {str(tree.live.place): tree for tree in self.trees.values()} | self.trees
        if unknown := [path for path in paths if str(Path(path)) not in names]:
            raise NOT_SHARED.error(path=unknown[0], known=list(self.trees))
        wanted = {names[str(Path(path))].path for path in paths}
        return [tree for tree in self.trees.values() if not paths or tree.path in wanted]

    def named_folders(self, paths: Sequence[str]) -> dict[str, set[str]]:
        """Return the folders that a command's `paths` name, by shared path.

        Each is a deployed folder's name below its shared path, or "" for the shared path itself. Raises NotFound for
        any other path.
        """
        places = {}
        for tree in self.trees.values():
            for folder in ("", *deployed_in(self.ledger[tree.path].history)):
                places[tree.live.place / folder] = places[Path(tree.path, folder)] = tree.path, folder
        named: dict[str, set[str]] = {}
        for path in paths:
            if Path(path) not in places:
                raise NOT_SHARED.error(path=path, known=list(self.trees))
            shared, folder = places[Path(path)]
            named.setdefault(shared, set()).add(folder)
        return named

    # -- the others -------------------------------------------------------------------------------------------------

    @property
    def members(self) -> frozenset[str]:
        """The members of the view; none if this node has no lease, or farmd is silent."""
        view = self.view
        is_fresh = time.monotonic() - view.received_s < _VIEW_S * self.settings.slack
        return view.members & self.settings.addresses.keys() if is_fresh else frozenset()

    def dial(self, peer: str) -> AbstractContextManager[wire.SyncChannel]:
        """Return a context manager for a connection to the sync agent of the member `peer`."""
        settings = self.settings
        return wire.dialled(
            peer, settings.addresses[peer], settings.port, settings.addresses[self.me], self.keys, settings.slack
        )

    def daemon(self) -> Client:
        """Return a client of this node's farmd."""
        return Client(Path(self.settings.api_socket))

    def versions(self) -> PeerVersions:
        """Return the versions that this node holds and knows of, as it reports them to other nodes."""
        return PeerVersions(
            held={path: self.ledger[path].version for path in self.trees},
            newest={path: record.newest for path, record in self.ledger.records.items()},
            is_sure=bool(self.members) and self.sure_ns > self.view.away_ns,
            is_publishing=self.work is SyncWork.PUBLISHING,
        )

    # -- its files --------------------------------------------------------------------------------------------------

    def current(self, tree: SharedTree) -> Manifest | None:
        """Return the manifest of this node's version of `tree`, or None if it has none. Call `tidy` first."""
        record = self.ledger[tree.path]
        return tree.store.manifest(record, record.version) if record.version else None

    def extractor(
        self, tree: SharedTree, version: Manifest, count: Callable[[int], None] = lambda _: None
    ) -> TreeExtractor:
        """Return the extractor that writes the files of `version` into this node's copy of `tree`.

        `count` gets the bytes of each piece that it writes.
        """
        return TreeExtractor(version, tree.path, self.me, tree.live.patterns, count)

    def tidy(self, tree: SharedTree) -> list[wire.PeerStep]:
        """Finish or undo what the last transaction on `tree` has begun, also after a power cut.

        Return the steps of progress that say which displaced files were set aside. Raises FarmError.
        """
        if not tree.is_untidy and os.path.isdir(tree.store.folder):
            return []
        steps = []
        tree.is_untidy = True
        with self.failing(tree.path):
            tree.store.settle()
            unpacked_store.migrate(self.ledger, tree.store, tree.path)
            record = self.ledger[tree.path]
            if record.version and not tree.store.holds(record):  # Somebody has removed it.
                self.ledger.update({tree.path: {"history": (), "roots": (), "heard": record.newest}})
                record = self.ledger[tree.path]
            current = self.current(tree)
            if record.unswitched and current and tree.live.loss(record) != "unmounted":
                steps += self._finish_switch(tree, current, record.unswitched)
            steps += self.clear_stage(tree)
            if record.version and not record.since_ns:  # Only now: to remove a hard link changes the file's ctime.
                self.ledger.update({tree.path: {"since_ns": time.time_ns()}}, must=False)
            if tree.has_switched and current:
                tree.live.refresh(current, self.ledger[tree.path].since_ns, after_switch=True)
        tree.is_untidy, tree.has_switched = bool(self.ledger[tree.path].unswitched and record.version), False
        return steps

    def _finish_switch(self, tree: SharedTree, current: Manifest, unswitched: Changes) -> list[wire.PeerStep]:
        """Complete an interrupted switch: make the names `unswitched` in the live directory equal to `current`.

        Return the steps that say which files were set aside.
        """
        live = tree.live
        live.locate()
        steps = []
        if todo := inverted(compare(current, live.real, unswitched, live.patterns)):
            steps = self.clear_stage(tree)
            files = self.extractor(tree, current)
            tree.stage.build(todo, files)
            tree.stage.switch(files)
        self.ledger.update({tree.path: {"unswitched": {}, "since_ns": 0}})
        return steps

    def refresh(self, tree: SharedTree, *, scan: bool = False) -> None:
        """Update `tree.live.local`, the unpublished changes, and repair the files after a crash. Raises FarmError.

        With `scan`, the whole tree is compared instead of relying on inotify. The repair restores the current version
        and sets local changes aside, if some may not have reached the disk.
        """
        self.tidy(tree)
        record = self.ledger[tree.path]
        if current := self.current(tree):
            with self.failing(tree.path):
                tree.live.refresh(current, record.since_ns, scan=scan)
                if record.boot != self.boot and not self._has_ended and not tree.live.loss(record):
                    # An application's changes are its own data, and what `prepare` has built and flushed.
                    may_be_torn = self._has_crashed(tree) and not tree.config.application
                    if may_be_torn and tree.live.has_changes_after(record.flushed_ns):
                        self._restore(tree, current)
                    self.ledger.update({tree.path: {"boot": self.boot}}, must=False)
                if scan and tree.has_app_file:
                    self._survey(tree, current)

    def _survey(self, tree: SharedTree, release: Manifest) -> None:
        """Look for the data that the application of `tree` has on this node only. Raises OSError."""
        began_s = time.thread_time()
        data = self.application_data(tree, release)
        tree.strays, tree.databases = data.strays(), data.databases()
        tree.uploaded_databases = data.uploaded_databases()
        used_s = time.thread_time() - began_s
        tree.survey_due_s = time.monotonic() + max(_SURVEY_S, used_s / _SURVEY_SHARE)

    def application_data(self, tree: SharedTree, release: Manifest, local: Changes | None = None) -> NodeLocalData:
        """Return the data of the application of `tree`, whose directory has `release`. Raises OSError.

        `local` is how the directory differs from `release`; by default what `refresh` has found.
        """
        record, live = self.ledger[tree.path], tree.live
        local = live.local if local is None else local
        is_prepared = bool(mark.made_ns) if (mark := tree.builds.live()) else not record.owes_reload
        version = dict(zip(record.roots, record.history, strict=False)).get(release.text(), record.version)
        return NodeLocalData(live, local, release, version.at_ns, is_prepared=is_prepared)

    def refuse_unprotected_data(self, tree: SharedTree, new: Manifest, report: Callable[..., None]) -> None:
        """Raise Refused if the application of `tree` has data on this node that the release `new` leaves unprotected.

        `report` gets the cause, too: a deployment ends with the error of only one node. Raises OSError.
        """
        if (current := self.current(tree)) is None:
            return
        app, data = app_of(new), self.application_data(tree, current)
        databases = [*data.databases(), *data.uploaded_databases(app.uploads)]
        strays = data.strays((*app.uploads, *app.disposable), with_changes=False)
        if databases or strays:
            report("unprotected", names=[*databases, *strays])
        self.refuse_databases(tree, databases)
        if strays:
            values = {"names": strays, "folder": example_folder(strays)}
            raise UNDECLARED_FILES.error(application=tree.config.application, me=self.me, **values)

    def refuse_databases(self, tree: SharedTree, names: Sequence[str]) -> None:
        """Raise Refused if there are `names` of database files of the application of `tree`."""
        if names:
            values = {"names": names, "path": tree.live.place.parent, "data": example_data(names)}
            raise DATABASE_FILE.error(application=tree.config.application, me=self.me, **values)

    def _has_crashed(self, tree: SharedTree) -> bool:
        """Return whether the server went down without a shutdown, and `refresh` has not dealt with `tree` since."""
        record = self.ledger[tree.path]
        return bool(record.version) and record.boot not in ("", self.boot)

    def _restore(self, tree: SharedTree, current: Manifest) -> None:
        """Reset the live directory to the version `current` after a crash, and set the local changes aside.

        Nothing tells which of those changes the crash has cut short.
        """
        local = tree.live.local
        lost = significant(local)
        self.emit_kept(tree, lost, self.copy_to_kept(tree, tree.live.real, lost), why="a crash may have damaged them")
        self.ledger.update({tree.path: {"unswitched": local, "owes_reload": True, "since_ns": 0}})
        tree.is_untidy = True
        self.tidy(tree)
        self.reload(tree)
        tree.live.refresh(current, self.ledger[tree.path].since_ns, scan=True)

    def flush_changes(self, tree: SharedTree) -> None:
        """Flush the local changes of `tree` to disk, so that they outlast a crash. Needs no lock. Raises OSError."""
        if not self._has_crashed(tree) and tree.live.has_changes_after(self.ledger[tree.path].flushed_ns):
            began_ns = time.time_ns() - trees.TICK_NS
            trees.flush_all(tree.live.real)
            self.ledger.update({tree.path: {"flushed_ns": began_ns}})

    def end(self) -> None:
        """Record that the agent ends in order, so that the next boot is not taken for one after a crash."""
        ours = [path for path, record in self.ledger.records.items() if record.boot == self.boot]
        self._has_ended = True  # The other threads run on for a moment.
        self.ledger.update({path: {"boot": ""} for path in ours}, must=False)

    def reload(
        self,
        tree: SharedTree,
        report: Callable[..., None] = lambda *_, **__: None,
        *,
        migrates: bool = False,
        install: Callable[[], None] | None = None,
    ) -> FarmError | None:
        """Run the reload commands and restarts that make programs use the files of `tree`. Return the error, or None.

        `report` gets the steps and output. With `migrates`, the releases' migrations run too. `install` comes before
        all that. The ledger records whether the reload is still owed, unless a deployment of `tree` is under way.
        """
        pending = self.ledger[tree.path].pending
        failure = None
        try:
            daemon = self.daemon()
            if install:
                install()
            if not tree.config.application:
                load(tree.config, tree.live.place, pending, self.me, daemon, report, migrates=migrates)
            elif pending and tree.config.engine:
                load_stack_release(tree.config.application, self.me, daemon, report, is_tentative=tree.is_tentative)
            elif pending:
                load_application(
                    tree.config, self.me, daemon, report, migrates=migrates, is_tentative=tree.is_tentative
                )
        except FarmError as error:
            failure = error
        tree.cause = str(failure.values.get("cause", failure.cause)) if failure else ""
        if not tree.is_tentative:
            owed = {"owes_reload": bool(failure), "pending": pending if failure else NOTHING_PENDING}
            self.ledger.update({tree.path: {**owed, "unswitched": {}}}, must=False)
        return failure

    def copy_to_kept(self, tree: SharedTree, root: Path, lost: Changes) -> Path | None:
        """Copy the names `lost` from `root` durably into a new folder of set-aside files for `tree`, and return that
        folder.

        Return None if none of the names exists.
        """
        if not (existing := {name: kind for name, kind in lost.items() if trees.lstat_or_none(root, name) is not None}):
            return None
        with self._kept_folder(tree, root, existing) as folder:
            copying.copy(root, folder, existing, tree.path, tree.live.patterns)
        return folder

    @contextmanager
    def _kept_folder(self, tree: SharedTree, root: Path, names: Changes) -> Iterator[Path]:
        """Yield a new folder for set-aside files of `tree`, with copies of the directories above `names` in `root`.

        After the block the folder is durable; after an error it is removed.
        """
        top = Path(self.settings.kept)
        top.mkdir(0o700, exist_ok=True)
        while (folder := top / f"{utc_text().replace(':', '')}-{tree.live.place.name}").exists():
            time.sleep(0.001)
        folder.mkdir(0o700)
        try:
            trees.copy_directories(root, folder, directories_of(names))
            yield folder
            trees.flush(folder, trees.covered(folder, names))
            trees.flush(top, [""])
            trees.flush(top.parent, [""])
        except BaseException:
            with suppress(OSError):
                trees.remove(top, folder.name)
            raise

    def clear_stage(self, tree: SharedTree, release: Manifest | None = None) -> list[wire.PeerStep]:
        """Remove the staging folder of `tree`, after setting aside the displaced files that exist nowhere else.

        Return the steps of progress that say where they are. `release` has the files of a deployment that is being
        undone, which need no saving.
        """
        steps = self.set_aside(tree, release)
        tree.stage.clear()
        return steps

    def set_aside(self, tree: SharedTree, release: Manifest | None = None) -> list[wire.PeerStep]:
        """Move the files that a switch has displaced, and that exist nowhere else, to `kept`.

        Return the steps that say where they are.

        `release`: the files of a deployment that is being undone. Its source still has them.
        """
        steps = []
        with tree.stage.displaced() as root:
            if root is None:
                return []
            if names := tree.stage.stranded(root):
                with self._moving_to_kept(tree, root, names) as folder:
                    data = {"path": tree.path, "names": some_names(names), "kept": str(folder)}
                    lost = f"excluded files in {tree.path} have lost their place: {data['names']}"
                    self.emit("sync.set_aside", f"{lost}; they are kept in {folder}", data)
                steps.append(wire.PeerStep("set-aside", data))
            if names := self._unsaved(tree, root, release):
                with self._moving_to_kept(tree, root, names) as folder:
                    self.emit_kept(tree, names, folder)
                steps.append(wire.PeerStep("kept", {"path": tree.path, "count": len(names), "folder": str(folder)}))
        return steps

    def _unsaved(self, tree: SharedTree, displaced: Path, release: Manifest | None) -> list[str]:
        """Return the names of the `displaced` files that programs have changed, and of which no other copy exists.

        A copy may be in the last two versions of `tree`, in the manifest `release`, or among files that were set aside
        recently.
        """
        record = self.ledger[tree.path]
        if not record.version or (record.since_ns and not record.unswitched):
            return []  # No switch has begun, so the stage holds only copies from the store.
        versions = [tree.store.manifest(record, version) for version in record.history[-2:]]
        top = Path(self.settings.kept)
        folders = sorted(top.iterdir()) if top.is_dir() else []
        copies = [folder for folder in folders if folder.name.endswith(f"-{tree.live.place.name}")]
        names = tree.stage.unsaved(displaced, [release, *versions] if release else versions, copies[-_RECENT_COPIES:])
        return [name for name in names if not tree.live.is_cache(name)]

    @contextmanager
    def _moving_to_kept(self, tree: SharedTree, root: Path, names: Sequence[str]) -> Iterator[Path]:
        """Yield a new folder for set-aside files of `tree`, and move `names` from `root` into it after the block.

        The block announces the move, so a crash cannot move the files unannounced.
        """
        entries = dict.fromkeys(names, ChangeKind.ADDED)
        with self._kept_folder(tree, root, entries) as folder:
            if is_copied := not trees.can_move(root, folder):
                copying.copy(root, folder, entries, tree.path, ())
        yield folder
        for name in names:
            if is_copied:
                trees.remove(root, name)
            else:
                trees.move(root, folder, name)  # It needs no room, and an upload under way ends there.
        trees.flush(folder, directories_of(entries))

    def emit_kept(self, tree: SharedTree, lost: Iterable[str], folder: Path | None, *, why: str = "") -> None:
        """Emit the event that a version has overwritten the local changes `lost`, which are kept in `folder`.

        `folder` is None if nothing was kept. `why` is a clause to follow "because".
        """
        where = f"; they are kept in {folder}" if folder else ""
        because = f", because {why}" if why else ""
        text = f"unpublished changes in {tree.path} were overwritten{because}: {some_names(lost)}{where}"
        self.emit("sync.overwritten", text, {"path": tree.path, "kept": str(folder or "")})

    def state_of(self, tree: SharedTree) -> str:
        """Return the state of `tree` on this node, such as `current` or `behind`. See `SharedPathData.state`."""
        if tree.is_tentative:
            return "current"
        record = self.ledger[tree.path]
        with suppress(OSError):
            if record.version and not record.unswitched and (loss := tree.live.loss(record)):
                return loss
        lacks_newest = record.newest > record.version and record.newest != self.pending
        if lacks_newest or record.unswitched or self._has_crashed(tree):
            return "behind"
        return "not-reloaded" if record.owes_reload else "current" if record.version else "unpublished"

    def path_status(self, tree: SharedTree) -> SharedPathData:
        """Return the status of the shared path `tree`: its versions, state and unpublished changes."""
        record = self.ledger[tree.path]
        local = {} if tree.config.application else significant(tree.live.local)
        data = SharedPathData(
            path=tree.path,
            directory=str(tree.live.place),
            version=record.version.number,
            newest=record.newest.number,
            state=self.state_of(tree),
            change_count=len(local),
            changes=first_of(local, _SHOWN),
            removed_count=sum(kind is ChangeKind.REMOVED for kind in local.values()),
            cause=tree.cause,
            is_certbots=tree.config.certbot,
        )
        if (version := record.version) and not (tree.config.application and record.is_empty):
            at = utc_of_s(version.at_ns / 1e9)
            data["release"] = ReleaseData(version=version.number, at=at, by=version.by, note=version.note)
        if tree.strays or tree.databases or tree.uploaded_databases or tree.refused:
            data["unprotected"] = UnprotectedData(
                application=tree.config.application,
                files=tree.strays,
                databases=tree.databases,
                uploaded_databases=tree.uploaded_databases,
                refused=tree.refused,
            )
        return data
