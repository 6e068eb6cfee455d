# SPDX-License-Identifier: Apache-2.0
"""Collects the remaining replicas of each mirror module, from the statuses of the nodes that answer. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, cast

from farmd.base.findings.catalogue.agent import ARBITER_FAILED
from farmd.base.findings.catalogue.roles import ARBITER_IS_NEW, REPLICA_RESTORED, REPLICA_STALE, REPLICA_UNCONFIRMED
from farmd.model.cluster.nodes import SILENT

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus, ModuleData
    from farmd.model.mirror.agent_status import AgentStatus


class ReplicaContent(StrEnum):
    """The condition of a replica's files."""

    CONSISTENT = "consistent"
    REVERTIBLE = "revertible"
    """Half-synced, but it can return to its last consistent state."""
    MIXED = "mixed"
    """Half-synced for good."""
    NEW = "new"
    """New, restored from a backup, or given up: farmd knows nothing about its files."""
    UNKNOWN = "unknown"
    """The replica's agent does not answer."""


@dataclass(frozen=True, slots=True)
class ReplicaLeft:
    """One node's part of a mirror module."""

    node: str
    mirror: AgentStatus
    module: ModuleData
    has_lease: bool

    @property
    def content(self) -> ReplicaContent:
        """What the replica's files are good for: consistent, revertible, half-synced, new, or unknown."""
        if "generation" not in self.mirror:
            return ReplicaContent.UNKNOWN
        if self.mirror.get("half_synced"):
            return ReplicaContent.REVERTIBLE if self.mirror.get("has_snapshot") else ReplicaContent.MIXED
        return ReplicaContent.CONSISTENT if self.mirror.get("consistent") else ReplicaContent.NEW

    @property
    def is_primary(self) -> bool:
        """Whether this replica is the primary, whose directories are mounted."""
        return self.mirror["role"] == "primary"

    @property
    def is_connected(self) -> bool:
        """Whether this replica's agent is connected to that of the other replica."""
        return bool(self.mirror.get("peer", {}).get("connected"))

    @property
    def is_stale(self) -> bool:
        """Whether this replica may not be promoted because the primary record names newer data."""
        return self.mirror.get("promotion_refused") == REPLICA_STALE.code

    @property
    def is_restored(self) -> bool:
        """Whether this replica may not be promoted because others remember later writes of its node."""
        return self.mirror.get("promotion_refused") == REPLICA_RESTORED.code

    @property
    def is_unconfirmed(self) -> bool:
        """Whether this replica waits after a boot, because only its peer could rule out a restore."""
        return self.mirror.get("promotion_refused") == REPLICA_UNCONFIRMED.code

    @property
    def lacks_record(self) -> bool:
        """Whether this replica may not be promoted because the primary record is blank, or older than the replica."""
        return self.mirror.get("promotion_refused") == ARBITER_IS_NEW.code

    @property
    def lacks_arbiter(self) -> bool:
        """Whether this replica's promotion waits because the holders of the primary record do not answer."""
        codes = (finding["code"] for finding in self.mirror.get("findings", ()))
        return self.mirror["role"] == "claiming" and ARBITER_FAILED.code in codes


@dataclass(frozen=True, slots=True)
class PairLeft:
    """A mirror module. A node that is neither `absent` nor among the `replicas` is on, but has not answered."""

    name: str
    nodes: Sequence[str]
    replicas: Sequence[ReplicaLeft]
    absent: Sequence[str]

    @property
    def unasked(self) -> list[str]:
        """The module's nodes that are running but gave no status, so that their replica is unknown."""
        return [node for node in self.nodes if node not in (*self.absent, *(replica.node for replica in self.replicas))]

    @property
    def primary(self) -> ReplicaLeft | None:
        """The replica that is primary; None if no node that answered has one."""
        return next((replica for replica in self.replicas if replica.is_primary), None)

    @property
    def is_split(self) -> bool:
        """Whether both replicas are there, and each may have writes that the other lacks."""
        return sum(bool(replica.mirror.get("split")) for replica in self.replicas) == len(self.nodes)

    @property
    def waits_for_person(self) -> bool:
        """Whether the module should run, but no node will become its primary without an administrator."""
        wanted = [replica for replica in self.replicas if replica.module["wanted"]]
        is_stuck = all(replica.has_lease and replica.module.get("way_out") for replica in wanted)
        return bool(wanted) and is_stuck and not (self.primary or self.unasked)


def pairs_left(view: FarmStatus, statuses: Mapping[str, FarmStatus]) -> Iterator[PairLeft]:
    """Yield the replicas and absent nodes of each mirror module. `view` is the status whose members count."""
    silent = {member["name"] for member in view["members"] if member["state"] in SILENT} - statuses.keys()
    for name, nodes in sorted(view.get("pairs", {}).items()):
        replicas = [
            ReplicaLeft(node, cast("AgentStatus", mirror), module, status["lease"]["valid"])
            for node, status in statuses.items()
            for mirror in status.get("mirrors", ())
            for module in status.get("modules", ())
            if node in nodes and mirror["name"] == module["name"] == name
        ]
        yield PairLeft(name, nodes, replicas, [node for node in nodes if node in silent])
