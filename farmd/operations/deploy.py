# SPDX-License-Identifier: Apache-2.0
"""Publishes a folder node by node. Each node is checked before it has clients again, and a failure undoes it all."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.phrases import counted, listed
from farmd.findings.catalogue import rolling as found
from farmd.findings.catalogue.sync import NOTHING_IS_SHARED
from farmd.model.rolling import CanaryData
from farmd.operations.clients import Clients
from farmd.operations.progress import Progress, Steps, wait
from farmd.operations.release import StagedRelease
from farmd.operations.roll_leases import NodeGone
from farmd.operations.rolling import Roll, RollPace, well_served

_RELOAD_S = 0.3
"""A reload command may only send a signal. A probe right after it would ask the old workers."""
_JUDGE_S = 0.5
_BACK_S = 5.0
"""On the way back, requests and checks get no longer than this: other nodes may still serve a bad release."""


@dataclass(frozen=True, slots=True)
class Canary:
    """The first node gets `percent` of all clients for `seconds`."""

    percent: int
    seconds: float


@dataclass(frozen=True, slots=True)
class DeployTarget:
    """The directory that is replaced, and the shared path that it is in, as the configuration writes that."""

    directory: str
    shared: str


def find_target(cluster: Clients, source: str, target: str | None) -> DeployTarget:
    """Return what `source` replaces. Without a `target` that is the only shared path, if `source` looks like it."""
    answer = cluster.client().sync()
    shared = {one["directory"]: one["path"] for one in answer.data["paths"] if not one["is_certbots"]}
    if not shared:
        raise NOTHING_IS_SHARED.error(me=answer.node)
    if target is None:
        target, *others = shared
        if others or not _resembles(source, target):
            raise found.DEPLOY_TARGET_NEEDED.error(source=source, known=shared)
    for directory, path in shared.items():
        if Path(target).is_relative_to(directory):
            return DeployTarget(target, path)
    raise found.DEPLOY_TARGET_UNSHARED.error(target=target, known=shared)


def _resembles(source: str, directory: str) -> bool:
    """Return whether `source` has most of the names in `directory`. One site must not replace all of /var/www."""
    try:
        present = set(os.listdir(directory))
        return not present or 2 * len(present.intersection(os.listdir(source))) > len(present)
    except OSError:
        return False


def deploy(
    cluster: Clients,
    source: str,
    target: DeployTarget,
    pace: RollPace,
    canary: Canary | None = None,
    *,
    note: str = "",
    accept: Sequence[str] = (),
) -> Steps[None]:
    """Make the files of `source` the next version of `target`."""
    # The release ends first, so a node that could not go back in its turn does so before it gets clients.
    with (
        Roll(cluster, f"deployment of {target.directory}", pace, path=target.shared) as roll,
        StagedRelease(cluster, source, target.directory, note=note, accept=list(accept)) as release,
    ):
        roll.refuse_older()
        if (yield from release.prepare()):
            yield from _Rollout(roll, release, pace, canary).run()


class _Rollout:
    """Switches the nodes to a release that all have staged."""

    def __init__(self, roll: Roll, release: StagedRelease, pace: RollPace, canary: Canary | None) -> None:
        self._roll = roll
        self._leases = roll.leases
        self._release = release
        self._pace = pace
        self._canary = canary
        self._switched: list[str] = []
        self._draining = ""
        self._out = ""
        """The switched node that has no clients."""
        self._is_proven = False
        """A node that serves the release has passed its checks."""

    def run(self) -> Steps[None]:
        nodes = [node for node in self._roll.nodes if node in self._release.nodes]
        if self._canary is not None:
            serving = [node for node in nodes if well_served(self._leases.held[node])]
            if len(serving) < 2:
                raise found.CANARY_ALONE.error()
            nodes.sort(key=lambda node: node not in serving)
            self._measure()  # It is refused where farmd sees no traffic.
        try:
            yield from self._roll.each(nodes, self._take_turn)
        except (FarmError, KeyboardInterrupt):
            yield from self._go_back()
            raise
        yield from self._release.commit()

    def _take_turn(self, node: str) -> Steps[None]:
        self._draining = node
        yield from self._roll.take_out(node, is_harmless=self._is_proven)
        self._draining = ""
        self._out = node
        self._switched.append(node)
        if not (yield from self._release.switch(node)):
            raise NodeGone
        yield Progress("switch", f"{node}: has switched to the release", node)
        time.sleep(_RELOAD_S)
        if checks := (yield from self._roll.check(node)):
            yield Progress("checked", f"{node}: has passed {counted(checks, 'check')}", node, {"count": checks})
        else:
            yield Progress("unchecked", f"no check on {node} has looked at the release", node, kind="warning")
        self._out = ""
        if self._canary is not None:
            yield from self._try(node, self._canary)
            self._canary = None
        yield from self._roll.give_back(node)
        self._is_proven |= bool(checks and well_served(self._leases.state(node)))

    def _measure(self) -> None:
        for node in self._leases.held:
            with suppress(NodeGone):
                self._leases.steer(node, "measure")

    def _try(self, node: str, canary: Canary) -> Steps[None]:
        """Give the node a small share. Failed requests end the trial at once, and slow ones count at its end."""

        def judge() -> CanaryData:
            return self._leases.ask(node, lambda it: it.canary(self._leases.ident)).data

        def watch() -> Steps[bool]:
            if cause := judge()["failure"]:
                raise found.CANARY_FAILED.error(node=node, cause=cause)
            if not well_served(self._leases.state(node)):
                yield from self._roll.check(node, 0)
            return False

        self._measure()
        yield from self._roll.give_back(node, canary.percent)
        yield Progress("canary", f"{node}: gets {canary.percent} % of the clients for {canary.seconds:g} s", node)
        yield from wait(watch, canary.seconds, what=f"the canary {node}", every_s=_JUDGE_S, ignores=())
        verdict = judge()
        if cause := verdict["failure"] or verdict["slowness"]:
            raise found.CANARY_FAILED.error(node=node, cause=cause)
        yield from self._roll.check(node)
        clients = counted(verdict["clients"], "client")
        if verdict["is_conclusive"] and (unseen := verdict.get("without_statuses")):
            text = (
                f"{node}: its {clients} got answers in time, but farmd saw no HTTP statuses of {listed(unseen)}, so "
                "error pages would have passed. HTTPS needs the site's access log: see `farmctl help own-service`"
            )
            yield Progress("judged", text, node, verdict, kind="warning")
        elif verdict["is_conclusive"]:
            yield Progress("judged", f"{node}: its {clients} fared no worse than the others'", node, verdict)
        else:
            text = f"there was too little traffic to judge {node}, which had {clients}"
            yield Progress("judged", text, node, verdict, kind="warning")

    def _go_back(self) -> Steps[None]:
        """Revert the switched nodes, the last one first. The end of the release reverts those that fail here."""
        self._roll.turn = "going back"
        if self._draining:  # It still has the old files, and must take the clients of the others.
            with suppress(FarmError, NodeGone):
                yield from self._roll.give_back(self._draining)
        for node in reversed(self._switched):
            try:
                if node != self._out:
                    yield from self._roll.take_out(node, is_harmless=True, drain_s=min(self._pace.drain_s, _BACK_S))
                if (yield from self._release.revert(node)):
                    yield Progress("revert", f"{node}: has its old files again", node)
                    time.sleep(_RELOAD_S)
                    yield from self._roll.check(node, min(self._pace.check_s, _BACK_S))
                    yield from self._roll.give_back(node)
            except NodeGone:
                continue  # It reverts by itself.
            except FarmError as error:
                yield Progress("back", f"on the way back, {error.subject}: {error.cause}", node, kind="warning")
        yield Progress("undone", f"nothing is published: the {self._roll.what} is undone", kind="remark")
