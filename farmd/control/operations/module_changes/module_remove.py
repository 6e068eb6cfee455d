# SPDX-License-Identifier: Apache-2.0
"""Removes modules from all nodes in one revision, and gives their services back.

Only what will not run on is stopped first. Each farmd does the rest when the module is gone: `ServicesGivenBack`, and
for a mirror `RemovedMirrors`. A stack or a guest is given back from here, because that needs this node's files.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from farmd.base.errors import BadRequest, ConfigError, FarmError, NotFound, Refused
from farmd.base.findings.catalogue.consent import PLAN_STALE
from farmd.base.findings.catalogue.giving_back import KEPT_SERVICE_DOWN
from farmd.base.findings.catalogue.operations import MODULE_NOT_STOPPED
from farmd.base.phrases import listed
from farmd.config.module import store
from farmd.control.operations.apps.modules import await_removal, wait_for_all_nodes
from farmd.control.operations.change import commit, patient_client
from farmd.control.operations.clients import Clients
from farmd.control.operations.databases.logins import release_databases
from farmd.control.operations.module_changes import module_advice, removal_plan
from farmd.control.operations.module_changes.module_change import module_done, put_in_force
from farmd.control.operations.module_changes.removal_plan import PlannedRemoval, RemovalSurvey
from farmd.control.operations.module_changes.way_back import GiveBack
from farmd.control.operations.progress import Progress, Steps, is_restarting, retry, wait
from farmd.control.operations.runner import OperationKind, Run
from farmd.model.plans import ChangePlan
from farmd.modules.apps import layout
from farmd.modules.apps.translation import application_of

KIND_NAME = "remove-module"
_STOP_S = 60.0
_BACK_S = 120.0
_RESTART_S, _AGAIN_S = 30.0, 0.3


@dataclass(frozen=True, slots=True)
class ModuleRemovalOrder:
    """The module to remove."""

    module: str


@dataclass(slots=True)
class StoppedModules:
    """By module, the nodes on which it was stopped for a revision that may not come."""

    stopped: dict[str, list[str]] = field(default_factory=dict)

    def inherit(self, earlier: Mapping[str, Any]) -> None:
        """Take over what the stopped operation with the state `earlier` has left stopped."""
        self.stopped = self.stopped or dict(earlier.get("stopped", {}))


def remove_module(cluster: Clients, module: str, state: StoppedModules, save: Callable[[], None]) -> Steps[None]:
    """Remove `module`. `save` stores `state`. In a cluster that was set up by hand, only this node is changed."""
    survey = RemovalSurvey(cluster)
    if removal_plan.is_only_here(survey, module):
        yield from _remove_here(cluster, survey, module)
    elif module in survey.applied or not state.stopped:
        yield from remove_modules(cluster, survey, survey.examine([module]), state, save)
    state.stopped = {}
    yield module_done(f"module {module} is removed")


def remove_modules(
    cluster: Clients,
    survey: RemovalSurvey,
    removals: Sequence[PlannedRemoval],
    state: StoppedModules,
    save: Callable[[], None],
) -> Steps[None]:
    """Carry out `removals`. If they are refused after all, what was stopped for them is started again."""
    if survey.is_managed:
        removal_plan.check_files(cluster, removals)
    with ExitStack() as until_removed:
        givers = {removal.name: _prepare_return(cluster, removal, state, until_removed) for removal in removals}
        has_asked = False
        try:
            yield from _stop(survey, removals, state, save)
            for removal in (removal for removal in removals if removal.replicas):
                yield _check_data_again(survey, removal)
            has_asked = True
            revision = yield from _drop(cluster, survey, removals)
        except FarmError as error:
            if not has_asked or isinstance(error, Refused | BadRequest | ConfigError):
                with suppress(FarmError):  # The state then stays, for an abort.
                    yield from start_again(cluster, state)
            raise
    state.stopped = {}
    if any(removal.is_application for removal in removals):
        with suppress(FarmError):  # A node that is late does its part later.
            yield from wait_for_all_nodes(cluster, revision)
    failures: list[FarmError] = []
    for removal in removals:
        try:
            text = yield from (givers[removal.name] or partial(_await_return, cluster, survey, removal))()
            yield Progress("removed", text, values={"module": removal.name}, kind="result")
        except FarmError as error:  # The other modules are given back all the same.
            if failures:
                yield Progress("removed", str(error), kind="warning")
            failures.append(error)
    if failures:
        raise failures[0]


def start_again(cluster: Clients, state: StoppedModules) -> Steps[None]:
    """Start the modules of `state` where they were stopped, unless they are removed. Raises FarmError."""
    if not state.stopped:
        return
    own = retry(cluster.client().kept_services, _RESTART_S, is_restarting, _AGAIN_S)
    members = {member["name"] for member in cluster.client().status().data["members"]}
    failures = []
    for module, nodes in state.stopped.items():
        # A node may not know of the removal yet. Its standby would take over from a database that runs on.
        for node in reversed(nodes) if module in own.data["modules"] else ():
            client = cluster.on(None if node == own.node else node).client()
            try:
                if node in members:
                    retry(partial(client.order_module, module, "start"), _RESTART_S, is_restarting, _AGAIN_S)
                    yield Progress("start", f"{node}: starts {module} again", node)
            except FarmError as error:
                failures += [] if isinstance(error, NotFound) else [error]
    if failures:
        raise failures[0]
    state.stopped = {}


def _steps(run: Run[ModuleRemovalOrder, StoppedModules]) -> Steps[None]:
    run.state.inherit(run.record.inherited)
    yield from remove_module(run.cluster, run.order.module, run.state, run.save)


def _plan(cluster: Clients, order: ModuleRemovalOrder) -> ChangePlan:
    return removal_plan.plan_removal(cluster, order.module)


KIND = OperationKind(
    ModuleRemovalOrder,
    StoppedModules,
    _steps,
    what=lambda order: f"removal of module {order.module}",
    command="module remove",
    plan=_plan,
    undo=lambda run: start_again(run.cluster, run.state),
)


def _prepare_return(
    cluster: Clients, removal: PlannedRemoval, state: StoppedModules, until_removed: ExitStack
) -> GiveBack | None:
    if (way_back := removal.way_back) is None:
        return None
    is_wanted = removal.name in state.stopped or any(data["wanted"] for data in removal.states.values())
    return way_back.prepare(cluster, removal.name, removal.text, is_wanted, until_removed)


def _stop(
    survey: RemovalSurvey, removals: Sequence[PlannedRemoval], state: StoppedModules, save: Callable[[], None]
) -> Steps[None]:
    """Stop what `removals` do not keep, and wait for that. Databases come last: the others may use them."""
    for is_mirror in (False, True):
        stops = [stop for removal in removals if bool(removal.replicas) == is_mirror for stop in removal.stops]
        for module, node in stops:
            if survey.is_wanted(module, node) and node not in state.stopped.get(module, ()):
                state.stopped.setdefault(module, []).append(node)
        if stops:
            save()
        for module, node in stops:
            yield Progress("stop", f"{node}: stopping {module}", node, values={"module": module})
            order = partial(survey.on(node).client().order_module, module, "stop")
            retry(order, _RESTART_S, is_restarting, _AGAIN_S)
        for module, node in stops:
            yield from _await_stop(survey.on(node), module)


def _await_stop(node: Clients, module: str) -> Steps[None]:
    client = node.client()
    while not (
        yield from wait(lambda: client.module(module).data["state"] == "STOP", _STOP_S, what=f"{module} to stop")
    ):
        if not client.module(module).data.get("stopping"):  # farmd limits a stop that it is carrying out.
            raise MODULE_NOT_STOPPED.error(module=module, within_s=_STOP_S)


def _check_data_again(survey: RemovalSurvey, removal: PlannedRemoval) -> Progress:
    """Return the step that says where the data of a mirror are. Raises Refused if that has changed since the plan.

    Say it before the revision: the removal deletes the record, and the operation may be cut off.
    """
    node = removal.best_informed
    replica, was = removal_plan.replica_status(survey.on(node).client(), removal.name), removal.replicas[node]
    if node in removal.kept and replica.get("role") != was.get("role") == "primary":
        raise PLAN_STALE.error(what=f"Remove module {removal.name}")
    module_advice.refuse_newer_peer(removal.states[node], replica, was.get("role", ""))
    where = module_advice.server_with_data(removal.states[node], replica, was.get("role", ""), node)
    return Progress("data", f"the data of {removal.name} that count are on {where}", kind="result")


def _drop(cluster: Clients, survey: RemovalSurvey, removals: Sequence[PlannedRemoval]) -> Steps[int]:
    """Take the modules of `removals` out of the configuration, and return the revision; 0 if there is none."""
    if not survey.is_managed:
        for removal in removals:
            yield from _remove_here(cluster, survey, removal.name)
        return 0
    wanted = removal_plan.wanted_without(removals)
    yield Progress("modules", f"removing {listed(list(wanted['module_tomls']))}")
    return int((yield from commit(cluster, **wanted)).data["revision"])


def _remove_here(cluster: Clients, survey: RemovalSurvey, module: str) -> Steps[None]:
    config = survey.farm_toml
    with store.undone_if_refused(config, module), store.dropping_replaced_rules(config, module) as had_rule:
        store.remove(config, module)
        text = "the [[rule]] for its port is taken out of farm.toml, so that clients do not reach two databases"
        for step in put_in_force(cluster, config, text * had_rule, module, is_removed=True):
            yield Progress(step.step, step.text, kind=step.kind)


def _await_return(cluster: Clients, survey: RemovalSurvey, removal: PlannedRemoval) -> Steps[str]:
    """Wait until the nodes have given the module of `removal` back, and return what the person must know."""
    name = removal.name
    if application := application_of(removal.text):
        patient_client(cluster).forget_application(application)
        yield from await_removal(application)
        text = f"the application {application} is removed; each node keeps its last files in {layout.REMOVED}"
        text += f", and its data in {application}-TIME/data there" if removal.replicas else ""
        return ".\n".join([text, *(yield from release_databases(cluster, application, removal.text))])
    lines = [f"the settings and scripts of {name} are kept in {store.previous_version(survey.farm_toml, name)}"]
    has_mirror = False
    for node in removal.replicas:  # Only then are its directories ordinary ones again.
        is_gone = partial(_has_no_mirror, survey.on(node), name)
        has_mirror |= not (yield from wait(is_gone, _STOP_S, what=f"the end of the mirror on {node}"))
    if has_mirror:
        lines.append("Its mirror has not ended yet. See `farmctl status --verbose` and `farmctl events`")
    else:
        for node, units in removal.kept.items():
            if not (yield from wait(partial(_are_running, survey.on(node), units), _BACK_S, what=listed(units))):
                raise KEPT_SERVICE_DOWN.error(module=name, units=units, node=node)
        lines += [step.text for step in survey.afterwards(removal) if step.code == "run-on"]
    if removal.replicas:
        node = removal.best_informed
        lines += module_advice.advice_on_mirror(removal.states[node], removal.replicas[node], runs=bool(removal.kept))
    else:
        lines.append("`farmctl rollback` brings the module back")
    return ".\n".join(lines)


def _has_no_mirror(node: Clients, module: str) -> bool:
    return not removal_plan.replica_status(node.client(), module)


def _are_running(node: Clients, units: Sequence[str]) -> bool:
    try:
        return not node.client().kept_services(units).data["down"]
    except NotFound:  # Release 7227c079 has not touched them.
        return True
