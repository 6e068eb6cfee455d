# SPDX-License-Identifier: Apache-2.0
"""A node's settings for the membership protocol, and the times that follow from them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from farmd.config.farm.values import TIMINGS, Profile, Timing
from farmd.model.cluster.nodes import NodeId, Role
from farmd.model.cluster.placement import Placed
from farmd.model.cluster.view import NO_CONFIG, ConfigId

FAR_NS = 1 << 62
"""Later than anything: the wake-up time of what has nothing to wait for."""
NEVER_NS = -FAR_NS
"""Earlier than anything: the time of what has not happened yet."""
RESTART_MARGIN_NS = 50_000_000


@dataclass(frozen=True, slots=True)
class Overrides:
    """The drains and weights of the last view that this node knew. A farm that starts over keeps them."""

    drained: frozenset[NodeId] = frozenset()
    weights: tuple[bytes, ...] = ()
    """The weights by group, as in `View.weights`; empty for those of the configuration."""


@dataclass(frozen=True, slots=True)
class Settings:
    """One node's place in its farm. Times in nanoseconds.

    `weights` has one `View.weights` entry a group: the configured weights, used until a view says otherwise.
    """

    me: NodeId
    role: Role
    voters: frozenset[NodeId]
    nodes: frozenset[NodeId]
    """Every member that may serve; not the witnesses."""
    witnesses: frozenset[NodeId]
    weights: tuple[bytes, ...]
    timing: Timing
    profile: Profile = Profile.EXCLUSIVE
    tiebreaker: bool = False
    """Two nodes that lose each other ask a store which of them goes on (`farmd.cluster.protocol.tiebreaker`)."""
    store: str = ""
    """Which store that is. Empty without a tiebreaker."""
    drain_deadline_ns: int = 3_600_000_000_000
    """After this long, connections of moved buckets are no longer kept."""
    directed: bool = False
    """Neighbours send to one node, which passes packets on to their owners (delivery `directed`)."""
    config_id: ConfigId = NO_CONFIG
    """Which configuration this is."""
    groups: tuple[str, ...] = ()
    """Names, by which groups keep their weights and buckets when another configuration comes into force."""
    placement: tuple[Placed, ...] = ()
    """Which clients share a bucket."""
    replicas: Mapping[int, frozenset[NodeId]] = field(default_factory=dict)
    """By group of a database, the two nodes that have its data."""
    names: Mapping[NodeId, str] = field(default_factory=dict)
    """For the text of events; a node without a name is called by its number."""

    overrides: Overrides = Overrides()
    """The drains and weights with which an engine starts."""

    def __post_init__(self) -> None:
        """Raise ValueError if this node or a voter is no member, there is no voter or group, or a
        group lacks weights.
        """
        if self.me not in self.everyone:
            raise ValueError(f"node {self.me} is not one of its own farm: {sorted(self.everyone)}")
        if not self.voters or not self.voters <= self.everyone:
            raise ValueError(f"voters must be members, and at least one: {sorted(self.voters)}")
        if len(self.groups) != len(self.weights):
            raise ValueError(f"{len(self.weights)} groups, but {self.groups}")
        if not self.weights:
            raise ValueError("a farm has at least one group, so weights has at least one entry")

    @property
    def everyone(self) -> frozenset[NodeId]:
        """All nodes of the cluster: those that may serve, and the witnesses."""
        return self.nodes | self.witnesses

    @property
    def fenced(self) -> frozenset[int]:
        """The numbers of the groups of databases, whose clients this node must not answer once
        another node takes over.
        """
        return frozenset(self.replicas)

    @property
    def may_be_alone(self) -> bool:
        """Whether the gateway or the tiebreaker may let this node serve alone when it has no majority."""
        return self.profile is Profile.AVAILABLE or self.tiebreaker

    @property
    def contact_ns(self) -> int:
        """The silence after which a peer no longer counts as heard: about three heartbeats."""
        return self.timing.lease_ns * 3 // 5

    @property
    def restart_ns(self) -> int:
        """How long a voter stays silent after a start (rule 7): until any promise that it may have given is over.

        The view before the start set the length of those promises, perhaps by another configuration. Of longer
        promises than these the shell knows (`State.promised_until_ns`).
        """
        longest_ns = max(self.timing.lease_ns, TIMINGS["default"].lease_ns)
        return replace(self.timing, lease_ns=longest_ns).promise_ns + RESTART_MARGIN_NS

    @property
    def lead_ns(self) -> int:
        """How long before the promise to a silent node ends a view without it may be proposed (rule
        4): a round trip.
        """
        return self.timing.heartbeat_ns // 4

    @property
    def retry_ns(self) -> int:
        """The time after which an unanswered election message is sent again."""
        return self.timing.heartbeat_ns // 8

    def name(self, node: NodeId) -> str:
        """Return the configured name of `node`, or "node N" if it has none."""
        return self.names.get(node, f"node {node}")

    def in_group(self, group: int | None) -> str:
        """Return " in group NAME" for a message; empty if `group` is None or the cluster has only one group."""
        return "" if group is None or len(self.groups) < 2 else f" in group {self.groups[group]}"
