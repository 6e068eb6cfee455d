# SPDX-License-Identifier: Apache-2.0
"""Says what the probes of all nodes mean for each group: who is cut off, and who should make way. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from farmd.base.findings.catalogue.probes import (
    FLOATING_PORT_CLOSED,
    PORT_CUT_OFF,
    PROBE_REFUSED,
    PROBE_UNANSWERED,
    ROUTER_CUT_OFF,
    ROUTER_UNREACHABLE,
    WRONG_SOURCE,
)
from farmd.base.findings.catalogue.traffic import NETWORK_CUT_OFF
from farmd.base.findings.finding import Finding
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig
from farmd.daemon.policy.probe_verdict import NETWORKS, ROUTERS, is_port, network_subject, port_subject, rule_and_port
from farmd.host.frames.client_probe import Outcome
from farmd.model.answers import ProbeData
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.network.rules import with_listeners

_KINDS = {Outcome.SILENT: PROBE_UNANSWERED, Outcome.REFUSED: PROBE_REFUSED, Outcome.WRONG_SOURCE: WRONG_SOURCE}


class ProbeMeanings:
    """Turns probe subjects and their results into names, findings and decisions, for one configuration.

    In all methods, `worse` are the subjects that fail on a node and pass on another.
    """

    def __init__(self, config: FarmConfig, interfaces_of: Callable[[int], Sequence[str]]) -> None:
        """Index the rules and groups of `config`.

        `interfaces_of` returns the names of the interfaces to blame when a group's network is dead.
        """
        self._config = config
        self._interfaces_of = interfaces_of
        self._rules = {rule.index: rule for rule in config.rules}
        self._names = {node.id: node.name for node in config.members}
        modules = {module.name: module for module in config.modules if module.has_one_owner}
        self._single = {group.index: modules[group.name] for group in config.groups if group.name in modules}
        self._lasting_names = {subject: f"routers {version}" for version, subject in ROUTERS.items()}
        self._lasting_names |= {network_subject(group.index): f"networks {group.name}" for group in config.groups}
        single = config.single
        self._shared = [rule for rule in with_listeners(config.rules) if config.groups[rule.group].name not in single]

    def names(self, subjects: Iterable[int]) -> list[str]:
        """Return names for the probe `subjects` that stay right when a change renumbers rules and groups.

        Only ports, routers and networks have such names. Subjects that are whole rules are left out.
        """
        names = []
        for subject in sorted(subjects):
            if is_port(subject):
                index, port = rule_and_port(subject)
                names.append(f"{self._rules[index].served_at} {port}")
            elif subject in self._lasting_names:
                names.append(self._lasting_names[subject])
        return names

    def subjects(self, names: Collection[str]) -> set[int]:
        """Return the subjects of this configuration that have these `names`. The inverse of the method `names`."""
        rules = {rule.served_at: rule for rule in self._rules.values() if names}
        parts = (name.partition(" ") for name in names)
        ports = {port_subject(replace(rules[place], port=int(port))) for place, _, port in parts if place in rules}
        return ports | {subject for subject, name in self._lasting_names.items() if name in names}

    def data(self, outcomes: Mapping[int, Outcome]) -> Iterator[ProbeData]:
        """Yield the `outcomes` of the probes of rules and ports, as the status shows them."""
        for subject, outcome in sorted(outcomes.items()):
            index, port = rule_and_port(subject)
            if subject in self._rules:
                yield ProbeData(rule=self._rules[subject].name, outcome=outcome)
            elif is_port(subject) and index not in outcomes:
                yield ProbeData(rule=self._rules[index].name, outcome=outcome, port=port)

    def shared_rules(self, worse: Collection[int]) -> set[int]:
        """Return the indexes of the shared rules that this node should give up to other nodes.

        `worse` are the probe subjects that fail on this node and pass on another. A rule is given up if the rule
        itself, its routers or its network is among them.
        """
        return {
            rule.index
            for rule in self._shared
            if rule.index in worse or ROUTERS[rule.vip.version] in worse or network_subject(rule.group) in worse
        }

    def cut_off(self, node: NodeId, worse: Iterable[int]) -> dict[int, Finding]:
        """Return, by group, why clients cannot reach `node`.

        `worse` are the probe subjects that fail on `node` and pass on another node.

        A dead network is named first, because it explains failing routers and ports.
        """
        by_group: dict[int, Finding] = {}
        for subject in sorted(worse, key=lambda candidate: (candidate not in NETWORKS, candidate)):
            for group, finding in self._causes(self._names[node], subject):
                if group not in self._single or self._single[group].is_on(self._names[node]):
                    by_group.setdefault(group, finding)
        return by_group

    def to_leave(
        self,
        report: EngineReport,
        worse: Collection[int],
        of_peers: Mapping[NodeId, Collection[int]],
        lossy: Mapping[int, Finding] | None = None,
    ) -> dict[str, Finding]:
        """Return by name the modules with one owner that another node would serve better, each with the reason.

        `worse` are the probe subjects that fail on this node and pass on another. `of_peers` has the failing subjects
        of each peer. The other node must be able to run the module now, and fail no probe of it. Otherwise two nodes
        that each lack another port would both make way. `lossy` has the groups for which this node alone loses
        large frames.
        """
        me = self._config.me.id
        undrained = report.view.members - report.view.drained if report.view else frozenset()
        others = [node for node in self._config.nodes if node.id in undrained and node.id != me]
        return {
            self._single[group].name: finding
            for group, finding in {**(lossy or {}), **self.cut_off(me, worse)}.items()
            if group in self._single
            and any(
                self._single[group].is_on(node.name)
                and report.unavailability(node.id, group) < Unavailability.NOT_WELL
                and group not in self.cut_off(node.id, of_peers.get(node.id, ()))
                for node in others
            )
        }

    def findings(self, node: NodeId, failed: Mapping[int, Outcome], worse: Collection[int]) -> Iterator[Finding]:
        """Yield the findings for the probe subjects that have `failed` on `node`.

        `worse` are those of them that pass on another node. A router counts only then: one that answers no node may
        just ignore such probes.
        """
        server = self._names[node]
        cut_off = self.cut_off(node, worse)
        yield from cut_off.values()
        for version, subject in ROUTERS.items():
            if subject in worse and node == self._config.me.id and self.shared_rules([subject]):
                yield ROUTER_UNREACHABLE(server=server, version=version)
        for subject, outcome in sorted(failed.items()):
            index, port = rule_and_port(subject) if is_port(subject) else (subject, 0)
            if (rule := self._rules.get(index)) is None:
                continue
            place = {"server": server, "vip": rule.vip, "protocol": rule.protocol, "port": port or rule.port}
            if not port:
                yield _KINDS[outcome](**place)
            elif rule.vip in self._config.floating_vips and rule.group not in cut_off:
                yield FLOATING_PORT_CLOSED(group=self._config.groups[rule.group].name, **place)

    def _causes(self, server: str, subject: int) -> Iterator[tuple[int, Finding]]:
        """Yield (group, finding) for each group that the failing probe `subject` cuts off on the node `server`."""
        groups = self._config.groups
        if subject in NETWORKS[: len(groups)]:
            group = NETWORKS.index(subject)
            yield group, NETWORK_CUT_OFF(peer=server, group=groups[group].name, interfaces=self._interfaces_of(group))
        elif is_port(subject):
            index, port = rule_and_port(subject)
            rule = self._rules[index]
            place = {"vip": rule.vip, "protocol": rule.protocol, "port": port}
            yield rule.group, PORT_CUT_OFF(peer=server, group=groups[rule.group].name, **place)
        for version in (version for version, routers in ROUTERS.items() if subject == routers):
            for group, module in self._single.items():
                if any(vip.version == version for vip in module.vips):
                    yield group, ROUTER_CUT_OFF(peer=server, group=module.name, version=version)
