# SPDX-License-Identifier: Apache-2.0
"""The overview page: who serves, whether the data are safe, and what to do next. Pure."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import quote

from farmd.base.phrases import with_node_name
from farmd.interfaces.console.orders import order_href
from farmd.interfaces.console.seen import LOST, Seen
from farmd.interfaces.console.texts import abbreviated_list, count, ended, say
from farmd.interfaces.console.views.board import ServiceKind, Statement, services, state_of, tiles
from farmd.interfaces.console.views.replicas import ReplicaPair, replica_pairs
from farmd.model.answers import MemberData, ProblemData
from farmd.model.cluster.nodes import SILENT, MemberState, Role
from farmd.status.diagnosis import Impact, NodeStanding, ServiceState, ServiceVerdict

_CLICKS = {
    "resume": "order.resume",
    "start": "order.start",
    "ready": "order.undrain",
    "alone": "order.undrain_alone",
    "confirm": "config.keep_it",
    "third-vote": "order.configure_third_vote",
}
"""For each action that a problem may recommend: the label of its button."""


@dataclass(frozen=True, slots=True)
class BrowserTab:
    """What a browser shows of a page in its tab. `icon` is good, warn or bad."""

    title: str
    icon: str


def tab(seen: Seen, title: str) -> BrowserTab:
    """Return the browser tab's title and icon for any page: the cluster's verdict before the page's own `title`."""
    if not seen.health.is_healthy:
        return BrowserTab(say("page.unhealthy", title=title), "bad")
    has_warning = any(answer.tone in ("bad", "warn") for answer in answers(seen)) or bool(seen.problems())
    return BrowserTab(say("page.healthy", title=title), "warn" if has_warning else "good")


def answers(seen: Seen) -> list[Statement]:
    """Return the overview's headline statements: who serves, whether the data are safe, and what to do next.

    `seen` is the snapshot of the cluster. If it has no members, a single statement says that there is no cluster.
    """
    if not seen.status["members"]:
        return [Statement("down", "warn", say("overview.no_cluster"), say("overview.no_cluster_detail"))]
    return [_who_serves(seen), _is_data_safe(seen), _what_next(seen)]


def titles(seen: Seen, state: ServiceState) -> list[str]:
    """Return the titles of the services whose verdict is `state`, such as down or at risk."""
    return [service.title for service in services(seen) if service.name in seen.health.named(state)]


def at_risk(seen: Seen, node: str) -> list[str]:
    """Return the titles of the services that the failure of `node` may stop."""
    outcomes = ((service.title, seen.health.of(service.name).if_fails.get(node)) for service in services(seen))
    return [title for title, outcome in outcomes if outcome and not outcome.goes_on]


def failure_outcome_text(health: ServiceVerdict, node: str) -> str:
    """Describe what the failure of `node` would do to the service whose verdict is `health`.

    Return "" if the node neither serves the service nor is ready to.
    """
    other = next((name for name in health.if_fails if name != node), "")
    return say(f"nodepage.{health.if_fails[node]}", node=other) if node in health.if_fails else ""


def _who_serves(seen: Seen) -> Statement:
    """Return the overview's first statement: whether all services are served, or what is down, stopped or at risk.

    The statement also reports a missing quorum, and lost or slow nodes.
    """
    if seen.is_cut_off:
        return cut_off(seen)
    if seen.living and not any(seen.has_lease(member["name"]) for member in seen.living):
        return without_quorum(seen)
    if down := titles(seen, ServiceState.DOWN):
        says = say("overview.down", module=down[0]) if len(down) == 1 else say("overview.down_many", n=len(down))
        return Statement("down", "bad", says, say("overview.down_detail"))
    lost = [member for member in seen.nodes if member["state"] in (*LOST, MemberState.UNFIT)]
    stopped = titles(seen, ServiceState.STOPPED)
    running = count("service", len(services(seen)) - len(stopped))
    detail = say("overview.running_detail", services=running, servers=count("server", len(seen.living)))
    if stopped:
        says = say(
            "overview.stopped" if len(stopped) == 1 else "overview.stopped_many", names=abbreviated_list(stopped)
        )
        return Statement("ready", "", says, say("overview.stopped_detail", running=detail))
    if lost:
        detail = say("overview.lost_detail", node=_names(lost), state=state_of(lost[0], seen.at))
        return Statement("served", "warn", say("overview.still_running"), detail)
    risky = titles(seen, ServiceState.AT_RISK)
    if not seen.health.is_healthy:
        says = say("overview.risky", names=abbreviated_list(risky)) if risky else say("overview.running")
        return Statement("served", "warn", says, say("overview.unhealthy", why=seen.health.summary))
    if closed := titles(seen, ServiceState.MAINTENANCE):
        return Statement("ready", "", say("overview.maintenance", names=abbreviated_list(closed)), detail)
    if risky:
        detail += f" {say('overview.risky', names=abbreviated_list(risky))}."
    if slow := {
        node_row.node for row in seen.rows.values() for node_row in row.nodes if node_row.state is NodeStanding.SLOW
    }:
        return Statement("served", "warn", say("overview.slow", nodes=abbreviated_list(sorted(slow))), detail)
    return Statement("served", "warn" if risky else "good", say("overview.running"), detail)


def cut_off(seen: Seen) -> Statement:
    """Return the statement that the node which was asked cannot see the others, and so cannot tell who serves."""
    present, whole, needed = seen.votes
    unseen = [member for member in seen.status["members"] if member["state"] in SILENT]
    is_alone = len(unseen) + 1 == len(seen.status["members"])
    says = say("overview.cut_off" if is_alone else "overview.cut_off_from", node=seen.asked, nodes=_names(unseen))
    detail = say("overview.no_quorum_detail", present=present, all=whole, needed=needed)
    return Statement(
        "down", "bad", says, f"{say('overview.no_quorum', node=seen.asked)}. {detail}", runbook="no-quorum"
    )


def without_quorum(seen: Seen) -> Statement:
    """Return the statement that the node which was asked has no quorum, and so may not serve."""
    present, whole, needed = seen.votes
    detail = say("overview.no_quorum_detail", present=present, all=whole, needed=needed)
    return Statement("down", "bad", say("overview.no_quorum", node=seen.asked), detail, runbook="no-quorum")


def _is_data_safe(seen: Seen) -> Statement:
    """Return the overview's second headline statement, which says whether the mirrors' data are safe.

    That is the worst warning about a mirror, or else that all are in sync. For a cluster without mirrors, the statement
    says whether it would survive a node's failure.
    """
    replicas = [mirror for mirror in replica_pairs(seen) if not mirror.is_new]
    if doubts := [
        statement
        for mirror in replicas
        if (statement := data_warning(seen, mirror) or _missing_replica(mirror)) is not None
    ]:
        return min(doubts, key=lambda candidate: candidate.tone != "bad")
    if not replicas:
        return _may_one_fail(seen)
    if unknown := _unknown_data(seen):
        return unknown
    if lags := next((mirror for mirror in replicas if mirror.ack == "async"), None):
        return lagging(lags)
    detail = "overview.safe_detail" if all(mirror.ack == "strict" for mirror in replicas) else "overview.durable_detail"
    return Statement(
        "copies2", "good", say("overview.safe"), say(detail, names=", ".join(mirror.name for mirror in replicas))
    )


def data_warning(seen: Seen, replicas: ReplicaPair) -> Statement | None:
    """Return a warning if the data in `replicas` are unreachable, in doubt, differ or are on a failing disk; else None.

    A second replica that is merely missing is no reason.
    """
    name = replicas.name
    if not replicas.reports:
        detail = say("data.no_answer_detail", nodes=abbreviated_list(replicas.servers))
        return Statement("down", "bad", say("data.no_answer", name=name), detail)
    if newest := replicas.newest_away:
        detail = say("overview.newest_away_detail", name=name, node=newest)
        return Statement("copies1", "bad", say("overview.newest_away", node=newest), detail)
    if not (replicas.holder or replicas.in_sync):
        if replicas.silent:
            detail = say("data.maybe_away_detail", name=name, node=replicas.speaker)
            return Statement("copies1", "bad", say("data.maybe_away", node=replicas.silent), detail)
        if all(replica.get("newer") == "neither" for replica in replicas.reports.values()) and not replicas.primary:
            return Statement("copies2", "warn", say("data.unused", name=name), say("data.unused_detail"))
        return Statement("copies1", "warn", say("data.unknown", name=name), ended(seen.sentence(replicas.why)))
    if not replicas.in_sync:
        return None
    if replicas.differences:
        detail = say("data.differ_detail", names=count("name", replicas.differences), node=replicas.primary)
        return Statement("copies1", "warn", say("data.differ", name=name), detail)
    for node, replica in replicas.reports.items():
        if replica.get("has_disk_trouble"):
            detail = seen.sentence(with_node_name(node, replica["trouble"]))
            return Statement("copies1", "warn", say("data.disk_fails", name=name), ended(detail))
    return None


def lagging(replicas: ReplicaPair) -> Statement:
    """Return the statement that `replicas` are in sync, but writes do not wait for the standby."""
    detail = say("module.data_safe_detail", node=replicas.second, has=replicas.second_has)
    return Statement("copies2", "", say("data.lags", name=replicas.name), detail)


def _missing_replica(replicas: ReplicaPair) -> Statement | None:
    """Return the warning that a mirror's `replicas` are not in sync, or None if they are."""
    if replicas.in_sync:
        return None
    why = f": {replicas.why}" if replicas.why else ""
    detail = say("overview.replica_missing_detail", name=replicas.name, node=replicas.holder, why=why)
    return Statement("copies1", "warn", say("overview.replica_missing"), detail)


def _unknown_data(seen: Seen) -> Statement | None:
    """Return a warning that the data's safety is unknown if two or more nodes do not answer; else None.

    Those two may have a mirror without a module, of which no other node knows.
    """
    if len(unanswering := [member for member in seen.nodes if seen.of(member["name"]) is None]) < 2:
        return None
    return Statement(
        "copies1", "warn", say("overview.unknown", nodes=_names(unanswering)), say("overview.unknown_detail")
    )


def no_spare_vote(seen: Seen) -> str:
    """Return the sentence that counts the votes, and says that the cluster cannot lose another."""
    present, whole, needed = seen.votes
    return say("overview.none_may_fail_detail", present=present, all=whole, needed=needed)


def _may_one_fail(seen: Seen) -> Statement:
    """Return the overview's second statement for a cluster without mirrors: whether it would
    survive a node's failure.
    """
    living = seen.living
    if seen.may_lose_one:
        for node in (member["name"] for member in living):
            if names := at_risk(seen, node):
                says = say("overview.at_risk", node=node, services=abbreviated_list(names))
                return Statement("copies1", "warn", says, say("overview.at_risk_detail"))
        if cause := next((verdict.why for verdict in seen.health.services if verdict.why), ""):
            return Statement("copies1", "warn", say("overview.no_promise"), ended(seen.sentence(cause)))
        return Statement("copies2", "good", say("overview.any_may_fail"), say("overview.any_may_fail_detail"))
    present, _, needed = seen.votes
    if len(living) > 1:
        return Statement("copies1", "warn", say("overview.none_may_fail"), no_spare_vote(seen))
    if present < needed:
        return _unknown_data(seen) or Statement("copies1", "", say("overview.no_data"), say("module.no_data_detail"))
    if len(seen.nodes) > 1 and living:
        detail = say("overview.one_left_detail", node=living[0]["name"])
        return Statement("copies1", "warn", say("overview.one_left"), detail)
    detail = say("overview.unprotected_detail", node=seen.asked)
    return Statement("copies1", "warn", say("overview.unprotected"), detail)


def after_a_loss(seen: Seen) -> Statement | None:
    """Return the statement on what to do about the nodes that fell silent, or None if none did."""
    if not (lost := seen.lost):
        return None
    name = lost[0]["name"]
    # A server that is cut off hears nobody, however healthy the others are.
    says = say("nodepage.switch_on" if seen.has_lease(seen.asked) else "overview.look_at", node=_names(lost))
    detail = say("nodepage.switch_on_detail" if len(lost) == 1 else "overview.switch_on_many")
    act = (say("overview.look_node", node=name), node_href(name))
    return Statement("next", "", says, detail, act, "node-lost" if seen.has_lease(seen.asked) else "")


def _loss_comes_first(seen: Seen) -> bool:
    """Return whether a lost node is the most urgent matter: one is lost, and no other problem causes an outage."""
    outages = [cause.problem for cause in seen.causes if cause.impact is Impact.DOWN]
    has_other = seen.has_lease(seen.asked) and any(problem in outages for _, problem in urgent_problems(seen))
    return bool(seen.lost) and not has_other


def _what_next(seen: Seen) -> Statement:
    """Return the overview's third statement: the most urgent thing for the user to do, or that there is nothing."""
    if _loss_comes_first(seen) and (loss := after_a_loss(seen)) is not None:
        return loss
    if new := next((mirror for mirror in replica_pairs(seen) if mirror.is_new), None):
        service = next(candidate for candidate in services(seen) if candidate.name == new.name)
        act = (say("overview.look_node", node=new.name), service.href)
        return Statement("next", "", say("data.whose", name=new.name), say("data.whose_detail"), act)
    if problems := urgent_problems(seen):
        return repair_statement(seen, *problems[0])
    if len(seen.nodes) == 1:
        detail = say("overview.add_second_detail", node=seen.asked)
        act = (say("overview.add_server"), "/add/server")
        return Statement("next", "", say("overview.add_second"), detail, act)
    return Statement("done", "", say("overview.nothing_to_do"), say("overview.nothing_detail"))


def urgent_problems(seen: Seen) -> list[tuple[str, ProblemData]]:
    """Return the problems that need a person, each with the node that reports it.

    Lost nodes and warnings about a replica that catches up are left out, since the headline statements cover them.
    """
    busy = {mirror.name for mirror in replica_pairs(seen) if mirror.catches_up}
    return [
        (node, problem)
        for node, problem in seen.problems()
        if not seen.only_says_lost(problem) and (problem["severity"] == "error" or problem.get("module") not in busy)
    ]


def repair_statement(seen: Seen, node: str, problem: ProblemData, here: str = "") -> Statement:
    """Return the statement for a `problem` that `node` reports, with a button to its remedy.

    The button is left out if it would lead to the current page `here`.
    """
    act = remedy_link(seen, node, problem)
    text = seen.sentence(with_node_name(node, problem["text"]), problem.get("module", ""))
    return Statement(
        "next", "", text, _remedy_text(problem), None if act[1] == here else act, problem.get("runbook", "")
    )


def _remedy_text(problem: ProblemData) -> str:
    """Return the next step for `problem` in the console's words, where a button replaces the farmctl command."""
    if problem.get("order") in _CLICKS:
        return say(f"remedy.{problem['order']}")
    return "" if problem.get("order") == "look" else ended(problem["next_step"])


def remedy_link(seen: Seen, node: str, problem: ProblemData) -> tuple[str, str]:
    """Return the label and URL of the button for `problem`: the command that helps, or else its module's or node's
    page.
    """
    module = problem.get("module", "")
    if problem.get("order") in _CLICKS:
        action = problem["order"]
        return say(_CLICKS[action]), _action_href(seen, action, module, problem.get("node", node))
    modules = (service for service in services(seen) if service.kind is ServiceKind.MODULE)
    about = next((service for service in modules if service.name == module), None)
    node = next(filter(seen.member, problem.get("about", ())), node)
    name, href = (node, node_href(node)) if about is None else (about.title, about.href)
    return say("overview.look_node", node=name), href


def _action_href(seen: Seen, action: str, module: str, node: str) -> str:
    match action:
        case "resume" | "start":
            return order_href(action, node, module=module)
        case "ready":
            return order_href("undrain", member=node)
        case "alone":  # Only the node itself can take this command.
            return order_href("undrain", node, member=node, alone=True)
        case "third-vote":
            return order_href("configure", third_vote=seen.tiebreaker["store"] if seen.tiebreaker else "")
    return "/configuration"


def other_problems(seen: Seen) -> list[Statement]:
    """Return a statement for each urgent problem that the overview's third headline statement does not show."""
    new = {mirror.name for mirror in replica_pairs(seen) if mirror.is_new}
    problems = [reported for reported in urgent_problems(seen) if reported[1].get("module") not in new]
    tones = {"error": "bad", "warning": "warn"}
    statements = [
        replace(repair_statement(seen, *reported), mark="down", tone=tones[reported[1]["severity"]])
        for reported in problems
    ]
    return statements if _loss_comes_first(seen) or new else statements[1:]


def board(seen: Seen) -> dict[str, object]:
    """Return the data of the overview's table: `columns` has each node, and `rows` each service with its cells."""
    columns = [
        {
            "name": member["name"],
            "down": member["state"] in SILENT,
            "note": state_of(member, seen.at),
            "href": node_href(member["name"]),
        }
        for member in seen.nodes
    ]
    rows = [{"service": service, "tiles": list(tiles(seen, service).values())} for service in services(seen)]
    return {"columns": columns, "rows": rows}


def planned(seen: Seen) -> list[dict[str, Any]]:
    """Return the commands that are scheduled on any node, the next one first, each with the node that will send it."""
    statuses = ((node, status) for node in seen.events if (status := seen.of(node)) is not None)
    commands = [{**command, "node": node} for node, status in statuses for command in status.get("planned", ())]
    return sorted(commands, key=lambda command: command["at"])


def votes(seen: Seen) -> list[str]:
    """Return the sentences that name the cluster's witnesses, and count the votes that are present."""
    witnesses = [member["name"] for member in seen.status["members"] if member["role"] == Role.WITNESS]
    sentences = [say("overview.witness", name=", ".join(witnesses))] if witnesses else []
    present, whole, _ = seen.votes
    return [*sentences, say("overview.votes", present=present, all=whole)] if whole else sentences


def idle_vips(seen: Seen) -> list[str]:
    """Return the VIPs that no rule names, which the board therefore does not show."""
    named = {rule["vip"] for rule in seen.status["rules"]}
    return [vip for vip in seen.status["vips"] if vip not in named]


def may_choose_tiebreaker(seen: Seen) -> bool:
    """Return whether the cluster has exactly two voters, and so can use a tiebreaker."""
    return sum(member["voter"] for member in seen.status["members"]) == 2


def node_href(name: str) -> str:
    """Return the URL of the page of the node `name`."""
    return f"/nodes/{quote(name, safe='')}"


def _names(members: list[MemberData]) -> str:
    return abbreviated_list([member["name"] for member in members])
