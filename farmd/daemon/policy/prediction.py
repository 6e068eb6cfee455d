# SPDX-License-Identifier: Apache-2.0
"""Predicts which nodes would serve after a command, a failure or a change of the configuration. Pure.

The protocol's own functions do the arithmetic. A prediction is more cautious than the next view in two points. When
nobody else is left, a view gives clients to a node that cannot answer them, or to one that is about to leave. A
prediction counts on neither.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace

from farmd.cluster.engine.report import EngineReport
from farmd.cluster.engine.settings.engine_config import has_tiebreaker
from farmd.cluster.protocol.asking import fold
from farmd.cluster.protocol.memory.fitness import FULL_PENALTY, RULE_PENALTY
from farmd.cluster.protocol.next_view import recast_weights
from farmd.cluster.protocol.penalty import worse_nodes
from farmd.cluster.protocol.values.messages import Ask
from farmd.cluster.protocol.values.requests import Request, RequestId
from farmd.config.farm.values import ClusterConfig, FarmConfig, Profile
from farmd.model.answers import FailureForecast
from farmd.model.cluster.nodes import BootId, NodeId, Quorum
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import View, VoterSet, weights_table
from farmd.model.network.rules import Group, Rule

_PENALTIES = {Unavailability.NONE: 0, Unavailability.RECOVERING: 1, Unavailability.NO_LISTENER: RULE_PENALTY}
"""The least penalty behind each unavailability: a report does not say how many rules lack a listener."""


@dataclass(frozen=True, slots=True)
class Prediction:
    """A view under `config`, of which only members, drains, weights and unavailability count."""

    config: FarmConfig
    view: View

    @property
    def groups(self) -> tuple[Group, ...]:
        """The groups that the view has. For a moment during a change, farmd may know more."""
        return self.config.groups[: len(self.view.weights)]

    def weights(self, group: int) -> dict[NodeId, int]:
        """Return the nodes that get new clients of `group`, with their weights."""
        return {node: weight for node in self.view.members if (weight := self.view.weight(group, node))}

    def after(self, *requests: Request) -> Prediction:
        """Return the prediction after a view has carried out `requests`, as given on this node."""
        view, me = self.view, self.config.me.id
        asks = [Ask(RequestId(me, BootId(0), number), request) for number, request in enumerate(requests)]
        options = fold(view, (), asks)
        drained = options.drained | (view.departures.drained & options.departures.waiting)
        departures = replace(options.departures, drained=options.departures.drained | (drained - options.drained))
        view = replace(view, drained=drained, weights=options.weights, departures=departures)
        return replace(self, view=view).without(*options.leaving)

    def without(self, *nodes: NodeId) -> Prediction:
        """Return the prediction after `nodes` have failed or left."""
        return replace(self, view=replace(self.view, members=self.view.members.difference(nodes)))

    def under(self, config: FarmConfig) -> Prediction:
        """Return the prediction after `config` has come into force.

        A node that gets another id counts as having left and joined again.
        """
        view, places = self.view, {group.name: group.index for group in self.config.groups}
        remaining, numbers = {node.id for node in config.nodes}, {node.name: node.id for node in config.nodes}
        renumbered = {old_node.id: numbers[old_node.name] for old_node in self.config.nodes if old_node.name in numbers}

        def carried(nodes: frozenset[NodeId]) -> frozenset[NodeId]:
            """Return those of `nodes` that the new configuration keeps, under their new ids."""
            return frozenset(nodes & remaining | {renumbered[node] for node in nodes if node in renumbered})

        tables, unavailable = [], []
        for group in config.groups:
            table, place = weights_table(config.weights[group.index]), places.get(group.name)
            if place is not None:
                table = recast_weights(view.weights[place], weights_table(self.config.weights[place]), table)
            tables.append(table)
            unavailable.append(
                carried(view.unavailable[place]) if place is not None and view.unavailable else frozenset()
            )
        view = replace(view, members=carried(view.members), drained=view.drained & remaining)
        return Prediction(config, replace(view, weights=tuple(tables), unavailable=tuple(unavailable)))

    def with_unavailability(self, report: EngineReport) -> Prediction:
        """Return this prediction with the unavailability that `report` shows for nodes without clients.

        A view names only the unavailable nodes that matter to it.
        """
        view, unavailable = self.view, []
        for group, table in enumerate(view.weights):
            penalties = {
                node: _PENALTIES.get(report.unavailability(node, group), FULL_PENALTY)
                for node in view.members
                if table[node]
            }
            named = view.unavailable[group] if view.unavailable else frozenset()
            worse = worse_nodes(penalties, frozenset(), named)
            unavailable.append(named | {node for node in worse if not (report.view or view).weight(group, node)})
        return replace(self, view=replace(view, unavailable=tuple(unavailable)))

    def loses(self, before: Prediction) -> Group | None:
        """Return a group that no node serves in this prediction, although it was served in `before`; else None.

        A group also counts if it takes over a port that was served in `before`. Groups of modules that run on one node
        at a time do not count.
        """
        served = {group.index: group.name for group in before.groups if before.weights(group.index)}
        ports = [rule for rule in before.config.rules if rule.group in served]
        successors = {rule.group for rule in self.config.rules if any(_share_a_port(rule, other) for other in ports)}
        for group in self.groups:
            had_clients = group.name in served.values() or group.index in successors
            if had_clients and group.name not in self.config.single and not self.weights(group.index):
                return group
        return None


def may_serve_alone(config: ClusterConfig) -> bool:
    """Return whether a tiebreaker or the gateway lets a node serve without a majority in the cluster `config`."""
    return config.profile is Profile.AVAILABLE or has_tiebreaker(config)


def quorum_of(config: ClusterConfig, voter_set: VoterSet, staying: AbstractSet[NodeId]) -> Quorum:
    """Return how the nodes `staying` could go on serving: by a majority, by tiebreaker or gateway, or not at all."""
    if voter_set.quorum(staying):
        return Quorum.MAJORITY
    return Quorum.TIEBREAKER if staying and may_serve_alone(config) else Quorum.LOST


def if_each_fails(
    config: FarmConfig, voter_set: VoterSet, heard: AbstractSet[NodeId], now: Prediction | None
) -> dict[str, FailureForecast]:
    """Return by node name what would happen to the quorum and the groups if that node alone failed.

    `heard` are the live nodes. `now` is None without a view: then nobody serves.
    """
    serving = {} if now is None else {group.index: now.weights(group.index).keys() for group in now.groups}

    def is_served(group: int, without: NodeId) -> bool:
        """Return whether some node would still serve `group` after the node `without` has failed."""
        if now is None or not (nodes := serving.get(group)):
            return False
        # Only after its last node does a group need new arithmetic: a drained node may serve it then.
        return len(nodes) > 1 or without not in nodes or bool(now.without(without).weights(group))

    return {
        member.name: FailureForecast(
            quorum=quorum_of(config, voter_set, heard - {member.id}),
            unserved=[group.name for group in config.groups if not is_served(group.index, member.id)],
        )
        for member in config.members
    }


def _share_a_port(rule: Rule, other: Rule) -> bool:
    is_alike = (rule.vip, rule.protocol) == (other.vip, other.protocol)
    return is_alike and (rule.port in other.ports or other.port in rule.ports)
