# SPDX-License-Identifier: Apache-2.0
"""The table by service and node that `top`, `status` and the console show: state, shares and traffic. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

from farmd.base.findings.catalogue.balancing import FEW_CLIENTS_GET_ERRORS, NODE_SLOW, SHARE_RETURNING
from farmd.base.findings.catalogue.traffic import ROLL_UNDER_WAY
from farmd.base.findings.finding import Impact
from farmd.model.cluster.nodes import MemberState, Role
from farmd.status.diagnosis.applications import jobs_modules
from farmd.status.diagnosis.cluster import view_of
from farmd.status.diagnosis.serving import proxied_requests
from farmd.status.diagnosis.verdict import ServiceState, ServiceVerdict
from farmd.status.diagnosis.wording import ProblemCause
from farmd.status.traffic.rates import TrafficRates, rates_of

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus, MemberData


class NodeStanding(StrEnum):
    """The state of a running node with respect to one service."""

    SERVING = "serving"
    PRIMARY = "primary"
    STANDBY = "standby"
    IDLE = "idle"
    STOPPED = "stopped"
    UPDATING = "updating"
    RETURNING = "returning"
    SLOW = "slow"
    BEHIND = "behind"
    FAULTY = "faulty"
    UNKNOWN = "unknown"
    """The node sends heartbeats, but its farmd cannot be asked."""


@dataclass(frozen=True, slots=True)
class NodeRow:
    """One service on one node. None is not known, or not measured."""

    node: str
    state: NodeStanding | MemberState
    code: str
    """The code of the cause that concerns the service on this node; "" without one."""
    assigned_share: float | None
    measured_share: float | None
    traffic: TrafficRates | None


@dataclass(frozen=True, slots=True)
class ServiceRow:
    """One service, with the sum of its nodes' traffic."""

    name: str
    state: ServiceState
    code: str
    traffic: TrafficRates | None
    nodes: Sequence[NodeRow]


def service_table(
    statuses: Mapping[str, FarmStatus], services: Sequence[ServiceVerdict], causes: Sequence[ProblemCause]
) -> list[ServiceRow]:
    """Return a table row for each service, with its state, gravest cause, and traffic by node."""
    groups = {rule["group"] for rule in view_of(statuses)["rules"]}
    jobs = jobs_modules(statuses)
    rows = []
    for service in services:
        measured, whole = _traffic(statuses, service.name, has_rules=service.name in groups)
        related = [cause for cause in causes if service.name in cause.services]
        related += [cause for cause in causes if not cause.services and cause.impact is not Impact.WARNING]
        of_jobs = [cause for cause in causes if service.name in map(jobs.get, cause.services)]
        faults = (cause.code for cause in (*related, *of_jobs) if cause.impact in (Impact.DOWN, Impact.AT_RISK))
        code = "" if service.state is ServiceState.SERVED else next(faults, service.code)
        nodes = list(_node_rows(statuses, service, related, measured, whole))
        rows.append(ServiceRow(service.name, service.state, code, whole, nodes))
    return rows


def _traffic(
    statuses: Mapping[str, FarmStatus], service: str, *, has_rules: bool
) -> tuple[dict[str, TrafficRates], TrafficRates | None]:
    """Return the traffic of `service` as (rates by node, sum of all nodes); the sum is None if none measures it.

    Behind a proxy the proxies' counts are used. Otherwise traffic is measured only if the service `has_rules`.
    """
    if proxied := proxied_requests(service, statuses):
        return {node: proxied.rates([node]) for node in proxied.nodes}, proxied.rates(proxied.nodes)
    parts = {}
    for node, status in statuses.items():
        if "traffic" in status and has_rules:
            parts[node] = [traffic for traffic in status["traffic"] if traffic["service"] == service]
    whole = rates_of([part for node_parts in parts.values() for part in node_parts]) if parts else None
    return {node: rates_of(node_parts) for node, node_parts in parts.items()}, whole


def _node_rows(
    statuses: Mapping[str, FarmStatus],
    service: ServiceVerdict,
    causes: Sequence[ProblemCause],
    measured: Mapping[str, TrafficRates],
    whole: TrafficRates | None,
) -> Iterator[NodeRow]:
    """Yield a row for each node that can run `service`, with its state, shares and traffic.

    `measured` has the traffic by node, and `whole` its sum.
    """
    view = view_of(statuses)
    pair = view.get("pairs", {}).get(service.name) or [
        node
        for node, status in statuses.items()
        for mirror in status.get("mirrors", ())
        if mirror["name"] == service.name
    ]
    members = [
        candidate
        for candidate in view["members"]
        if candidate["role"] == Role.NODE and (not pair or candidate["name"] in pair)
    ]
    shares = {
        candidate["name"]: part["share"]
        for candidate in members
        for part in candidate["groups"]
        if part["group"] == service.name
    }
    is_whole = service.nodes and all(node in measured for node, share in shares.items() if share)
    problems = (problem for cause in causes for problem in (cause.problem, *cause.consequences))
    rolled = {node for problem in filter(ROLL_UNDER_WAY.matches, problems) for node in problem["about"]}
    for member in members:
        node = member["name"]
        node_causes = [cause for cause in causes if node in cause.nodes]
        rates = measured.get(node)
        yield NodeRow(
            node,
            _node_state(statuses.get(node), service, member, node_causes, is_pair=bool(pair), is_rolled=node in rolled),
            node_causes[0].code if node_causes else "",
            shares.get(node),
            rates.share_of(whole) if rates and whole and is_whole else None,
            rates,
        )


def _node_state(
    status: FarmStatus | None,
    service: ServiceVerdict,
    member: MemberData,
    causes: Sequence[ProblemCause],
    *,
    is_pair: bool,
    is_rolled: bool,
) -> NodeStanding | MemberState:
    """Return the state to show for `member` in the row of `service`, such as serving, standby or faulty.

    `status` is that node's own, or None if it gave none. `causes` are those that concern the node. `is_pair` says that
    the service is mirrored, so that its serving node is shown as primary. `is_rolled` says that a rolling operation is
    at the node.
    """
    node = member["name"]
    if member["state"] != MemberState.UP:
        return MemberState(member["state"])
    if is_rolled:
        return NodeStanding.UPDATING
    if causes and (marked := _state_for_cause(causes[0], serves=node in service.nodes)):
        return marked
    if status is None:
        return NodeStanding.UNKNOWN
    if node in service.nodes:
        return NodeStanding.PRIMARY if is_pair else NodeStanding.SERVING
    if node in service.if_fails:
        return NodeStanding.STANDBY
    is_stopped = any(module["name"] == service.name and not module["wanted"] for module in status.get("modules", ()))
    is_stopped = is_stopped or service.state in (ServiceState.STOPPED, ServiceState.MAINTENANCE)
    return NodeStanding.STOPPED if is_stopped else NodeStanding.IDLE


def _state_for_cause(cause: ProblemCause, *, serves: bool) -> NodeStanding | None:
    """Return the state that `cause` gives a node in the table, such as slow or faulty; None if it changes nothing.

    `serves` says that the node serves the row's service.
    """
    from farmd.base.findings.catalogue.backups import BACKUP_OVERDUE
    from farmd.base.findings.catalogue.unasked import CLOCK_WRONG, NODE_UNASKED
    from farmd.status.diagnosis.links import STANDBY_BEHIND  # Only where there is a cause.

    if cause.code in STANDBY_BEHIND:
        return None if serves else NodeStanding.BEHIND
    if BACKUP_OVERDUE.matches(cause.problem):  # The primary only reports it.
        return None
    if NODE_UNASKED.matches(cause.problem) or CLOCK_WRONG.matches(cause.problem):  # Says nothing about the service.
        return None
    if NODE_SLOW.matches(cause.problem):
        return NodeStanding.SLOW
    if SHARE_RETURNING.matches(cause.problem):
        return NodeStanding.RETURNING
    is_fault = cause.impact in (Impact.DOWN, Impact.AT_RISK) or FEW_CLIENTS_GET_ERRORS.matches(cause.problem)
    return NodeStanding.FAULTY if is_fault and (cause.services or not serves) else None
