# SPDX-License-Identifier: Apache-2.0
"""Steers a job of the sync agent from node to node. `deploy` decides when each node switches."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Self

from farmd.base.errors import FarmError, error_from
from farmd.control.operations import clock
from farmd.control.operations.clients import Clients
from farmd.control.operations.deploying.sync import FollowedJob
from farmd.control.operations.progress import Steps, is_restarting, retry, run

_ALIVE_S = 2.0
_RESTART_S = 10.0
_AGAIN_S = 0.2


class StagedRelease:
    """New versions of shared paths, staged on all nodes. If its block ends before `commit`, all nodes go back."""

    def __init__(self, cluster: Clients, action: str, paths: Sequence[str], **wanted: Any) -> None:
        """Prepare a sync job that begins on entering the block. The arguments are those of `Client.begin_sync`."""
        self._cluster = cluster
        self._begin = partial(FollowedJob, cluster, action, paths, **wanted)
        self._may_migrate = not wanted.get("is_migration_empty")
        self._is_new = action != "rollback"
        """The history lists a new release that fails. A rollback that fails is still to be done."""
        self.paths: list[str] = []
        """This and the rest are known after `prepare`."""
        self.nodes: list[str] = []
        self.version = 0
        self.failing: dict[str, set[tuple[str, str]]] = {}
        """By node, the modules and checks that failed before any switch."""
        self.is_loaded = False
        """A switch reloads or restarts something."""

    def __enter__(self) -> Self:
        """Begin the sync job, and keep polling it, so that the agent does not take the operation for dead."""
        self._job = self._begin()
        client, job = self._cluster.client(), self._job
        self._end_polling = clock.repeat(lambda: client.sync_job(job.name, len(job.steps)), _ALIVE_S)
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        """Abort the sync job unless it is over, and wait until all nodes have gone back. Errors are ignored."""
        self._end_polling()
        if not self._job.is_over:
            with suppress(FarmError):  # Without us, the job ends by itself.
                cause = f"{error.subject}: {error.cause}" if isinstance(error, FarmError) else "it was cancelled"
                self._send("abort", cause=cause if self._is_new else "")
                run(self._job.follow())

    @property
    def has_migrated(self) -> bool:
        """Whether a node has begun a migration that may have changed something."""
        commands = (step["values"]["key"] for step in self._job.steps if step["step"] == "command")
        return self._may_migrate and any(key in ("migrate", "migrate_command") for key in commands)

    def prepare(self) -> Steps[bool]:
        """Wait until all nodes have staged and validated the release. Return False if it changes nothing.

        Otherwise `paths`, `nodes`, `version`, `failing` and `is_loaded` are set. Raises the sync job's failure.
        """
        step = yield from self._job.follow(lambda step: step["step"] == "prepared")
        if step is None:
            yield self._job.result()
            return False
        values = step["values"]
        self.paths = values["paths"]
        self.nodes = values["nodes"]
        self.version = values["version"]
        self.is_loaded = values["is_loaded"]
        for node, checks in values["failing"].items():
            self.failing[node] = {(module, check) for module, check in checks}
        return True

    def switch(self, node: str) -> Steps[bool]:
        """Switch `node` to the release, and let its programs load the files. Return False if it has
        left the cluster.
        """
        return self._steer("switch", node)

    def revert(self, node: str) -> Steps[bool]:
        """Undo a `switch` of `node`, even a failed one. Return False if the node has left the cluster."""
        return self._steer("revert", node)

    def commit(self) -> Steps[None]:
        """Make the release the next version. The nodes that have not switched do so now."""
        self._send("commit")
        yield from self._job.follow()
        yield self._job.result()

    def _steer(self, command: str, node: str) -> Steps[bool]:
        """Send `command` for `node` to the sync job and wait for its outcome. Return False if the node is gone."""
        self._send(command, node)
        step = yield from self._job.follow(
            lambda step: (step["step"], step["node"], step["values"].get("command")) == ("steered", node, command)
        )
        if step is not None and "failure" in step["values"]:
            raise error_from(step["values"]["failure"])
        return step is not None and not step["values"]["is_gone"]

    def _send(self, command: str, node: str = "", cause: str = "") -> None:
        """Send `command` to the sync job, retrying while farmd restarts.

        `node` is the node to switch or revert, and `cause` is the reason for an `abort`.
        """
        call = partial(self._cluster.client().steer_sync, self._job.name, command, node, cause)
        retry(call, _RESTART_S, is_restarting, _AGAIN_S)
