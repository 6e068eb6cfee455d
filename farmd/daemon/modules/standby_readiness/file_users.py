# SPDX-License-Identifier: Apache-2.0
"""Compares the users of a file server between a module's nodes.

Files and their ACLs name users by number. Where a number is another person's on the standby, that person would get
the files after a failover.
"""

from __future__ import annotations

import asyncio
import grp
import os
import pwd
from collections.abc import Sequence
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.footprint import FILE_USERS_DIFFER
from farmd.base.net.codec import to_json
from farmd.base.phrases import some_of
from farmd.daemon.modules.on_mirrors.owners import ids_here
from farmd.daemon.modules.requests import OwnerNamesBody
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.host import systemd
from farmd.modules.templates import catalogue

_ASK_S = 10.0


async def refuse_unequal_users(nodes: ClusterNodes, standby: str, module: str, units: Sequence[str]) -> None:
    """Raise Refused if the users of the file server `units` have other numbers on `standby`."""
    owners = []
    with suppress(FarmError, TimeoutError):  # The primary compares them again when it has a standby.
        owners = await unequal_users(nodes, standby, units)
    if owners:
        raise FILE_USERS_DIFFER.error(module=module, standby=standby, owners=some_of(owners))


async def unequal_users(nodes: ClusterNodes, standby: str, units: Sequence[str]) -> list[str]:
    """Name the users of the file server `units`, and their groups, that `standby` lacks or has with another number.

    The list is empty for any other service. Raises FarmError or TimeoutError if the nodes cannot be compared.
    """
    script = catalogue.users_script(units)
    if not script or not systemd.present():
        return []
    listing = await systemd.run_unconfined(["sh", "-c", script], "farmd lists a file server's users", timeout_s=_ASK_S)
    users = listing.output.splitlines()
    here = await ids_here(users, await asyncio.to_thread(_groups_of, users))
    if not here["users"]:
        return []
    body = to_json(OwnerNamesBody("\n".join(here["users"]), "\n".join(here["groups"])))
    there = (await nodes.call(standby, "POST", "/v1/owner-ids", body, within_s=_ASK_S)).data
    return [
        *(f"user {name}" for name, uid in here["users"].items() if there["users"].get(name) != uid),
        *(f"group {name}" for name, gid in here["groups"].items() if there["groups"].get(name) != gid),
    ]


def _groups_of(users: Sequence[str]) -> list[str]:
    names: set[str] = set()
    for user in users:
        with suppress(KeyError):
            names.update(grp.getgrgid(gid).gr_name for gid in os.getgrouplist(user, pwd.getpwnam(user).pw_gid))
    return sorted(names)
