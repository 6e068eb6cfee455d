# SPDX-License-Identifier: Apache-2.0
"""What `farmctl status` says of applications that are gone while their nodes are fine. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from farmd.base.clock import utc_of_boot_ns
from farmd.base.phrases import listed
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig, Member
from farmd.daemon.policy.health import named, shared_groups
from farmd.model.answers import ProblemData
from farmd.model.hindrance import MEANINGS, Hindrance
from farmd.model.nodes import NodeId
from farmd.model.rules import Rule

START = (
    "If the service runs, let it listen on the VIP or on all addresses: `ss -lntup` shows where it listens. "
    "If NAT should lead to it, `nft list ruleset` must show that rule in both `prerouting` and `output`. "
    "If it does not run, start it: `systemctl --failed` and `journalctl -u UNIT` say why it has ended"
)
START_ELSEWHERE = "Start the application on the other nodes"
START_FARMD = "Run `systemctl start farmd` on {}"


def hindrance_of(report: EngineReport, node: NodeId, group: int) -> Hindrance:
    """What `node` last said about `group`."""
    said = next((peer.hindered for peer in report.peers if peer.id == node), ())
    return said[group] if group < len(said) else Hindrance.NONE


def is_standby(config: FarmConfig, report: EngineReport, node: NodeId, group: int) -> bool:
    """Whether `node` is a standby: the group's module runs on one node at a time, and `node` has no clients."""
    has_clients = report.view is not None and report.view.weight(group, node) > 0
    return not has_clients and config.groups[group].name in config.single


def hindered_problems(config: FarmConfig, report: EngineReport) -> Iterator[ProblemData]:
    """Problems: first the rules without a listener on this node, then the groups that other nodes cannot serve."""
    missing: dict[int, list[Rule]] = {}
    for rule in config.rules:
        if rule.index in report.missing and not is_standby(config, report, config.me.id, rule.group):
            missing.setdefault(rule.group, []).append(rule)
    for rules in missing.values():
        yield _dead(config, report, rules)
    yield from _dark_pairs(config, report)
    yield from _unattended(config, report)
    for member in config.nodes:
        for group in (config.groups[index] for index in shared_groups(config)):
            said = hindrance_of(report, member.id, group.index)
            serves = report.view is not None and report.view.weight(group.index, member.id) > 0
            if serves and report.view is not None and member.id in report.view.drained:
                yield _called_back(member.name, group.name)
            if said is Hindrance.RECOVERING and not serves and report.view and member.id in report.view.members:
                yield _waiting(config, member.name, group.name)
            if member.id == config.me.id or said <= Hindrance.RECOVERING:
                continue
            if serves and said is Hindrance.NO_LISTENER and group.index in missing:
                continue  # This node lacks a listener, too, which is reported above.
            what = f"{member.name} cannot serve new clients of group {group.name}: {MEANINGS[said.word]}"
            if serves and said is Hindrance.NO_LISTENER:
                what = f"a port of group {group.name} has no listener on {member.name}"
            step = f"See `farmctl status` on {member.name}"
            if said is Hindrance.NOT_WELL:
                step += f". If it is stopped there, run `farmctl --node {member.name} module start {group.name}`"
            if said is Hindrance.UNATTENDED:
                step = START_FARMD.format(member.name)
            yield _problem(config, report, group.index, what, step)


def _unattended(config: FarmConfig, report: EngineReport) -> Iterator[ProblemData]:
    """Nodes without a farmd, in a farm that has no shared group whose problems would name them.

    This node has a farmd. So its own engine says UNATTENDED only if it cannot write to the filter.
    """
    if hindrance_of(report, config.me.id, 0) is Hindrance.UNATTENDED:
        text = f"{config.me.name} serves no clients: its filter was lost, and the new filter waits for a new engine"
        yield ProblemData(severity="error", text=text, next_step="Wait a minute; then see `journalctl -u farm-engine`")
    for member in () if shared_groups(config) else config.nodes:
        if member != config.me and hindrance_of(report, member.id, 0) is Hindrance.UNATTENDED:
            text = f"farmd does not run on {member.name}, or hangs: nobody starts or watches modules there"
            yield ProblemData(severity="error", text=text, next_step=START_FARMD.format(member.name))


def _dark_pairs(config: FarmConfig, report: EngineReport) -> Iterator[ProblemData]:
    """Problems for mirror modules of two other nodes that no node serves. A module stopped on both is left out."""
    groups, view = {group.name: group.index for group in config.groups}, report.view
    if view is None or not report.started:
        return
    for module in config.modules:
        group, name = groups.get(module.name), module.name
        if (
            module.pair is None
            or group is None
            or config.me.name in module.pair.nodes
            or _serving(config, report, group)
        ):
            continue
        there = [one for one in config.nodes if one.name in module.pair.nodes and one.id in view.members]
        if not there or any(hindrance_of(report, one.id, group) is not Hindrance.NOT_WELL for one in there):
            step = f"See `farmctl status` on {listed([one.name for one in there] or module.pair.nodes)}"
            text = f"nobody serves {name}; its servers are {listed(module.pair.nodes)}"
            yield ProblemData(severity="error", text=text, next_step=step, module=name)


def _called_back(name: str, group: str) -> ProblemData:
    text = f"{name} is drained, but still gets new clients of group {group}, because no other node can serve them"
    step = f"{START_ELSEWHERE}, give one a weight above 0, or end the drain: `farmctl ready {name}`"
    return ProblemData(severity="warning", text=text, next_step=step, module=group, node=name, order="ready")


def _waiting(config: FarmConfig, name: str, group: str) -> ProblemData:
    first_s, most_s = config.timing.hold_down_ns / 1e9, config.timing.hold_down_max_ns / 1e9
    text = f"{name} can serve group {group} again, and gets its clients back soon"
    step = f"Wait {first_s:g} s. Only a node that has failed repeatedly waits longer, at most {most_s:g} s"
    return ProblemData(severity="warning", text=text, next_step=step, module=group)


def refusal(config: FarmConfig, report: EngineReport, rule: Rule, owner: NodeId) -> str:
    """What happens to a new client of `rule` if `owner` lacks a listener; "" if that is not known."""
    if hindrance_of(report, owner, rule.group) is not Hindrance.NO_LISTENER:
        return ""
    if _is_dead(config, report, rule.group) or (owner == config.me.id and rule.index in report.missing):
        return "nothing listens there, so the client is refused; "
    return "" if owner == config.me.id else "a port of the group has no listener there, so the client may be refused; "


def _is_dead(config: FarmConfig, report: EngineReport, group: int) -> bool:
    """Whether none of the group's rules has a listener on any node that serves the group.

    Nodes serve together only if they lack equally much. So if this node lacks all listeners, the other nodes do, too.
    """
    serving = _serving(config, report, group)
    lack = {hindrance_of(report, member.id, group) for member in serving}
    is_all = all(rule.index in report.missing for rule in config.rules if rule.group == group)
    return is_all and config.me in serving and lack == {Hindrance.NO_LISTENER}


def _dead(config: FarmConfig, report: EngineReport, rules: Sequence[Rule]) -> ProblemData:
    """The problem that nothing listens on this node for `rules`, which belong to one group."""
    group, what = rules[0].group, f"nothing listens on {named(rules)}"
    since = f"since {utc_of_boot_ns(min(report.missing[rule.index] for rule in rules))[11:19]} UTC"
    if not _is_dead(config, report, group):
        return _problem(config, report, group, f"{what} here {since}", START)
    where = listed([member.name for member in _serving(config, report, group)])
    text = f"{what} on {where} {since}: new clients are refused"
    return ProblemData(severity="error", text=text, next_step=START, module=config.groups[group].name)


def _serving(config: FarmConfig, report: EngineReport, group: int) -> Sequence[Member]:
    return [member for member in config.nodes if report.view is not None and report.view.weight(group, member.id)]


def _problem(config: FarmConfig, report: EngineReport, group: int, what: str, next_step: str) -> ProblemData:
    """The problem `what`, plus which nodes serve the clients now, or that no node can serve the whole group."""
    name, serving = config.groups[group].name, _serving(config, report, group)
    able = [member.name for member in serving if hindrance_of(report, member.id, group) <= Hindrance.RECOVERING]
    if able:
        text = f"{what}; clients are served by {listed(able)}"
        return ProblemData(severity="error", text=text, next_step=next_step, module=name)
    is_module = any(module.name == name for module in config.modules)
    if not is_module and len({(rule.protocol, rule.port) for rule in config.rules if rule.group == group}) > 1:
        next_step += "; or give each service a group of its own in farm.toml, so that each goes to servers that have it"
    text = f"{what}, and no other server can serve all of group {name}: some new clients are refused"
    return ProblemData(severity="error", text=text, next_step=next_step, module=name)
