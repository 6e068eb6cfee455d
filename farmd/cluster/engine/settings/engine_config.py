# SPDX-License-Identifier: Apache-2.0
"""The engine's part of a farm.toml, and its JSON form: the daemon reads the file and sends this to the engine."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from ipaddress import ip_address
from typing import Annotated, Any, Self

from farmd.base.net.codec import ROW, WireForm, WireName, partial_form
from farmd.cluster.protocol.values.settings import Settings
from farmd.config.farm.config_id import config_id, placement
from farmd.config.farm.values import ClusterConfig, Delivery, FarmConfig, Timing
from farmd.model.cluster.nodes import NodeId, Role
from farmd.model.cluster.placement import Placed
from farmd.model.cluster.view import ConfigId, weights_table
from farmd.model.network.rules import Affinity, Protocol, Rule

UNWRITTEN = "voters.unwritten"
"""An event that is not for people: the daemon should ask for `unwritten`, write it to the disk, and say `written`."""
VOTE_WANTED = "vote.wanted"
"""An event that is not for people: the daemon should ask for `vote`, which says whether the tiebreaker is needed."""
TRAFFIC_WANTED = "traffic.wanted"
"""An event that is not for people: a peer waits for the reports that the daemon sends with `traffic`."""
_REPLICAS = WireForm(
    lambda replicas: [[group, *sorted(nodes)] for group, nodes in replicas.items()],
    lambda rows: {group: frozenset(nodes) for group, *nodes in rows},
)
_SETTINGS = partial_form(
    Settings,
    "me role voters nodes witnesses weights timing profile tiebreaker store drain_deadline_ns directed config_id "
    "groups placement replicas",
    timing=Annotated[Timing, ROW],
    config_id=Annotated[ConfigId, WireName("file")],
    placement=tuple[Annotated[Placed, ROW], ...],
    replicas=Annotated[object, _REPLICAS, WireName("copies")],
    tiebreaker=Annotated[bool, WireName("third_vote")],
)


@dataclass(frozen=True, slots=True)
class Endpoints:
    """The destinations of heartbeats: each member's address in every heartbeat network, and the port."""

    port: int
    addresses: Mapping[NodeId, tuple[str, ...]]


@dataclass(frozen=True, slots=True)
class EngineConfig:
    """The part of one farm.toml that the engine needs."""

    settings: Settings
    endpoints: Endpoints
    rules: tuple[Rule, ...] = ()
    virtual_mac: bytes | None = None
    """The MAC address that is announced for the VIPs; None: each node's own address."""

    @classmethod
    def of(cls, config: FarmConfig, hash_key: bytes) -> Self:
        """Extract the engine's part from the cluster configuration `config`.

        `hash_key`, the key that hashes clients to buckets, goes into the configuration's id and its placement.
        """
        settings = Settings(
            me=config.me.id,
            role=config.me.role,
            voters=config.voters,
            nodes=frozenset(member.id for member in config.nodes),
            witnesses=frozenset(member.id for member in config.members if member.role is Role.WITNESS),
            weights=tuple(weights_table(weights) for weights in config.weights),
            timing=config.timing,
            profile=config.profile,
            tiebreaker=has_tiebreaker(config),
            store=config.tiebreaker if has_tiebreaker(config) else "",
            drain_deadline_ns=int(config.drain_deadline_s * 1e9),
            directed=config.delivery is Delivery.DIRECTED,
            config_id=config_id(config, hash_key),
            groups=tuple(group.name for group in config.groups),
            placement=placement(config, hash_key),
            replicas=config.replicas,
            names={member.id: member.name for member in config.members},
        )
        addresses = {member.id: tuple(map(str, member.addresses)) for member in config.members}
        return cls(settings, Endpoints(config.port, addresses), config.service_rules, config.shared_mac)

    def encode(self) -> dict[str, Any]:
        """Serialize this configuration as plain JSON values. The inverse of `decode`."""
        settings = self.settings
        return {
            **_SETTINGS.write(settings),
            "rules": [[str(rule.vip), *astuple(rule)[:2], *astuple(rule)[3:]] for rule in self.rules],
            "members": [[node, settings.name(node), *places] for node, places in self.endpoints.addresses.items()],
            "port": self.endpoints.port,
            "mac": (self.virtual_mac or b"").hex(),
        }

    @classmethod
    def decode(cls, data: Mapping[str, Any]) -> Self:
        """Parse the JSON that `encode` made. Raises KeyError, TypeError or ValueError for another version's format."""
        settings = replace(_SETTINGS.read(data), names={node: name for node, name, *_ in data["members"]})
        places = {NodeId(node): tuple(places) for node, _, *places in data["members"]}
        rules = tuple(map(_rule, data["rules"]))
        return cls(settings, Endpoints(data["port"], places), rules, bytes.fromhex(data["mac"]) or None)


def has_tiebreaker(config: ClusterConfig) -> bool:
    """Return whether the cluster uses a tiebreaker: one is configured, and it has just two members,
    both voting nodes.
    """
    return bool(config.tiebreaker) and len(config.members) == len(config.nodes) == len(config.voters) == 2


def _rule(data: Sequence[Any]) -> Rule:
    """Rebuild a rule from its JSON row, as `EngineConfig.encode` writes it."""
    vip, index, name, protocol, port, affinity, group, last_port = data
    return Rule(index, name, ip_address(vip), Protocol(protocol), port, Affinity(affinity), group, last_port)


def name_in(configs: Iterable[EngineConfig], node: NodeId) -> str:
    """Return the name of `node` from the first of `configs` that has it; "node N" if none does."""
    name_tables = (config.settings.names for config in configs)
    return next((names[node] for names in name_tables if node in names), f"node {node}")
