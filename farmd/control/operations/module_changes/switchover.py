# SPDX-License-Identifier: Apache-2.0
"""Follows a module's switchover on both nodes, and says where the module runs if it does not end well."""

from __future__ import annotations

import math
from collections.abc import Callable

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.libvirt_guests import GUEST_CHANGED_BY_MOVE
from farmd.base.findings.catalogue.operations import (
    SWITCHOVER_CAME_BACK,
    SWITCHOVER_DID_NOT_START,
    SWITCHOVER_NO_STANDBY_YET,
    SWITCHOVER_NOT_HEALTHY,
    SWITCHOVER_NOT_LEFT,
)
from farmd.client import Client
from farmd.control.operations import clock
from farmd.control.operations.clients import Clients
from farmd.control.operations.module_changes.module_condition import condition, has_arrived, start_failure
from farmd.control.operations.progress import Polls, ignoring_errors, wait_until
from farmd.model.answers import ModuleData
from farmd.model.libvirt_needs import guest_change

_NOTICED_S = 5.0
"""By then a primary has noticed that its standby is ready."""


def primary_of(cluster: Clients, module: str) -> str:
    """Return the name of the other node that is primary of the mirror `module`; "" if none says so."""
    status = cluster.client().status().data
    pair = status.get("pairs", {}).get(module, ())
    for node, node_status in cluster.client().other_statuses(status).items():
        modules = node_status.get("modules", ()) if node in pair and not isinstance(node_status, str) else ()
        if any(data["name"] == module and data["state"] in ("PRIM", "ALONE") for data in modules):
            return node
    return ""


def await_arrival(
    here: Client,
    there: Client,
    module: str,
    wait_s: float,
    show: Callable[[str], None] = lambda _: None,
    before: ModuleData | None = None,
) -> ModuleData:
    """Wait up to `wait_s` until a switchover has ended: the peer serves `module`, and the old primary is its standby.

    `here` is the old primary's API client, and `there` the peer's. Return the module's status on the old primary.
    The time counts from the end of the application's stop, which farmd limits. `show` gets a line now and then.
    `before` is the module's status from before the order, if that was asked for. Raises FarmError on a timeout, if the
    module fails to start on the peer or comes back, or if its guest is not as it was.
    """
    first = here.module(module)
    local_status, me, peer = first.data, first.node, first.data["peer"]
    before = before or local_status
    failure = on_peer = change = ""
    has_left = is_back = runs_there = is_over = False
    resyncing_s = -math.inf
    polls = Polls(wait_s)
    for poll in polls:
        try:
            peer_status = there.module(module).data
            on_peer = f"there {condition(peer_status)}"
        except FarmError as error:
            peer_status, on_peer = None, f"{peer} cannot be asked ({error.cause})"
        with ignoring_errors():
            local_status = here.module(module).data
            state, readiness, serves = local_status["state"], local_status["readiness"], local_status["serving"]
            has_left |= state == "SECOND"
            # The module may leave and come back while farmctl waits for the answer of a dead peer.
            is_over = is_back = serves and (has_left or (peer_status is None and state == "ALONE"))
            if peer_status is not None:
                failure, runs_there = start_failure(peer_status), has_arrived(before, peer_status)
                change = guest_change(before, peer_status)
                if failure:
                    # The peer tries again and again only until this replica is in sync. Then it gives the module back.
                    if (state, readiness) == ("SECOND", "Transient"):
                        resyncing_s = clock.now_s()
                    stays_there = bool(peer_status.get("fails")) and clock.now_s() > resyncing_s + _NOTICED_S
                    is_over = serves or stays_there or bool(start_failure(local_status))
                else:
                    is_over = is_back or (runs_there and (state, readiness) == ("SECOND", "Ready"))
            if local_status.get("stopping") or _job_of(local_status):
                polls.extend(wait_s)
        if is_over:
            break
        doing = on_peer if has_left else _job_of(local_status) or condition(local_status)
        for reminder in poll.remind(f"{module} to move", f": {doing}"):
            show(reminder.line)
    if failure:
        raise SWITCHOVER_DID_NOT_START.error(
            module=module,
            me=me,
            peer=peer,
            cause=failure,
            is_back=local_status["serving"],
            here="" if local_status["serving"] else condition(local_status),
        )
    if is_back:
        raise SWITCHOVER_CAME_BACK.error(module=module, me=me, peer=peer, on_peer=on_peer)
    if not is_over and local_status["state"] in ("PRIM", "ALONE"):
        raise SWITCHOVER_NOT_LEFT.error(module=module, me=me, within_s=wait_s, here=condition(local_status))
    if runs_there and change:
        raise GUEST_CHANGED_BY_MOVE.error(module=module, peer=peer, change=change)
    if not is_over:
        raise (SWITCHOVER_NO_STANDBY_YET if runs_there else SWITCHOVER_NOT_HEALTHY).error(
            module=module, peer=peer, within_s=wait_s, on_peer=on_peer, here=condition(local_status)
        )
    return local_status


def _job_of(module: ModuleData) -> str:
    """Return that a timer's job holds up the move of `module`; "" if none does."""
    timers = [timer["name"] for timer in module.get("timers", ()) if timer["runs_here"]]
    return f"the job of its timer {timers[0]} has not ended" if timers else ""


def await_follower(here: Client, there: Client, module: str, peer: str, wait_s: float) -> None:
    """Wait up to `wait_s` until the node `peer` serves the single-instance `module`. Raises FarmError if it does not.

    `there` is the API client of `peer`, and `here` that of the node that has given the module up.
    """
    if not wait_until(lambda: there.module(module).data["serving"], wait_s):
        raise SWITCHOVER_NOT_HEALTHY.error(
            module=module,
            peer=peer,
            within_s=wait_s,
            on_peer=f"there {condition(there.module(module).data)}",
            here=condition(here.module(module).data),
        )
