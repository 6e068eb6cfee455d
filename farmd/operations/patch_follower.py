# SPDX-License-Identifier: Apache-2.0
"""farmctl's end of a patch: it shows the steps of the operation, which runs in a unit on one of the nodes."""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial

from farmd.base.errors import FarmError, PeerError
from farmd.base.phrases import listed
from farmd.findings.catalogue.patching import NO_PATCH, PATCH_DIED, PATCH_NODE_SILENT
from farmd.model.patching import HEALTHY_S, PatchData
from farmd.operations.clients import Clients
from farmd.operations.progress import Progress, Steps, is_restarting, retry, wait
from farmd.operations.record import replay

_POLL_S = 0.5
_ANSWER_S = 20.0
_SHUTDOWN_S = 120.0
"""The operation ends some time before the farmd of a node that shuts down."""


def resume_patch(cluster: Clients) -> Steps[None]:
    """Find the newest patch on any node, resume it if it has stopped, and yield its steps."""
    states: dict[str | None, PatchData] = {}
    silent: list[str] = []

    def is_found() -> bool:
        """Ask all nodes for their last patch, and return whether the newest patch is known.

        A new patch replaces each unfinished one. So only if all are done can a silent node have a newer one.
        """
        silent.clear()
        for member in cluster.client().status().data["members"]:
            node = None if member["self"] else member["name"]
            try:
                states[node] = cluster.on(node).client().patch().data
            except FarmError as error:
                if _is_away(error):
                    silent.append(member["name"])
                elif node is None:
                    raise
        return not silent or any(state["begun_at"] and not state["is_done"] for state in states.values())

    what, why = "a node that may have the patch", lambda: f": {listed(silent)}"
    if not (yield from wait(is_found, HEALTHY_S, what=what, why=why, every_s=2 * _POLL_S, ignores=())):
        raise PATCH_NODE_SILENT.error(nodes=silent)
    if not any(state["begun_at"] for state in states.values()):
        raise NO_PATCH.error()
    patch_node = cluster.on(max(states, key=lambda node: states[node]["begun_at"]))
    patch_node.patient(_ANSWER_S).client().steer_patch("resume")
    yield from follow_patch(patch_node)


def follow_patch(cluster: Clients) -> Steps[None]:
    """Yield the steps of the last patch on the node of `cluster` until it ends, and raise its error if it fails.

    Ctrl-C asks farmd to cancel the patch, whose remaining steps are still yielded.
    """
    follower = _PatchFollower(cluster)
    try:
        yield from follower.follow()
    except KeyboardInterrupt:
        if follower.has_ended:
            raise
        with suppress(FarmError):
            text = cluster.client().steer_patch("cancel").data["text"]
            yield Progress("cancel", f"{text}. After another Ctrl-C, that goes on without farmctl", kind="remark")
        yield from follower.follow()


class _PatchFollower:
    """Polls one node's farmd for the steps of its patch, and remembers how many it has seen."""

    def __init__(self, cluster: Clients) -> None:
        self._client = cluster.client()
        self._run = ""
        self._seen = 0
        self._rebooting = ""
        self.has_ended = False

    def follow(self) -> Steps[None]:
        """Yield the patch's new steps until it ends, across reboots. Raises FarmError if its process dies."""
        alive_s = time.monotonic()
        while not self.has_ended:
            answer = retry(partial(self._client.patch, self._run, self._seen), HEALTHY_S, _is_away, _POLL_S)
            if answer.data["run"] != self._run:
                self._run, self._seen, self._rebooting = answer.data["run"], 0, ""
            for step in answer.data["steps"]:
                self._seen += 1
                self.has_ended = bool(step["outcome"])
                if step["step"] == "reboot":
                    self._rebooting = step["node"]
                yield replay(step)
            if answer.data["is_running"] or self.has_ended:
                alive_s = time.monotonic()
            elif self._rebooting != answer.node or time.monotonic() > alive_s + _SHUTDOWN_S:
                raise PATCH_DIED.error(node=answer.node)
            time.sleep(0 if self.has_ended else _POLL_S)


def _is_away(error: FarmError) -> bool:
    """Return whether `error` only means that a node's farmd is restarting or cannot be reached."""
    return is_restarting(error) or isinstance(error, PeerError)
