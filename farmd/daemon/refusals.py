# SPDX-License-Identifier: Apache-2.0
"""Refuses orders after which the farm would be *dark*: no node would serve new clients. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from farmd.base.errors import Refused
from farmd.base.phrases import listed
from farmd.cluster.engine.engineconfig import has_third_vote
from farmd.cluster.engine.report import EngineReport
from farmd.config.farmconfig import ClusterConfig, FarmConfig, Member, Profile
from farmd.daemon.hindered import hindrance_of
from farmd.model.hindrance import Hindrance
from farmd.model.nodes import SILENT, NodeId
from farmd.model.rules import Group
from farmd.model.view import View, weights_table
from farmd.revisions.changelock import has_majority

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
        raise Refused(
            action,
            "this node is not in the farm yet, so it cannot know who else would serve",
            "Run `farmctl status --wait`, then try again",
        )
    for group in config.groups:
        if group.name not in movable and not _served_without(view, group.index, target):
            raise Refused(
                action,
                f"no other node would serve group {group.name}, so its clients would get no answer",
                _step(config, report, group, target) + force,
            )


def refuse_dark_drain(
    config: FarmConfig, report: EngineReport, target: Member, movable: Collection[str], undone: FarmConfig | None = None
) -> None:
    """`refuse_dark_groups` for a drain. It judges by the view as it would be with `target` drained.

    That matters because a drained node still serves if no other node can, unless all nodes are drained.
    `undone`: see `refuse_dark_undo`.
    """
    view = report.view and replace(report.view, drained=report.view.drained | {target.id})
    refuse_dark_groups(config, replace(report, view=view), target.id, f"drain {target.name}", movable)
    if report.view is not None and view is not None:
        refuse_dark_undo(config, undone, report.view, view, f"drain {target.name}")


def refuse_dark_zero(
    config: FarmConfig, report: EngineReport, target: Member, groups: Collection[int], undone: FarmConfig | None
) -> None:
    """`refuse_dark_groups` and `refuse_dark_undo` for weight 0 in `groups`."""
    action = f"give {target.name} weight 0"
    others = [group.name for group in config.groups if group.index not in groups]
    refuse_dark_groups(config, report, target.id, action, others, force="")
    if (view := report.view) is not None:
        tables = [bytearray(table) for table in view.weights]
        for group in groups:
            tables[group][target.id] = 0
        refuse_dark_undo(config, undone, view, replace(view, weights=tuple(map(bytes, tables))), action)


def refuse_dark_leave(
    config: FarmConfig, report: EngineReport, movable: Collection[str] = (), unreachable: str = ""
) -> None:
    """Refuse to let this node leave if too few voters would stay, or no node would serve a group.

    `unreachable` names the store or gateway that a node needs to go on alone, if it does not answer.
    A farm that serves nobody already loses nothing, so then any node may leave.

    Raises:
        Refused: the farm serves now and would not without this node.
    """
    me, view = config.me, report.view
    serves = view is not None and report.deadline_ns > report.at_ns
    # A witness or an unfit node has no lease, but the lease of another node may depend on its vote.
    if serves or any(peer.leased and peer.state not in SILENT for peer in report.peers):
        _refuse_minority(config, report, unreachable)
    if view is None or not serves:
        return
    after = replace(view, members=view.members - {me.id})  # Once this node is gone, drained nodes may serve.
    for group in (group for group in config.groups if group.name not in movable):
        if view.weight(group.index, me.id) and not _served_without(after, group.index, me.id):
            raise Refused(
                f"leave of {me.name}",
                f"no other node would serve group {group.name}, so its clients would get no answer",
                _step(config, report, group, me.id) + ", or use --force",
            )


def refuse_dark_weights(now: FarmConfig, after: FarmConfig, view: View | None) -> None:
    """Refuse the configuration `after` if the last nodes that serve a group get weight 0, or are not nodes in it.

    `view` is a view under the configuration `now`. Without one, nothing is refused.
    """
    places = {group.name: group.index for group in after.groups if group.name not in after.single}
    stay = {member.name for member in after.nodes}
    gone = {member.id: 0 for member in now.nodes if member.name not in stay}
    for group in now.groups:
        if view is None or group.name not in places:
            continue
        table, weights = bytearray(view.weights[group.index]), list(view.weights)
        for node, weight in (gone | after.weights[places[group.name]]).items():
            # Otherwise what `farmctl weight` has set stands.
            if node in gone or weight != now.weights[group.index].get(node):
                table[node] = weight
        weights[group.index] = bytes(table)
        serves = [
            any(one.weight(group.index, node) for node in view.members)
            for one in (view, replace(view, weights=tuple(weights)))
        ]
        if serves == [True, False]:
            raise _unserved(group.name)


def refuse_busy_witness(now: FarmConfig, after: FarmConfig, there: Mapping[NodeId, int], view: View | None) -> None:
    """Refuse to make another node a witness while it has connections, or takes new clients.

    `after` would come into force without that node's consent. Its count of connections in `there` may be seconds old.
    """
    witnesses = {member.id for member in after.members} - {member.id for member in after.nodes}
    for node in (node for node in now.nodes if node != now.me and node.id in witnesses and node.id in there):
        if there[node.id] or (view is not None and any(view.weight(group.index, node.id) for group in now.groups)):
            cause = f"it makes {node.name} a witness, which resets the connections there"
            raise Refused(str(after.path), cause, f"Run `farmctl drain {node.name}` first")


def _unserved(group: str) -> Refused:
    cause = f"no node would serve group {group}, as the others are drained, away or have weight 0"
    return Refused("this change", cause, "See `farmctl status`, and first let another node serve")


def refuse_dark_undo(now: FarmConfig, undone: FarmConfig | None, before: View, after: View, action: str) -> None:
    """Refuse an `action` if no node would serve a group once farmd has gone back from `now` to `undone`.

    The action turns the view `before` into `after`. `undone` is None if no change waits for its confirmation.
    """
    if undone is None:
        return
    present = {group.name for group in now.groups}
    try:
        refuse_dark_weights(now, undone, after)
        for group in undone.groups:
            if group.name not in present and group.name not in undone.single:
                # A group that comes back begins with the weights of farm.toml, but drains hold for it, too.
                weights = undone.weights[group.index]
                if _would_serve(before, weights) and not _would_serve(after, weights):
                    raise _unserved(group.name)
    except Refused as error:
        cause = f"if nobody confirms the last change of the configuration, farmd undoes it. Then {error.cause}"
        raise Refused(action, cause, "First run `farmctl confirm`, or `farmctl rollback`") from None


def _would_serve(view: View, weights: Mapping[NodeId, int]) -> bool:
    """Whether a member of `view` would serve a further group that has these `weights`."""
    with_group = replace(view, weights=(weights_table(weights),), hindered=())
    return any(with_group.weight(0, node) for node in view.members)


def refuse_dark_restart(config: ClusterConfig, names: Sequence[str], heard: Collection[NodeId]) -> None:
    """Refuse new engines for the members `names` if the farm has a majority only with them, as other voters are away.

    If the farm would need them with all voters there, too, waiting would not help.
    """
    voters = config.voters
    others = voters - {member.id for member in config.members if member.name in names}
    if has_majority(voters, heard) and has_majority(voters, others) and not has_majority(voters, others & set(heard)):
        away = listed([member.name for member in config.members if member.id in others - set(heard)])
        cause = f"{listed(names)} would leave the farm and join again, and without {away} nobody would serve meanwhile"
        step = f"Bring {away} back first. To accept that pause, use `farmctl apply` or `rollback` with --alone"
        raise Refused("this change", cause, step)


def _step(config: FarmConfig, report: EngineReport, group: Group, target: NodeId) -> str:
    """What a person can do so that a node other than `target` serves `group`."""
    if any(module.name == group.name and module.pair is not None for module in config.modules):
        return f"Its other node must be able to take it over: see `farmctl module show {group.name}` there"
    view, hindered = report.view, dict[Hindrance, list[str]]()
    for node in () if group.name in config.single else config.nodes:  # A standby is always hindered.
        if view is not None and node.id in view.members - {target} and view.weights[group.index][node.id]:
            hindered.setdefault(hindrance_of(report, node.id, group.index), []).append(node.name)
    steps = [step.format(listed(hindered[why])) for why, step in _UNHINDER.items() if why in hindered]
    if view and not any(view.weights[group.index][node.id] for node in config.nodes if node.id != target):
        steps.append(f"First give another node a weight: `farmctl weight NODE 100 --group {group.name}`")
    return ". ".join(steps) or "First start another node, or give one clients again with `farmctl ready NODE`"


def _refuse_minority(config: ClusterConfig, report: EngineReport, unreachable: str) -> None:
    """Refuse if no majority of voters would stay. Profile `available` and the third vote need no majority."""
    me, majority = config.me, len(config.voters) // 2 + 1
    heard = {peer.id for peer in report.peers if peer.state not in SILENT} | {me.id}
    staying = config.voters & heard - {me.id}
    if me.id not in config.voters or len(staying) >= majority:
        return
    if unreachable:
        cause = f"{unreachable} does not answer, so the other server could not go on alone, and nobody would serve"
        raise Refused(f"leave of {me.name}", cause, "Fix that first (see `farmctl status`), or use --force")
    if config.profile is Profile.AVAILABLE or has_third_vote(config):
        return
    silent = ", ".join(member.name for member in config.members if member.id in config.voters - heard)
    raise Refused(
        f"leave of {me.name}",
        f"{len(staying)} of {len(config.voters)} voters would stay, but {majority} must agree, so nobody would serve",
        f"Start {silent} first, or use --force" if silent else "Use --force",
    )


def _served_without(view: View, group: int, target: NodeId) -> bool:
    return any(view.weight(group, node) for node in view.members if node != target)


def refuse_renumbered(gone: Collection[str], after: FarmConfig, harm: str, other_way: str) -> None:
    """Refused if a member of `gone`, whose numbers `after` lacks, is still in `after` with a different number."""
    for member in after.members:
        if member.name in gone:
            cause = f"{member.name} would leave the farm to get the number {member.id}, and {harm}"
            raise Refused("this change", cause, f"Write the old number again, or {other_way}")
