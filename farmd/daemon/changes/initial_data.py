# SPDX-License-Identifier: Apache-2.0
"""Whose files a new mirror begins with, as part of a change of the configuration. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from farmd.config.farm.values import FarmConfig, Member
from farmd.config.module.pair import standby_moves
from farmd.findings.catalogue.changes import DATA_NODE_AWAY, NOT_A_REPLICA_NODE, REPLICA_NODE_AWAY
from farmd.findings.catalogue.mirror_changes import STANDBY_MOVE_NEEDS_PRIMARY
from farmd.model.nodes import NodeId


class MirrorContent(NamedTuple):
    """A module whose mirror is new, and the server whose files are its first content."""

    module: str
    node: str


def begun_on(member: Member, contents: Iterable[MirrorContent]) -> str:
    """The modules whose first content `member` has, one a line."""
    return "\n".join(content.module for content in contents if content.node == member.name)


def check_content(after: FarmConfig, agreed: Collection[NodeId], content: MirrorContent) -> None:
    """Raise Refused unless the server with the first content is in `agreed`, the servers that agree to this change.

    Otherwise the module would wait until a person promotes a replica.
    """
    module, node = content
    pair = next((one.pair for one in after.modules if one.name == module), None)
    if pair is None or node not in pair.nodes:
        raise NOT_A_REPLICA_NODE.error(module=module, node=node)
    if not any(member.name == node and member.id in agreed for member in after.members):
        raise DATA_NODE_AWAY.error(module=module, node=node)


def check_new_pairs(before: FarmConfig, after: FarmConfig, agreed: Collection[NodeId]) -> None:
    """Raise Refused unless both servers of each new mirror are in `agreed`.

    A server that is away may still have the mirror of a removed module. Its old replica would then count as the newer
    one.
    """
    for module, node in absent_from_new_pairs(before, after, agreed):
        raise REPLICA_NODE_AWAY.error(module=module, node=node)
    there = {member.name for member in after.members if member.id in agreed}
    for module, move in standby_moves(before, after).items():
        if move.stays not in there:  # It alone knows whether it is the primary.
            raise STANDBY_MOVE_NEEDS_PRIMARY.error(module=module, stays=move.stays)


def absent_from_new_pairs(before: FarmConfig, after: FarmConfig, agreed: Collection[NodeId]) -> list[tuple[str, str]]:
    """Module and server, for each server of a new mirror that is not in `agreed`."""
    away = (member for member in after.members if member.id not in agreed)
    return [(name, member.name) for member in away for name in new_mirrors(before, after, member)]


def new_mirrors(before: FarmConfig, after: FarmConfig, member: Member) -> list[str]:
    """The modules for which `member` gets a new mirror."""
    old_name = next((old.name for old in before.members if old.id == member.id), member.name)
    known = {one.name for one in before.modules if one.pair and old_name in one.pair.nodes}
    return [one.name for one in after.modules if one.pair and one.name not in known and member.name in one.pair.nodes]
