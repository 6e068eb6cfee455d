# SPDX-License-Identifier: Apache-2.0
"""Finds what no node lists as a problem: what only several nodes together show, and what a status has in its fields."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from farmd.base.findings.catalogue import health
from farmd.base.findings.catalogue.mirrors import NOT_IN_SYNC, SPLIT_BRAIN
from farmd.base.findings.catalogue.traffic import NO_LISTENER, NO_LISTENER_ANYWHERE, ROLL_ELSEWHERE
from farmd.base.findings.finding import Finding
from farmd.model.cluster.nodes import MemberState, Role
from farmd.model.cluster.unavailability import MEANINGS, Unavailability
from farmd.status.diagnosis.cluster import AskedCluster, ObservedFinding, is_explained

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus, MemberData

_GOOD_STATES = (MemberState.UP, MemberState.DRAINING, MemberState.DRAINED)


def all_problems(cluster: AskedCluster) -> list[ObservedFinding]:
    """Return the problems of all nodes, and those that only the cluster shows. Outages and errors are first."""
    problems = [*cluster.reported(), *_assumed_turns(cluster)]
    for service in cluster.services.values():
        problems += map(ObservedFinding.of, service.client_findings)
    for service in cluster.unserved if cluster.is_complete else ():
        service_problems = [problem for problem in problems if service.name in problem.subject.services]
        if not service.is_stopped:
            closed = [
                problem for problem in service_problems if problem.is_a(NO_LISTENER) and "since" in problem.values
            ]
            problems = [_with_all_nodes(problem, closed) if problem in closed else problem for problem in problems]
        elif service.modules and any(problem.is_error for problem in service_problems):
            problems.append(ObservedFinding.of(health.SERVICE_STOPPED(module=service.name), *service.modules))
    problems.sort(key=lambda problem: not problem.is_error)
    if not (problems or cluster.unserved) or is_explained(cluster.view):
        return problems
    from farmd.status.diagnosis.outages import lasting_outages  # Seldom needed.
    from farmd.status.diagnosis.planned import planned_gaps

    if problems:
        problems = [*lasting_outages(cluster, problems), *problems]
    return [*problems, *planned_gaps(cluster, problems)]


def stopped_modules(cluster: AskedCluster) -> Iterator[ObservedFinding]:
    """Yield a finding for each module that an administrator has stopped on a node."""
    for service in cluster.services.values():
        for node, module in service.modules.items():
            if not module["wanted"] and not module["trouble"]:
                yield ObservedFinding.of(health.MODULE_STOPPED(module=service.name, server=node))


def not_serving(cluster: AskedCluster) -> Iterator[ObservedFinding]:
    """Yield a finding for each mirror, rule and node that does not serve.

    This goes by the fields of the statuses, which every release has.
    """
    for node, status in () if is_explained(cluster.view) else cluster.statuses.items():
        for finding in _not_serving(status):
            if not cluster.are_excused(finding.subject.services):
                yield cluster.without_guess(replace(ObservedFinding.of(finding, node), reporter=node))


def single_replicas(cluster: AskedCluster) -> Iterator[ObservedFinding]:
    """Yield a finding for each mirror that is not in sync, so that a reboot of its primary would take it down."""
    for service in cluster.services.values():
        if nodes := [node for node, replica in service.replicas.items() if not replica["in_sync"]]:
            yield ObservedFinding.of(NOT_IN_SYNC(mirror=service.name), *nodes)


def _assumed_turns(cluster: AskedCluster) -> Iterator[ObservedFinding]:
    """Yield a finding that a node which was not asked is being updated by a rolling operation.

    That is assumed if it is the only node without clients during the operation.
    """
    for status in cluster.statuses.values():
        for roll in status.get("rolling", ()):
            away = set()
            for member in status["members"]:
                shares = (share for share in member["groups"] if share["group"] in roll["groups"])
                if any("hindrance" in share and not share["effective_weight"] for share in shares):
                    away.add(member["name"])
            if len(away) == 1 and away.isdisjoint(cluster.statuses):
                yield ObservedFinding.of(ROLL_ELSEWHERE(**roll, server=away.pop()))


def _with_all_nodes(problem: ObservedFinding, closed: Sequence[ObservedFinding]) -> ObservedFinding:
    """Return the missing-listener `problem` reworded to name all nodes in `closed` that lack the same listener.

    Each node reports only on itself.
    """
    alike = (other for other in closed if other.subject.resource == problem.subject.resource)
    since = {other.reporter: other.values["since"] for other in alike}
    finding = NO_LISTENER_ANYWHERE(**{**problem.values, "serving": list(since), "since": max(since.values())})
    return replace(problem, problem=finding.as_problem() | {"next_step": problem.problem["next_step"]})


def _not_serving(status: FarmStatus) -> Iterator[Finding]:
    for mirror in status.get("mirrors", ()):
        if mirror["wanted"] and not mirror["serving"]:
            yield health.MIRROR_UNUSABLE(mirror=mirror["name"], why=mirror["why"])
        if mirror["wanted"] and mirror.get("split"):
            yield SPLIT_BRAIN(mirror=mirror["name"])
    groups = {rule["name"]: {"group": rule["group"]} for rule in status["rules"]}
    for service in (*status.get("services", ()), *status.get("ports", ())):
        if not service["served"]:
            yield health.CLIENTS_UNSERVED(why=service["why"], **groups.get(service["rule"], {}))
    if status["farm"]:
        yield from _of_this_node(status)
        for member in status["members"]:
            yield from _of_member(member)
    elif status["phase"] == "left":
        yield health.SELF_GONE()
    elif not status.get("mirrors"):  # A mirror needs no cluster.
        yield health.NO_CLUSTER()


def _of_this_node(status: FarmStatus) -> Iterator[Finding]:
    nodes = [member for member in status["members"] if member["role"] == Role.NODE]
    if status["view"] is None or not status["view"]["started"]:
        others_serve = any(member["state"] == MemberState.UP for member in nodes)
        yield health.NOT_LET_IN() if others_serve else health.NO_VIEW()
    is_witness = any(member["self"] and member not in nodes for member in status["members"])
    if not status["lease"]["valid"] and not is_witness:
        yield health.SELF_WITHOUT_LEASE()


def _of_member(member: MemberData) -> Iterator[Finding]:
    name, state = member["name"], member["state"]
    if member.get("lost"):
        return
    if member["role"] == Role.NODE and state not in _GOOD_STATES:
        yield health.NODE_GONE(node=name) if state == MemberState.LEFT else health.NODE_NOT_UP(node=name, state=state)
        return
    for share in member["groups"]:
        why, group = share.get("hindrance"), share["group"]
        if why and not share["effective_weight"]:
            yield health.NODE_UNAVAILABLE(peer=name, group=group, why=MEANINGS.get(why, why))
        elif why == Unavailability.UNATTENDED.word:
            yield health.NODE_UNATTENDED(peer=name, group=group)
        elif why and why != Unavailability.RECOVERING.word:
            yield health.NODES_UNAVAILABLE(group=group, why=MEANINGS.get(why, why))
