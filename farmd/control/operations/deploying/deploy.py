# SPDX-License-Identifier: Apache-2.0
"""Takes shared paths to other files node by node: to a new release, to this node's edits, or to an earlier version.

Each node is checked before it has clients again, and a failure undoes it all.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue import rolling
from farmd.base.findings.catalogue.api import OUT_OF_RANGE
from farmd.base.findings.catalogue.applications import DEPLOY_TO_APPLICATION, NO_APP_FILE
from farmd.base.findings.catalogue.sync import NOTHING_IS_SHARED, SYNC_UNDONE, UNKNOWN_SYNC_WORD
from farmd.base.phrases import counted, listed
from farmd.config import stacks
from farmd.control.operations import clock, follower
from farmd.control.operations.clients import Clients
from farmd.control.operations.deploying.archive import remove_unpacked
from farmd.control.operations.deploying.release import StagedRelease
from farmd.control.operations.deploying.sync import FollowedJob, sync
from farmd.control.operations.planning import away_risks, last_node_risks, member_status, serving_nodes
from farmd.control.operations.progress import Polls, Progress, Steps, run, uninterrupted
from farmd.control.operations.roll_leases import NodeGone
from farmd.control.operations.rolling import Roll, RollPace, well_served
from farmd.control.operations.runner import NoState, OperationKind, Run
from farmd.model.answers import FarmStatus
from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk
from farmd.model.rolling import RELEASE_ACTIONS, CanaryData, ReleaseOrder
from farmd.modules.apps import layout

_RELOAD_S = 0.3
"""A reload command may only send a signal. A probe right after it would ask the old workers."""
_JUDGE_S = 0.5
_NOUNS = {"deploy": "deployment", "publish": "publication", "rollback": "rollback"}
_VERBS = {"deploy": "Deploy", "publish": "Publish", "rollback": "Roll back"}
_ACCEPTED = {
    "overwrite": "Unpublished changes on the nodes are set aside",
    "empty": "The release may be empty",
    "stale": "It may replace a newer version",
    "unhealthy": "It is kept even if it breaks a check",
}


@dataclass(frozen=True, slots=True)
class OnlyNode:
    """The node that has an application's data. No other can take its visitors, so they wait while it switches."""

    name: str
    hold_requests: Callable[[], Iterable[Progress]] = tuple
    pass_requests: Callable[[], Iterable[Progress]] = tuple


def find_target(cluster: Clients, source: str, target: str | None) -> str:
    """Return the shared directory that a deployment of the folder `source` replaces. Raises FarmError if unclear.

    A given `target` is returned if it lies in a shared path. Without a `target`, the only shared path is taken, if
    `source` looks like it.
    """
    answer = cluster.client().sync()
    shared = []
    for path in answer.data["paths"]:
        if not (application := layout.application_at(path["directory"]) or stacks.stack_at(path["directory"])):
            shared += [] if path["is_certbots"] else [path["directory"]]
        elif target and Path(target).is_relative_to(path["directory"]):
            raise DEPLOY_TO_APPLICATION.error(option="--to", cause=f"{target} belongs to the application {application}")
    if not shared:
        raise (NOTHING_IS_SHARED if target else NO_APP_FILE).error(me=answer.node)
    if target is None:
        target, *others = shared
        if others or not _resembles(source, target):
            raise rolling.DEPLOY_TARGET_NEEDED.error(source=source, known=shared)
    if not any(map(Path(target).is_relative_to, shared)):
        raise rolling.DEPLOY_TARGET_UNSHARED.error(target=target, known=shared)
    return target


def _resembles(source: str, directory: str) -> bool:
    """Return whether the folder `source` has most of the names in `directory`, or `directory` is empty.

    One site must not replace all of /var/www. The result is False if a folder cannot be read.
    """
    try:
        present = set(os.listdir(directory))
        return not present or 2 * len(present.intersection(os.listdir(source))) > len(present)
    except OSError:
        return False


def publish_or_roll_back(cluster: Clients, order: ReleaseOrder, *, scan: bool = False) -> Steps[None]:
    """Publish or roll back shared paths as `order` says, and yield the progress.

    This goes node by node if the sync agent asks for that, and otherwise on all nodes at once. With `scan`, the agent
    looks at every file for changes, not only at those that inotify names.
    """
    wanted: dict[str, Any] = {"version": order.version, "note": order.note, "accept": order.accept, "scan": scan}
    job = FollowedJob(cluster, order.action, order.paths or (), prefers_turns=True, **wanted)
    yield from job.follow()
    if any(step["step"] == "needs-turns" for step in job.steps):
        yield from follower.start(cluster, "deploy", replace(order, force=True))
    else:
        yield job.result()


def _check_order(order: ReleaseOrder) -> None:
    """Raise BadRequest if the action or the canary's share of `order` is impossible."""
    if order.action not in RELEASE_ACTIONS:
        raise UNKNOWN_SYNC_WORD.error(name="action", word=repr(order.action), known=RELEASE_ACTIONS)
    if not 0 <= order.canary_percent <= 50:
        raise OUT_OF_RANGE.error(name="canary_percent", text=order.canary_percent, span="whole number from 0 to 50")


def _plan(cluster: Clients, order: ReleaseOrder) -> ChangePlan:
    if order.action == "deploy":
        for path in order.paths or ():
            find_target(cluster, order.source, path)
    status = member_status(cluster)
    return release_plan(status, order, listed(order.paths or ["the shared paths"]), serving_nodes(status))


def release_plan(status: FarmStatus, order: ReleaseOrder, subject: str, nodes: Sequence[str]) -> ChangePlan:
    """Return the plan to take `subject` on `nodes` to the release in `order`. It does not read the release."""
    steps = [PlanStep("stage", "All nodes get the release and check it, while they serve the present one")]
    if order.canary_percent:
        text = f"The first node tries it on {order.canary_percent} % of the clients for {order.canary_seconds} s"
        steps.append(PlanStep("canary", text))
    for node in nodes:
        steps.append(PlanStep("switch", f"{node} lets its requests end, switches, and must pass its checks", node))
    steps.append(PlanStep("publish", "The release becomes the next version. After a failure, all nodes go back"))
    risks = [Risk(code, text, Needs.NOTHING) for code, text in _ACCEPTED.items() if code in (order.accept or ())]
    if order.action == "rollback":
        risks.append(Risk("rolled-back", "Clients get an earlier release again. No migration is undone"))
    risks += away_risks(status, nodes, "A node gets no clients until it has fetched the release")
    risks += last_node_risks(nodes, force=order.force)
    version = f" to version {order.version}" if order.version else ""
    return ChangePlan(f"{_VERBS[order.action]} {subject}{version}", tuple(steps), tuple(risks))


def _clean_up(deployment: Run[ReleaseOrder, NoState]) -> Steps[None]:
    """Delete the unpacked archive of a deployment that has not ended well. The nodes go back by themselves."""
    if deployment.order.is_unpacked:
        remove_unpacked(deployment.order.source)
    yield from ()


KIND = OperationKind(
    ReleaseOrder,
    NoState,
    lambda deployment: run_release_order(deployment.cluster, deployment.order),
    what=lambda order: _NOUNS[order.action] + (f" of {listed(order.paths)}" if order.paths else ""),
    command="deploy",
    check=_check_order,
    plan=_plan,
    undo=_clean_up,
    goes_on=False,
)


def run_release_order(
    cluster: Clients,
    order: ReleaseOrder,
    *,
    is_first: bool = False,
    is_exact: bool = False,
    primary: OnlyNode | None = None,
    is_migration_empty: bool = False,
) -> Steps[None]:
    """Deploy, publish or roll back shared paths node by node, as `order` says. A failure undoes it on all nodes.

    If the release `is_first`, nothing can run without it, so the way back waits for no check. If it `is_exact`, or
    is unpacked, what belongs to no release is left out already. An application that runs only on its `primary`
    switches there first. If `is_migration_empty`, the history does not mark that.
    """
    pace = RollPace(order.check_timeout_seconds, order.within_seconds, order.force)
    noun = _NOUNS[order.action]
    wanted = {name: getattr(order, name) for name in ("source", "owner", "version", "note", "accept")}
    wanted["is_exact"] = is_exact or order.is_unpacked
    wanted |= {"is_migration_empty": True} if is_migration_empty else {}
    rollout = None
    try:
        # The release ends first, so a node that could not go back in its turn does so before it gets clients.
        with (
            Roll(cluster, noun, pace) as roll,
            StagedRelease(cluster, order.action, order.paths or (), roll=roll.leases.ident, **wanted) as release,
        ):
            if (yield from release.prepare()):
                roll.what = f"{noun} of {listed(order.paths or release.paths)}"
                roll.leases.narrow(roll.what, release.paths)
                rollout = _Rollout(roll, release, order, is_first=is_first, primary=primary)
                yield from rollout.run()
    except FarmError:
        if order.action == "publish" and rollout is not None and rollout.is_rejected:
            yield from _set_edit_aside(cluster, order.paths or release.paths, roll.leases.ident)
        raise
    finally:
        if order.is_unpacked:
            remove_unpacked(order.source)


def _set_edit_aside(cluster: Clients, paths: list[str], roll: str) -> Steps[None]:
    """Move this node's rejected edit of the shared `paths` aside. Left in place, it would be loaded at the next reload.

    `roll` identifies the rolling operation. Yields where the edit has gone, or a warning if that fails.
    """
    try:
        steps = run(sync(cluster, "discard", paths, roll=roll))
    except FarmError as error:
        yield Progress("back", f"the edit is still on this node: {error.cause}", kind="warning")
        return
    for step in steps:
        if step["step"] == "kept" and (folder := step["values"]["folder"]):
            yield Progress("kept", f"your edit has moved to {folder}", step["node"], step["values"], kind="remark")


class _Rollout:
    """Switches the nodes to a release that all have staged."""

    def __init__(
        self, roll: Roll, release: StagedRelease, order: ReleaseOrder, *, is_first: bool, primary: OnlyNode | None
    ) -> None:
        self._primary = primary or OnlyNode("")
        self._is_first = is_first
        self._roll = roll
        self._leases = roll.leases
        self._release = release
        self._order = order
        self._needs_canary = bool(order.canary_percent)
        self._switched: list[str] = []
        self._draining = ""
        self._out = ""
        """The switched node that has no clients."""
        self._is_proven = False
        """A node that serves the release has passed its checks."""
        self.is_rejected = False
        """The release has failed on a node that had switched to it."""

    def run(self) -> Steps[None]:
        """Switch the nodes to the release one at a time and commit it, or revert them all after a failure."""
        nodes = [node for node in self._roll.nodes if node in self._release.nodes]
        if self._order.action == "publish":  # The edit is on its disk already, where any reload would load it.
            nodes.sort(key=lambda node: node == self._leases.me)
        nodes.sort(key=lambda node: node != self._primary.name)  # The first node migrates, which needs the data.
        if self._needs_canary:
            serving = [node for node in nodes if well_served(self._leases.held[node])]
            if len(serving) < 2:
                raise rolling.CANARY_ALONE.error()
            nodes.sort(key=lambda node: node not in serving)
            self._start_measuring()  # It is refused where farmd sees no traffic.
        try:
            yield from self._roll.for_each_node(nodes, self._switch_node)
        except (FarmError, KeyboardInterrupt) as error:
            self.is_rejected = bool(self._out)
            with uninterrupted():
                yield from self._go_back()
            if (
                self._order.action == "publish"
                and isinstance(error, FarmError)
                and rolling.ROLL_CHECK_FAILED.matches(error)
            ):
                raise SYNC_UNDONE.error(
                    version=self._release.version, peer=error.values["node"], **error.values
                ) from error
            raise
        with uninterrupted():
            yield from self._release.commit()

    def _switch_node(self, node: str) -> Steps[None]:
        """Drain `node`, switch it to the release, check it, run the canary if one is due, and undrain it."""
        if node == self._primary.name:
            yield from self._primary.hold_requests()
        self._draining = node
        yield from self._roll.take_out(
            node, is_proven=self._is_proven, cuts=self._release.is_loaded or not self._is_proven
        )
        self._draining = ""
        self._out = node
        self._switched.append(node)
        if not (yield from self._release.switch(node)):
            raise NodeGone
        yield Progress("switch", f"{node}: has switched to the release", node)
        checks = yield from self._check(node)
        self._out = ""
        if self._needs_canary:
            yield from self._run_canary(node)
            self._needs_canary = False
        yield from self._give_back(node)
        self._is_proven |= bool(checks and well_served(self._leases.state(node)))

    def _give_back(self, node: str) -> Steps[None]:
        yield from self._roll.give_back(node)
        if node == self._primary.name:
            yield from self._primary.pass_requests()

    def _await_reload(self) -> None:
        if not all(map(layout.application_at, self._release.paths)):  # An application's switch has awaited its start.
            clock.sleep(_RELOAD_S)

    def _check(self, node: str) -> Steps[int]:
        """Check `node` after its switch to the release, and return how many checks have passed. Raises FarmError.

        A new release must pass all checks. An edit or a rollback must only break none, and with `--accept unhealthy` it
        may. Modules that had failed before and were given up are started first.
        """
        failed_before = self._release.failing.get(node, set())
        yield from self._roll.start_given_up(node, (module for module, _ in failed_before))
        self._await_reload()
        if "unhealthy" in (self._order.accept or ()) and self._order.action != "deploy":
            with suppress(FarmError):
                return (yield from self._roll.check(node))
            return 0
        excused = () if self._order.action == "deploy" else failed_before
        if checks := (yield from self._roll.check(node, excused=excused)):
            yield Progress("checked", f"{node}: has passed {counted(checks, 'check')}", node, {"count": checks})
        elif not (self._primary.name or any(map(stacks.stack_at, self._release.paths))):  # A standby has no checks.
            yield Progress("unchecked", f"no check on {node} has passed with the release", node, kind="warning")
        return checks

    def _start_measuring(self) -> None:
        """Have all nodes begin to measure their requests, for the comparison with the canary."""
        for node in self._leases.held:
            with suppress(NodeGone):
                self._leases.steer(node, "measure")

    def _run_canary(self, node: str) -> Steps[None]:
        """Give `node` a small share of the clients for the canary period, and raise FarmError if they fare badly.

        Failed requests end the canary at once, and slow ones count at its end.
        """

        def judge() -> CanaryData:
            return self._leases.ask(node, lambda client: client.canary(self._leases.ident)).data

        percent, seconds = self._order.canary_percent, self._order.canary_seconds
        self._start_measuring()
        yield from self._roll.give_back(node, percent)
        yield Progress("canary", f"{node}: gets {percent} % of the clients for {seconds} s", node)
        for poll in Polls(seconds, _JUDGE_S):
            if cause := judge()["failure"]:
                raise rolling.CANARY_FAILED.error(node=node, cause=cause)
            if not well_served(self._leases.state(node)):
                yield from self._roll.check(node, 0)
            yield from poll.remind(f"the canary {node}")
        verdict = judge()
        if cause := verdict["failure"] or verdict["slowness"]:
            raise rolling.CANARY_FAILED.error(node=node, cause=cause)
        yield from self._roll.check(node)
        clients = counted(verdict["clients"], "client")
        if verdict["is_conclusive"] and (unseen := verdict.get("without_statuses")):
            text = (
                f"{node}: its {clients} got answers in time, but farmd saw no HTTP statuses of {listed(unseen)}, so "
                "error pages would have passed. HTTPS needs the site's access log: see `farmctl help own-service`"
            )
            yield Progress("judged", text, node, verdict, kind="warning")
        else:
            summary = f"{node}: {verdict.get('summary', '')}"
            yield Progress("judged", summary, node, verdict, kind="progress" if verdict["is_conclusive"] else "warning")

    def _go_back(self) -> Steps[None]:
        """Revert the switched nodes, the last one first. The end of the release reverts those that fail here."""
        self._roll.turn = "going back"
        if self._draining:  # It still has the old files, and must take the clients of the others.
            with suppress(FarmError, NodeGone):
                yield from self._roll.give_back(self._draining)
        for node in reversed(self._switched):
            try:
                if node == self._primary.name:
                    yield from self._primary.hold_requests()
                if node != self._out:
                    yield from self._roll.take_out(node, is_proven=True, cuts=self._release.is_loaded)
                if (yield from self._revert(node)):
                    self._await_reload()
                    if not self._is_first:
                        yield from self._roll.recover(node, self._release.failing.get(node, ()))
                    yield from self._give_back(node)
            except NodeGone:
                continue  # It reverts by itself.
            except FarmError as error:
                yield Progress("back", f"on the way back, {error.subject}: {error.cause}", node, kind="warning")
        yield Progress("undone", f"nothing is published: the {self._roll.what} is undone", kind="remark")
        if self._release.has_migrated:
            yield Progress("migrated", "what its migration has changed in the data stays", kind="warning")

    def _revert(self, node: str) -> Steps[bool]:
        """Give `node` its old files again, and return False if the node is gone.

        An error is only a warning: a reload may fail because the release has stopped its program.
        """
        try:
            if not (yield from self._release.revert(node)):
                return False
        except FarmError as error:
            yield Progress("back", f"on the way back, {error.subject}: {error.cause}", node, kind="warning")
        else:
            yield Progress("revert", f"{node}: has its old files again", node)
        return True
