# SPDX-License-Identifier: Apache-2.0
"""Refuses changes of members, voters or keys that the cluster could not carry out while it serves."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping

from farmd.base.errors import Refused
from farmd.base.phrases import listed
from farmd.cluster.engine.config_store import ConfigStore
from farmd.cluster.engine.settings.fingerprint import needing_new_engine
from farmd.cluster.protocol.values.binary import read_roll
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig, Member
from farmd.daemon.policy.preflight import refuse_dark_restart, refuse_renumbered
from farmd.joining.caller import only_heard
from farmd.model.nodes import NodeId
from farmd.model.view import NO_BALLOT, ConfigId
from farmd.revisions.change_lock import check_majority, has_majority
from farmd.revisions.files import FARM_KEY, ClusterFiles

KEY_BACK = "Copy the farm.key that is in use from another server to this one. For new keys, run `farmctl rekey`"


def check_members(before: FarmConfig, after: FarmConfig) -> None:
    """Refused if the change removes so many voters that the remaining voters are not a majority of the present ones."""
    stay = {member.id for member in after.members}
    gone = [member.name for member in before.members if member.id in before.voters - stay]
    if gone and not has_majority(before.voters, stay):
        refuse_renumbered(gone, after, "the others are not a majority", "change fewer than half of the voters")
        cause = f"without {listed(gone)} too few voters are left: a majority of them must agree to the change"
        step = (
            "Remove running servers one at a time, with `farmctl remove`. "
            "For servers that are gone for good or never existed, add --alone to `farmctl apply` or `remove`"
        )
        raise Refused("this change", cause, step)


def check_nobody_dropped(before: FarmConfig, edited: FarmConfig) -> None:
    """Refused if an edit that nobody has applied lacks a member, or makes a witness of a node.

    A starting farmd cannot tell whether that server runs and has connections.
    """
    stay = {member.id for member in edited.members}
    if gone := [member.name for member in before.members if member.id not in stay]:
        cause = f"it has an edit that nobody has applied. That edit would put {listed(gone)} out of the farm"
        raise Refused(str(edited.path), cause, "`farmctl remove NODE` takes a member out")
    serve = {node.id for node in edited.nodes}
    if idle := [node.name for node in before.nodes if node.id not in serve]:
        cause = f"it has an edit that nobody has applied. That edit would make a witness of {listed(idle)}"
        raise Refused(str(edited.path), cause, "Drain that node, then run `farmctl apply`")


def check_roll(before: FarmConfig, after: FarmConfig, store: ConfigStore) -> None:
    """As `check_members`, for the roll on this disk: the voters of `before` may not be in force yet."""
    stay, text = {member.id for member in after.members}, store.roll()
    if text is not None and (roll := read_roll(text)).since > NO_BALLOT:
        gone = [member.name for member in before.members if member.id in roll.voters - stay]
        # A removed server never gets the new files. If it alone could change the view, they would never be in force.
        if gone and not roll.quorum(stay):
            cause = f"an earlier change of the voters has not ended, so the farm still needs {listed(gone)}"
            raise Refused("this change", cause, "Try again when `farmctl status` shows the voters of farm.toml")


def check_roles(before: FarmConfig, after: FarmConfig) -> None:
    """Refused if several servers get another role: their engines would restart together, and might be a majority."""
    roles = {member.name: member.role for member in before.members}
    changed = [member.name for member in after.members if roles.get(member.name, member.role) is not member.role]
    if len(changed) > 1:
        cause = f"{listed(changed)} would leave the farm at the same moment, to come back in another role"
        step = "Change one role at a time, each with its own `farmctl apply`. Begin with a witness that becomes a node"
        raise Refused("this change", cause, step)


def check_numbers(before: FarmConfig, after: FarmConfig) -> None:
    """Refused if a member takes over another member's number: during the change, two servers would have it."""
    names = {member.id: member.name for member in before.members}
    for member in after.members:
        if member.name in names.values() and (owner := names.get(member.id, member.name)) != member.name:
            cause = f"{member.name} would get the number {member.id}, which {owner} has now"
            raise Refused("this change", cause, "Write the old numbers again: they need not match the names")


def check_key(config: FarmConfig, new: ClusterFiles, known: Iterable[ClusterFiles | None]) -> None:
    """Refused if the farm.key of `new` is compatible with none in `known`: servers change keys at different times."""
    ring, *rings = (KeyRing.parse(files.keys[FARM_KEY], config.key_file) for files in (new, *known) if files)
    if len(config.members) > 1 and not any(map(ring.speaks_with, rings)):
        cause = "the servers use another key now. They would lose contact during the change, and reset connections"
        raise Refused(str(config.key_file), cause, KEY_BACK)


async def check_agreed(before: FarmConfig, after: FarmConfig, agreed: Collection[NodeId], heard: HeardNodes) -> None:
    """Refused if the change needs more servers than those that agreed, though these are a majority."""
    there = set(await heard())
    _check_voters(before, after, agreed, there)
    if not (again := needing_new_engine(before, after)):
        return
    refuse_dark_restart(before, again, there | {before.me.id} if there else agreed)
    # An old engine without its farmd would keep the old configuration in force, and the new engines out of the farm.
    mute = there - set(agreed)
    if names := [member.name for member in after.members if member.id in mute]:
        cause = f"it needs new engines, but on {listed(names)} the engine runs and farmd does not answer"
        raise Refused("this change", cause, "Start farmd there, or switch that server off. Then apply the change again")


def _check_voters(before: FarmConfig, after: FarmConfig, agreed: Collection[NodeId], heard: Collection[NodeId]) -> None:
    """Refused if the servers that answer are not a majority of the new voters: they could not take the change back."""
    if has_majority(after.voters, agreed):
        return
    known = {member.id for member in before.members}
    if new := [member.name for member in after.members if member.id in after.voters - known]:
        cause = f"with {listed(new)}, the servers that answer now are not a majority of the {len(after.voters)} voters"
        step = (
            "Take the new [[member]] tables out of farm.toml, and add each server with `farmctl invite`. "
            "If you set the new servers up by hand, add --alone"
        )
        raise Refused("this change", cause, step)
    there = {*agreed, *heard}  # A farmd may be restarting after the last change.
    if not has_majority(after.voters, there):
        away = listed([member.name for member in after.members if member.id in after.voters - there])
        cause = f"without {away}, the servers that answer now are not a majority of the new voters"
        raise Refused("this change", cause, f"Bring {away} back first, or name other `voters` in farm.toml")


HeardNodes = Callable[[], Awaitable[Mapping[NodeId, ConfigId | None]]]
"""Returns the members whose heartbeats come, each with the configuration that it has loaded last, if that is known."""


async def check_reached(
    config: FarmConfig, asked: Collection[Member], agreed: Collection[NodeId], heard: HeardNodes
) -> None:
    """Refused unless a majority of the voters has agreed. If enough of them run, `--alone` would be bad advice."""
    if has_majority(config.voters, agreed):
        return
    there = {*agreed, *(await heard())}
    mute = [one for one in asked if one.id in there - set(agreed)]
    if has_majority(config.voters, {*agreed, *(one.id for one in mute)}):
        raise only_heard("the configuration", [one.name for one in mute])
    if has_majority(config.voters, there):
        unasked = listed([one.name for one in config.members if one.id in config.voters and one not in asked])
        away = listed([one.name for one in asked if one.id in config.voters - there])
        cause = (
            f"without {away}, no majority of the voters can agree: "
            f"a server that is removed or gets another number ({unasked}) has no vote in that"
        )
        raise Refused("this change", cause, f"Bring {away} back first. `farmctl replace NODE` replaces a lost server")
    check_majority(config.voters, agreed)
