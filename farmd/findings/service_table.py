# SPDX-License-Identifier: Apache-2.0
"""The table by service and node that `top`, `status` and the console show: state, shares and traffic. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

from farmd.findings.catalogue.balancing import FEW_CLIENTS_GET_ERRORS, NODE_SLOW, SHARE_RETURNING
from farmd.findings.causes import STANDBY_BEHIND, Impact, RootCause
from farmd.findings.problems import has_turn
from farmd.findings.verdict import HealthVerdict, ServiceState, ServiceVerdict
from farmd.model.nodes import MemberState, Role
from farmd.traffic.rates import TrafficRates, rates_of

if TYPE_CHECKING:
    from farmd.model.answers import MemberData, ServiceTrafficData


class NodeStanding(StrEnum):
    """What a node that is up does for a service."""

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
    """It sends heartbeats, but its farmd cannot be asked."""


@dataclass(frozen=True, slots=True)
class NodeRow:
    """One service on one node. None is not known, or not measured."""

    node: str
    state: NodeStanding | MemberState
    code: str
    """That of the cause which concerns the service here; "" without one."""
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


def service_table(health: HealthVerdict, causes: Sequence[RootCause]) -> list[ServiceRow]:
    """Return a row for each service of the verdict. `causes` are its `root_causes`."""
    groups = {rule["group"] for rule in health.view["rules"]}
    rows = []
    for service in health.services:
        measured = {
            node: [one for one in status["traffic"] if one["service"] == service.name]
            for node, status in health.statuses.items()
            if "traffic" in status and service.name in groups
        }
        whole = rates_of([one for parts in measured.values() for one in parts]) if measured else None
        own = [one for one in causes if service.name in one.services]
        own += [one for one in causes if not one.services and one.impact is not Impact.WARNING]
        faults = (one.code for one in own if one.impact in (Impact.DOWN, Impact.AT_RISK))
        code = "" if service.state is ServiceState.SERVED else next(faults, service.code)
        nodes = list(_node_rows(health, service, own, measured, whole))
        rows.append(ServiceRow(service.name, service.state, code, whole, nodes))
    return rows


def _node_rows(
    health: HealthVerdict,
    service: ServiceVerdict,
    causes: Sequence[RootCause],
    measured: dict[str, list[ServiceTrafficData]],
    whole: TrafficRates | None,
) -> Iterator[NodeRow]:
    view = health.view
    pair = view.get("pairs", {}).get(service.name) or [
        node for node, own in health.statuses.items() for one in own.get("mirrors", ()) if one["name"] == service.name
    ]
    members = [one for one in view["members"] if one["role"] == Role.NODE and (not pair or one["name"] in pair)]
    shares = {one["name"]: part["share"] for one in members for part in one["groups"] if part["group"] == service.name}
    is_whole = service.nodes and all(node in measured for node, share in shares.items() if share)
    for member in members:
        node = member["name"]
        cause = next((one for one in causes if node in one.nodes), None)
        rates = rates_of(measured[node]) if node in measured else None
        yield NodeRow(
            node,
            _standing(health, service, member, cause, is_pair=bool(pair)),
            cause.code if cause else "",
            shares.get(node),
            rates.share_of(whole) if rates and whole and is_whole else None,
            rates,
        )


def _standing(
    health: HealthVerdict, service: ServiceVerdict, member: MemberData, cause: RootCause | None, *, is_pair: bool
) -> NodeStanding | MemberState:
    node = member["name"]
    if member["state"] != MemberState.UP:
        return MemberState(member["state"])
    if has_turn(node, service.name, health.problems):
        return NodeStanding.UPDATING
    if cause is not None and (marked := _marked(cause, serves=node in service.nodes)):
        return marked
    if node not in health.statuses:
        return NodeStanding.UNKNOWN
    if node in service.nodes:
        return NodeStanding.PRIMARY if is_pair else NodeStanding.SERVING
    if node in service.if_fails:
        return NodeStanding.STANDBY
    is_stopped = any(
        one["name"] == service.name and not one["wanted"] for one in health.statuses[node].get("modules", ())
    )
    return NodeStanding.STOPPED if is_stopped or service.state is ServiceState.STOPPED else NodeStanding.IDLE


def _marked(cause: RootCause, *, serves: bool) -> NodeStanding | None:
    if cause.code in STANDBY_BEHIND:
        return None if serves else NodeStanding.BEHIND
    if NODE_SLOW.matches(cause.problem):
        return NodeStanding.SLOW
    if SHARE_RETURNING.matches(cause.problem):
        return NodeStanding.RETURNING
    is_fault = cause.impact in (Impact.DOWN, Impact.AT_RISK) or FEW_CLIENTS_GET_ERRORS.matches(cause.problem)
    return NodeStanding.FAULTY if is_fault and (cause.services or not serves) else None
