# SPDX-License-Identifier: Apache-2.0
"""Finds what no node lists as a problem: what only several nodes together show, and what a status has in its fields."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from farmd.diagnosis.cluster import AskedCluster, ObservedFinding, is_explained
from farmd.findings.catalogue import health
from farmd.findings.catalogue.mirrors import NOT_IN_SYNC, SPLIT_BRAIN
from farmd.findings.catalogue.traffic import NO_LISTENER, NO_LISTENER_ANYWHERE, ROLL_ELSEWHERE
from farmd.findings.finding import Finding
from farmd.model.nodes import MemberState, Role
from farmd.model.unavailability import MEANINGS, Unavailability

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus, MemberData

_GOOD_STATES = (MemberState.UP, MemberState.DRAINING, MemberState.DRAINED)


def all_problems(cluster: AskedCluster) -> list[ObservedFinding]:
    """Return the problems of all nodes, and those that only the cluster shows. Outages and errors are first."""
    found = [*cluster.reported(), *_assumed_turns(cluster)]
    for service in cluster.services.values():
        found += map(ObservedFinding.of, service.client_findings)
    for service in cluster.unserved if cluster.is_complete else ():
        own = [problem for problem in found if service.name in problem.subject.services]
        if not service.is_stopped:
            closed = [problem for problem in own if problem.is_a(NO_LISTENER) and "since" in problem.values]
            found = [_with_all_nodes(problem, closed) if problem in closed else problem for problem in found]
        elif service.modules and any(problem.is_error for problem in own):
            found.append(ObservedFinding.of(health.SERVICE_STOPPED(module=service.name), *service.modules))
    found.sort(key=lambda problem: not problem.is_error)
    if not found or is_explained(cluster.view):
        return found
    from farmd.diagnosis.outages import lasting_outages  # Seldom needed.

    return [*lasting_outages(cluster, found), *found]


def stopped_modules(cluster: AskedCluster) -> Iterator[ObservedFinding]:
    """Yield the modules that a person has stopped on a node."""
    for service in cluster.services.values():
        for node, module in service.modules.items():
            if not module["wanted"] and not module["trouble"]:
                yield ObservedFinding.of(health.MODULE_STOPPED(module=service.name, server=node))


def not_serving(cluster: AskedCluster) -> Iterator[ObservedFinding]:
    """Yield the mirrors, rules and nodes that do not serve. This goes by fields, which every release has."""
    for node, status in () if is_explained(cluster.view) else cluster.statuses.items():
        yield from (replace(ObservedFinding.of(finding, node), reporter=node) for finding in _not_serving(status))


def single_replicas(cluster: AskedCluster) -> Iterator[ObservedFinding]:
    """Yield the mirrors that a reboot of their primary would take down."""
    for service in cluster.services.values():
        if nodes := [node for node, replica in service.replicas.items() if not replica["in_sync"]]:
            yield ObservedFinding.of(NOT_IN_SYNC(mirror=service.name), *nodes)


def _assumed_turns(cluster: AskedCluster) -> Iterator[ObservedFinding]:
    """Yield the turn of a node that was not asked: it is the only one without clients during a rolling operation."""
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
    """Name all nodes that lack the same listener of a service that is down. Each knows only of itself."""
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
