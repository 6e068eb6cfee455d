# SPDX-License-Identifier: Apache-2.0
"""Reduces the verdict's problems to their causes, so that one fault is told once. Pure.

A dead node also leaves a mirror out of sync and the cluster without a spare vote. So problems are taken in the order
of `_rank`, and one is left out if earlier ones account for all its nodes. What people have ordered is a cause too: it
explains its consequences, and alerts nobody.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import TYPE_CHECKING

from farmd.findings.catalogue.health import MODULE_STOPPED, SERVICE_DOWN
from farmd.findings.finding import Severity
from farmd.findings.problems import subjects
from farmd.findings.serving import is_about_rule
from farmd.findings.verdict import HealthVerdict, ServiceState
from farmd.model.nodes import SILENT, MemberState

if TYPE_CHECKING:
    from farmd.model.answers import ProblemData

# Codes and not kinds: these come from a dozen files of the catalogue, which `farmctl status` has no time to import.
NODE_AWAY = ("node-failed", "node-unseen", "farmd-stopped")
ORDERED = (
    *("node-left", "node-leaving", "node-drained", "roll-under-way", "service-stopped", "module-stopped"),
    *("mirror-stopped", "application-updating"),
)
"""People have taken a node, or a service on it, out of use."""
RETURNING = ("node-joining", "node-recovering")
STANDBY_BEHIND = ("not-in-sync", "mirror-one-copy", "mirror-peer-lost", "mirror-port-blocked", "resync-failed")
"""Both nodes of a mirror report these. The one to look at is the standby."""
RISKS = ("node-unseen", "module-not-serving", "standby-test-failed", "no-spare-vote", *STANDBY_BEHIND)
"""Warnings with which the next failure may not be survived."""
CONSEQUENCES = (
    *("node-unreachable", "node-joining", "no-lease", "no-primary", "not-in-sync", "module-waits"),
    *("module-not-serving", "no-listener", "clients-get-errors", "node-fails-clients", "standby-stopped"),
    *("peer-cannot-serve", "module-unserved", "no-spare-vote", "node-recovering"),
)
"""These often follow from another problem. The later one stands, the less it says about the cause."""
OF_THE_DATA = ("split-brain", "replicas-differ", "data-not-mirrored", "writes-not-mirrored", "unguarded-directory")
"""No other problem explains these."""
DECISIVE = ("no-current-replica", "records-lost", "restore-unfinished", "farm-not-started")
"""These keep a module down, whatever else is wrong."""


class Impact(StrEnum):
    """What a cause means for clients, the gravest first."""

    DOWN = "down"
    AT_RISK = "at-risk"
    WARNING = "warning"
    PLANNED = "planned"
    """People have ordered it, or it ends by itself."""


@dataclass(frozen=True, slots=True)
class RootCause:
    """One thing that is wrong. Without `services` it concerns all that its nodes do."""

    problem: ProblemData
    impact: Impact
    nodes: tuple[str, ...]
    services: tuple[str, ...]

    @property
    def code(self) -> str:
        """That of the problem. Release 80bd2e1d sends none."""
        return self.problem.get("code", "")

    def concerns(self, service: str) -> bool:
        """Return whether it may affect this service."""
        return not self.services or service in self.services


def root_causes(health: HealthVerdict) -> list[RootCause]:
    """Return the causes, the gravest first. Each service that is down is in exactly one with the impact `down`."""
    found: list[RootCause] = []
    away = [one for one in health.consequences if one.get("code") in NODE_AWAY]  # Other services miss them, too.
    for one in sorted((_candidate(health, one) for one in (*health.problems, *away, *_stopped(health))), key=_rank):
        if left := _unexplained(one, found):
            found.append(replace(one, nodes=left))
    if health.reasons and all(one.impact is Impact.WARNING for one in found):
        found.insert(0, replace(_candidate(health, health.reasons[0]), impact=Impact.AT_RISK))
    found = _with_outages(_merged(found), health)
    return sorted(found, key=lambda one: list(Impact).index(one.impact))


def _stopped(health: HealthVerdict) -> Iterator[ProblemData]:
    """Yield the modules that a person has stopped on a node."""
    for node, status in health.statuses.items():
        for module in status.get("modules", ()):
            if not module["wanted"] and not module["trouble"]:
                yield MODULE_STOPPED(module=module["name"], server=node).as_problem()


def _candidate(health: HealthVerdict, problem: ProblemData) -> RootCause:
    code = problem.get("code", "")
    nodes = problem.get("about") or subjects(problem, "")
    services = () if code in NODE_AWAY else _services(health, problem)
    is_catching_up = False
    if code in STANDBY_BEHIND and services and (primaries := health.of(services[0]).nodes):
        statuses = health.statuses.items()
        replicas = {node: one for node, own in statuses for one in own.get("mirrors", ()) if one["name"] in services}
        pair = health.view.get("pairs", {}).get(services[0], replicas)
        nodes = [node for node in pair if node not in primaries] or _silent(health) or nodes
        is_catching_up = code == "not-in-sync" and any(one.get("resync") for one in replicas.values())
    elif code == "serves-alone":
        nodes = _silent(health) or nodes
    is_error = problem["severity"] == Severity.ERROR
    if code in ORDERED or code in RETURNING or (is_catching_up and not is_error):
        impact = Impact.PLANNED
    else:
        impact = Impact.AT_RISK if is_error or code in RISKS else Impact.WARNING
    return RootCause(problem, impact, tuple(nodes), services)


def _silent(health: HealthVerdict) -> list[str]:
    return [one["name"] for one in health.view["members"] if one["state"] in (*SILENT, MemberState.JOINING)]


def _services(health: HealthVerdict, problem: ProblemData) -> tuple[str, ...]:
    if "module" in problem:
        return (problem["module"],)
    probed = {rule["group"] for rule in health.view["rules"] if is_about_rule(problem, rule)}
    return tuple(sorted(probed or problem.get("values", {}).get("groups", ())))


def _rank(cause: RootCause) -> tuple[bool, bool, bool, int, bool, bool, str]:
    return (
        cause.code not in ORDERED,
        cause.code not in NODE_AWAY,
        cause.impact is Impact.WARNING,
        CONSEQUENCES.index(cause.code) if cause.code in CONSEQUENCES else -1,
        cause.problem["severity"] != Severity.ERROR,
        bool(cause.services),
        cause.code,
    )


def _unexplained(cause: RootCause, earlier: Sequence[RootCause]) -> tuple[str, ...]:
    """Return the nodes of `cause` that no earlier cause accounts for."""

    def explains(other: RootCause) -> bool:
        if other.impact is Impact.WARNING or cause.code in (*OF_THE_DATA, *DECISIVE):
            return False
        return all(map(other.concerns, cause.services)) if cause.services else not other.services

    explained = {node for other in earlier if explains(other) for node in other.nodes}
    return tuple(node for node in cause.nodes if node not in explained)


def _merged(causes: Sequence[RootCause]) -> list[RootCause]:
    """Join the same fault of a service on several nodes, and then the same fault of nodes in several services."""
    by_service: dict[object, RootCause] = {}
    for one in causes:
        key = (one.code, one.impact, one.services, one.problem.get("node"))  # Each lost node is a fault of its own.
        first = by_service.get(key, one)
        by_service[key] = replace(first, nodes=tuple(sorted({*first.nodes, *one.nodes})))
    by_node: dict[object, RootCause] = {}
    for one in by_service.values():
        first = by_node.get(same := (one.code, one.impact, one.nodes), one)
        by_node[same] = replace(first, services=first.services and tuple(sorted({*first.services, *one.services})))
    return list(by_node.values())


def _with_outages(causes: list[RootCause], health: HealthVerdict) -> list[RootCause]:
    """Give each service that is down its likeliest cause, and drop the other causes that concern only such services."""
    down = health.named(ServiceState.DOWN)
    outages: dict[int, list[str]] = {}
    for name in down:
        pair = health.view.get("pairs", {}).get(name)
        likely = [
            # A pair depends on each of its nodes. A farm does not, so there a fault of the service is more likely.
            (
                one.code not in DECISIVE,
                one.impact is Impact.PLANNED,
                bool(one.services) == bool(pair),
                one.code != "no-lease",
                at,
            )
            for at, one in enumerate(causes)
            if one.impact is not Impact.WARNING and one.concerns(name)
            if one.services or not pair or one.code == "no-lease" or set(pair) & set(one.nodes)
        ]
        if not likely:
            causes = [*causes, RootCause(SERVICE_DOWN(group=name).as_problem(), Impact.DOWN, (), (name,))]
        outages.setdefault(min(likely)[-1] if likely else len(causes) - 1, []).append(name)
    return [
        replace(one, impact=Impact.DOWN, services=tuple(outages[at])) if at in outages else one
        for at, one in enumerate(causes)
        if at in outages or not one.services or not set(one.services) <= set(down)
    ]
