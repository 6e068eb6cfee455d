# SPDX-License-Identifier: Apache-2.0
"""Predicts what becomes of a service if one more node fails. Pure.

Each status has a forecast of quorum and clients. Whether a module would move is known only to its own nodes.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum, auto
from typing import TYPE_CHECKING

from farmd.base.findings.trials import failure_of
from farmd.model.cluster.nodes import SILENT, MemberState, Quorum, Role
from farmd.status.diagnosis.serving import Serving

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus, ModuleData


class ServiceFate(StrEnum):
    """The effect that the failure of one node would have on a service."""

    NO_CHANGE = auto()
    OTHERS_TAKE = auto()
    OTHER_RUNS = auto()
    STANDBY_TAKES = auto()
    STAYS_ALONE = auto()
    QUORUM_LOST = auto()
    NEEDS_PERSON = auto()
    MAY_STOP = auto()
    STOPS = auto()

    @property
    def goes_on(self) -> bool:
        """Whether the service would go on without an administrator, and nothing known speaks against that."""
        return self not in (ServiceFate.QUORUM_LOST, ServiceFate.NEEDS_PERSON, ServiceFate.MAY_STOP, ServiceFate.STOPS)


def needed_voters(view: FarmStatus, statuses: Mapping[str, FarmStatus]) -> list[str]:
    """Return the names of the members whose failure alone would cost the quorum, and so stop all nodes.

    `view` is the most authoritative of the nodes' `statuses`. A tiebreaker counts only if every node reaches it.
    """
    is_store_reached = all(
        tiebreaker["answers"] for status in statuses.values() for tiebreaker in status.get("third_vote", ())
    )
    fatal = (Quorum.LOST,) if is_store_reached else (Quorum.LOST, Quorum.TIEBREAKER)
    return [name for name, forecast in view.get("if_fails", {}).items() if forecast["quorum"] in fatal]


def takes_over(module: ModuleData | None) -> bool:
    """Return whether the standby with this `module` status would become primary by itself. False for None."""
    return module is not None and module["wanted"] and module.get("takeover") != "manual"


def fates(service: Serving, view: FarmStatus, voters: list[str], *, has_fault: bool) -> dict[str, ServiceFate]:
    """Predict what happens to `service` if a node fails, by the name of each node that serves it or is ready to.

    `view` is the most authoritative node's status, and `voters` are the nodes whose failure would cost the quorum.
    `has_fault` says that the service already has a problem that makes a takeover doubtful.
    """
    living = [member for member in view["members"] if member["role"] == Role.NODE and member["state"] not in SILENT]
    up = {member["name"] for member in living if member["state"] == MemberState.UP}
    needs_lease = bool(service.modules) or not service.replicas

    def fate(node: str, has_group: bool) -> ServiceFate:
        """Return what the failure of `node` does to the service. `has_group`: the node has a share of its clients."""
        if node in voters and needs_lease and len(living) > 1:
            return ServiceFate.QUORUM_LOST
        if service.replicas or service.name in view.get("pairs", ()):
            return _of_pair(service, node, up, is_doubtful=has_fault or _has_trouble(service))
        if node in service.standbys:
            return ServiceFate.NO_CHANGE
        forecast = view.get("if_fails", {}).get(node)
        is_unserved = has_group and forecast is not None and service.name in forecast["unserved"]
        if not is_unserved and (not service.modules or up.intersection(service.nodes) - {node}):
            return ServiceFate.OTHERS_TAKE
        return ServiceFate.OTHER_RUNS if up.intersection(service.standbys) else ServiceFate.STOPS

    return {
        member["name"]: fate(member["name"], any(share["group"] == service.name for share in member["groups"]))
        for member in living
        if member["name"] in (*service.nodes, *service.standbys)
    }


def _of_pair(service: Serving, node: str, up: set[str], *, is_doubtful: bool) -> ServiceFate:
    """Return what the failure of `node` does to the mirrored `service`. `up` are the nodes that are up.

    `is_doubtful`: a known problem may keep one replica from going on without the other.
    """
    if node in service.standbys:
        return ServiceFate.STAYS_ALONE if service.nodes and not is_doubtful else ServiceFate.MAY_STOP
    if not (service.standbys and node in service.replicas and service.replicas[node]["in_sync"]):
        return ServiceFate.STOPS
    standby = service.standbys[0]
    lacks_tiebreaker = any(replica.get("arbiter") == "operator" for replica in service.replicas.values())
    if lacks_tiebreaker or not takes_over(service.modules.get(standby)):
        return ServiceFate.NEEDS_PERSON
    return ServiceFate.STANDBY_TAKES if standby in up and not is_doubtful else ServiceFate.MAY_STOP


def _has_trouble(service: Serving) -> bool:
    """Return whether a node knows of something that may keep one replica from going on without the other."""
    if any(
        replica.get("has_failover_trouble") or replica.get("has_disk_trouble") for replica in service.replicas.values()
    ):
        return True
    trials = (
        module["trial"] for module in service.modules.values() if module["state"] == "SECOND" and "trial" in module
    )
    return any(map(failure_of, trials))
