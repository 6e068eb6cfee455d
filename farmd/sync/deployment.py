# SPDX-License-Identifier: Apache-2.0
"""The files' side of `farmctl deploy`: stages a folder on all nodes, and switches each when it is told to.

Until the commit the release is no version. So no node can catch up to it, and any node that loses this one goes back.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue

from farmd.base.envelope import error_data
from farmd.base.errors import FarmError
from farmd.config.shared_paths import overlap
from farmd.findings.catalogue.sync import (
    DEPLOY_ABANDONED,
    DEPLOY_BEFORE_SYNC,
    DEPLOY_IN_UPGRADE,
    NOT_A_RELEASE,
    NOT_SHARED,
    SYNC_PATH_UNFIT,
)
from farmd.sync import peer_calls as calls
from farmd.sync import trees
from farmd.sync.agent_calls import SyncRequest
from farmd.sync.coordinator import LOCK_S, CommitCoordinator, NodeStep
from farmd.sync.in_use import below
from farmd.sync.manifest import Manifest
from farmd.sync.node import SharedTree, SyncNode, SyncWork
from farmd.sync.publication import report_changes

ABANDONED_S = 15.0
"""It ends if nobody has asked for its job for so long. That is before a node's clients come back by themselves."""
_POLL_S = 0.1


class ReleaseJob:
    """One deployment. Its methods raise FarmError."""

    def __init__(self, node: SyncNode, request: SyncRequest, on_step: NodeStep) -> None:
        self._node = node
        self._request = request
        self._on_step = on_step
        self._tree, self._site = _target(node, request.paths[0] if request.paths else "")
        self._all = CommitCoordinator(node, [self._tree], request, on_step)
        self.commands: SimpleQueue[tuple[str, str]] = SimpleQueue()
        """Each is one of `STEERING`, and a node."""
        self.asked_s = time.monotonic()

    def compare(self) -> None:
        """Only report what `deploy` would change."""
        with self._node.locked(SyncWork.LOOKING, LOCK_S), self._all.transaction:
            self._read()

    def deploy(self) -> None:
        """Stage the release, and then follow `commands`."""
        nodes = self._all
        with nodes.locked():
            nodes.is_stale(self._tree)
            manifest, change_count = self._read()
            if change_count:
                version = nodes.next_version(self._tree, change_count)
                nodes.transaction.take(self._tree, version, manifest, self._site)
                nodes.offer(self._tree, version, manifest, self._site)
            if outdated := nodes.outdated():
                raise DEPLOY_IN_UPGRADE.error(nodes=outdated)
            if not nodes.prepare():
                return
            nodes.report("prepared", version=version.number, path=self._tree.path, nodes=nodes.holders())
            if self._follow_commands():
                nodes.conclude(nodes.commit())
            else:
                nodes.ask(nodes.holders(), calls.RevertSwitch(), nodes.transaction.revert)
                raise DEPLOY_ABANDONED.error(path=self._tree.path)

    def _read(self) -> tuple[Manifest, int]:
        """Return the next version, and how many names it changes."""
        node = self._node
        tree = self._tree
        node.refresh(tree, scan=tree.live.is_blind)
        if (base := node.current(tree)) is None:
            raise DEPLOY_BEFORE_SYNC.error(path=tree.path)
        if loss := tree.live.loss(node.ledger[tree.path]):
            raise SYNC_PATH_UNFIT.error(path=tree.path, state=loss, me=node.me)
        with node.failing(tree.path):
            source = self._source()
            manifest = self._all.transaction.record(tree, source, lambda one: one.release(base, self._site))
            changes = manifest.changes_since(base)
        report_changes(self._all.report, tree, changes, is_first=False)
        return manifest, len(changes)

    def _source(self) -> Path:
        given = self._request.source
        source = Path(os.path.realpath(given))
        if not os.path.isabs(given) or not source.is_dir():
            cause = f"{self._node.me} has no such directory"
        elif overlap(source, self._tree.live.real):
            cause = f"it overlaps {self._tree.path}, which clients are served from"
        elif not trees.has_entries(source, self._tree.live.patterns) and "empty" not in self._request.accept:
            cause = "it is empty, so it would erase the site"
        else:
            return source
        raise NOT_A_RELEASE.error(source=given, cause=cause)

    def _follow_commands(self) -> bool:
        """Return whether to commit."""
        is_sound = True
        while time.monotonic() - self.asked_s < ABANDONED_S:
            self._all.drop_gone()
            with suppress(Empty):
                command, name = self.commands.get(timeout=_POLL_S)
                if command == "revert" or (command == "switch" and is_sound):
                    is_sound &= self._steer(command, name) and command == "switch"
                else:
                    return is_sound and command == "commit"
        return False

    def _steer(self, command: str, name: str) -> bool:
        """Switch or revert one node, and report how that went. Returns False if it has failed."""
        nodes = self._all
        try:
            if command == "switch":
                nodes.members()
                done = nodes.ask([name], calls.SwitchTentatively(), nodes.transaction.switch_tentatively)
            else:
                done = nodes.ask([name], calls.RevertSwitch(), nodes.transaction.revert)
        except FarmError as error:
            self._on_step("steered", name, {"command": command, "failure": error_data(error)})
            return False
        self._on_step("steered", name, {"command": command, "is_gone": name not in done})
        return True


def _target(node: SyncNode, target: str) -> tuple[SharedTree, str]:
    """Return the shared path that holds `target`, and its name there."""
    for tree in node.trees.values():
        for top in (Path(tree.path), tree.live.place):
            with suppress(ValueError):
                site = below(Path(os.path.normpath(target)), top)
                if not trees.is_excluded(tree.live.patterns, site):
                    return tree, site
    raise NOT_SHARED.error(path=target, known=list(node.trees))
