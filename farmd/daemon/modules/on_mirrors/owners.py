# SPDX-License-Identifier: Apache-2.0
"""Gives a module's files the same owners on both nodes.

It finds the owners who have another number on the standby (`user_ids` and `group_ids`), and makes the folders above
the mirrored directories as the other node has them.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypedDict

from farmd.base.errors import FarmError
from farmd.base.files.owners import group_id, user_id
from farmd.base.files.parents import FolderAccess
from farmd.base.net.codec import to_json
from farmd.base.phrases import listed
from farmd.daemon.modules.requests import (
    DirectoriesBody,
    OwnerNamesBody,
)
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.host import datafolders, package_files, systemd
from farmd.model.mirror_change import OwnerIdsData

_ASK_S = 5.0
_PARENTS_S = 20.0

Ids = dict[str, tuple[int, ...]]


@dataclass(frozen=True, slots=True)
class OwnerIds:
    """The users and groups whose numeric ids differ between the two nodes, each with both ids."""

    users: Ids = field(default_factory=dict)
    groups: Ids = field(default_factory=dict)
    notes: Sequence[str] = ()
    is_known: bool = True
    """False: the standby has not answered."""


class ParentsData(TypedDict):
    """kind DirectoryParents: the folders above some directories on the answering server, by path."""

    parents: dict[str, FolderAccess]


async def parents_here(directories: Sequence[str]) -> ParentsData:
    """Return the owners and modes of the folders above `directories` on this node. Raises FarmError."""
    return ParentsData(parents=await datafolders.ask("parents", *directories))


async def copy_parents(nodes: ClusterNodes, peer: str, directories: Sequence[str]) -> None:
    """Make the missing folders above `directories` as `peer` has them. Raises FarmError.

    The directories themselves get their owners and modes from the resync.
    """
    if await asyncio.to_thread(all, map(os.path.isdir, map(os.path.dirname, directories))):
        return
    # farmd's sandbox hides some folders.
    existing = (await parents_here(directories))["parents"]
    if lacking := [directory for directory in directories if os.path.dirname(directory) not in existing]:
        body = to_json(DirectoriesBody("\n".join(lacking)))
        answer = await nodes.call(peer, "POST", "/v1/directory-parents", body, within_s=_PARENTS_S)
        await datafolders.ask("like", json.dumps(answer.data["parents"]), *lacking)


async def ids_here(users: Sequence[str], groups: Sequence[str]) -> OwnerIdsData:
    """Return the numeric ids of those of the `users` and `groups` that exist on this server."""

    def look_up() -> OwnerIdsData:  # The names may come from the network.
        """Resolve the names to ids. Blocks, because the names may come from the network."""
        return OwnerIdsData(
            users={name: number for name in users if (number := user_id(name))},
            groups={name: number for name in groups if (number := group_id(name))},
        )

    return await asyncio.to_thread(look_up)


async def owner_ids(nodes: ClusterNodes, standby: str, directories: Sequence[str], units: Sequence[str]) -> OwnerIds:
    """Return the users and groups whose numeric ids differ on the node `standby`, with notes for the user.

    Considered are the owners of files in `directories`, and the users that run the systemd `units`. If the standby does
    not answer, the result's `is_known` is False. Raises FarmError.
    """
    runners = [(await systemd.show(unit)).user for unit in units] if systemd.present() else []
    # In a container's volume, a number may be that of one of this server's accounts by chance.
    packaged = [unit for unit in units if systemd.present() and (await package_files.of_unit(unit)).packages]
    verb = "inside" if packaged else "owners"
    users, groups = await datafolders.ask(verb, ",".join(filter(None, runners)), *directories)
    if not (users or groups):
        return OwnerIds()
    try:
        body = to_json(OwnerNamesBody("\n".join(users), "\n".join(groups)))
        standby_ids = (await nodes.call(standby, "POST", "/v1/owner-ids", body, within_s=_ASK_S)).data
    except FarmError:  # It is away. As standby it reports a number that differs.
        names = listed(sorted({*users, *groups}))
        note = f"farmd could not find out which ids {standby} has for {names}. If they differ, `farmctl status` says so"
        return OwnerIds(notes=[note], is_known=False)
    return differing_ids((users, groups), (standby_ids["users"], standby_ids["groups"]), standby)


def differing_ids(here: Sequence[Mapping[str, int]], there: Sequence[Mapping[str, int]], standby: str) -> OwnerIds:
    """Return the users and groups whose ids differ between this node and `standby`, with notes for the plan.

    `here` and `there` each hold two mappings from name to id: the users, then the groups.
    """
    differing: list[Ids] = []
    notes = []
    for kind, local_ids, standby_ids in zip(("user", "group"), here, there, strict=True):
        id_pairs = {name: tuple(sorted({number, standby_ids.get(name, number)})) for name, number in local_ids.items()}
        uses = Counter(number for numbers in id_pairs.values() for number in numbers)
        unclear = [
            name for name, numbers in id_pairs.items() if numbers[1:] and any(uses[number] > 1 for number in numbers)
        ]
        differing.append({name: numbers for name, numbers in id_pairs.items() if numbers[1:] and name not in unclear})
        if lacking := [name for name in local_ids if name not in standby_ids]:
            notes.append(f"{standby} has no {kind} {listed(lacking)}: install the application there")
        if unclear:
            notes.append(
                f"the {kind} {listed(unclear)} has a number on one node that another owner of these files has on the "
                "other. farmd cannot tell their files apart: see `farmctl help switchover-refused`"
            )
    if names := sorted({*differing[0], *differing[1]}):
        notes.append(f"{listed(names)} has other ids on {standby}, so farmd changes the files' owners at each failover")
    return OwnerIds(differing[0], differing[1], notes)
