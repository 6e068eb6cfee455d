# SPDX-License-Identifier: Apache-2.0
"""Steers the sync agent's job for a deployment. `deploy` decides when each node switches."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Self

from farmd.base.errors import FarmError, error_from
from farmd.operations.clients import Clients
from farmd.operations.progress import Steps, is_restarting, retry, run
from farmd.operations.sync import FollowedJob

_ALIVE_S = 2.0
_RESTART_S = 10.0
_AGAIN_S = 0.2


class StagedRelease:
    """The folder `source`, staged for `target` on all nodes. If its block ends before `commit`, all nodes go back."""

    def __init__(
        self, cluster: Clients, source: str, target: str, *, note: str = "", accept: Sequence[str] | None = None
    ) -> None:
        self._cluster = cluster
        self._wanted = {"source": str(source), "note": note, "accept": list(accept or ())}
        self._ended = threading.Event()
        self.path = str(target)
        """After `prepare`, the shared path."""
        self.nodes: list[str] = []
        self.version = 0

    def __enter__(self) -> Self:
        self._job = FollowedJob(self._cluster, "deploy", [self.path], **self._wanted)
        threading.Thread(target=self._keep_alive, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        if not self._job.is_over:
            with suppress(FarmError):  # Without us, the job ends by itself.
                self._send("abort")
                if self.nodes:
                    run(self._job.follow())

    def _keep_alive(self) -> None:
        while not self._ended.wait(_ALIVE_S):
            with suppress(FarmError):
                self._cluster.client().sync_job(self._job.name, len(self._job.steps))

    def prepare(self) -> Steps[bool]:
        """Wait until all nodes have staged and validated it. Returns False if it changes nothing."""
        step = yield from self._job.follow(lambda one: one["step"] == "prepared")
        if step is None:
            yield self._job.result()
        else:
            self.path = step["values"]["path"]
            self.nodes = step["values"]["nodes"]
            self.version = step["values"]["version"]
        return step is not None

    def switch(self, node: str) -> Steps[bool]:
        """Switch and reload one node. Returns False if it has left the cluster."""
        return self._steer("switch", node)

    def revert(self, node: str) -> Steps[bool]:
        """Undo `switch`, also one that has failed."""
        return self._steer("revert", node)

    def commit(self) -> Steps[None]:
        """Make it the next version. The nodes that have not switched do so now."""
        self._send("commit")
        yield from self._job.follow()
        yield self._job.result()

    def _steer(self, command: str, node: str) -> Steps[bool]:
        self._send(command, node)
        step = yield from self._job.follow(lambda one: (one["node"], one["values"].get("command")) == (node, command))
        if step is not None and "failure" in step["values"]:
            raise error_from(step["values"]["failure"])
        return step is not None and not step["values"]["is_gone"]

    def _send(self, command: str, node: str = "") -> None:
        call = partial(self._cluster.client().steer_sync, self._job.name, command, node)
        retry(call, _RESTART_S, is_restarting, _AGAIN_S)
