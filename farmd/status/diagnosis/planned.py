# SPDX-License-Identifier: Apache-2.0
"""Tells a start or a planned move from an outage, by the gaps that the nodes report. Pure.

Such a service is at risk and not down, for `PLANNED_S` at most. The cluster is not healthy meanwhile, so whoever waits
for health waits for the service, too.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from farmd.base.findings.catalogue.balancing import CLIENTS_GET_ERRORS
from farmd.base.findings.catalogue.health import SERVICE_MOVING, SERVICE_STARTING, SERVICE_WAITS_FOR_MOVE
from farmd.base.findings.finding import Finding
from farmd.model.cluster.nodes import MemberState
from farmd.model.gaps import PLANNED_S, GapCause
from farmd.status.diagnosis import links
from farmd.status.diagnosis.clients import ServiceClients
from farmd.status.diagnosis.cluster import AskedCluster, ObservedFinding
from farmd.status.diagnosis.serving import Serving

if TYPE_CHECKING:
    from farmd.model.gaps import GapData

_NOTICED_S = 15.0
"""An application notices within this time that its database is away."""
_ASKED_S = 1.0
"""The nodes' statuses are not of the same moment."""
_FAULTS = links.STOPPING - links.OF_A_START - links.PLANNED


def planned_gaps(cluster: AskedCluster, problems: Sequence[ObservedFinding]) -> Iterator[ObservedFinding]:
    """Yield a finding for each service that is starting or moving as planned. `problems` are those of all nodes."""
    gaps: dict[str, list[GapData]] = {name: [] for name in cluster.services}
    for status in cluster.statuses.values():
        for gap in status.get("gaps", ()):
            gaps.setdefault(gap["module"], []).append(gap)
    for service in cluster.services.values():
        if service.nodes and _saves_guest(service):
            yield ObservedFinding.of(SERVICE_MOVING(group=service.name))
        if service.nodes or service.is_stopped:
            continue
        own = gaps[service.name]
        finding = _first_start(service, own, cluster)
        if finding is None and not _has_fault(service, cluster, problems):
            finding = _start_or_move(service, own, cluster) or _wait_for_move(service, gaps, cluster)
        if finding is not None:
            yield ObservedFinding.of(finding)


def _saves_guest(service: Serving) -> bool:
    """Return whether the guest of `service` serves on while its memory is saved for a move."""
    modules = (service.modules[node] for node in service.nodes if node in service.modules)
    return any("guest" in module and module["serving"] and module["readiness"] == "Transient" for module in modules)


def _first_start(service: Serving, gaps: Sequence[GapData], cluster: AskedCluster) -> Finding | None:
    """Return the finding that `service` is new, and nothing has failed in its start; else None."""
    if not gaps or any(gap["cause"] != GapCause.NEW for gap in gaps):
        return None
    # The application may have served since before it became a module.
    if _youngest_s(gaps, GapCause.NEW) < PLANNED_S or ServiceClients(service.name, cluster.statuses).are_served:
        return SERVICE_STARTING(group=service.name)
    return None


def _start_or_move(service: Serving, gaps: Sequence[GapData], cluster: AskedCluster) -> Finding | None:
    """Return the finding that `service` was stopped or started on purpose a moment ago; else None."""
    if _is_moving(gaps):
        return SERVICE_MOVING(group=service.name)
    is_hopeful = all(gap["cause"] != GapCause.FAILURE and gap["seconds"] < PLANNED_S for gap in gaps)
    if gaps and is_hopeful:
        return SERVICE_STARTING(group=service.name)
    return SERVICE_MOVING(group=service.name) if not gaps and _is_between_views(service, cluster) else None


def _is_between_views(service: Serving, cluster: AskedCluster) -> bool:
    """Return whether a node served `service` when it answered, and a node that was asked later has a newer view."""
    newest = cluster.view["view"]
    for node, module in service.modules.items():
        view = cluster.statuses[node]["view"]
        if view and newest and view["epoch"] < newest["epoch"] and module["serving"] and module["mode"] != "farm":
            return True
    return False


def _wait_for_move(service: Serving, gaps: dict[str, list[GapData]], cluster: AskedCluster) -> Finding | None:
    """Return the finding that `service` has failed just when another was moved, such as its database; else None.

    farmd does not know who uses a database, so it goes by the times.
    """
    if service.replicas:
        return None
    failed_s = [gap["seconds"] for gap in gaps[service.name] if gap["cause"] == GapCause.FAILURE]
    gets_errors = any(map(CLIENTS_GET_ERRORS.matches, service.client_findings))
    for other in cluster.services.values():
        if other.is_stopped or not _is_moving(gaps[other.name]):
            continue
        if not any(module["mode"] != "farm" and module["vips"] for module in other.modules.values()):
            continue
        stopped_s = _youngest_s(gaps[other.name], GapCause.STOP)
        has_followed = failed_s and -_ASKED_S < stopped_s - max(failed_s) < _NOTICED_S
        if has_followed or (gets_errors and not failed_s and not other.nodes):
            return SERVICE_WAITS_FOR_MOVE(group=service.name, moved=other.name)
    return None


def _has_fault(service: Serving, cluster: AskedCluster, problems: Sequence[ObservedFinding]) -> bool:
    """Return whether something else than planned work may keep `service` from being served."""
    pair = cluster.view.get("pairs", {}).get(service.name, ())
    for member in cluster.view["members"]:
        if member["state"] in (MemberState.FAILED, MemberState.UNFIT):
            is_recent = (member["last_heard_seconds"] or 0) < 2 * PLANNED_S
            if member["name"] in pair or (is_recent and not pair):
                return True
    for problem in problems:
        if problem.reach and service.name in (problem.subject.services or (service.name,)):
            return True
        if problem.code in _FAULTS and service.name in problem.subject.services:
            return True
    return False


def _is_moving(gaps: Sequence[GapData]) -> bool:
    """Return whether a service with these `gaps` was stopped on purpose a moment ago, and nothing has failed since.

    It served until that stop, so an older failure on another node has nothing to do with it.
    """
    return _youngest_s(gaps, GapCause.STOP) < min(PLANNED_S, _youngest_s(gaps, GapCause.FAILURE))


def _youngest_s(gaps: Sequence[GapData], cause: GapCause) -> float:
    """Return the age of the youngest of the `gaps` with this `cause`; infinity if there is none."""
    return min((gap["seconds"] for gap in gaps if gap["cause"] == cause), default=float("inf"))
