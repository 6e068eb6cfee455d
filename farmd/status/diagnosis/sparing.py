# SPDX-License-Identifier: Apache-2.0
"""Decides whether the cluster can spare a node for planned work. Pure.

Only quorum, replicas and capacity count. Other problems, such as an overdue backup, get no worse without the node, and
the work may be their cure.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from farmd.base.findings.catalogue import sparing
from farmd.base.findings.finding import Finding
from farmd.model.cluster.nodes import SILENT, MemberState
from farmd.status.diagnosis.cluster import AskedCluster, read_cluster
from farmd.status.diagnosis.outcomes import ServiceFate, fates, needed_voters
from farmd.status.diagnosis.serving import Serving

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus


def why_needed(
    status: FarmStatus, others: Mapping[str, FarmStatus | str], node: str, *, goes_down: bool
) -> Finding | None:
    """Return why the cluster cannot spare `node` now, or None if it can.

    `status` is one node's, and `others` are as for `diagnose`. The node hands its clients and modules over. If it also
    `goes_down`, as for a reboot, its vote and its replicas are missing meanwhile.
    """
    cluster = read_cluster(status, others)
    if not cluster.view["lease"]["valid"]:
        return sparing.CLUSTER_HAS_NO_QUORUM(node=node)
    if goes_down and node in needed_voters(cluster.view, cluster.statuses):
        away = [member["name"] for member in cluster.view["members"] if member["state"] in SILENT]
        return sparing.NEEDED_FOR_QUORUM(node=node, away=away)
    for service in cluster.services.values():
        if node in _pair_of(cluster, service):
            if _is_replica_needed(cluster, service, node, goes_down=goes_down):
                return sparing.NEEDED_AS_REPLICA(node=node, module=service.name)
        elif _is_last_server(cluster, service, node):
            return sparing.NEEDED_FOR_CLIENTS(node=node, group=service.name)
    return None


def replicas_behind(status: FarmStatus, others: Mapping[str, FarmStatus | str], node: str) -> list[str]:
    """Return the mirrors whose replica on `node` has yet to catch up with a primary on another node."""
    cluster = read_cluster(status, others)
    behind = []
    for service in cluster.services.values():
        if node in _pair_of(cluster, service) and service.nodes and node not in service.nodes:
            is_stopped_here = node in service.modules and not service.modules[node]["wanted"]
            is_in_sync = node in service.replicas and service.replicas[node]["in_sync"]
            if not (is_in_sync or is_stopped_here):
                behind.append(service.name)
    return behind


def _pair_of(cluster: AskedCluster, service: Serving) -> list[str]:
    """Return the nodes that have a replica of `service`; none if it is no mirror."""
    return list(cluster.view.get("pairs", {}).get(service.name, service.replicas))


def _is_replica_needed(cluster: AskedCluster, service: Serving, node: str, *, goes_down: bool) -> bool:
    """Return whether the mirrored `service` would not go on without its replica on `node`."""
    if service.is_stopped:
        return False
    if not service.nodes:  # A takeover may be under way. A node that is drained already may be in need of repair.
        return any(member["name"] == node and member["state"] == MemberState.UP for member in cluster.view["members"])
    fate = fates(service, cluster.view, [], has_fault=False).get(node)
    # A planned handover is an administrator's command, so it needs no automatic takeover.
    return fate in (ServiceFate.STOPS, ServiceFate.MAY_STOP) and (goes_down or node in service.nodes)


def _is_last_server(cluster: AskedCluster, service: Serving, node: str) -> bool:
    """Return whether `node` serves `service`, and no other node could take its clients now."""
    return fates(service, cluster.view, [], has_fault=False).get(node) is ServiceFate.STOPS
