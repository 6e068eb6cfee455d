# SPDX-License-Identifier: Apache-2.0
"""Switches the nodes to prepared versions one after the other, as an operation commands it.

Until the commit these are no versions. So no node can catch up to them, and any node that loses this one goes back.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue

from farmd.base.envelope import error_data
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.releases import MIGRATION_CUT_OFF
from farmd.base.findings.catalogue.sync import DEPLOY_ABANDONED
from farmd.files.shared_paths import peer_calls as calls
from farmd.files.shared_paths.check_results import ResultsByNode
from farmd.files.shared_paths.coordinator import CommitCoordinator, NodeStep

ABANDONED_S = 15.0
"""It ends if nobody has asked for its job for so long. That is before a node's clients come back by themselves."""
_POLL_S = 0.1


class SteeredTurns:
    """Receives a rolling operation's commands for one sync job, and switches or reverts the nodes that they name."""

    def __init__(self, on_step: NodeStep) -> None:
        self._on_step = on_step
        self.commands: SimpleQueue[tuple[str, str]] = SimpleQueue()
        """Each is one of `STEERING`, with a node or with the cause of an `abort`."""
        self.asked_s = time.monotonic()
        self._unmigrated: set[str] = set()

    def follow(self, nodes: CommitCoordinator, checks: ResultsByNode, migrates: Collection[str] = ()) -> None:
        """Report the versions in `nodes` as prepared, then carry out the rolling operation's `commands` until it
        commits.

        `checks` are the checks' outcomes before any switch. If the operation aborts or goes silent, the nodes go back,
        and FarmError is raised. `migrates` are paths whose `migrate` runs although their version is not marked.
        """
        path, offer = next(iter(nodes.offers.items()))
        migrations = {*migrates, *(path for path, offer in nodes.offers.items() if offer.version.has_migration)}
        self._unmigrated = set(migrations)
        failing = {}
        for name, outcomes in checks.items():
            failing[name] = [[outcome["module"], outcome["check"]] for outcome in outcomes if not outcome["passes"]]
        nodes.report(
            "prepared",
            version=offer.version.number,
            path=path,
            paths=list(nodes.offers),
            nodes=nodes.holders(),
            failing=failing,
            is_loaded=nodes.transaction.is_loaded(),
        )
        command, cause = self._await_end(nodes)
        if command == "commit":
            nodes.conclude(nodes.commit())
            return
        if command == "abort" or not nodes.transaction.roll:
            nodes.abort(cause, has_migrated=self._unmigrated != migrations)
        else:
            nodes.hang_up()  # Each node then goes back in a turn of its own.
        raise DEPLOY_ABANDONED.error(path=path)

    def _await_end(self, nodes: CommitCoordinator) -> tuple[str, str]:
        """Carry out switch and revert commands until the job ends, and return the final command and its cause.

        The command is `commit`, `abort`, or "" if the operation has gone silent. After a failed switch or any revert, a
        switch or commit counts as `abort`.
        """
        is_sound = True
        while time.monotonic() - self.asked_s < ABANDONED_S:
            nodes.drop_gone()
            with suppress(Empty):
                command, word = self.commands.get(timeout=_POLL_S)
                if command == "revert" or (command == "switch" and is_sound):
                    is_sound &= self._steer(nodes, command, word) and command == "switch"
                elif command == "commit" and is_sound:
                    return command, ""
                else:
                    return "abort", word if command == "abort" else ""
        return "", ""

    def _steer(self, nodes: CommitCoordinator, command: str, name: str) -> bool:
        """Carry out `command`, `switch` or `revert`, on the node `name` and report it. Return False
        if it has failed.
        """
        try:
            if command == "switch":
                has_answered = self._switch(nodes, name)
            else:
                has_answered = name in nodes.ask([name], calls.RevertSwitch(), nodes.transaction.revert)
        except FarmError as error:
            self._on_step("steered", name, {"command": command, "failure": error_data(error)})
            return False
        self._on_step("steered", name, {"command": command, "is_gone": not has_answered})
        return True

    def _switch(self, nodes: CommitCoordinator, name: str) -> bool:
        """Switch the node `name` tentatively, with the migrations that no node has run yet.

        Return False if the node has left the cluster. Raises FarmError if the switch fails, or the node is lost during
        a migration.
        """
        nodes.members()
        migrates = sorted(self._unmigrated & nodes.paths_of(name))
        self._unmigrated.difference_update(migrates)
        switch_here = partial(nodes.transaction.switch_tentatively, migrates)
        has_answered = name in nodes.ask([name], calls.SwitchTentatively(migrates), switch_here)
        if migrates and not has_answered:  # Another node must not run it a second time.
            raise MIGRATION_CUT_OFF.error(node=name)
        return has_answered
