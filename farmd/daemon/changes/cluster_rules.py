# SPDX-License-Identifier: Apache-2.0
"""Refuses changes of members, voters or keys that the cluster could not carry out while it serves."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

from farmd.base.findings.catalogue.changes import (
    AGREEING_VOTERS_AWAY,
    ENGINE_WITHOUT_FARMD,
    MEMBER_RENUMBERED,
    NEW_VOTERS_AWAY,
    NUMBER_TAKEN,
    RESTART_LOSES_QUORUM,
    SEVERAL_ROLE_CHANGES,
    TOO_FEW_VOTERS_LEFT,
    TOO_MANY_NEW_VOTERS,
    VOTER_CHANGE_UNFINISHED,
)
from farmd.base.phrases import listed
from farmd.cluster.engine.config_store import ConfigStore
from farmd.cluster.engine.settings.fingerprint import needing_new_engine
from farmd.cluster.protocol.values.binary import read_voter_set
from farmd.config.farm.values import ClusterConfig, FarmConfig, Member
from farmd.control.joining.caller import only_heard
from farmd.control.revisions.change_lock import check_majority, has_majority
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import NO_BALLOT, ConfigId


def check_members(before: FarmConfig, after: FarmConfig) -> None:
    """Refuse a change that removes so many voters that the rest are no majority of the present voters."""
    remaining = {member.id for member in after.members}
    gone = [member.name for member in before.members if member.id in before.voters - remaining]
    if gone and not has_majority(before.voters, remaining):
        refuse_renumbered(gone, after, "the others are not a majority", "change fewer than half of the voters")
        raise TOO_FEW_VOTERS_LEFT.error(gone=gone)


def check_voter_set(before: FarmConfig, after: FarmConfig, store: ConfigStore) -> None:
    """Refuse to remove nodes if the rest would be no quorum of the voter set stored on this node's disk.

    This complements `check_members`: the voters of `before` may not be in force yet.
    """
    remaining, text = {member.id for member in after.members}, store.voter_set()
    if text is not None and (voter_set := read_voter_set(text)).since > NO_BALLOT:
        gone = [member.name for member in before.members if member.id in voter_set.voters - remaining]
        # A removed server never gets the new files. If it alone could change the view, they would never be in force.
        if gone and not voter_set.quorum(remaining):
            raise VOTER_CHANGE_UNFINISHED.error(gone=gone)


def check_roles(before: FarmConfig, after: FarmConfig) -> None:
    """Refuse to change the role of several nodes at once.

    Their engines would restart together, and might be a majority.
    """
    roles = {member.name: member.role for member in before.members}
    changed = [member.name for member in after.members if roles.get(member.name, member.role) is not member.role]
    if len(changed) > 1:
        raise SEVERAL_ROLE_CHANGES.error(changed=changed)


def check_numbers(before: FarmConfig, after: FarmConfig) -> None:
    """Refuse to give a node the id of another node: during the change, two servers would have that id."""
    names = {member.id: member.name for member in before.members}
    for member in after.members:
        if member.name in names.values() and (owner := names.get(member.id, member.name)) != member.name:
            raise NUMBER_TAKEN.error(node=member.name, number=member.id, owner=owner)


def check_restart(config: ClusterConfig, names: Sequence[str], heard: Collection[NodeId]) -> None:
    """Refuse to restart the engines of the nodes `names` if that would lose the quorum because other voters are down.

    `heard` are the nodes that are up. The restart is allowed if it would lose the quorum even with all voters up,
    because waiting would not help.
    """
    voters = config.voters
    others = voters - {member.id for member in config.members if member.name in names}
    if has_majority(voters, heard) and has_majority(voters, others) and not has_majority(voters, others & set(heard)):
        away = listed([member.name for member in config.members if member.id in others - set(heard)])
        raise RESTART_LOSES_QUORUM.error(names=names, away=away)


def refuse_renumbered(gone: Collection[str], after: FarmConfig, harm: str, other_way: str) -> None:
    """Raise Refused if a node named in `gone` is still in the new configuration `after`, under another id.

    `gone` names the nodes whose old ids `after` lacks. The message says the `harm` of the change, and suggests
    `other_way`.
    """
    for member in after.members:
        if member.name in gone:
            raise MEMBER_RENUMBERED.error(node=member.name, number=member.id, harm=harm, other_way=other_way)


async def check_agreed(before: FarmConfig, after: FarmConfig, agreed: Collection[NodeId], heard: HeardNodes) -> None:
    """Refuse the change from `before` to `after` if it needs more nodes than those that have `agreed` to it.

    That is so if the new voters would lack a majority, or if engines must restart while a voter or a farmd is down.
    `heard` returns the nodes whose heartbeats arrive.
    """
    alive = set(await heard())
    _check_voters(before, after, agreed, alive)
    if not (restarting := needing_new_engine(before, after)):
        return
    check_restart(before, restarting, alive | {before.me.id} if alive else agreed)
    # An old engine without its farmd would keep the old configuration in force, and the new engines out of the farm.
    without_farmd = alive - set(agreed)
    if names := [member.name for member in after.members if member.id in without_farmd]:
        raise ENGINE_WITHOUT_FARMD.error(names=names)


def _check_voters(before: FarmConfig, after: FarmConfig, agreed: Collection[NodeId], heard: Collection[NodeId]) -> None:
    """Refuse the change to `after` if the nodes that answer are no majority of its voters: they could not undo it.

    `agreed` are the nodes that have accepted the change. If it adds no new voter, the nodes in `heard`, whose
    heartbeats arrive, count too.
    """
    if has_majority(after.voters, agreed):
        return
    old_ids = {member.id for member in before.members}
    if new := [member.name for member in after.members if member.id in after.voters - old_ids]:
        raise TOO_MANY_NEW_VOTERS.error(new=new, voters=len(after.voters))
    alive = {*agreed, *heard}  # A farmd may be restarting after the last change.
    if not has_majority(after.voters, alive):
        away = listed([member.name for member in after.members if member.id in after.voters - alive])
        raise NEW_VOTERS_AWAY.error(away=away)


HeardNodes = Callable[[], Awaitable[Mapping[NodeId, ConfigId | None]]]
"""Returns the members whose heartbeats come, each with the configuration that it has loaded last, if that is known."""


async def check_reached(
    config: FarmConfig, asked: Collection[Member], agreed: Collection[NodeId], heard: HeardNodes
) -> None:
    """Raise Refused unless a majority of the voters of `config` is among the nodes that have `agreed` to a change.

    `asked` are the nodes that were asked, and `heard` returns those whose heartbeats arrive. Both only shape the error:
    if enough voters still send heartbeats, it does not advise `--alone`.
    """
    if has_majority(config.voters, agreed):
        return
    alive = {*agreed, *(await heard())}
    without_farmd = [member for member in asked if member.id in alive - set(agreed)]
    if has_majority(config.voters, {*agreed, *(member.id for member in without_farmd)}):
        raise only_heard("the configuration", [member.name for member in without_farmd])
    if has_majority(config.voters, alive):
        unasked = listed(
            [member.name for member in config.members if member.id in config.voters and member not in asked]
        )
        away = listed([member.name for member in asked if member.id in config.voters - alive])
        raise AGREEING_VOTERS_AWAY.error(away=away, unasked=unasked)
    check_majority(config.voters, agreed)
