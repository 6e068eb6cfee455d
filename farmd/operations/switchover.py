# SPDX-License-Identifier: Apache-2.0
"""Follows a module's switchover on both nodes, and says where the module runs if it does not end well."""

from __future__ import annotations

import math
import time

from farmd.base.errors import FarmError
from farmd.client import Client
from farmd.findings.catalogue.operations import (
    SWITCHOVER_CAME_BACK,
    SWITCHOVER_DID_NOT_START,
    SWITCHOVER_NO_STANDBY_YET,
    SWITCHOVER_NOT_HEALTHY,
    SWITCHOVER_NOT_LEFT,
)
from farmd.model.answers import ModuleData
from farmd.operations.clients import Clients
from farmd.operations.module_condition import condition, start_failure
from farmd.operations.progress import wait_until

_NOTICED_S = 5.0
"""By then a primary has noticed that its standby is ready."""


def primary_of(cluster: Clients, module: str) -> str:
    """The other node that runs a mirror module now; "" if none says so."""
    status = cluster.client().status().data
    pair = status.get("pairs", {}).get(module, ())
    for node, said in cluster.client().other_statuses(status).items():
        modules = said.get("modules", ()) if node in pair and not isinstance(said, str) else ()
        if any(data["name"] == module and data["state"] in ("PRIM", "ALONE") for data in modules):
            return node
    return ""


def await_arrival(here: Client, there: Client, module: str, wait_s: float) -> ModuleData:
    """Wait until the peer serves the module and this node is standby. Returns the module here; raises FarmError."""
    first = here.module(module)
    mine, me, peer = first.data, first.node, first.data["peer"]
    failure = on_peer = ""
    has_left = is_back = runs_there = False
    resyncing_s = -math.inf

    def is_settled() -> bool:
        nonlocal mine, on_peer, failure, has_left, is_back, runs_there, resyncing_s
        try:
            theirs = there.module(module).data
            on_peer = f"there {condition(theirs)}"
        except FarmError as error:
            theirs, on_peer = None, f"{peer} cannot be asked ({error.cause})"
        mine = here.module(module).data
        has_left = has_left or mine["state"] == "SECOND"
        # The module may leave and come back while farmctl waits for the answer of a dead peer.
        is_back = mine["serving"] and (has_left or (theirs is None and mine["state"] == "ALONE"))
        if theirs is None:
            return is_back
        failure, runs_there = start_failure(theirs), theirs["serving"]
        if failure:
            # The peer tries again and again only until this replica is in sync. Then it gives the module back.
            if (mine["state"], mine["readiness"]) == ("SECOND", "Transient"):
                resyncing_s = time.monotonic()
            stays_there = bool(theirs.get("fails")) and time.monotonic() > resyncing_s + _NOTICED_S
            return mine["serving"] or stays_there or bool(start_failure(mine))
        return is_back or (theirs["serving"] and (mine["state"], mine["readiness"]) == ("SECOND", "Ready"))

    is_over = wait_until(is_settled, wait_s)
    if failure:
        raise SWITCHOVER_DID_NOT_START.error(
            module=module,
            me=me,
            peer=peer,
            cause=failure,
            is_back=mine["serving"],
            here="" if mine["serving"] else condition(mine),
        )
    if is_back:
        raise SWITCHOVER_CAME_BACK.error(module=module, me=me, peer=peer, on_peer=on_peer)
    if not is_over and mine["state"] in ("PRIM", "ALONE"):
        raise SWITCHOVER_NOT_LEFT.error(module=module, me=me, within_s=wait_s, here=condition(mine))
    if not is_over:
        raise (SWITCHOVER_NO_STANDBY_YET if runs_there else SWITCHOVER_NOT_HEALTHY).error(
            module=module, peer=peer, within_s=wait_s, on_peer=on_peer, here=condition(mine)
        )
    return mine


def await_follower(here: Client, there: Client, module: str, peer: str, wait_s: float) -> None:
    """Wait until the peer serves a single-instance module. Raises FarmError."""
    if not wait_until(lambda: there.module(module).data["serving"], wait_s):
        raise SWITCHOVER_NOT_HEALTHY.error(
            module=module,
            peer=peer,
            within_s=wait_s,
            on_peer=f"there {condition(there.module(module).data)}",
            here=condition(here.module(module).data),
        )
