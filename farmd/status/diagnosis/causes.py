# SPDX-License-Identifier: Apache-2.0
"""Applies the `links`: finds the problems that nothing explains, and keeps each consequence under its cause."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, replace

from farmd.base.findings.catalogue.health import SERVICE_DOWN
from farmd.base.findings.catalogue.mirrors import NOT_IN_SYNC
from farmd.base.findings.catalogue.traffic import ROLL_UNDER_WAY
from farmd.base.findings.finding import Finding, Impact, Subject
from farmd.model.cluster.nodes import SILENT, MemberState
from farmd.status.diagnosis import links
from farmd.status.diagnosis.cluster import AskedCluster, ObservedFinding
from farmd.status.diagnosis.links import CausalLink, LinkScope


@dataclass(frozen=True, slots=True)
class Fault:
    """One root cause, described by the finding `first`. Its subject has all nodes with the same fault."""

    first: ObservedFinding
    impact: Impact
    subject: Subject
    consequences: tuple[ObservedFinding, ...] = ()


class CauseFinder:
    """Finds which of a set of findings explains which other, by the declared `links`."""

    def __init__(self, observations: Iterable[ObservedFinding], cluster: AskedCluster | None = None) -> None:
        """Index `observations` as possible causes. `cluster` supplies the nodes and services of mirrors."""
        self._cluster = cluster
        self._outages = []
        self._by_code: dict[str, dict[tuple[Subject, bool], ObservedFinding]] = {}
        for observation in observations:
            if observation.reach:
                self._outages.append(observation)
            else:  # All nodes may report the same finding.
                alike = self._by_code.setdefault(observation.code, {})
                alike.setdefault((self._subject(observation), observation.is_error), observation)

    def stand_in(self, effect: ObservedFinding) -> ObservedFinding:
        """Return the finding that makes `effect` redundant, or `effect` itself if there is none.

        That is an outage, or a finding that `effect` only repeats, on each of the nodes of `effect`.
        """
        causes = [self._cause(effect, node, only_repeated=True) for node in self._subject(effect).nodes]
        return self.stand_in(causes[0]) if causes and causes[0] and all(causes) else effect

    def faults(
        self, observations: Iterable[ObservedFinding], down: Sequence[str], reasons: Sequence[ObservedFinding]
    ) -> list[Fault]:
        """Group `observations` under their root causes, and return those, the gravest first.

        Each service named in `down` gets a cause. `reasons` are findings that say why the cluster is unhealthy: if only
        warnings remain, the first of them is added as a risk.
        """
        roots: dict[ObservedFinding, Subject] = {}
        following: dict[ObservedFinding, list[ObservedFinding]] = {}
        for observation in observations:
            subject = self._subject(observation)
            unexplained = tuple(node for node in subject.nodes if not self._cause(observation, node))
            if unexplained or not subject.nodes:
                roots[observation] = replace(subject, nodes=unexplained)
            else:
                following.setdefault(self._root(observation, subject.nodes[0]), []).append(observation)
        faults = []
        for root, subject in roots.items():
            faults.append(Fault(root, self._impact(root), subject, tuple(following.get(root, ()))))
        faults = _joined(_joined(faults, lambda fault: fault.subject), _apart_from_nodes)
        for service in down:
            faults = self._with_outage(faults, service)
        if reasons and all(fault.impact is Impact.WARNING for fault in faults):
            faults.append(Fault(reasons[0], Impact.AT_RISK, reasons[0].subject))
        return sorted(faults, key=_urgency)

    def _root(self, effect: ObservedFinding, node: str) -> ObservedFinding:
        """Follow the causes of `effect` on `node`, and return the last one, which nothing else explains."""
        while cause := self._cause(effect, node):
            nodes = self._subject(cause).nodes
            effect, node = cause, node if node in nodes or not nodes else nodes[0]
        return effect

    def _cause(self, effect: ObservedFinding, node: str, *, only_repeated: bool = False) -> ObservedFinding | None:
        """Return the finding that explains `effect` on `node`; None if none does.

        With `only_repeated`, only outages count, and links by which the effect merely repeats its cause.
        """
        if effect.reach:
            return None
        subject = self._subject(effect)
        for outage in self._outages if effect.code in links.OF_AN_OUTAGE else ():
            reach = outage.reach or outage.subject
            if set(subject.services) <= set(reach.services) if subject.services else node in reach.nodes:
                return outage
        for link in links.links_to(effect.code):
            if only_repeated and not link.is_repetition:
                continue
            for code in sorted(link.causes & self._by_code.keys()):
                for (place, _), cause in self._by_code[code].items():
                    if link.scope is LinkScope.DRAINER:
                        place = Subject(tuple(cause.values.get("drained", ())))
                    if self._is_in_scope(link, place, subject, node) and self._may_hide(cause, effect, only_repeated):
                        return cause
        return None

    def _is_in_scope(self, link: CausalLink, cause: Subject, effect: Subject, node: str) -> bool:
        """Return whether `cause` concerns the right services and nodes to explain `effect` on `node` by `link`."""
        if cause.services and not (effect.services and set(effect.services) <= set(cause.services)):
            return False
        if link.scope is LinkScope.PAIR and self._cluster:
            return not {node, *self._cluster.pair_of(effect)}.isdisjoint(cause.nodes)
        return link.scope is LinkScope.CLUSTER or node in cause.nodes

    def _may_hide(self, cause: ObservedFinding, effect: ObservedFinding, is_left_out: bool) -> bool:
        """Return whether `cause` is grave enough to explain `effect`, so that nothing looks better for being explained.

        `is_left_out`: the effect would not be listed at all. A node's step in a rolling operation may hide errors then,
        because the node is healthy without clients.
        """
        if is_left_out:
            return cause.is_error or not effect.is_error or cause.is_a(ROLL_UNDER_WAY)
        return self._impact(cause) is not Impact.WARNING or self._impact(effect) is Impact.WARNING

    def _subject(self, observation: ObservedFinding) -> Subject:
        """Return the nodes and services at which the fault behind `observation` really lies.

        A node that is away is so for all services, and a mirror that is out of sync is blamed on its standby.
        """
        subject, cluster = observation.subject, self._cluster
        if observation.code in links.AWAY:
            return Subject(subject.nodes)
        if observation.code in links.STANDBY_BEHIND and cluster and (pair := cluster.pair_of(subject)):
            primaries = cluster.services[subject.services[0]].nodes
            members = cluster.view["members"]
            absent = [member["name"] for member in members if member["state"] in (*SILENT, MemberState.JOINING)]
            if primaries and (standbys := [node for node in pair if node not in primaries] or absent):
                return Subject(tuple(standbys), subject.services)
        return subject

    def _impact(self, observation: ObservedFinding) -> Impact:
        """Classify `observation` as planned, at risk, or only a warning."""
        if observation.code in links.PLANNED:
            return Impact.PLANNED
        if observation.is_error:
            return Impact.AT_RISK
        if observation.is_a(NOT_IN_SYNC) and self._cluster and self._cluster.pair_of(observation.subject):
            replicas = self._cluster.services[observation.subject.services[0]].replicas
            if any(replica.get("resync") for replica in replicas.values()):
                return Impact.PLANNED
        return Impact.AT_RISK if observation.code in links.RISKS else Impact.WARNING

    def _with_outage(self, faults: list[Fault], service: str) -> list[Fault]:
        """Return `faults` with the impact `down` on the likeliest cause of the outage of `service`.

        If no fault can be the cause, one is added that says only that the service is down.
        """
        pair = self._cluster.pair_of(Subject(services=(service,))) if self._cluster else []

        def may_stop(fault: Fault) -> bool:
            """Return whether `fault` concerns the service or its nodes in a way that could stop the service."""
            first = fault.first
            if first.problem.get("is_data_risk") or first.code in links.DATA_WARNINGS:
                return False
            if first.code in links.UNDER_WAY:  # Only by what it does to a node.
                return any(may_stop(Fault(part, fault.impact, part.subject)) for part in fault.consequences)
            if first.reach and not first.subject.services:
                return True
            if first.subject.services and first.code not in links.AWAY:
                return service in first.subject.services
            is_near = not pair or not set(pair).isdisjoint(fault.subject.nodes)
            return is_near and (first.code in links.WITHOUT_CLIENTS or not first.code)

        def unlikeliness(fault: Fault) -> tuple[bool, ...]:
            """Return the sort key by which the likeliest cause of the outage comes first."""
            first = fault.first
            is_remote, is_planned = first.code not in links.STOPPING, first.code in links.PLANNED
            is_taking_over = bool(pair) and first.code in links.UNWELL  # So it looks, if the other node is away.
            return not first.reach, is_remote, is_planned, is_taking_over, not first.subject.services

        likely = [fault for fault in faults if fault.impact is not Impact.WARNING and may_stop(fault)]
        if not likely:
            unknown = ObservedFinding.of(SERVICE_DOWN(group=service))
            return [*faults, Fault(unknown, Impact.DOWN, unknown.subject)]
        cause = min(likely, key=unlikeliness)
        services = (*cause.subject.services, service) if cause.impact is Impact.DOWN else (service,)
        outage = replace(cause, impact=Impact.DOWN, subject=replace(cause.subject, services=services))
        return [outage if fault is cause else fault for fault in faults]


def without_repetitions(findings: Sequence[Finding], me: str) -> list[Finding]:
    """Return the `findings` of the node `me` without those that only repeat another, for its status."""
    if causes := [finding for finding in findings if finding.kind.explains_all]:
        return causes
    observed = {ObservedFinding.of(finding, me): finding for finding in findings}
    finder = CauseFinder(observed)
    return [finding for observation, finding in observed.items() if finder.stand_in(observation) is observation]


def _joined(faults: Iterable[Fault], key: Callable[[Fault], Hashable]) -> list[Fault]:
    """Merge the `faults` that have the same code and `key`. The gravest of each set describes it."""
    joined: dict[Hashable, Fault] = {}
    for fault in sorted(faults, key=_urgency):
        same = fault.first.code or fault.first.problem.get("node") or fault.first, key(fault)
        if graver := joined.get(same):
            subject = replace(graver.subject, nodes=tuple(sorted({*graver.subject.nodes, *fault.subject.nodes})))
            joined[same] = replace(graver, subject=subject, consequences=graver.consequences + fault.consequences)
        else:
            joined[same] = fault
    return list(joined.values())


def _apart_from_nodes(fault: Fault) -> Hashable:
    """Return the key by which the same fault on several nodes is merged. Each lost node stays a fault of its own."""
    is_of_member = "node" in fault.first.problem and not fault.subject.services
    return fault.impact, fault.subject if is_of_member else replace(fault.subject, nodes=())


def _urgency(fault: Fault) -> tuple[int, bool, bool, str]:
    """Return the sort key that puts the gravest fault first: by impact, then lost nodes, then errors."""
    first = fault.first
    return list(Impact).index(fault.impact), first.code not in links.AWAY, not first.is_error, first.code
