# SPDX-License-Identifier: Apache-2.0
"""Decides whether the cluster is healthy, and what the clients of each service get.

A service is at risk whenever its next failure may not be survived. If only a warning stands behind that, such as a
drain or two nodes without a tiebreaker, the cluster is still healthy: planned work and upgrades wait for health.
A data risk, such as a file outside the mirror, makes it unhealthy, but hides no graver reason and hinders no takeover.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from farmd.base.findings.catalogue.health import (
    NO_TAKEOVER,
    NODE_UNAVAILABLE,
    SERVICE_DOWN,
    SERVICE_STARTING,
    SERVICE_STOPPED,
)
from farmd.base.findings.catalogue.members import NO_SPARE_VOTE, NO_TIEBREAKER, ONE_VOTER
from farmd.base.findings.catalogue.mirrors import VOTER_IS_NEW
from farmd.base.findings.catalogue.modules import NO_AUTOMATIC_FAILOVER, STANDBY_TEST_FAILED
from farmd.base.findings.catalogue.sync import SYNC_LOCAL_CHANGE
from farmd.base.findings.catalogue.traffic import ROLL_UNDER_WAY
from farmd.status.diagnosis.cluster import AskedCluster, ObservedFinding
from farmd.status.diagnosis.outcomes import ServiceFate, fates, needed_voters
from farmd.status.diagnosis.rules import single_replicas
from farmd.status.diagnosis.serving import Serving

RISK_WARNINGS = (NO_TIEBREAKER, ONE_VOTER, NO_AUTOMATIC_FAILOVER, STANDBY_TEST_FAILED)
"""They put a service at risk, and leave the cluster healthy."""


class ServiceState(StrEnum):
    """The verdict on a service: served, at risk, down, stopped, or in maintenance."""

    SERVED = "served"
    AT_RISK = "at-risk"
    """Some clients fail, or the next failure may not be survived."""
    DOWN = "down"
    STOPPED = "stopped"
    """People have stopped it everywhere."""
    MAINTENANCE = "maintenance"
    """The proxies hold its requests or show its maintenance page, on purpose."""


@dataclass(frozen=True, slots=True)
class ServiceVerdict:
    """The state of one service, the nodes that serve it, and the text and code of its gravest problem."""

    name: str
    state: ServiceState
    nodes: Sequence[str] = ()
    why: str = ""
    code: str = ""
    if_fails: Mapping[str, ServiceFate] = field(default_factory=dict)
    """For each node that serves it or is ready to."""


class HealthJudge:
    """Judges the cluster and its services by all findings, explained or not.

    Only a node's step in a rolling operation is excused.
    """

    def __init__(
        self,
        cluster: AskedCluster,
        problems: Sequence[ObservedFinding],
        not_serving: Sequence[ObservedFinding],
        stand_in: Callable[[ObservedFinding], ObservedFinding],
    ) -> None:
        """Sort the findings into errors, risks and warnings.

        `problems` are those of all nodes, and `not_serving` name the mirrors, rules and nodes that do not serve.
        `stand_in` maps a finding to the one that makes it redundant, or to itself.
        """

        def without_repeats(observations: Iterable[ObservedFinding]) -> list[ObservedFinding]:
            """Return `observations` replaced by their stand-ins, each once, without steps of rolling operations."""
            return [
                observation
                for observation in dict.fromkeys(map(stand_in, observations))
                if not observation.is_a(ROLL_UNDER_WAY)
            ]

        self._cluster = cluster
        errors = without_repeats(
            problem for problem in problems if problem.is_error or problem.problem.get("is_departure")
        )
        self._errors = [error for error in errors if not error.problem.get("is_data_risk")]
        self._data_risks = [error for error in errors if error.problem.get("is_data_risk")]
        self._not_serving = without_repeats(not_serving)
        starting = (problem for problem in problems if problem.is_a(SERVICE_STARTING))
        self._starting = {problem.subject.services[0]: problem for problem in starting}
        # A takeover may need the vote of a new voter.
        lacking_votes = (problem for problem in problems if problem.is_a(NO_SPARE_VOTE, VOTER_IS_NEW))
        self._risks = [*single_replicas(cluster), *lacking_votes]
        self._warnings = [problem for kind in RISK_WARNINGS for problem in problems if problem.is_a(kind)]
        self._warnings += _data_warnings(problems)
        self.needed_voters = needed_voters(cluster.view, cluster.statuses)

    def reasons(self) -> list[ObservedFinding]:
        """Return the findings that make the cluster unhealthy, the gravest first; empty if it is healthy."""
        has_outage = any(error.reach for error in self._errors)
        reasons = self._errors if has_outage else self._not_serving or self._errors or self._risks
        down = [service for service in self._cluster.unserved if not service.is_stopped]
        down = [service for service in down if service.name not in self._starting]
        whole = [ObservedFinding.of(SERVICE_DOWN(group=service.name, ports=service.dead_ports)) for service in down]
        whole += self._starting.values()
        whole += (error for error in self._errors if error.is_a(SERVICE_STOPPED))
        covered = {reason.subject.services for reason in whole if self._cluster.is_complete}
        parts = (NODE_UNAVAILABLE, SERVICE_STOPPED)
        return [
            *whole,
            *(reason for reason in reasons if not (reason.is_a(*parts) and reason.subject.services in covered)),
            *self._data_risks,
        ]

    def judge(self, service: Serving) -> tuple[ServiceState, ObservedFinding | None, Mapping[str, ServiceFate]]:
        """Return (state, gravest problem or None, effect of each node's failure by node name) for `service`."""
        if service.is_in_maintenance and (service.nodes or service.is_stopped):
            if_fails = fates(service, self._cluster.view, self.needed_voters, has_fault=False)
            return ServiceState.MAINTENANCE, None, if_fails
        if service.is_stopped and not service.nodes:
            return ServiceState.STOPPED, None, {}
        faults = [fault for fault in (*self._errors, *self._not_serving, *self._risks) if self._affects(fault, service)]
        faults.sort(key=lambda fault: not fault.subject.services)
        has_fault = any(map(_may_hinder_takeover, faults))
        if_fails = fates(service, self._cluster.view, self.needed_voters, has_fault=has_fault)
        if service.name in self._starting:
            return ServiceState.AT_RISK, self._starting[service.name], if_fails
        if not service.nodes:
            return ServiceState.DOWN, next(iter(faults), None), if_fails
        faults += (risk for risk in (*self._data_risks, *self._warnings) if self._affects(risk, service))
        for node, fate in if_fails.items():
            if self._cluster.is_complete and not fate.goes_on:
                faults.append(ObservedFinding.of(NO_TAKEOVER(peer=node, group=service.name)))
        return (ServiceState.AT_RISK, faults[0], if_fails) if faults else (ServiceState.SERVED, None, if_fails)

    def _affects(self, fault: ObservedFinding, service: Serving) -> bool:
        """Return whether `fault` puts `service` at risk. One that names no service usually concerns all."""
        if fault.subject.services:
            return service.name in fault.subject.services
        if "node" in fault.problem:  # A node that is away matters only if no other is spare.
            return bool(self.needed_voters) or len(service.nodes) + len(service.standbys) < 2
        return not (fault.is_a(SYNC_LOCAL_CHANGE) and service.name in self._cluster.view.get("pairs", ()))


def _data_warnings(problems: Sequence[ObservedFinding]) -> list[ObservedFinding]:
    """Return those `problems` after which data may be lost, such as a backup or a timer that has failed."""
    if not problems:
        return []
    from farmd.status.diagnosis.links import DATA_WARNINGS  # Loads much of the catalogue.

    return [problem for problem in problems if problem.code in DATA_WARNINGS]


def _may_hinder_takeover(fault: ObservedFinding) -> bool:
    """Return whether `fault` makes a takeover doubtful.

    The forecast counts absent nodes. Backups, and commits that the takeover would lose, play no part.
    """
    from farmd.base.findings.catalogue.backups import BACKUP_OVERDUE  # Only where there is a fault.
    from farmd.base.findings.catalogue.databases import COMMITS_NOT_SYNCED, DATA_ONLY_IN_MEMORY

    return "node" not in fault.problem and not fault.is_a(BACKUP_OVERDUE, COMMITS_NOT_SYNCED, DATA_ONLY_IN_MEMORY)
