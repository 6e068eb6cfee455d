# SPDX-License-Identifier: Apache-2.0
"""The page of a server. Pure."""

from __future__ import annotations

from typing import Any

from farmd.interfaces.console.seen import Seen, has_clients
from farmd.interfaces.console.texts import abbreviated_list, count, moment, say
from farmd.interfaces.console.views.board import Statement, services, state_of, tiles
from farmd.interfaces.console.views.overview import (
    after_a_loss,
    at_risk,
    cut_off,
    failure_outcome_text,
    no_spare_vote,
    node_href,
    repair_statement,
    titles,
    without_quorum,
)
from farmd.interfaces.console.views.replicas import replica_pairs
from farmd.interfaces.console.views.shared_paths import path_state
from farmd.model.answers import MemberData
from farmd.model.cluster.nodes import SILENT, MemberState, Role
from farmd.status.diagnosis import ServiceState

_DRAINED = (MemberState.DRAINING, MemberState.DRAINED)


def answers(seen: Seen, member: MemberData) -> list[Statement]:
    """Return the headline statements of the page of the node `member`, from the cluster's snapshot `seen`.

    They say whether the node serves, what happens if it fails, and what to do next. For a silent node they say that it
    is gone, who took over its clients, and that it should be switched on.
    """
    name, words = member["name"], state_of(member, seen.at)
    if seen.is_cut_off:
        return _cut_off_answers(seen, member)
    if member["state"] in SILENT:
        gone = say("nodepage.gone_detail", at=moment(member["since"], seen.at))
        return [
            Statement("down", "bad", say("nodepage.gone", node=name), gone),
            *([] if member["role"] == Role.WITNESS else [_taken_over(seen)]),
            Statement(
                "next", "", say("nodepage.switch_on", node=name), say("nodepage.switch_on_detail"), runbook="node-lost"
            ),
        ]
    connections = count("connection", member["connections"] or 0)
    detail = say("nodepage.fine_detail", state=words[:1].upper() + words[1:], connections=connections)
    if member["role"] == Role.WITNESS:
        first = Statement("served", "good", say("overview.witness", name=name), words)
    elif name == seen.asked and not seen.has_lease(name):
        first = without_quorum(seen)
    elif has_clients(member):
        first = Statement("served", "good", say("nodepage.fine", node=name), detail)
    else:
        first = Statement("ready", "warn", say("nodepage.not_serving", node=name), detail)
    return [first, _if_it_fails(seen, member), _next_step(seen, member)]


def _cut_off_answers(seen: Seen, member: MemberData) -> list[Statement]:
    """Return the statements of a console that cannot see the others: they claim nothing of who serves there."""
    loss = after_a_loss(seen)
    if member["state"] not in SILENT:
        return [cut_off(seen), *([] if loss is None else [loss])]
    name = member["name"]
    unknown = Statement("ready", "warn", say("nodepage.unknown", node=name), say("nodepage.unknown_detail"))
    return [cut_off(seen), unknown, Statement("next", "", say("overview.look_at", node=name), runbook="node-lost")]


def role(seen: Seen, member: MemberData) -> str:
    """Describe what the node `member` does for the cluster now: it serves, votes, idles, is cut off or is away."""
    if member["state"] in SILENT:
        return say("nodepage.role_unknown", node=seen.asked) if seen.is_cut_off else say("nodepage.role_away")
    if member["role"] == Role.WITNESS:
        return say("nodepage.role_witness")
    if not seen.has_lease(member["name"]):
        return say("nodepage.role_cut")
    return say("nodepage.role_node" if has_clients(member) else "nodepage.role_idle")


def _taken_over(seen: Seen) -> Statement:
    """Return the statement on which nodes have taken over a silent node's clients, or which services are down."""
    serving = (member for member in seen.living if member["state"] == MemberState.UP or has_clients(member))
    others = [member["name"] for member in serving if seen.has_lease(member["name"])]
    if not others:
        return Statement("copies1", "bad", say("nodepage.not_taken"))
    if down := titles(seen, ServiceState.DOWN):
        return Statement("down", "bad", say("nodepage.unserved", services=abbreviated_list(down)))
    return Statement(
        "copies2" if len(others) > 1 else "copies1", "", say("nodepage.taken", nodes=abbreviated_list(others))
    )


def _is_needed(seen: Seen, member: MemberData) -> bool:
    """Return whether the other nodes would lose their quorum without `member`; False if no other is alive."""
    return member["name"] in seen.health.needed_voters and any(other != member for other in seen.living)


def _if_it_fails(seen: Seen, member: MemberData) -> Statement:
    if _is_needed(seen, member):
        return Statement("copies1", "warn", say("nodepage.if_fails_unserved"), no_spare_vote(seen))
    if member["role"] == Role.WITNESS:
        return Statement("copies2", "good", say("nodepage.if_fails_witness"))
    others = [other["name"] for other in seen.living if other != member and other["state"] == MemberState.UP]
    if not others:  # Drained nodes are the last resort.
        others = [other["name"] for other in seen.living if other != member and other["state"] in _DRAINED]
    if not others:
        return Statement("copies1", "warn", say("nodepage.if_fails_none"))
    if names := at_risk(seen, member["name"]):
        says = say("nodepage.if_fails_some", services=abbreviated_list(names))
        return Statement("copies1", "warn", says, say("nodepage.if_fails_some_detail"))
    if len(others) == 1:
        return Statement(
            "copies2", "good", say("nodepage.if_fails_one", node=others[0]), say("nodepage.if_fails_detail")
        )
    return Statement("copies2", "good", say("nodepage.if_fails", n=len(others)), say("nodepage.if_fails_detail"))


def _next_step(seen: Seen, member: MemberData) -> Statement:
    name, state = member["name"], member["state"]
    status = seen.of(name)
    if status is None:
        return Statement("next", "", say("nodepage.no_answer", node=name))
    if name == seen.asked and not seen.has_lease(name) and (loss := after_a_loss(seen)) is not None:
        return loss
    about = [reported for _, reported in seen.problems() if name in reported["about"]]
    for problem in (*status["problems"], *about):
        if problem.get("node", name) != name:
            continue  # That node's own page reports it.
        return repair_statement(seen, name, problem, node_href(name))
    if _is_needed(seen, member):
        return Statement("next", "", say("nodepage.leave_on"), say("nodepage.leave_on_detail"))
    primary_of = next((replicas.name for replicas in replica_pairs(seen) if replicas.primary == name), "")
    if primary_of and state in _DRAINED:
        says = say("nodepage.still_primary", module=primary_of)
        return Statement("next", "", says, say("nodepage.still_primary_detail"))
    if state in _DRAINED and has_clients(member):
        return Statement("next", "", say("nodepage.leave_on"), say("nodepage.last_resort_detail"))
    if state == MemberState.DRAINED:
        says = say("nodepage.may_switch_off", node=name)
        return Statement("next", "", says, say("nodepage.may_switch_off_detail"))
    if state == MemberState.DRAINING:
        return Statement("next", "", say("nodepage.wait_drained"), say("nodepage.wait_drained_detail"))
    return Statement("done", "", say("overview.nothing_to_do"), say("nodepage.before_off"))


def service_roles(seen: Seen, member: MemberData) -> list[dict[str, Any]]:
    """List the services that the node `member` takes part in, for its page.

    Each dict has the `service`, the node's cell on the board (`tile`), and a text on what the node's failure would do
    to the service (`fails`).
    """
    name = member["name"]
    return [
        {"service": service, "tile": tile, "fails": failure_outcome_text(seen.health.of(service.name), name)}
        for service in services(seen)
        if (tile := tiles(seen, service).get(name)) and tile.word
    ]


def contact(seen: Seen, member: MemberData) -> list[tuple[str, str, bool]]:
    """Return (name, when last heard, is present) for each other member, as the node `member` reports it.

    Empty if that node did not answer.
    """
    status = seen.of(member["name"])
    others = [] if status is None else [other for other in status["members"] if other["name"] != member["name"]]
    return [(other["name"], _ago(other["last_heard_seconds"]), other["state"] not in SILENT) for other in others]


def _ago(seconds: float | None) -> str:
    """Format `seconds` as a time ago, or as "never" for None."""
    return say("nodepage.never") if seconds is None else say("nodepage.ago", s=f"{seconds:.1f}")


def _usage_text(used: float, whole: float) -> str:
    return say("nodepage.used", used=f"{used / 1e9:.1f}", all=f"{whole / 1e9:.1f}", share=f"{100 * used / whole:.0f}")


def facts(seen: Seen, member: MemberData) -> list[tuple[str, str]]:
    """Return (label, text) pairs about the node `member`: number, address, load, memory, disk,
    files, filter and lease.
    """
    status = seen.of(member["name"])
    rows = [(say("nodepage.number"), str(member["number"]))]
    rows += [(say("nodepage.address"), member["address"])] if "address" in member else []
    for machine in [] if status is None else status.get("machine", ()):
        rows += [
            (say("nodepage.up"), moment(machine["up_since"], seen.at)),
            (say("nodepage.load"), say("nodepage.load_of", load=f"{machine['load']:.1f}", cores=machine["cores"])),
            (say("nodepage.memory"), _usage_text(machine["memory_used_bytes"], machine["memory_bytes"])),
            (
                say("nodepage.disk"),
                _usage_text(machine["disk_used_share"] * machine["disk_bytes"], machine["disk_bytes"]),
            ),
            (say("nodepage.version"), say("nodepage.versions", farmd=machine["version"], kernel=machine["kernel"])),
        ]
    if status is None or member["role"] == Role.WITNESS:
        return rows
    for path in (path for sync in status.get("sync", ()) for path in sync["paths"]):
        rows.append((path["path"], path_state(path)))
    for attachment in status["filter"]:
        rows.append(
            (
                say("nodepage.filter"),
                say("nodepage.filter_on", interface=attachment["interface"], mode=attachment["mode"]),
            )
        )
    lease = status["lease"]
    left = (
        say("nodepage.lease_left", s=f"{lease['left_seconds']:.1f}") if lease["valid"] else say("nodepage.lease_none")
    )
    return [*rows, (say("nodepage.lease"), left)]
