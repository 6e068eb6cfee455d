# SPDX-License-Identifier: Apache-2.0
"""The findings of `farmctl status` about applications that are gone while their nodes are fine. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from farmd.base.clock import utc_of_boot_ns
from farmd.base.findings.catalogue.traffic import (
    DRAINED_NODE_SERVES,
    FARMD_STOPPED,
    FARMD_STOPPED_IN_GROUP,
    FILTER_LOST,
    MODULE_UNSERVED,
    NO_LISTENER,
    NO_LISTENER_ANYWHERE,
    NODE_RECOVERING,
    PEER_CANNOT_SERVE,
    PEER_LACKS_PORT,
    PEER_SERVES_UNWELL,
)
from farmd.base.findings.finding import Finding
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig
from farmd.daemon.policy.health import named, shared_groups
from farmd.daemon.policy.snapshot import Snapshot
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.unavailability import MEANINGS, Unavailability
from farmd.model.network.rules import Rule


def traffic_findings(config: FarmConfig, report: EngineReport) -> Iterator[Finding]:
    """Yield the findings about applications that do not serve although their nodes are in the cluster.

    They cover rules without a listener on this node, mirror modules that no node serves, nodes without a farmd, and
    nodes that cannot serve a shared group, are recovering, or serve it although drained.
    """
    now, missing = Snapshot(config, report), dict[int, list[Rule]]()
    for rule in config.rules:
        if rule.index in report.missing and not now.is_standby(config.me.id, rule.group):
            missing.setdefault(rule.group, []).append(rule)
    for rules in missing.values():
        yield _no_listener(config, report, rules)
    yield from _unserved_pairs(config, report)
    yield from _unattended(config, report)
    for member in config.nodes:
        for group in (config.groups[index] for index in shared_groups(config)):
            unavailability = report.unavailability(member.id, group.index)
            serves = now.serves(member.id, group.index)
            if serves and report.view is not None and member.id in report.view.drained:
                yield DRAINED_NODE_SERVES(node=member.name, group=group.name)
            if (
                unavailability is Unavailability.RECOVERING
                and not serves
                and report.view
                and member.id in report.view.members
            ):
                first_s, most_s = config.timing.hold_down_ns / 1e9, config.timing.longest_hold_down_ns / 1e9
                yield NODE_RECOVERING(peer=member.name, group=group.name, first_s=first_s, most_s=most_s)
            if member.id == config.me.id or unavailability <= Unavailability.RECOVERING:
                continue
            if serves and unavailability is Unavailability.NO_LISTENER and group.index in missing:
                continue  # This node lacks a listener, too, which is reported above.
            kind = FARMD_STOPPED_IN_GROUP if unavailability is Unavailability.UNATTENDED else PEER_CANNOT_SERVE
            if serves and unavailability is Unavailability.NO_LISTENER:
                kind = PEER_LACKS_PORT
            outcome = _serving_values(config, report, group.index)
            if group.index in report.last_resort and now.serves(config.me.id, group.index):
                kind = PEER_SERVES_UNWELL if serves else kind
                outcome["is_refused"] = group.index in missing
            yield kind(
                peer=member.name,
                why=MEANINGS[unavailability.word],
                is_unwell=unavailability is Unavailability.NOT_WELL,
                **outcome,
            )


def _unattended(config: FarmConfig, report: EngineReport) -> Iterator[Finding]:
    """Yield findings for nodes without a farmd, unless the findings of a shared group name them anyway.

    This node has a farmd. So its own engine says UNATTENDED only if it cannot write to the filter.
    """
    if report.unavailability(config.me.id, 0) is Unavailability.UNATTENDED:
        yield FILTER_LOST(me=config.me.name)
    for member in () if shared_groups(config) else config.nodes:
        if member != config.me and report.unavailability(member.id, 0) is Unavailability.UNATTENDED:
            yield FARMD_STOPPED(peer=member.name)


def _unserved_pairs(config: FarmConfig, report: EngineReport) -> Iterator[Finding]:
    """Yield a finding for each mirror module of two other nodes that no node serves, unless it is stopped on both."""
    groups, view = {group.name: group.index for group in config.groups}, report.view
    if view is None or not report.started:
        return
    for module in config.modules:
        group, name = groups.get(module.name), module.name
        if (
            module.pair is None
            or group is None
            or config.me.name in module.pair.nodes
            or Snapshot(config, report).serving(group)
        ):
            continue
        present = [node for node in config.nodes if node.name in module.pair.nodes and node.id in view.members]
        if not present or any(report.unavailability(node.id, group) is not Unavailability.NOT_WELL for node in present):
            servers = [node.name for node in present] or module.pair.nodes
            yield MODULE_UNSERVED(module=name, pair=module.pair.nodes, servers=servers)


def refusal(config: FarmConfig, report: EngineReport, rule: Rule, owner: NodeId) -> str:
    """Return a clause saying that a new client of `rule` is, or may be, refused because `owner` lacks a listener.

    `owner` is the node that gets the client. The clause ends with "; ", and is "" if no listener is missing.
    """
    if report.unavailability(owner, rule.group) is not Unavailability.NO_LISTENER:
        return ""
    if _is_dead(config, report, rule.group) or (owner == config.me.id and rule.index in report.missing):
        return "nothing listens there, so the client is refused; "
    return (
        "" if owner == config.me.id else "a port of the service has no listener there, so the client may be refused; "
    )


def _is_dead(config: FarmConfig, report: EngineReport, group: int) -> bool:
    """Return whether none of the rules of `group` has a listener on any node that serves the group.

    Nodes serve together only if they lack equally much. So if this node lacks all listeners, the other nodes do, too.
    """
    serving = Snapshot(config, report).serving(group)
    lack = {report.unavailability(member.id, group) for member in serving}
    is_all = all(rule.index in report.missing for rule in config.rules if rule.group == group)
    return is_all and config.me in serving and lack == {Unavailability.NO_LISTENER}


def _no_listener(config: FarmConfig, report: EngineReport, rules: Sequence[Rule]) -> Finding:
    group, since = rules[0].group, utc_of_boot_ns(min(report.missing[rule.index] for rule in rules))[11:19]
    if not _is_dead(config, report, group):
        return NO_LISTENER(rules=named(rules), since=since, **_serving_values(config, report, group))
    serving = [member.name for member in Snapshot(config, report).serving(group)]
    return NO_LISTENER_ANYWHERE(rules=named(rules), since=since, serving=serving, group=config.groups[group].name)


def _serving_values(config: FarmConfig, report: EngineReport, group: int) -> dict[str, object]:
    """Return the values for a finding's text that say which nodes can serve `group` now.

    `able` names these nodes. `is_refused` says that there are none, and `is_mixed` that, in addition, the group has
    several ports and is no module's.
    """
    name = config.groups[group].name
    able = [member.name for member in Snapshot(config, report).able(group)]
    is_module = any(module.name == name for module in config.modules)
    has_several = len({(rule.protocol, rule.port) for rule in config.rules if rule.group == group}) > 1
    return {"group": name, "able": able, "is_refused": not able, "is_mixed": not able and not is_module and has_several}
