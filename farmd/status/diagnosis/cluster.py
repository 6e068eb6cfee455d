# SPDX-License-Identifier: Apache-2.0
"""Reads the statuses of the nodes into one cluster, and their problems into observations."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, cast

from farmd.base.findings.finding import Finding, FindingKind, Severity, Subject
from farmd.model.cluster.asking import nodes_to_ask
from farmd.status.diagnosis.serving import Serving, is_about_rule, serving

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus, ProblemData
    from farmd.model.mirror.agent_status import AgentStatus


@dataclass(frozen=True, slots=True, eq=False)
class ObservedFinding:
    """A finding in the cluster. Only `wording` reads the sentences of its `problem`."""

    problem: ProblemData
    subject: Subject
    reporter: str = ""
    """The node whose status lists it; "" if a rule has found it."""
    reach: Subject | None = None
    """Only for an outage that waits for a person: the nodes and services whose symptoms it stands for."""

    @classmethod
    def of(cls, finding: Finding, *nodes: str, reach: Subject | None = None) -> ObservedFinding:
        """Wrap a `finding` that a diagnosis rule has made. It is about `nodes`, unless it names nodes itself.

        `reach` is only for an outage that needs a person: the nodes and services whose symptoms it stands for.
        """
        subject = finding.subject
        return cls(finding.as_problem(), replace(subject, nodes=subject.nodes or nodes), reach=reach)

    @property
    def code(self) -> str:
        """The finding's code."""
        return self.problem["code"]

    @property
    def values(self) -> Mapping[str, Any]:
        """The values from which the finding's sentences are made."""
        return self.problem.get("values", {})

    @property
    def is_error(self) -> bool:
        """Whether the finding's severity is error, and not warning."""
        return self.problem["severity"] == Severity.ERROR

    def is_a(self, *kinds: FindingKind) -> bool:
        """Return whether the finding has the code of one of `kinds`."""
        return any(kind.code == self.code for kind in kinds)


@dataclass(frozen=True, slots=True)
class AskedCluster:
    """The nodes that have answered, and who serves each service."""

    statuses: Mapping[str, FarmStatus]
    view: FarmStatus
    """The status whose members and shares count."""
    services: Mapping[str, Serving]
    excused: frozenset[str] = frozenset()
    """The modules that a running operation is setting up, or has suspended. Their problems count as none."""

    @property
    def is_complete(self) -> bool:
        """Whether all nodes that can answer have done so. If not, a missing node is judged by what its peers say."""
        return self.statuses.keys() >= set(nodes_to_ask(self.view))

    @property
    def unserved(self) -> list[Serving]:
        """The services that no node serves. Empty if the view's node has no lease, since it may only be cut off."""
        return [service for service in self.services.values() if not service.nodes and self.view["lease"]["valid"]]

    def pair_of(self, subject: Subject) -> list[str]:
        """Return the nodes with a replica of the mirror that `subject` names; empty if it is about no mirror."""
        service = self.services.get(subject.services[0]) if subject.services else None
        return list(self.view.get("pairs", {}).get(service.name, service.replicas)) if service else []

    def reported(self) -> Iterator[ObservedFinding]:
        """Yield the problems from all nodes' statuses, without guesses about a node that has given none.

        A problem that names no node is about the node that reports it.
        """
        for node, status in self.statuses.items():
            for problem in status["problems"]:
                subject = problem["subject"]
                probed = {rule["group"] for rule in self.view["rules"] if is_about_rule(problem, rule)}
                services = tuple(subject["services"] or sorted(probed))
                if not self.are_excused(services):
                    whole = Subject(tuple(subject["nodes"] or [node]), services, subject["resource"])
                    yield self.without_guess(ObservedFinding(problem, whole, node))

    def without_guess(self, observation: ObservedFinding) -> ObservedFinding:
        """Return `observation`, or what is really known if it says that a mirror has no primary, and may be wrong.

        A replica without a connection cannot see the primary. If that has the clients and has given no status, nothing
        says that it is down, and a promotion would lose its commits.
        """
        subject, node = observation.subject, observation.reporter
        service = self.services.get(subject.services[0]) if subject.services else None
        if service is None or node not in service.replicas or service.replicas[node]["serving"]:
            return observation
        unasked = [other for other in service.nodes if other not in self.statuses]
        peer = cast("AgentStatus", service.replicas[node]).get("peer")
        if not unasked or peer is None or peer["connected"]:
            return observation
        from farmd.base.findings.catalogue import health, mirrors, modules  # Seldom needed.
        from farmd.base.findings.catalogue.unasked import REPLICA_WITHOUT_PEER

        if not observation.is_a(mirrors.NO_PRIMARY, health.MIRROR_UNUSABLE, modules.MODULE_WAITS):
            return observation
        known = REPLICA_WITHOUT_PEER(mirror=service.name, server=node, other=unasked[0])
        return replace(ObservedFinding.of(known), reporter=node)

    def are_excused(self, services: Collection[str]) -> bool:
        """Return whether there are `services`, and all of them are `excused`."""
        return bool(services) and self.excused.issuperset(services)


def read_cluster(status: FarmStatus, others: Mapping[str, FarmStatus | str]) -> AskedCluster:
    """Combine one node's `status` and those of the `others` into one picture of the cluster and its services.

    If `status` has a problem that explains all others, the result has only that node, and no services.

    A text in `others` stands for a node that gave no status.
    """
    statuses = {next((member["name"] for member in status["members"] if member["self"]), ""): status}
    if is_explained(status):
        return AskedCluster(statuses, status, {})
    statuses |= {node: other for node, other in others.items() if not isinstance(other, str) and other["farm"]}
    statuses = dict(sorted(statuses.items()))
    view = view_of(statuses)
    operations = [operation for node_status in statuses.values() for operation in node_status.get("operations", ())]
    new_modules = frozenset(name for operation in operations for name in operation.get("new_modules", ()))
    services = {}
    for service in serving(view, statuses):
        is_new = service.name in new_modules
        services[service.name] = Serving(service.name, [], True, [], {}, {}) if is_new else service
    suspended: set[str] = set()
    if any(node_status.get("maintenance") for node_status in statuses.values()):
        from farmd.status.diagnosis.maintenance import with_maintenance  # Seldom needed.

        services, suspended = with_maintenance(services, statuses)
    return AskedCluster(statuses, view, services, new_modules | suspended)


def view_of(statuses: Mapping[str, FarmStatus]) -> FarmStatus:
    """Return the most authoritative of `statuses`, whose members and shares count: with a lease and the newest view."""
    return max(statuses.values(), key=_authority)


def is_explained(status: FarmStatus) -> bool:
    """Return whether `status` has a problem that explains all others, such as that the node was removed.

    A removed node hears nobody, but the others have not failed.
    """
    return any(problem.get("explains_all") for problem in status["problems"])


def _authority(status: FarmStatus) -> tuple[bool, int]:
    """Return the sort key for how much the view in `status` counts: lease, then epoch."""
    return status["lease"]["valid"], status["view"]["epoch"] if status["view"] else 0
