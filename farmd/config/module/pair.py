# SPDX-License-Identifier: Apache-2.0
"""Derives the mirror of a module of mode `mirror` from its cluster, and decides who keeps its register.

The register decides whose data count when the two nodes have lost each other. It is on the disks of a majority of the
farm's voters: the same majority that lets one of the two have the module's clients. Two servers without a third ask the
store that has their farm's tiebreaker.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from farmd.base.errors import Problem
from farmd.base.findings.catalogue.mirror_changes import (
    BOTH_NODES_REPLACED,
    IMAGE_CANNOT_SHRINK,
    MIRROR_SETTING_IS_FIXED,
    NODES_REORDERED,
)
from farmd.base.phrases import in_bytes
from farmd.config.farm.values import FarmConfig, Member
from farmd.config.mirror.reader import Directory, MirrorConfig, check, overlap
from farmd.config.module.values import ModuleConfig, PairConfig
from farmd.model.cluster.nodes import NodeId, Role
from farmd.model.network.rules import at_port

if TYPE_CHECKING:
    from farmd.config.farm.schema import FarmFile

_NAME = re.compile(r"[a-z0-9][a-z0-9-]*")
REGISTER_PORT = 4808
"""The TCP port on which each node serves its registers."""


def register_places(config: FarmConfig) -> dict[NodeId, str]:
    """Return the `HOST:PORT` at which each voter serves registers, by node id.

    Empty for a cluster of up to two nodes, where neither is a majority without the other.
    """
    voters = [member for member in config.members if member.id in config.voters and len(config.members) > 2]
    return {member.id: place_of(member, REGISTER_PORT) for member in voters}


def mirror_of(config: FarmConfig, module: ModuleConfig, keys: Path) -> MirrorConfig | None:
    """Return this node's settings for the mirror of `module`; None if it has no mirror, or is on two other nodes.

    `keys` is the folder that holds the key folders of both nodes.
    """
    pair = module.pair
    if pair is None or config.me.name not in pair.nodes:
        return None
    number = pair.nodes.index(config.me.name) + 1
    peer = next(member for member in config.members if member.name == pair.nodes[2 - number])
    voters = ",".join(f"{number}={place}" for number, place in register_places(config).items())
    identity = hashlib.sha256(f"{config.farm}\n{module.name}".encode()).hexdigest()[:32]
    store = config.tiebreaker
    if store.startswith("file:"):
        store += f"/{identity}"  # A farm's tiebreaker names a folder, a mirror's arbiter a file.
    usual = MirrorConfig(
        name=module.name,
        mirror=identity,
        node=number,
        directories=_directories(pair),
        listen=place_of(config.me, pair.port),
        peer=place_of(peer, pair.port),
        arbiter=f"voters:{voters}" if voters else store or "operator",
        keys=str(keys / f"node-{number}"),
        ack=pair.ack,
    )
    slack = config.timing.slack
    usual = replace(
        usual, peer_timeout_s=usual.peer_timeout_s * slack, hold_s=usual.hold_s * slack, freeze_s=usual.freeze_s * slack
    )
    if pair.standby_timeout_s > usual.peer_timeout_s:  # Else a silent standby would be given up earlier.
        usual = replace(usual, peer_timeout_s=pair.standby_timeout_s, disk_timeout_s=usual.handover_s)
    disk_timeout_s = pair.disk_timeout_s or usual.disk_timeout_s
    return replace(usual, standby_timeout_s=pair.standby_timeout_s, disk_timeout_s=disk_timeout_s)


def refuse_fixed_changes(module: str, old: PairConfig | None, new: PairConfig | None) -> None:
    """Raise Refused if the settings `new` for the mirror of `module` change what is fixed in `old`.

    The first directory, the port and image mode are fixed, and an image cannot shrink. Does nothing if either is None.
    """
    if not (old and new):
        return
    # An only directory has no name. If it could be replaced, the two nodes could not tell that theirs differ.
    if old.directories[0] != new.directories[0]:
        raise MIRROR_SETTING_IS_FIXED.error(module=module, what=f"its first directory, {old.directories[0]},")
    if old.port != new.port:
        raise MIRROR_SETTING_IS_FIXED.error(module=module, what="its mirror_port")
    if bool(old.image_bytes) != bool(new.image_bytes):
        raise MIRROR_SETTING_IS_FIXED.error(module=module, what="whether it has an image")
    if new.image_bytes < old.image_bytes:
        raise IMAGE_CANNOT_SHRINK.error(module=module, size=in_bytes(old.image_bytes))


class StandbyMove(NamedTuple):
    """One of a mirror's two nodes is replaced."""

    stays: str
    leaves: str
    comes: str


def standby_move(module: str, old: PairConfig | None, new: PairConfig | None) -> StandbyMove | None:
    """Return which of the two nodes of `module`'s mirror is replaced from `old` to `new`, and by which node.

    Returns None if the nodes stay, or if either settings are None or name no nodes. Raises Refused unless one node
    keeps its position, which is its number in the mirror.
    """
    if not (old and new and old.nodes and new.nodes) or old.nodes == new.nodes:  # A package may name no nodes.
        return None
    stays = [name for name in old.nodes if name in new.nodes]
    if not stays:
        raise BOTH_NODES_REPLACED.error(module=module)
    place = old.nodes.index(stays[0])
    if new.nodes[place] != stays[0]:
        raise NODES_REORDERED.error(module=module, stays=stays[0], nodes=new.nodes[::-1])
    return StandbyMove(stays[0], old.nodes[1 - place], new.nodes[1 - place])


def renamed_pairs(before: FarmConfig, after: FarmConfig) -> dict[str, PairConfig]:
    """Return the mirror settings in `before` by module, with the names that their nodes have in `after`.

    A node whose name is gone is identified by its number.
    """
    names, kept = {member.id: member.name for member in after.members}, {member.name for member in after.members}
    renamed = {old.name: names.get(old.id, old.name) for old in before.members if old.name not in kept}
    pairs = {}
    for module in before.modules:
        if module.pair:
            pairs[module.name] = replace(module.pair, nodes=tuple(renamed.get(old, old) for old in module.pair.nodes))
    return pairs


def standby_moves(before: FarmConfig, after: FarmConfig) -> dict[str, StandbyMove]:
    """Return, by module name, each mirror that has one of its two nodes replaced between `before` and `after`."""
    pairs = renamed_pairs(before, after)
    moves = {module.name: standby_move(module.name, pairs.get(module.name), module.pair) for module in after.modules}
    return {name: move for name, move in moves.items() if move}


def check_directories(module: ModuleConfig) -> None:
    """Raise BadRequest if the directories of `module` are invalid for a mirror, in any cluster."""
    if module.pair is not None:
        check(MirrorConfig("any", "0" * 32, 1, _directories(module.pair), listen="any:1", peer="any:1"))


def _directories(pair: PairConfig) -> tuple[Directory, ...]:
    """Convert the paths in `pair` to a mirror's directories. Only the first can be an image.

    Several are named after their whole paths, as two may end alike: `/etc/postgresql` and `/var/lib/postgresql`.
    """
    several = len(pair.directories) > 1
    first, *others = (
        Directory(path, path.strip("/").replace("/", "-") if several else "", pair.exclude) for path in pair.directories
    )
    return replace(first, image_bytes=pair.image_bytes), *others


def place_of(member: Member, port: int) -> str:
    """Return `HOST:PORT` for `port` at the first address of `member`."""
    return at_port(member.addresses[0], port)


def with_nodes(file: FarmFile, modules: Sequence[ModuleConfig]) -> list[ModuleConfig]:
    """Return `modules` with the cluster's two nodes filled in for each mirror module that names none.

    Nothing is filled in unless the cluster has exactly two serving nodes.
    """
    nodes = tuple(
        member.name for member in sorted(file.member, key=lambda table: table.number) if member.role is Role.NODE
    )
    if len(nodes) != 2:
        return list(modules)
    return [
        replace(module, pair=replace(module.pair, nodes=nodes)) if module.pair and not module.pair.nodes else module
        for module in modules
    ]


def pair_problems(file: FarmFile, modules: Sequence[ModuleConfig]) -> Iterator[Problem]:
    """Yield the problems of the mirror modules among `modules` in the cluster that `file` describes.

    They are invalid names or nodes, and a port or directory that two mirrors on one node both use.
    """
    nodes = {member.name for member in file.member if member.role is Role.NODE}
    earlier_mirrors: list[tuple[ModuleConfig, PairConfig]] = []
    for module in modules:
        if (pair := module.pair) is None:
            continue
        place = str(module.file)
        if not _NAME.fullmatch(module.name):
            step = "Use lower-case letters, digits and hyphens for a module of mode mirror."
            yield Problem(place, 0, 0, f'a mirror cannot be named "{module.name}"', step)
        if not pair.nodes:
            two = ", ".join(sorted(nodes))
            step = f'Write nodes = ["...", "..."] with two of {two}, or for a package --set NODES=A,B.'
            yield Problem(place, 0, 0, f"a mirror needs exactly two nodes, and the cluster has {len(nodes)}", step)
        for name in (name for name in (*pair.nodes, pair.default_primary) if name and name not in nodes):
            step = f"Name two of {', '.join(sorted(nodes))}."
            yield Problem(place, 0, 0, f'"{name}" is not a node of this cluster', step)
        for other, theirs in earlier_mirrors:
            if not {*pair.nodes} & {*theirs.nodes}:
                continue
            if pair.port == theirs.port:
                cause = f"the mirror of module {other.name} uses port {pair.port} already"
                step = f"Write mirror_port = {pair.port + 1}, or for a package --set MIRROR_PORT={pair.port + 1}."
                yield Problem(place, 0, 0, cause, step)
            for own_directory in pair.directories:
                for path in theirs.directories:
                    if (how := overlap(path, own_directory)) is not None:
                        cause = f"{own_directory} {how} {path} of module {other.name}"
                        yield Problem(place, 0, 0, cause, "A directory belongs to one module.")
        earlier_mirrors.append((module, pair))
