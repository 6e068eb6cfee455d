# SPDX-License-Identifier: Apache-2.0
"""What the agent does by itself, in several threads, so that a long scan or copy delays no answer about the gate."""

from __future__ import annotations

import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from math import inf

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.findings.catalogue.sync import SYNC_BUSY
from farmd.base.log import log
from farmd.files.shared_paths.agent_calls import SyncRequest
from farmd.files.shared_paths.applications.application_refusals import is_confined, logged_refusals, prepared_ns
from farmd.files.shared_paths.applications.stack_images import prune_old_images, restore_images
from farmd.files.shared_paths.building import ApplicationFolder, reload
from farmd.files.shared_paths.catch_up import ask_others, catch_up
from farmd.files.shared_paths.certbot_hooks import migrate_hooks
from farmd.files.shared_paths.changes import significant
from farmd.files.shared_paths.deployed import deployed_in, spared_changes, without
from farmd.files.shared_paths.node import SharedTree, SyncNode, SyncWork
from farmd.files.shared_paths.publication import Publication
from farmd.files.shared_paths.version_store.store import PathRecord
from farmd.files.shared_paths.versions import PeerVersions, Version
from farmd.model.sync import SharedPathData

QUIET_S = 2.0
"""`auto` publishes when nothing has changed for so long. Displaced files stay as long, for requests under way."""
_POLL_S = 0.25
_ASK_S, _ASK_SOON_S = 5.0, 0.25
_RETRY_S = 15.0
_APPLICATION_S = 10.0
_JOURNAL_S = 15.0
_FIRST_JOURNAL_NS = 3600 * 10**9
_MOST_REFUSALS = 20
_IMAGES_S = 20.0
_FLUSH_S = 30.0
"""The kernel writes its cache out about as often, so this adds little."""
_SCAN_S, _BLIND_SCAN_S = 600.0, 30.0


class SyncUpkeep:
    """The sync agent's background work. `start` runs its steps in threads; tests call them one by one."""

    def __init__(self, node: SyncNode, on_change: Callable[[], None] = lambda: None) -> None:
        """Set up the background work for `node`. `on_change` is called when `paths` or `sure_ns` is new."""
        self._node, self._on_change = node, on_change
        self.paths: list[SharedPathData] = [node.path_status(tree) for tree in node.trees.values()]
        self.silent: dict[str, str] = {}
        """The members of the view that did not answer, and why."""
        self.heard: dict[str, PeerVersions] = {}
        """The last answer of each node."""
        self._woken, self._news = threading.Event(), threading.Event()
        self._scanned_s = dict.fromkeys(node.trees, time.monotonic())
        self._flushed_s = time.monotonic()
        self._tried_s: dict[str, float] = {}
        self._failed_s: dict[str, float] = {}
        self._imaged_s = dict.fromkeys(node.trees, -inf)
        self._pruned: dict[str, PathRecord] = {}
        """By a stack's path, its record when its images were last pruned."""
        self._hooks_read: dict[str, Version] = {}
        """By certbot's path, the version whose renewal files were last read."""
        self._hooks_migrated: dict[str, Version] = {}
        """By certbot's path, the version on top of which renewal files were rewritten."""
        self._journal_read_ns = time.time_ns() - _FIRST_JOURNAL_NS
        self._refused_ns: dict[str, dict[str, int]] = {}
        """By application and place, when a write was last refused."""
        self.sure_ns = 0
        """The node's `sure_ns`, as it was before `paths` were read. So they include what the node has heard by then."""

    def start(self) -> None:
        """Start a thread for each of the steps, which repeats it until the process ends."""
        steps = [(self.follow_others, self._woken), (self.poll, None), (self.survey, self._news)]
        if any(tree.config.engine for tree in self._node.trees.values()):
            steps.append((self.keep_images, None))
        if any(tree.has_app_file for tree in self._node.trees.values()):
            steps.append((self.read_refusals, None))
        for step, event in steps:
            threading.Thread(target=self._repeat, args=(step, event or threading.Event()), daemon=True).start()

    def _repeat(self, step: Callable[[], float], woken: threading.Event) -> None:
        """Run `step` forever, pausing for the seconds that it returns or until `woken` is set. Errors are logged."""
        while True:
            woken.clear()
            try:
                pause_s = step()
            except Exception:
                log(self._node.me, "sync.failed", traceback.format_exc())
                pause_s = _RETRY_S
            woken.wait(pause_s)

    def wake(self) -> None:
        """Run `follow_others` and `survey` now, because the view has changed or another node has called."""
        self._woken.set()
        self._news.set()

    def survey(self) -> float:
        """Update `paths`, the status of each shared path. Return the seconds until the next run."""
        node = self._node
        with node.switching:
            sure_ns = node.sure_ns
            paths = [node.path_status(tree) for tree in node.trees.values()]
            is_news = paths != self.paths or self.sure_ns <= node.view.away_ns < sure_ns
            self.paths = paths
            self.sure_ns = sure_ns
        if is_news:
            self._on_change()
        return 1.0

    def follow_others(self) -> float:
        """Ask the other nodes for their versions, and fetch newer ones. Return the seconds until the next run."""
        node = self._node
        if node.work is SyncWork.PUBLISHING:
            return _ASK_SOON_S
        answers, self.silent = ask_others(node)
        self.heard = self.heard | answers
        self._news.set()
        catch_up(node, answers)
        self._news.set()
        behind = [tree for tree in node.trees.values() if node.state_of(tree) == "behind"]
        if behind:
            return _RETRY_S if all(tree.cause for tree in behind) else _ASK_SOON_S
        if self.silent or any(answer.is_publishing for answer in answers.values()) or self.lagging():
            return 1.0
        return _ASK_SOON_S if node.members and node.sure_ns <= node.view.away_ns else _ASK_S

    def keep_images(self) -> float:
        """Fetch the images that a stack's release lacks, and prune old ones. Return the seconds until the next run."""
        node = self._node
        for tree in node.trees.values():
            record = node.ledger[tree.path]
            is_new = record is not self._pruned.get(tree.path)
            if not tree.config.engine or not (is_new or time.monotonic() - self._imaged_s[tree.path] > _IMAGES_S):
                continue
            self._imaged_s[tree.path] = time.monotonic()
            try:
                if is_new:
                    with node.locked(SyncWork.LOOKING, 0):
                        self._pruned[tree.path] = record
                        node.tidy(tree)
                        prune_old_images(node, tree)
                restore_images(node, tree)
            except FarmError:
                continue  # A deployment has the lock.
            except OSError as error:
                log(node.me, "sync.images_failed", f"{tree.config.application}: {reason_and_file(error)}")
        return 1.0

    def read_refusals(self) -> float:
        """Note the writes that the applications' live releases were refused. Return the seconds until the next run."""
        trees = {tree.config.application: tree for tree in self._node.trees.values() if tree.has_app_file}
        began_ns = time.time_ns()
        if confined := set(filter(is_confined, trees)):
            # The journal may get a line a moment after its time.
            for name, place, at_ns in logged_refusals(confined, self._journal_read_ns - 2 * 10**9):
                times_ns = self._refused_ns.setdefault(name, {})
                times_ns[place] = max(at_ns, times_ns.get(place, 0))
        self._journal_read_ns = began_ns
        for name, times_ns in self._refused_ns.items():
            since_ns = prepared_ns(name)
            current = sorted(place for place, at_ns in times_ns.items() if at_ns > since_ns)[:_MOST_REFUSALS]
            self._refused_ns[name] = {place: times_ns[place] for place in current}
            trees[name].refused = current
        return _JOURNAL_S

    def lagging(self) -> list[str]:
        """Return the other members of the view that lacked one of this node's versions at their last answer."""
        node = self._node
        if node.work is SyncWork.PUBLISHING:
            return []
        heard = ((name, answer) for name, answer in self.heard.items() if name in node.members)
        return sorted(
            name for name, answer in heard if any(answer.held[path] < node.ledger[path].version for path in answer.held)
        )

    def poll(self, now_s: float | None = None) -> float:
        """Detect local changes, tidy up after transactions, retry failed reloads, and publish `auto` paths.

        Return the seconds until the next run.
        """
        node, now_s = self._node, now_s or time.monotonic()
        for tree in node.trees.values():
            if tree.has_switched and now_s - node.ended_s < QUIET_S:
                continue
            if tree.config.application and not self._has_work(tree, now_s):
                continue
            before = tree.live.local
            record = node.ledger[tree.path]
            with suppress(FarmError), node.locked(SyncWork.LOOKING, 0):
                self._inspect(tree, now_s)
            if tree.live.local is not before or node.ledger[tree.path] is not record:
                self._news.set()
        due = [tree for tree in node.trees.values() if self._is_due(tree, now_s)]
        if due:
            self._publish(due, now_s)
        if now_s - self._flushed_s > _FLUSH_S:
            self._flushed_s = now_s
            for tree in node.trees.values():
                if not tree.config.application:
                    with suppress(OSError):
                        node.flush_changes(tree)
        return _POLL_S

    def _has_work(self, tree: SharedTree, now_s: float) -> bool:
        """Return whether the application's `tree` needs `_inspect` now. Nobody waits to hear of its local changes."""
        record = self._node.ledger[tree.path]
        is_owed = tree.is_untidy or tree.store.has_garbage or record.owes_reload or record.boot != self._node.boot
        if is_owed or now_s - self._scanned_s[tree.path] > _APPLICATION_S:
            self._scanned_s[tree.path] = now_s
            return True
        return False

    def _inspect(self, tree: SharedTree, now_s: float) -> None:
        """Tidy `tree`, retry a reload that it is owed, update its local changes, and prune its store.

        After a failure, the tree is left alone for `_RETRY_S`.
        """
        node = self._node
        if now_s - self._failed_s.get(tree.path, -inf) < _RETRY_S:
            return
        scan_s = inf if tree.config.application else _BLIND_SCAN_S if tree.live.is_blind else _SCAN_S
        if is_scan := now_s - self._scanned_s[tree.path] > scan_s:
            self._scanned_s[tree.path] = now_s
        is_scan |= tree.has_app_file and now_s > tree.survey_due_s
        try:
            node.tidy(tree)
            record = node.ledger[tree.path]
            if record.owes_reload and not record.unswitched:
                if reload(node, tree):
                    self._failed_s[tree.path] = now_s
                self._news.set()
            self._migrate_hooks(tree)
            node.refresh(tree, scan=is_scan)
            with node.failing(tree.path):
                tree.store.prune(node.ledger[tree.path])
            if tree.has_app_file:
                ApplicationFolder(node, tree).prune()
        except FarmError as error:
            tree.cause, self._failed_s[tree.path] = error.cause, now_s

    def _migrate_hooks(self, tree: SharedTree) -> None:
        """Migrate the renewal files in each new version of certbot's path: an older node may have published it."""
        version = self._node.ledger[tree.path].version
        if not tree.config.certbot or self._hooks_read.get(tree.path) == version:
            return
        if self._node.state_of(tree) != "current":
            return
        with self._node.failing(tree.path):
            if migrate_hooks(tree.live.place):
                self._hooks_migrated[tree.path] = version
        self._hooks_read[tree.path] = version

    def _is_due(self, tree: SharedTree, now_s: float) -> bool:
        """Return whether `tree` is to be published automatically now: it has changes, and they have settled."""
        live = tree.live
        is_migrated = self._hooks_migrated.get(tree.path) == self._node.ledger[tree.path].version
        if not (tree.config.auto or is_migrated) or not significant(live.local) or now_s - live.changed_s < QUIET_S:
            return False
        spared = spared_changes(live.local, deployed_in(self._node.ledger[tree.path].history), named=[""])
        if not significant(without(live.local, spared)):
            return False
        tried_s = self._tried_s.get(tree.path, -inf)
        return (tried_s < live.changed_s or now_s - tried_s > _RETRY_S) and self._node.state_of(tree) == "current"

    def _publish(self, due: list[SharedTree], now_s: float) -> None:
        """Publish the `auto` trees `due`, and record in each why that has failed, unless a job was running."""
        self._tried_s |= {tree.path: now_s for tree in due}
        try:
            Publication(self._node, SyncRequest([tree.path for tree in due], by="auto"), lambda *_: None).publish()
        except FarmError as error:
            for tree in () if SYNC_BUSY.matches(error) else due:
                tree.cause = error.cause
        self.wake()
