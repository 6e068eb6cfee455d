# SPDX-License-Identifier: Apache-2.0
"""Takes all nodes to a new version, by a two-phase commit that this node leads.

1. It takes the lock of every member of the view, in the order of their names. 2. It puts the version into its store.
3. Each node fetches, stages and validates it. 4. If none has refused, each switches.

A node that drops out of the view is not waited for: it gets no clients until it has caught up.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

from farmd.base.errors import FarmError
from farmd.base.net.rpc_format import Message
from farmd.findings.catalogue.sync import (
    NO_SUCH_VERSION,
    SYNC_BUSY,
    SYNC_FAILED,
    SYNC_INCOMPLETE,
    SYNC_NO_QUORUM,
    SYNC_SOURCE_LOST,
    SYNC_STALE,
    SYNC_UNREACHABLE,
)
from farmd.sync import copying, trees
from farmd.sync import peer_calls as calls
from farmd.sync.agent_calls import SyncRequest
from farmd.sync.changes import ChangeKind, Changes, first_of
from farmd.sync.node import SharedTree, SyncNode, SyncWork
from farmd.sync.sandbox import in_thread
from farmd.sync.transaction import Transaction
from farmd.sync.versions import Version, next_version, version_at
from farmd.sync.wire import SyncChannel

LOCK_S = 60.0
_LEAVES_S = 3.0
"""A node that has died is out of the view by then."""
_RESTART_S, _AGAIN_S = 20.0, 0.25
_POLL_S = 0.05
_SHOWN = 1000

NodeStep = Callable[[str, str, Message], None]
"""Gets a step, the node that has taken it, and its values."""


class Publication:
    """One command. Its methods raise FarmError."""

    def __init__(self, node: SyncNode, request: SyncRequest, on_step: NodeStep) -> None:
        self._node, self._request, self._on_step = node, request, on_step
        self._trees = node.chosen(request.paths)
        self._channels: dict[str, SyncChannel] = {}
        self._answers: dict[str, calls.LockAnswer] = {}
        self._offers: dict[str, tuple[Version, Changes | None]] = {}

    def compare(self) -> None:
        """Only report what `publish` would publish."""
        with self._node.locked(SyncWork.LOOKING, LOCK_S):
            for tree in self._trees:
                self._changes_of(tree)

    def publish(self) -> None:
        """Make this node's directories the next version."""
        self._lead(self._snapshot)

    def roll_back(self) -> None:
        """Make an earlier version the next one."""
        self._lead(self._rewind)

    def discard(self) -> None:
        """Undo what was changed on this node only."""
        node = self._node
        with node.locked(SyncWork.LOOKING, LOCK_S), Transaction(node, self._report) as transaction:
            for tree in (tree for tree in self._trees if node.ledger[tree.path].version):
                if self._changes_of(tree) or node.state_of(tree) == "unmounted":
                    transaction.restore(tree)
            transaction.prepare(may_overwrite=True)
            transaction.commit()

    def _report(self, step: str, **values: Any) -> None:
        self._on_step(step, self._node.me, values)

    # -- what is published ------------------------------------------------------------------------------------------

    def _changes_of(self, tree: SharedTree) -> Changes:
        node, live = self._node, tree.live
        node.refresh(tree, scan=self._request.scan or live.is_blind)
        if not (is_first := not node.ledger[tree.path].version):
            changes = dict(live.local)
        else:
            with node.failing(tree.path):
                names = [entry.name for entry in live.place.iterdir()] if live.place.exists() else []
            changes = {name: ChangeKind.ADDED for name in names if not trees.is_excluded(live.patterns, name)}
        if changes:
            shown = first_of(changes, _SHOWN)
            self._report("changes", path=tree.path, count=len(changes), changes=shown, is_first=is_first)
        return changes

    def _snapshot(self, transaction: Transaction, version: Version) -> None:
        node, found = self._node, {}
        for tree in self._trees:
            record = node.ledger[tree.path]
            if record.version and (loss := tree.live.loss(record)) and "empty" not in self._request.accept:
                raise SYNC_SOURCE_LOST.error(path=tree.path, state=loss, me=node.me, accept="empty")
            is_stale = self._is_stale(tree)
            if (changes := self._changes_of(tree)) or is_stale:
                found[tree.path] = changes
        for path, changes in found.items():
            delta = changes if node.ledger[path].version else None
            transaction.snapshot(node.trees[path], self._offer(path, version, delta, len(changes)), delta)

    def _rewind(self, transaction: Transaction, version: Version) -> None:
        node, number = self._node, self._request.version
        # An old certificate is of no use to somebody who only wants his pages back.
        named = [tree for tree in self._trees if self._request.paths or not tree.config.certbot]
        histories = {tree.path: history for tree in named if (history := node.ledger[tree.path].history)}
        known = [one for path in histories for one in histories[path]]
        if number:
            known = [one for record in node.ledger.records.values() for one in record.history if one.number == number]
        if not known:
            raise NO_SUCH_VERSION.error(version=number, previous=not number, me=node.me)
        goals = {}
        for path, history in histories.items():
            if not number:
                goal = history[-1] if history[-1] < max(known) else next(iter(history[-2:-1]), None)
            else:
                goal = version_at(history, max(known).at_ns)
            if goal is None:
                raise NO_SUCH_VERSION.error(version=number, previous=not number, path=path, me=node.me)
            goals[path] = goal
        for path, goal in goals.items():
            tree = node.trees[path]
            if undone := [one for one in histories[path] if one > goal]:
                self._is_stale(tree)
                node.refresh(tree, scan=tree.live.is_blind)
                with node.failing(path):
                    changes = tree.store.changed_by(undone)
                self._report("rewinding", path=path, version=goal.number)
                noted = replace(version, note=version.note or f"rollback to {number or goal.number}")
                transaction.rewind(tree, self._offer(path, noted, changes, len(changes)), undone, changes)

    def _is_stale(self, tree: SharedTree) -> bool:
        """Whether this node lacks the newest version. Raises Refused unless that was accepted."""
        record = self._node.ledger[tree.path]
        if record.newest > record.version and "stale" not in self._request.accept:
            values = {"version": record.version.number, "newest": record.newest.number, "origin": record.newest.node}
            raise SYNC_STALE.error(path=tree.path, me=self._node.me, accept="stale", **values)
        return record.newest > record.version

    def _offer(self, path: str, version: Version, changes: Changes | None, count: int) -> Version:
        version = replace(version, parent_ns=self._node.ledger[path].version.at_ns, changes=count)
        self._offers[path] = version, changes
        return version

    # -- how all nodes get it ---------------------------------------------------------------------------------------

    def _lead(self, fill: Callable[[Transaction, Version], None]) -> None:
        node, request = self._node, self._request
        with ExitStack() as locks:
            until_s = time.monotonic() + _RESTART_S * node.settings.slack
            while (obstacle := self._lock_all(locks)) is not None:
                locks.close()
                if time.monotonic() > until_s:
                    raise obstacle
                time.sleep(_AGAIN_S)
            known = (record.newest for record in node.ledger.records.values())
            node.pending = version = next_version(known, time.time_ns(), node.me, request.by, request.note)
            transaction = locks.enter_context(Transaction(node, self._report))
            fill(transaction, version)
            if not self._offers:
                self._report("unchanged", version=max(node.versions().held.values(), default=Version()).number)
                return
            self._prepare_all(transaction)
            self._members()
            self._commit_all(transaction, version)

    def _members(self) -> frozenset[str]:
        """The view. farmd may be restarting, so this waits for a moment."""
        if not self._wait_for(lambda: bool(self._node.members)):
            raise SYNC_NO_QUORUM.error(me=self._node.me)
        return self._node.members

    def _wait_for(self, condition: Callable[[], bool]) -> bool:
        until_s = time.monotonic() + _LEAVES_S * self._node.settings.slack
        while not (is_so := condition()) and time.monotonic() < until_s:
            time.sleep(_POLL_S)
        return is_so

    def _lock_all(self, locks: ExitStack) -> FarmError | None:
        """Returns what may pass in a moment: a node has died, or its agent restarts with a new configuration."""
        node, members = self._node, self._members()
        self._channels.clear()
        self._answers.clear()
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
            theirs = answer.versions
            node.ledger.hear(theirs.newest)
            for tree in self._trees:
                if node.settings.holds(name, tree.config) and tree.path not in theirs.held:
                    return SYNC_FAILED.error(path=tree.path, me=name, cause="its configuration lacks this path")
        # A node that has joined meanwhile may have asked the others before they were locked.
        return None if self._members() <= members else SYNC_BUSY.error(me=node.me, work="nodes that join")

    def _prepare_all(self, transaction: Transaction) -> None:
        node, may_overwrite = self._node, "overwrite" in self._request.accept
        offers = {}
        for path, (version, changes) in self._offers.items():
            with node.failing(path):
                owners = copying.owners_of(node.trees[path].store.tree, changes)
            offers[path] = calls.NewVersion(version, changes, owners)
        work: dict[str, Callable[[], Any]] = {node.me: partial(transaction.prepare, may_overwrite=may_overwrite)}
        for name, answer in list(self._answers.items()):
            held = answer.versions.held
            is_level = all(held[path] == node.ledger[path].version for path in self._offers if path in held)
            if is_level and answer.is_ready:
                work[name] = partial(self._ask, name, calls.PrepareVersions(offers, may_overwrite))
            else:
                self._on_step("skipped", name, {"is_gone": False})
        prepared = self._gather(work)
        self._answers = {name: answer for name, answer in self._answers.items() if name in prepared}

    def _commit_all(self, transaction: Transaction, version: Version) -> None:
        node, failures = self._node, {}
        newest = {path: offer[0] for path, offer in self._offers.items()}

        def commit(name: str) -> None:
            try:
                transaction.commit() if name == node.me else self._ask(name, calls.CommitVersions())
            except FarmError as error:
                failures[name] = error
            else:
                if name not in node.settings.witnesses:
                    self._on_step("switched", name, {"version": version.number})

        self._gather({name: partial(commit, name) for name in (node.me, *self._answers)})
        if failures.keys() >= {node.me, *self._answers} and node.ledger[next(iter(newest))].version != version:
            raise failures[node.me]
        node.ledger.hear(dict.fromkeys(newest, version))
        for name in self._channels.keys() - self._answers.keys():  # They must give their clients away now.
            self._gather({name: partial(self._ask, name, calls.ExchangeVersions(newest))}, is_needed=False)
        data = {"version": version.number, "paths": list(newest), "by": version.by}
        node.emit("sync.published", f"version {version.number} of {', '.join(newest)} is published", data)
        for name, error in failures.items():
            try:
                self._excuse(name, error)
            except FarmError:
                raise SYNC_INCOMPLETE.error(version=version.number, peer=name, cause=error.cause) from error
        self._report("published", version=version.number, paths=list(newest))

    def _ask(self, name: str, call: calls.SyncPeerCall[Any]) -> None:
        self._channels[name].ask(call, on_step=lambda one: self._on_step(one.step, name, one.values))

    def _gather(self, work: dict[str, Callable[[], Any]], *, is_needed: bool = True) -> dict[str, Any]:
        """Run one call for each node at once. Returns the results of the nodes that have not left the view."""
        running: dict[str, Future[Any]] = {name: in_thread(call) for name, call in work.items()}
        while wait(running.values(), _POLL_S).not_done:
            for name in (name for name in running if name in self._channels and self._is_gone(name)):
                self._channels[name].cut()
        results = {}
        for name, future in running.items():
            try:
                results[name] = future.result()
            except FarmError as error:
                if is_needed:
                    self._excuse(name, error)
        return results

    def _is_gone(self, name: str) -> bool:
        return bool(members := self._node.members) and name not in members

    def _excuse(self, name: str, error: FarmError) -> None:
        """Go on without a node whose connection has failed, if it leaves the view. Else raise `error`."""
        if not SYNC_UNREACHABLE.matches(error) or error.values["peer"] != name:
            raise error
        self._channels.pop(name, None)
        if name not in self._node.settings.witnesses:
            if not self._wait_for(partial(self._is_gone, name)):
                raise error
            self._on_step("skipped", name, {"is_gone": True})
