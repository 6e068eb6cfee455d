# SPDX-License-Identifier: Apache-2.0
"""What becomes of each service if one more server fails. Each page that promises a takeover asks here. Pure.

farmd predicts quorum and clients. The console adds what only the servers of a module know: whether it would move.
"""

from __future__ import annotations

from dataclasses import dataclass

from farmd.console.seen import Seen, share
from farmd.console.texts import say
from farmd.console.views.board import Service, ServiceKind, services, slabs
from farmd.console.views.copies import CopyPair, pair
from farmd.model.nodes import MemberState


@dataclass(frozen=True, slots=True)
class ServiceFate:
    """What follows for a service. `goes_on`: it needs no person for that, and nothing known speaks against it."""

    says: str
    goes_on: bool = False


def fates(seen: Seen, service: Service) -> dict[str, ServiceFate]:
    """For each server that serves it or is ready to: what follows if that server fails."""
    cells = list(zip(seen.nodes, slabs(seen, service), strict=True))
    able = {one["name"]: cell.state for one, cell in cells if one["state"] == MemberState.UP}
    copies, found = pair(seen, service.name), {}
    for member, cell in cells:
        if cell.state not in ("serves", "ready"):
            continue
        name = member["name"]
        others = {state for node, state in able.items() if node != name}
        has_clients = share(member, service.name) is not None
        is_unserved = has_clients and service.name in seen.if_fails(member)["unserved"]
        others_serve = not is_unserved and (service.kind is ServiceKind.RULES or "serves" in others)
        if service.kind is not ServiceKind.MIRROR and len(seen.living) > 1 and seen.needs_vote_of(member):
            found[name] = ServiceFate(say("nodepage.too_few"))
        elif copies is not None:
            standby = next((one["name"] for one, it in cells if it.state == "ready"), "")
            found[name] = _of_pair(seen, service, copies, name, standby)
        elif cell.state == "ready":
            found[name] = ServiceFate(say("nodepage.no_change"), goes_on=True)
        elif others_serve:
            found[name] = ServiceFate(say("nodepage.others_take"), goes_on=True)
        elif "ready" in others:
            found[name] = ServiceFate(say("nodepage.other_runs"), goes_on=True)
        else:
            is_module = service.kind is ServiceKind.MODULE
            found[name] = ServiceFate(say("nodepage.stops" if is_module else "nodepage.nobody_takes"))
    return found


def at_risk(seen: Seen) -> dict[str, list[str]]:
    """The servers whose failure may stop services, with the titles of those."""
    found: dict[str, list[str]] = {}
    for service in services(seen):
        for node, fate in fates(seen, service).items():
            if not fate.goes_on:
                found.setdefault(node, []).append(service.title)
    return found


def moves_by_itself(seen: Seen, name: str, to: str) -> bool:
    """Whether farmd moves the mirror `name` to the server `to` without a command."""
    module = seen.module(name, to)
    return module is not None and module["wanted"] and module.get("takeover") != "manual"


def _of_pair(seen: Seen, service: Service, copies: CopyPair, node: str, standby: str) -> ServiceFate:
    is_doubtful = _is_doubtful(seen, service, copies)
    if node == standby:
        if is_doubtful or not copies.primary:
            return ServiceFate(say("nodepage.may_stop"))
        return ServiceFate(say("nodepage.stays_alone", node=copies.primary), goes_on=True)
    if not (standby and copies.in_sync):
        return ServiceFate(say("nodepage.stops"))
    lacks_third_vote = any(copy.get("arbiter") == "operator" for copy in copies.reports.values())
    if lacks_third_vote or not moves_by_itself(seen, copies.name, standby):
        return ServiceFate(say("nodepage.needs_person", node=standby))
    if is_doubtful or not any(one["name"] == standby and one["state"] == MemberState.UP for one in seen.nodes):
        return ServiceFate(say("nodepage.may_stop"))
    return ServiceFate(say("nodepage.other_takes", node=standby), goes_on=True)


def _is_doubtful(seen: Seen, service: Service, copies: CopyPair) -> bool:
    """Whether a server knows of something that may keep one copy from going on without the other."""
    if any(copy.get("has_failover_trouble") or copy.get("has_disk_trouble") for copy in copies.reports.values()):
        return True
    modules = (seen.module(service.name, node) for node in copies.reports)
    if any(one and one["state"] == "SECOND" and "trial" in one and not one["trial"]["good"] for one in modules):
        return True
    errors = (one for _, one in seen.problems() if one["severity"] == "error" and not seen.only_says_lost(one))
    return any(one.get("module", service.name) == service.name for one in errors)  # Also those of the whole cluster.
