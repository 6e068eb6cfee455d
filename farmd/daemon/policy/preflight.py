# SPDX-License-Identifier: Apache-2.0
"""Refuses commands after which no node would serve a group, now or once a pending undo has happened. Pure."""

from __future__ import annotations

from collections.abc import Collection

from farmd.base.findings.catalogue.member_commands import (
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
from farmd.base.phrases import listed
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.protocol.values.requests import Depart, Drain, Leave, Request, SetWeight
from farmd.config.farm.values import ClusterConfig, Member
from farmd.daemon.policy.prediction import Prediction, may_serve_alone
from farmd.daemon.policy.snapshot import Snapshot
from farmd.model.cluster.nodes import SILENT, MemberState
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.network.rules import Group

_REMEDIES = {
    Unavailability.NO_LISTENER: "Nothing listens on a port of that group on {}: first start the service there",
    Unavailability.NOT_WELL: "The group's module is not healthy on {}: first fix what `farmctl status` shows there",
    Unavailability.UNATTENDED: "farmd does not run on {}: first run `systemctl start farmd` there",
    Unavailability.RECOVERING: "The service has just come back on {}: wait until `farmctl status` shows a share there",
}


def check_drain(now: Snapshot, target: Member) -> None:
    """Raise Refused if draining `target` would leave one of its groups unserved, or would not take its clients away.

    A drained node still serves if no other node can, unless all nodes are drained.
    """
    action = f"drain {target.name}"
    before, after = _predictions(now, action, Drain(target.id))
    if target.id not in before.view.members and (lost := after.loses(before)):
        raise LAST_NODE_AWAY.error(node=target.name, group=lost.name)
    groups = _unmovable_groups(now)
    for group in groups:
        if not _others_serve(after, group, target):
            remedy = f"{_remedy(now, after, group, target)}, or use --force"
            raise LAST_NODE.error(action=action, group=group.name, remedy=remedy)
    for group in groups:
        if target.id in after.weights(group.index):
            raise LAST_UNDRAINED_NODE.error(node=target.name, group=group.name)
    _check_undo(now, before, after, action)


def check_weight(now: Snapshot, target: Member, weight: int, groups: Collection[int]) -> None:
    """Raise Refused if giving `target` the `weight` in `groups` would leave a group unserved."""
    if weight and now.report.view is None:
        return
    action = f"give {target.name} weight {weight}"
    before, after = _predictions(now, action, *(SetWeight(target.id, weight, group) for group in groups))
    if weight:  # A drained node serves while it alone has a weight. That ends when a second drained node gets one.
        if lost := after.loses(before):
            raise ONLY_DRAINED_WEIGHTS.error(node=target.name, group=lost.name)
        return
    for group in now.config.groups:
        if group.index in groups and not _others_serve(after, group, target):
            raise LAST_NODE.error(action=action, group=group.name, remedy=_remedy(now, after, group, target))
    _check_undo(now, before, after, action)


def check_leave(now: Snapshot, unreachable: str = "") -> None:
    """Raise Refused if this node's departure would leave too few voters, or a group unserved.

    `unreachable` says what is wrong with the store or gateway that a node needs to go on alone; or is "".
    A farm that serves nobody already loses nothing, so then any node may leave.
    """
    me, report = now.config.me, now.report
    serves = report.view is not None and report.has_lease
    # A witness or an unfit node has no lease, but the lease of another node may depend on its vote.
    if serves or any(peer.leased and peer.state not in SILENT for peer in report.peers):
        _check_quorum(now.config, report, unreachable)
    if not serves or (before := now.predict()) is None:
        return
    after = before.after(Leave())
    for group in _unmovable_groups(now):
        if me.id in before.weights(group.index) and not after.weights(group.index):
            raise LAST_NODE_LEAVES.error(me=me.name, group=group.name, remedy=_remedy(now, before, group, me))
    if now.undo is not None:  # This comes last, because a shutdown overrides this refusal, and no other.
        all_stay = before.after(*(Depart(node, is_wanted=False) for node in before.view.departures.waiting))
        if lost := after.under(now.undo).loses(all_stay.under(now.undo)):
            raise UNSERVED_AFTER_UNDO.error(action=f"leave of {me.name}", group=lost.name, may_force=True)


def _predictions(now: Snapshot, action: str, *requests: Request) -> tuple[Prediction, Prediction]:
    """Return the predictions of who serves before and after `requests`.

    Without a view nobody can tell, so it raises Refused, which names `action`.
    """
    before, after = now.predict(), now.predict(*requests)
    if before is None or after is None:
        raise NO_VIEW_YET.error(action=action)
    return before, after


def _unmovable_groups(now: Snapshot) -> list[Group]:
    """Return the groups whose clients would not move to another node together with their module."""
    return [group for group in now.config.groups if group.name not in now.movable]


def _others_serve(prediction: Prediction, group: Group, target: Member) -> bool:
    return bool(prediction.weights(group.index).keys() - {target.id})


def _check_undo(now: Snapshot, before: Prediction, after: Prediction, action: str) -> None:
    """Raise Refused if `action` and then a pending timed undo of the configuration would leave a group unserved.

    `before` and `after` predict who serves without and with `action`, the command in words. Does nothing if no undo is
    pending.
    """
    if now.undo is not None:
        undone = after.under(now.undo)
        if lost := undone.loses(after) or undone.loses(before.under(now.undo)):
            raise UNSERVED_AFTER_UNDO.error(action=action, group=lost.name)


def _remedy(now: Snapshot, prediction: Prediction, group: Group, target: Member) -> str:
    """Return advice on what an administrator can do so that a node other than `target` serves `group`."""
    config, view = now.config, prediction.view
    if any(module.name == group.name and module.pair is not None for module in config.modules):
        return f"Its other node must be able to take it over: see `farmctl status {group.name}` there"
    weighted = [node for node in config.nodes if node.id != target.id and view.weights[group.index][node.id]]
    unavailable: dict[Unavailability, list[str]] = {}
    for node in () if group.name in config.single else weighted:  # A standby is always unavailable.
        if node.id in view.members:
            unavailable.setdefault(now.report.unavailability(node.id, group.index), []).append(node.name)
    steps = [step.format(listed(unavailable[why])) for why, step in _REMEDIES.items() if why in unavailable]
    if not weighted:
        steps.append(f"First give another node a weight: `farmctl node weight NODE 100 --group {group.name}`")
    return ". ".join(steps) or "First start another node, or give one clients again with `farmctl undrain NODE`"


def _check_quorum(config: ClusterConfig, report: EngineReport, unreachable: str) -> None:
    """Raise Refused if this node is a voter, and no majority of the voters would stay after its departure.

    Profile `available` and a tiebreaker need no majority, unless `unreachable` is not empty: it says what is wrong with
    the gateway or store.
    """
    me, majority = config.me, len(config.voters) // 2 + 1
    heard = report.heard | {me.id}
    staying = config.voters & heard - {me.id}
    if me.id not in config.voters or len(staying) >= majority:
        return
    if unreachable:
        raise TIEBREAKER_NEEDED.error(me=me.name, unreachable=unreachable)
    if may_serve_alone(config):
        return
    silent = [member for member in config.members if member.id in config.voters - heard]
    remedy = f"Start {', '.join(member.name for member in silent)} first, or use --force" if silent else "Use --force"
    left = {peer.id for peer in report.peers if peer.state is MemberState.LEFT}
    remedy += "".join(
        f". If {member.name} runs, `farmctl undrain {member.name}` brings it back"
        for member in silent
        if member.id in left
    )
    raise WOULD_LOSE_QUORUM.error(
        me=me.name, staying=len(staying), voters=len(config.voters), majority=majority, remedy=remedy
    )
