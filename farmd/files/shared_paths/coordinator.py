# SPDX-License-Identifier: Apache-2.0
"""Takes all nodes to a new version, by a two-phase commit that this node leads.

1. It takes the lock of every member of the view, in the order of their names. 2. It puts the version into its store.
3. Each node fetches, stages and validates it. 4. If none has refused, each commits.

A node that drops out of the view is not waited for: it gets no clients until it has caught up.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import wait
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.sync import (
    SYNC_BUSY,
    SYNC_FAILED,
    SYNC_INCOMPLETE,
    SYNC_NO_QUORUM,
    SYNC_STALE,
    SYNC_UNREACHABLE,
)
from farmd.base.net.rpc_format import Message
from farmd.files.shared_paths import peer_calls as calls
from farmd.files.shared_paths.agent_calls import SyncRequest
from farmd.files.shared_paths.applications.loading import changed_releases
from farmd.files.shared_paths.applications.stack_images import pin_images
from farmd.files.shared_paths.building import ApplicationFolder
from farmd.files.shared_paths.changes import Changes, significant
from farmd.files.shared_paths.check_results import ResultsByNode
from farmd.files.shared_paths.deployed import deployed_after, deployed_in
from farmd.files.shared_paths.node import SharedTree, SyncNode, SyncWork
from farmd.files.shared_paths.sandbox import in_thread
from farmd.files.shared_paths.transaction import Transaction
from farmd.files.shared_paths.version_store.manifest import Manifest
from farmd.files.shared_paths.versions import Version, next_version, rejected_in
from farmd.files.shared_paths.wire import SyncChannel

_T = TypeVar("_T")

LOCK_S = 60.0
_LEAVES_S = 3.0
"""A node that has died is out of the view by then."""
_RESTART_S = 20.0
_AGAIN_S = 0.25
_POLL_S = 0.05

NodeStep = Callable[[str, str, Message], None]
"""Gets a step, the node that has taken it, and its values."""


class CommitCoordinator:
    """One commit of these paths. Its methods raise FarmError, and need the block of `locked`."""

    def __init__(self, node: SyncNode, trees: Sequence[SharedTree], request: SyncRequest, on_step: NodeStep) -> None:
        """Prepare a commit of the shared `trees`, led by `node`. `on_step` gets each node's steps of progress."""
        self._node = node
        self._trees = trees
        self._request = request
        self._on_step = on_step
        self._channels: dict[str, SyncChannel] = {}
        self._answers: dict[str, calls.LockAnswer] = {}
        """Of the other nodes that still take part."""
        self._newest: Mapping[str, Version] | None = None
        self.offers: dict[str, calls.NewVersion] = {}
        self.transaction = Transaction(node, self.report)
        """This node's part."""

    def report(self, step: str, **values: Any) -> None:
        """Report a `step` of this node to the job's followers."""
        self._on_step(step, self._node.me, values)

    # -- who takes part ---------------------------------------------------------------------------------------------

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the sync locks of all nodes during the block. At its end, each node undoes what is not committed.

        Also chooses the number of the next version, as `node.pending`. Raises FarmError without a quorum, or if a
        member cannot be locked.
        """
        node = self._node
        with ExitStack() as locks:
            until_s = time.monotonic() + _RESTART_S * node.settings.slack
            while (obstacle := self._lock_all(locks)) is not None:
                locks.close()
                if time.monotonic() > until_s:
                    raise obstacle
                time.sleep(_AGAIN_S)
            known = (record.newest for record in node.ledger.records.values())
            node.pending = next_version(known, time.time_ns(), node.me, self._request.by, self._request.note)
            with self.transaction:
                yield

    def holders(self) -> list[str]:
        """Return the names of this node, and of the other nodes in the commit that keep a shared
        path being published.
        """
        return sorted([self._node.me, *filter(self.paths_of, self._answers)])

    def paths_of(self, name: str) -> set[str]:
        """Return which of the shared paths being published the node `name` keeps; none if it has left the commit."""
        if name == self._node.me:
            return set(self.offers)
        return self._answers[name].versions.held.keys() & self.offers.keys() if name in self._answers else set()

    def hang_up(self) -> None:
        """Cut the connections to all other nodes, as if this node had died."""
        for channel in self._channels.values():
            channel.cut()

    def drop_gone(self) -> None:
        """Drop the nodes that have left the view from the commit. One that still runs undoes its part."""
        for name in filter(self._is_gone, list(self._channels)):
            self._drop(name)

    def members(self) -> frozenset[str]:
        """Return the view's members, or raise Refused without a quorum. Waits a moment, as farmd may be restarting."""
        if not self._wait_for(lambda: bool(self._node.members)):
            raise SYNC_NO_QUORUM.error(me=self._node.me)
        return self._node.members

    def _wait_for(self, condition: Callable[[], bool]) -> bool:
        """Poll `condition` for as long as a dead node needs to leave the view, and return whether it became true."""
        until_s = time.monotonic() + _LEAVES_S * self._node.settings.slack
        while not (is_so := condition()) and time.monotonic() < until_s:
            time.sleep(_POLL_S)
        return is_so

    def _lock_all(self, locks: ExitStack) -> FarmError | None:
        """Connect to and lock every member of the view, adding each to `locks`. Return None on success.

        An obstacle that may pass in a moment is returned instead of raised: a node has died, or its agent restarts with
        a new configuration.
        """
        node = self._node
        members = self.members()
        self._channels.clear()
        self._answers.clear()
        began_ns = boot_ns()
        for name in sorted(members):
            if name == node.me:
                locks.enter_context(node.locked(SyncWork.PUBLISHING, LOCK_S))
                continue
            try:
                self._channels[name] = channel = locks.enter_context(node.dial(name))
                self._answers |= self._gather({name: partial(channel.ask, calls.LockNode(SyncWork.PUBLISHING))})
            except FarmError as error:
                if not SYNC_UNREACHABLE.matches(error):
                    raise
                if name not in node.settings.witnesses:
                    return error
        for name, answer in self._answers.items():
            peer_versions = answer.versions
            node.ledger.record_newest(peer_versions.newest)
            for tree in self._trees:
                if node.settings.holds(name, tree.config) and tree.path not in peer_versions.held:
                    return SYNC_FAILED.error(path=tree.path, me=name, cause="its configuration lacks this path")
        if not self.members() <= members:  # One that has joined may have asked the others before they were locked.
            return SYNC_BUSY.error(me=node.me, work="nodes that join")
        # No agent asks the others during a publication. One that has just started would not get its clients back.
        if self._request.roll and members <= {node.me, *self._answers}:
            self._newest = node.versions().newest
            node.sure_ns = max(node.sure_ns, began_ns)
        return None

    # -- the two phases ---------------------------------------------------------------------------------------------

    def is_stale(self, tree: SharedTree) -> bool:
        """Return whether this node lacks the newest version of `tree`. Raises Refused if so, unless
        that was accepted.
        """
        record = self._node.ledger[tree.path]
        if record.newest > record.version and "stale" not in self._request.accept:
            values = {"version": record.version.number, "newest": record.newest.number, "origin": record.newest.node}
            raise SYNC_STALE.error(path=tree.path, me=self._node.me, accept="stale", **values)
        return record.newest > record.version

    def next_version(self, tree: SharedTree, changes: Changes, deployed: Collection[str] = ()) -> Version:
        """Return the version that this commit gives `tree`. `deployed` are folders that it marks as deployed."""
        record = self._node.ledger[tree.path]
        return replace(
            self._node.pending,
            parent_ns=record.version.at_ns,
            changes=len(changes),
            rejected_ns=rejected_in(record.history),
            deployed=deployed_after({*deployed_in(record.history), *deployed}, changes),
            data=self._request.data or record.version.data,
        )

    def next_release(self, tree: SharedTree, changes: Changes, deployed: Collection[str] = ()) -> Version:
        """Return the next version of `tree` for a node-by-node release, marked if it runs a migration."""
        migrates = any(release.migrate for release in changed_releases(tree.config, significant(changes)))
        return replace(self.next_version(tree, changes, deployed), has_migration=migrates)

    def offer(self, tree: SharedTree, version: Version, manifest: Manifest, site: str | None = None) -> None:
        """Add `version` of `tree`, with the files in `manifest`, to what `prepare` will send to the other nodes.

        `transaction` must have taken the version already. `site` is the folder that a deployment fills, or None.
        """
        with self._node.failing(tree.path):
            pin_images(tree.config, manifest)  # The others may ask for them before this node has staged the version.
        self.offers[tree.path] = calls.NewVersion(version, manifest.text(), site)

    def prepare(self) -> bool:
        """Have each node fetch, stage and validate the versions given to `offer`. Return False if there are none.

        A node that is behind or not ready is skipped, and takes no further part. Raises FarmError if a node refuses.
        """
        node = self._node
        if not self.offers:
            self.report("unchanged", version=max(node.versions().held.values(), default=Version()).number)
            return False
        for name, answer in list(self._answers.items()):
            held = answer.versions.held
            is_level = all(held[path] == node.ledger[path].version for path in self.offers if path in held)
            if not (is_level and answer.is_ready):
                del self._answers[name]
                self._on_step("skipped", name, {"is_gone": False})
        overwrites = "overwrite" in self._request.accept
        self.transaction.roll = self._request.roll
        only_builds = self._request.only_builds
        prepare_here = partial(
            self.transaction.prepare, may_overwrite=overwrites, keeps_additions=not overwrites, only_builds=only_builds
        )
        self.ask(
            [node.me, *self._answers],
            calls.PrepareVersions(self.offers, overwrites, self._request.roll, self._newest, only_builds),
            prepare_here,
        )
        return True

    def await_builds(self) -> None:
        """Wait for the builds that `prepare` has begun, and report their folders. Call it after the block of `locked`.

        A node that is lost meanwhile builds when it is back, and one of release 7227c079 at its switch.
        """
        node, [(path, offer)] = self._node, self.offers.items()
        is_fresh = offer.version.is_new_release

        def await_build(name: str) -> str:
            if name == node.me:
                return ApplicationFolder(node, node.trees[path]).await_build(offer.root, self.report, is_fresh=is_fresh)
            self._channels[name] = channels.enter_context(node.dial(name))
            return self._ask(name, calls.AwaitBuild(path, offer.root, is_fresh))

        self._channels.clear()
        builders = [name for name in self.holders() if name == node.me or self._answers[name].has_builds]
        with ExitStack() as channels:
            folders = self._gather({name: partial(await_build, name) for name in builders})
        self.report("built", folders={name: folder for name, folder in folders.items() if folder})

    def commit(self) -> FarmError | None:
        """Have all prepared nodes switch to the new versions, which publishes them.

        Return None on success, or an error if a node does not serve them although they are published. Raises FarmError
        if nothing was published: without a quorum, or if all nodes have failed.
        """
        node = self._node
        version = node.pending
        newest = {path: offer.version for path, offer in self.offers.items()}
        failures = {}

        def commit(name: str) -> None:
            try:
                self.transaction.commit() if name == node.me else self._ask(name, calls.CommitVersions())
            except FarmError as error:
                failures[name] = error
            else:
                if name not in node.settings.witnesses:
                    self._on_step("switched", name, {"version": version.number})

        self.members()
        self._gather({name: partial(commit, name) for name in (node.me, *self._answers)})
        if failures.keys() >= {node.me, *self._answers} and node.ledger[next(iter(newest))].version != version:
            raise failures[node.me]
        node.ledger.record_newest(dict.fromkeys(newest, version))
        for name in self._channels.keys() - self._answers.keys():  # They must give their clients away now.
            with suppress(FarmError):
                self._gather({name: partial(self._ask, name, calls.ExchangeVersions(newest))})
        data = {"version": version.number, "paths": list(newest), "by": version.by}
        node.emit("sync.published", f"version {version.number} of {', '.join(newest)} is published", data)
        for name, error in failures.items():
            try:
                self._drop_or_raise(name, error)
            except FarmError:
                return SYNC_INCOMPLETE.error(version=version.number, peer=name, cause=error.cause)
        return None

    def abort(self, cause: str, *, has_migrated: bool = False) -> None:
        """Have all prepared nodes give the versions up, as `Transaction.abort` does."""
        abort_here = partial(self.transaction.abort, cause, has_migrated=has_migrated)
        self.ask(self.holders(), calls.AbortVersions(cause, has_migrated), abort_here)

    def conclude(self, failure: FarmError | None) -> None:
        """Raise `failure`, the result of `commit`; if that is None, report the publication's success."""
        if failure is not None:
            raise failure
        self.report("published", version=self._node.pending.number, paths=list(self.offers))

    # -- calls ------------------------------------------------------------------------------------------------------

    def ask(self, names: Sequence[str], call: calls.SyncPeerCall[_T], own: Callable[[], _T]) -> dict[str, _T]:
        """Send `call` to the nodes `names` in parallel, and return the answers of those that still take part.

        If this node is among them, it runs `own` instead.
        """
        work: dict[str, Callable[[], _T]] = {self._node.me: own} if self._node.me in names else {}
        return self._gather(work | {name: partial(self._ask, name, call) for name in names if name in self._answers})

    def run_checks(self, within_s: float = 0) -> ResultsByNode:
        """Run the modules' checks on each node that keeps a path being published, and return the outcomes by node.

        Failing checks are repeated for at most `within_s`.
        """
        return self.ask(self.holders(), calls.RunChecks(within_s), partial(self._node.run_checks, within_s))

    def _ask(self, name: str, call: calls.SyncPeerCall[_T]) -> _T:
        return self._channels[name].ask(
            call, on_step=lambda progress: self._on_step(progress.step, name, progress.values)
        )

    def _gather(self, work: Mapping[str, Callable[[], _T]]) -> dict[str, _T]:
        """Run each node's `work` in parallel, and return the results by node.

        A node that fails because it has left the view is dropped from the commit, and has no result. Any other
        FarmError is raised.
        """
        running = {name: in_thread(call) for name, call in work.items()}
        while wait(running.values(), _POLL_S).not_done:
            for name in (name for name in running if name in self._channels and self._is_gone(name)):
                self._channels[name].cut()
        results = {}
        for name, future in running.items():
            try:
                results[name] = future.result()
            except FarmError as error:
                self._drop_or_raise(name, error)
        return results

    def _is_gone(self, name: str) -> bool:
        """Return whether the node `name` has left the view. False while this node has no view itself."""
        return bool(members := self._node.members) and name not in members

    def _drop_or_raise(self, name: str, error: FarmError) -> None:
        """Drop the node `name` if `error` is a lost connection and the node leaves the view. Else raise `error`."""
        if not SYNC_UNREACHABLE.matches(error) or error.values["peer"] != name:
            raise error
        if name not in self._node.settings.witnesses and not self._wait_for(partial(self._is_gone, name)):
            raise error
        self._drop(name)

    def _drop(self, name: str) -> None:
        """Cut the connection to the node `name`, and report that the commit goes on without it."""
        if channel := self._channels.pop(name, None):
            channel.cut()
        self._answers.pop(name, None)
        if name not in self._node.settings.witnesses:
            self._on_step("skipped", name, {"is_gone": True})
