# SPDX-License-Identifier: Apache-2.0
"""Decides which node's files a new mirror begins with, as part of a change of the configuration. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from farmd.base.findings.catalogue.changes import DATA_NODE_AWAY, NOT_A_REPLICA_NODE, REPLICA_NODE_AWAY
from farmd.base.findings.catalogue.mirror_changes import STANDBY_MOVE_NEEDS_PRIMARY
from farmd.config.farm.values import FarmConfig, Member
from farmd.config.module.pair import standby_moves
from farmd.model.cluster.nodes import NodeId


class MirrorContent(NamedTuple):
    """A module whose mirror is new, and the server whose files are its first content."""

    module: str
    node: str


def modules_seeded_by(member: Member, contents: Iterable[MirrorContent]) -> str:
    """Return the names of the modules whose new mirror begins with the files of `member`, one a line."""
    return "\n".join(content.module for content in contents if content.node == member.name)


def check_content(after: FarmConfig, agreed: Collection[NodeId], content: MirrorContent) -> None:
    """Raise Refused unless the node whose files a new mirror begins with, by `content`, can supply them.

    That node must hold a replica in the new configuration `after`, and be among the nodes that have `agreed` to the
    change. Otherwise the module would wait until a person promotes a replica.
    """
    module, node = content
    pair = next((config.pair for config in after.modules if config.name == module), None)
    if pair is None or node not in pair.nodes:
        raise NOT_A_REPLICA_NODE.error(module=module, node=node)
    if not any(member.name == node and member.id in agreed for member in after.members):
        raise DATA_NODE_AWAY.error(module=module, node=node)


def check_new_pairs(before: FarmConfig, after: FarmConfig, agreed: Collection[NodeId]) -> None:
    """Raise Refused unless both nodes of each mirror that `after` adds to `before` have `agreed` to the change.

    A node that is away may still have the mirror of a removed module, and its old replica would then count as the newer
    one. If a module's standby moves, the node that stays must have agreed, too.
    """
    for module, node in absent_from_new_pairs(before, after, agreed):
        raise REPLICA_NODE_AWAY.error(module=module, node=node)
    agreed_names = {member.name for member in after.members if member.id in agreed}
    for module, move in standby_moves(before, after).items():
        if move.stays not in agreed_names:  # It alone knows whether it is the primary.
            raise STANDBY_MOVE_NEEDS_PRIMARY.error(module=module, stays=move.stays)


def absent_from_new_pairs(before: FarmConfig, after: FarmConfig, agreed: Collection[NodeId]) -> list[tuple[str, str]]:
    """Return (module, node name) for each replica that `after` adds to `before` on a node that is not in `agreed`.

    `agreed` are the nodes that have accepted the change of the configuration.
    """
    away = (member for member in after.members if member.id not in agreed)
    return [(name, member.name) for member in away for name in new_mirrors(before, after, member)]


def new_mirrors(before: FarmConfig, after: FarmConfig, member: Member) -> list[str]:
    """Return the modules of which `member` has a replica in the configuration `after`, but not in `before`."""
    old_name = next((old.name for old in before.members if old.id == member.id), member.name)
    old_mirrors = {module.name for module in before.modules if module.pair and old_name in module.pair.nodes}
    return [
        module.name
        for module in after.modules
        if module.pair and module.name not in old_mirrors and member.name in module.pair.nodes
    ]
