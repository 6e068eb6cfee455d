# SPDX-License-Identifier: Apache-2.0
"""Has farmd run a deployment in a unit of its own, and follows it. Whoever follows may vanish, and come back."""

from __future__ import annotations

from dataclasses import asdict, replace
from functools import partial
from typing import Any

from farmd.base.errors import BadRequest
from farmd.findings.catalogue.releases import DEPLOYMENT_DIED
from farmd.model.rolling import ReleaseOrder
from farmd.operations.clients import Clients
from farmd.operations.progress import Progress, Steps, is_restarting, retry
from farmd.operations.record import replay
from farmd.operations.sync import FollowedJob, sync

LATEST = "latest"
_BEGIN_S = 20.0
_RESTART_S = 60.0
_AGAIN_S = 0.2


def begin(cluster: Clients, order: ReleaseOrder) -> str:
    """Ask farmd to start the deployment `order` in a unit of its own, and return the deployment's name."""
    return cluster.patient(_BEGIN_S).client().begin_deployment(**asdict(order)).data["deployment"]


def publish_or_roll_back(cluster: Clients, order: ReleaseOrder, *, scan: bool = False) -> Steps[None]:
    """Publish or roll back shared paths as `order` says, and yield the progress.

    This goes node by node if the sync agent asks for that, and otherwise on all nodes at once. With `scan`, the agent
    looks at every file for changes, not only at those that inotify names.
    """
    wanted: dict[str, Any] = {"version": order.version, "note": order.note, "accept": order.accept, "scan": scan}
    try:
        job = FollowedJob(cluster, order.action, order.paths or (), prefers_turns=True, **wanted)
    except BadRequest:  # As from a node of release 8c51dd8b.
        yield from sync(cluster, order.action, order.paths or (), **wanted)
        return
    yield from job.follow()
    if any(step["step"] == "needs-turns" for step in job.steps):
        yield from attach(cluster, begin(cluster, replace(order, force=True)))
    else:
        yield job.result()


def attach(cluster: Clients, deployment: str = LATEST) -> Steps[None]:
    """Yield a deployment's steps from its start to its end, and raise its failure. Ctrl-C undoes the deployment."""
    follower = _Follower(cluster, deployment)
    try:
        yield from follower.follow()
    except KeyboardInterrupt:
        if follower.has_ended:
            raise
        retry(partial(cluster.client().cancel_deployment, follower.deployment), _RESTART_S, is_restarting, _AGAIN_S)
        text = "undoing it. A command that runs is left to end. After another Ctrl-C, that goes on without farmctl"
        yield Progress("cancel", text, kind="remark")
        yield from follower.follow()


class _Follower:
    """Polls farmd for the steps of one deployment, and remembers how many it has seen."""

    def __init__(self, cluster: Clients, deployment: str) -> None:
        self._client = cluster.client()
        self._seen = 0
        self.deployment = deployment
        self.has_ended = False

    def follow(self) -> Steps[None]:
        """Yield the deployment's new steps until it ends. Raises FarmError if its process dies before that."""
        while True:
            ask = partial(self._client.deployment, self.deployment, self._seen)
            answer = retry(ask, _RESTART_S, is_restarting, _AGAIN_S)
            self.deployment = answer.data["deployment"]
            for step in answer.data["steps"]:
                self._seen += 1
                self.has_ended = bool(step["outcome"])
                yield replay(step)
            if self.has_ended:
                return
            if not answer.data["is_running"]:
                raise DEPLOYMENT_DIED.error(node=answer.node)
