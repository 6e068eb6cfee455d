# SPDX-License-Identifier: Apache-2.0
"""Refuses orders after which the farm would be *dark*: no node would serve new clients. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from farmd.base.phrases import listed
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.engine.settings.engine_config import has_third_vote
from farmd.config.farm.values import ClusterConfig, FarmConfig, Member, Profile
from farmd.findings.catalogue.changes import (
    CHANGE_UNSERVES_GROUP,
    MEMBER_RENUMBERED,
    RESTART_LOSES_QUORUM,
    WITNESS_HAS_CLIENTS,
)
from farmd.findings.catalogue.member_commands import (
    LAST_NODE,
    LAST_NODE_AWAY,
    LAST_NODE_LEAVES,
    LAST_UNDRAINED_NODE,
    NO_VIEW_YET,
    ONLY_DRAINED_WEIGHTS,
    TIEBREAKER_NEEDED,
    UNSERVED_AFTER_UNDO,
    WOULD_LOSE_QUORUM,
)
from farmd.model.hindrance import Hindrance
from farmd.model.nodes import SILENT, MemberState, NodeId
from farmd.model.rules import Group, Rule
from farmd.model.view import View, weights_table
from farmd.revisions.change_lock import has_majority

_UNHINDER = {
    Hindrance.NO_LISTENER: "Nothing listens on a port of that group on {}: first start the service there",
    Hindrance.NOT_WELL: "The group's module is not healthy on {}: first fix what `farmctl status` shows there",
    Hindrance.UNATTENDED: "farmd does not run on {}: first run `systemctl start farmd` there",
    Hindrance.RECOVERING: "The service has just come back on {}: wait until `farmctl status` shows a share there",
}


def refuse_dark_groups(
    config: FarmConfig,
    report: EngineReport,
    target: NodeId,
    action: str,
    movable: Collection[str] = (),
    force: str = ", or use --force",
) -> None:
    """Refuse an `action` that takes new clients away from `target`, if no other node of the view would serve a group.

    `movable` are groups that would move to another node. `force` tells a person how to override the refusal. Also
    refused if there is no view, because then the outcome is unknown.
    """
    view = report.view
    if view is None:
        raise NO_VIEW_YET.error(action=action)
    for group in config.groups:
        if group.name not in movable and not _served_without(view, group.index, target):
            raise LAST_NODE.error(action=action, group=group.name, remedy=_step(config, report, group, target) + force)


def refuse_dark_drain(
    config: FarmConfig, report: EngineReport, target: Member, movable: Collection[str], undone: FarmConfig | None = None
) -> None:
    """`refuse_dark_groups` for a drain. It judges by the view as it would be with `target` drained.

    That matters because a drained node still serves if no other node can, unless all nodes are drained.
    `undone`: see `refuse_dark_undo`.
    """
    view = report.view and replace(report.view, drained=report.view.drained | {target.id})
    is_away = view is not None and target.id not in view.members
    if is_away and report.view and view and (lost := _darkened(config, report.view, config, view)):
        raise LAST_NODE_AWAY.error(node=target.name, group=lost)
    refuse_dark_groups(config, replace(report, view=view), target.id, f"drain {target.name}", movable)
    if report.view is not None and view is not None:
        for group in config.groups:
            if group.name not in movable and view.weight(group.index, target.id):
                raise LAST_UNDRAINED_NODE.error(node=target.name, group=group.name)
        refuse_dark_undo(config, undone, report.view, view, f"drain {target.name}")


def refuse_dark_zero(
    config: FarmConfig, report: EngineReport, target: Member, groups: Collection[int], undone: FarmConfig | None
) -> None:
    """`refuse_dark_groups` and `refuse_dark_undo` for weight 0 in `groups`. It judges by the view with that weight."""
    action = f"give {target.name} weight 0"
    others = [group.name for group in config.groups if group.index not in groups]
    view = report.view and _with_weight(report.view, target.id, 0, groups)
    refuse_dark_groups(config, replace(report, view=view), target.id, action, others, force="")
    if report.view is not None and view is not None:
        refuse_dark_undo(config, undone, report.view, view, action)


def refuse_dark_share(config: FarmConfig, view: View | None, target: Member, groups: Collection[int]) -> None:
    """Refuse to give `target` a weight above 0 in `groups`, if one of them would no longer be served.

    A drained node serves while it alone has a weight. That ends when a second drained node gets one.
    """
    if view and (lost := _darkened(config, view, config, _with_weight(view, target.id, 1, groups))):
        raise ONLY_DRAINED_WEIGHTS.error(node=target.name, group=lost)


def refuse_dark_leave(
    config: FarmConfig,
    report: EngineReport,
    movable: Collection[str] = (),
    unreachable: str = "",
    undone: FarmConfig | None = None,
) -> None:
    """Refuse to let this node leave if too few voters would stay, or no node would serve a group.

    `unreachable` says what is wrong with the store or gateway that a node needs to go on alone; or is "".
    `undone`: see `refuse_dark_undo`.
    A farm that serves nobody already loses nothing, so then any node may leave.

    Raises:
        Refused: the farm serves now and would not without this node.
    """
    me, view = config.me, report.view
    serves = view is not None and report.has_lease
    # A witness or an unfit node has no lease, but the lease of another node may depend on its vote.
    if serves or any(peer.leased and peer.state not in SILENT for peer in report.peers):
        _refuse_minority(config, report, unreachable)
    if view is None or not serves:
        return
    after = replace(view, members=view.members - {me.id})  # Once this node is gone, drained nodes may serve.
    for group in (group for group in config.groups if group.name not in movable):
        if view.weight(group.index, me.id) and not _served_without(after, group.index, me.id):
            raise LAST_NODE_LEAVES.error(me=me.name, group=group.name, remedy=_step(config, report, group, me.id))
    if undone is not None:  # This comes last, because a shutdown overrides this refusal, and no other.
        staying = _recast(config, undone, replace(view, drained=view.drained_by_order))
        if lost := _darkened(undone, staying, undone, _recast(config, undone, after)):
            raise UNSERVED_AFTER_UNDO.error(action=f"leave of {me.name}", group=lost, may_force=True)


def refuse_dark_weights(now: FarmConfig, after: FarmConfig, view: View | None) -> None:
    """Refuse the configuration `after` if no node would serve a group that is served, or that gets a served port.

    `view` is a view under the configuration `now`. Without one, nothing is refused.
    """
    if view is not None and (lost := _darkened(now, view, after, _recast(now, after, view))):
        raise CHANGE_UNSERVES_GROUP.error(group=lost)


def _darkened(old: FarmConfig, before: View, new: FarmConfig, after: View) -> str:
    """A group of `new` that nobody serves in `after`, though it or one of its ports is served in `before`; or "".

    `before` is a view under `old`, and `after` under `new`. Groups whose module sets the weights do not count.
    """
    served = _served(before)
    names = {group.name for group in old.groups if group.index in served}
    live = [rule for rule in old.rules if rule.group in served]
    heirs = {rule.group for rule in new.rules if any(_share_a_port(rule, other) for other in live)}
    had_clients = (group for group in new.groups if group.name in names or group.index in heirs)
    dark = set(range(len(after.weights))) - _served(after)
    return next((group.name for group in had_clients if group.index in dark and group.name not in new.single), "")


def _served(view: View) -> set[int]:
    """The groups that a member of `view` serves."""
    return {group for group in range(len(view.weights)) if any(view.weight(group, node) for node in view.members)}


def _share_a_port(one: Rule, other: Rule) -> bool:
    is_alike = (one.vip, one.protocol) == (other.vip, other.protocol)
    return is_alike and (one.port in other.ports or other.port in one.ports)


def _with_weight(view: View, target: NodeId, weight: int, groups: Collection[int]) -> View:
    tables = [bytearray(table) for table in view.weights]
    for group, table in enumerate(tables):
        if group in groups:
            table[target] = weight
    return replace(view, weights=tuple(map(bytes, tables)))


def _recast(now: FarmConfig, after: FarmConfig, view: View) -> View:
    """`view`, which is under `now`, with the weights and hindrances that it would have under `after`.

    A new group begins with the weights of farm.toml, but drains hold for it, too.
    """
    places = {group.name: group.index for group in now.groups}
    stay = {member.name for member in after.nodes}
    gone = {member.id: 0 for member in now.nodes if member.name not in stay}
    tables, hindered = [], []
    for group in after.groups:
        place = places.get(group.name)
        table = bytearray(weights_table({}) if place is None else view.weights[place])
        for node, weight in (gone | after.weights[group.index]).items():
            # Otherwise what `farmctl weight` has set stands.
            if place is None or node in gone or weight != now.weights[place].get(node):
                table[node] = weight
        tables.append(bytes(table))
        hindered.append(view.hindered[place] if place is not None and view.hindered else frozenset())
    return replace(view, weights=tuple(tables), hindered=tuple(hindered))


def refuse_busy_witness(now: FarmConfig, after: FarmConfig, there: Mapping[NodeId, int], view: View | None) -> None:
    """Refuse to make another node a witness while it has connections, or takes new clients.

    `after` would come into force without that node's consent. Its count of connections in `there` may be seconds old.
    """
    witnesses = {member.id for member in after.members} - {member.id for member in after.nodes}
    for node in (node for node in now.nodes if node != now.me and node.id in witnesses and node.id in there):
        if there[node.id] or (view is not None and any(view.weight(group.index, node.id) for group in now.groups)):
            raise WITNESS_HAS_CLIENTS.error(path=after.path, node=node.name)


def refuse_dark_undo(now: FarmConfig, undone: FarmConfig | None, before: View, after: View, action: str) -> None:
    """Refuse an `action` if no node would serve a group once farmd has gone back from `now` to `undone`.

    The action turns the view `before` into `after`. `undone` is None if no change waits for its confirmation.
    """
    if undone is None:
        return
    then = _recast(now, undone, after)
    if lost := _darkened(now, after, undone, then) or _darkened(undone, _recast(now, undone, before), undone, then):
        raise UNSERVED_AFTER_UNDO.error(action=action, group=lost)


def refuse_dark_restart(config: ClusterConfig, names: Sequence[str], heard: Collection[NodeId]) -> None:
    """Refuse new engines for the members `names` if the farm has a majority only with them, as other voters are away.

    If the farm would need them with all voters there, too, waiting would not help.
    """
    voters = config.voters
    others = voters - {member.id for member in config.members if member.name in names}
    if has_majority(voters, heard) and has_majority(voters, others) and not has_majority(voters, others & set(heard)):
        away = listed([member.name for member in config.members if member.id in others - set(heard)])
        raise RESTART_LOSES_QUORUM.error(names=names, away=away)


def _step(config: FarmConfig, report: EngineReport, group: Group, target: NodeId) -> str:
    """What a person can do so that a node other than `target` serves `group`."""
    if any(module.name == group.name and module.pair is not None for module in config.modules):
        return f"Its other node must be able to take it over: see `farmctl module show {group.name}` there"
    view, hindered = report.view, dict[Hindrance, list[str]]()
    for node in () if group.name in config.single else config.nodes:  # A standby is always hindered.
        if view is not None and node.id in view.members - {target} and view.weights[group.index][node.id]:
            hindered.setdefault(report.hindrance(node.id, group.index), []).append(node.name)
    steps = [step.format(listed(hindered[why])) for why, step in _UNHINDER.items() if why in hindered]
    if view and not any(view.weights[group.index][node.id] for node in config.nodes if node.id != target):
        steps.append(f"First give another node a weight: `farmctl weight NODE 100 --group {group.name}`")
    return ". ".join(steps) or "First start another node, or give one clients again with `farmctl ready NODE`"


def _refuse_minority(config: ClusterConfig, report: EngineReport, unreachable: str) -> None:
    """Refuse if no majority of voters would stay. Profile `available` and the third vote need no majority."""
    me, majority = config.me, len(config.voters) // 2 + 1
    heard = report.heard | {me.id}
    staying = config.voters & heard - {me.id}
    if me.id not in config.voters or len(staying) >= majority:
        return
    if unreachable:
        raise TIEBREAKER_NEEDED.error(me=me.name, unreachable=unreachable)
    if config.profile is Profile.AVAILABLE or has_third_vote(config):
        return
    silent = [member for member in config.members if member.id in config.voters - heard]
    step = f"Start {', '.join(member.name for member in silent)} first, or use --force" if silent else "Use --force"
    left = {peer.id for peer in report.peers if peer.state is MemberState.LEFT}
    step += "".join(
        f". If {one.name} runs, `farmctl ready {one.name}` brings it back" for one in silent if one.id in left
    )
    raise WOULD_LOSE_QUORUM.error(
        me=me.name, staying=len(staying), voters=len(config.voters), majority=majority, remedy=step
    )


def _served_without(view: View, group: int, target: NodeId) -> bool:
    return any(view.weight(group, node) for node in view.members if node != target)


def refuse_renumbered(gone: Collection[str], after: FarmConfig, harm: str, other_way: str) -> None:
    """Refused if a member of `gone`, whose numbers `after` lacks, is still in `after` with a different number."""
    for member in after.members:
        if member.name in gone:
            raise MEMBER_RENUMBERED.error(node=member.name, number=member.id, harm=harm, other_way=other_way)
