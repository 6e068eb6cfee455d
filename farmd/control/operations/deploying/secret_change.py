# SPDX-License-Identifier: Apache-2.0
"""Changes an application's secrets: each node tries them in turn, and a failure brings the old ones back.

The values are in neither the order nor the state. They become the cluster's only in the last step, and a node ends its
trial when its lease ends. So an operation that is cut off needs no undo.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from operator import methodcaller

from farmd.base.errors import FarmError, NotFound
from farmd.base.findings.catalogue.secrets import SECRET_CHANGE_UNDONE
from farmd.base.phrases import listed
from farmd.control.operations import clock
from farmd.control.operations.clients import Clients
from farmd.control.operations.module_changes.module_roll import restart_on
from farmd.control.operations.planning import away_risks, last_node_risks, member_status, serving_nodes
from farmd.control.operations.progress import Progress, Steps, done, uninterrupted
from farmd.control.operations.roll_leases import NodeGone
from farmd.control.operations.rolling import Roll, RollPace
from farmd.control.operations.runner import NoState, OperationKind, Run
from farmd.model.answers import ModuleData
from farmd.model.plans import ChangePlan, PlanStep
from farmd.model.rolling import CHECK_S, DRAIN_S, START_S
from farmd.modules.apps import layout

_SETTLE_S = 2.0
"""A process that cannot use its secrets gets so long to end: on the first node, where it may answer its page before it
needs them, and wherever a worker runs, which has no page to ask."""


@dataclass(frozen=True, slots=True)
class SecretOrder:
    """A change of the secrets of `application`. Its values wait in the leader's farmd, under the id `proposal`."""

    application: str
    proposal: str
    within_seconds: int = DRAIN_S
    check_timeout_seconds: int = CHECK_S
    force: bool = False


def change_secrets(run: Run[SecretOrder, NoState]) -> Steps[None]:
    """Give an application new secrets, and restart its processes on one node after the other. Raises FarmError."""
    order, client = run.order, run.cluster.patient(START_S).client()
    application = order.application
    changes = client.claim_secret_proposal(application, order.proposal).data["values"]
    if finished := (yield from roll_secrets(run.cluster, order, changes)):
        yield done(f"{application} has {_summary(changes)} on {listed(finished)}")
    else:
        yield done(f"{application} has {_summary(changes)}, for its first deployment")


def roll_secrets(cluster: Clients, order: SecretOrder, changes: Mapping[str, str | None]) -> Steps[list[str]]:
    """Make `changes` at the pace of `order`, and return the nodes that have restarted. Raises FarmError."""
    application, client = order.application, cluster.patient(START_S).client()
    if not client.secrets(application).data["is_deployed"]:
        client.commit_secrets(application, changes)
        return []
    pace = RollPace(order.check_timeout_seconds, order.within_seconds, order.force)
    with Roll(cluster, f"change of {application}'s secrets", pace, module=application) as roll:
        trial = _SecretTrial(roll, application, changes, max(pace.check_s, START_S))
        try:
            finished = yield from roll.for_each_node(roll.nodes, trial.take_turn)
            with uninterrupted():
                client.commit_secrets(application, changes)
        except (FarmError, KeyboardInterrupt) as error:
            with uninterrupted():
                yield from trial.go_back()
            if isinstance(error, FarmError) and trial.has_begun:
                cause = f"{error.subject}: {error.cause}"
                raise SECRET_CHANGE_UNDONE.error(application=application, cause=cause) from error
            raise
    return list(finished)


def _plan(cluster: Clients, order: SecretOrder) -> ChangePlan:
    application = order.application
    what, store = f"Change the secrets of {application}", PlanStep("store", "All nodes keep the new values")
    if not cluster.patient(START_S).client().secrets(application).data["is_deployed"]:
        return ChangePlan(what, (store,))
    status = member_status(cluster)
    nodes = serving_nodes(status)
    text = f"lets its requests end, and restarts {application} with the new values. After a failure, all go back"
    steps = [PlanStep("restart", f"{node} {text}", node) for node in nodes]
    away = away_risks(status, nodes, "A node gets no clients until it has fetched the new values")
    return ChangePlan(what, (*steps, store), (*away, *last_node_risks(nodes, force=order.force)))


def _summary(changes: Mapping[str, str | None]) -> str:
    new = [name for name, value in changes.items() if value is not None]
    removed = [name for name in changes if name not in new]
    phrases = [f"the new {listed(new)}"] if new else []
    return " and ".join(phrases + ([f"no more {listed(removed)}"] if removed else []))


class _SecretTrial:
    """Lets the nodes of a roll try changed secrets."""

    def __init__(self, roll: Roll, application: str, changes: Mapping[str, str | None], start_s: float) -> None:
        """Prepare the trial of `changes`. A process gets `start_s` to start."""
        self._roll, self._application, self._changes, self._start_s = roll, application, changes, start_s
        self._touched: list[str] = []
        self._tried: list[str] = []
        self._failing: set[tuple[str, str]] = set()
        """The nodes and modules that failed already. They may lack one more secret, so they may go on failing."""
        for node in roll.nodes:
            with suppress(NodeGone):
                self._failing |= {(node, module["name"]) for module in self._modules(node) if _has_failed(module)}

    @property
    def has_begun(self) -> bool:
        """Whether any node has got the new values."""
        return bool(self._tried)

    def take_turn(self, node: str) -> Steps[None]:
        """Drain `node`, restart the application there with the new values, check it, and give its clients back."""
        self._touched.append(node)
        yield from self._roll.take_out(node, is_proven=bool(self._tried))
        self._tried.append(node)
        yield from self._switch(node, self._changes)

    def go_back(self) -> Steps[None]:
        """Give the nodes their old values again, the last one first. A node that fails here does that by itself."""
        self._roll.turn = "going back"
        for node in reversed(self._touched):
            try:
                if node not in self._tried:
                    yield from self._roll.give_back(node)
                    continue
                yield from self._roll.take_out(node, is_proven=True)
                yield from self._switch(node, {})
                yield Progress("revert", f"{node}: has the old secrets again", node)
            except NodeGone:
                continue
            except FarmError as error:
                yield Progress("back", f"on the way back, {error.subject}: {error.cause}", node, kind="warning")

    def _switch(self, node: str, changes: Mapping[str, str | None]) -> Steps[None]:
        """Restart the application on the drained `node` with `changes` to its secrets, and give its clients back.

        Raises FarmError if a module fails that did not before. One that a person has stopped stays so.
        """
        leases = self._roll.leases
        leases.ask(node, lambda client: client.try_secrets(self._application, leases.ident, changes))
        failed = None
        try:
            for module in self._modules(node):
                if module["wanted"]:  # The restart of the main module includes the jobs module.
                    yield from restart_on(self._roll, node, module["name"], "restart", self._start_s, is_result=False)
                    break
            for module in self._modules(node):
                if module["trouble"]:
                    yield from restart_on(self._roll, node, module["name"], "start", self._start_s, is_result=False)
            if node == self._tried[0] or self._has_workers(node):
                clock.sleep(_SETTLE_S)
            yield from self._roll.check(node)
        except FarmError as error:
            if (node, failed := error.values.get("module")) not in self._failing:
                raise
            yield Progress("failing", f"{node}: {failed} fails, as it did before: {error.cause}", node, kind="warning")
        if failed != self._application:
            yield from self._roll.give_back(node)

    def _has_workers(self, node: str) -> bool:
        checks = (check["resource"] for module in self._modules(node) for check in module["checks"])
        return any(check.startswith(layout.worker_check_prefix(self._application)) for check in checks)

    def _modules(self, node: str) -> list[ModuleData]:
        modules = []
        for name in (self._application, layout.jobs_module(self._application)):
            with suppress(NotFound):
                modules.append(self._roll.leases.ask(node, methodcaller("module", name)).data)
        return modules


def _has_failed(module: ModuleData) -> bool:
    """Return whether `module` was given up, does not start, or runs with a failing check."""
    has_failing_check = any(check["state"] == "down" for check in module["checks"])
    is_ill = module["wanted"] and module["state"] != "WAIT" and has_failing_check
    return bool(module["trouble"] or module.get("fails") or is_ill)


KIND = OperationKind(
    order=SecretOrder,
    state=NoState,
    steps=change_secrets,
    what=lambda order: f"change of {order.application}'s secrets",
    command="module secret",
    plan=_plan,
    goes_on=False,
)
