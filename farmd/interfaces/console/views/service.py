# SPDX-License-Identifier: Apache-2.0
"""The page of a module, of rules without a module, or of a mirror. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from farmd.base.findings.applications import application_facts, timer_summary
from farmd.base.findings.catalogue.upload_folders import UPLOADS_DELETION_HELD
from farmd.base.findings.trials import backup_summary, drill_summary, failure_of
from farmd.base.phrases import state_word
from farmd.interfaces.console.orders import order_href
from farmd.interfaces.console.seen import Seen, group_share
from farmd.interfaces.console.texts import abbreviated_list, ended, moment, say
from farmd.interfaces.console.views import story
from farmd.interfaces.console.views.board import Service, ServiceKind, Statement, Tile, tiles
from farmd.interfaces.console.views.charts import Curve, curve
from farmd.interfaces.console.views.overview import (
    after_a_loss,
    cut_off,
    data_warning,
    failure_outcome_text,
    lagging,
    no_spare_vote,
    repair_statement,
    urgent_problems,
)
from farmd.interfaces.console.views.replicas import ReplicaPair, mirrors, progress_text, replica_pair
from farmd.interfaces.console.views.shared_paths import files_statement
from farmd.model.answers import CheckData, ProblemData
from farmd.model.cluster.nodes import SILENT
from farmd.model.explanation import Explanation
from farmd.model.runtime.callers import AccessRole
from farmd.model.storydata import StoryData
from farmd.status.diagnosis import NodeStanding, ServiceState, ServiceVerdict
from farmd.status.diagnosis.applications import timers_of, whole_services
from farmd.status.diagnosis.echoes import is_told_by_cause
from farmd.status.diagnosis.serving import is_about_rule

_TAKEOVERS = 5


def answers(seen: Seen, service: Service) -> list[Statement]:
    """Return the headline statements of a service's page: who serves it, whether its data are safe, what to do next."""
    if (replicas := replica_pair(seen, service.name)) is not None and replicas.is_new:
        first = Statement("ready", "warn", say("data.nobody_yet"), say("data.nobody_yet_detail"))
        return [first, Statement("next", "", say("data.whose", name=service.title), say("data.whose_detail"))]
    if seen.is_cut_off:
        loss = after_a_loss(seen)
        return [cut_off(seen), _data_statement(seen, service), *([] if loss is None else [loss])]
    cells = tiles(seen, service)
    whole = whole_services(seen.health.services, seen.health.jobs_modules)
    health = next((verdict for verdict in whole if verdict.name == service.name), seen.health.of(service.name))
    return [_serving_statement(seen, health, cells), _data_statement(seen, service), _next_step(seen, service, health)]


def _serving_statement(seen: Seen, health: ServiceVerdict, cells: dict[str, Tile]) -> Statement:
    """Return the headline statement on which nodes serve a service, or why none does.

    `health` is the service's verdict, and `cells` its cells on the overview's board, by node name.
    """
    if health.state is ServiceState.MAINTENANCE:
        return Statement("ready", "", say("module.maintenance"), say("module.maintenance_detail"))
    if not health.nodes and health.state is ServiceState.AT_RISK:
        return Statement("ready", "warn", seen.sentence(health.why))
    if not (serving := health.nodes):
        why = next((f"{name}: {cell.note or cell.word}." for name, cell in cells.items() if cell.word), "")
        return Statement(
            "down", "bad", say("module.serving_none"), ended(seen.sentence(health.why)) if health.why else why
        )
    if len(serving) == 1:
        module = seen.module(health.name, serving[0])
        says = say("module.serving_one", node=serving[0] or seen.asked)
        detail = "" if module is None else say("module.since", at=moment(module["since"], seen.at))
    else:
        key = "module.serving_all" if len(serving) == len(cells) else "module.serving_some"
        says = say(key, n=len(serving), all=len(cells))
        detail = say("module.serving_detail") if seen.rules(health.name) else ""
    if health.state is ServiceState.AT_RISK:
        return Statement("served", "warn", says, say("module.serving_at_risk", why=health.why))
    rows = seen.rows[health.name].nodes if health.name in seen.rows else ()
    if slow := [row.node for row in rows if row.state is NodeStanding.SLOW]:
        return Statement("served", "warn", says, say("module.serving_slowly", nodes=abbreviated_list(slow)))
    return Statement("served", "good", says, detail)


def _data_statement(seen: Seen, service: Service) -> Statement:
    """Return the statement on whether the data of `service` are safe: its mirror, or else the shared paths."""
    if (replicas := replica_pair(seen, service.name)) is None:
        return files_statement(seen)
    if (warning := data_warning(seen, replicas)) is not None:
        return warning
    if replicas.in_sync:
        if replicas.ack == "async":
            return lagging(replicas)
        # A problem may say that it has data outside of the mirror.
        has_problem = any(problem.get("module") == service.name for _, problem in seen.problems())
        detail = say("module.data_safe_detail", node=replicas.second, has=replicas.second_has)
        return Statement("copies2", "good", say("module.data_mirrored" if has_problem else "module.data_safe"), detail)
    if replicas.resync is not None and replicas.primary:
        return Statement(
            "copies1", "warn", say("data.catches_up", node=replicas.second), f"{progress_text(replicas.resync)}."
        )
    detail = say("module.data_alone_detail", node=replicas.holder, module=service.title)
    if replicas.why:
        detail += f" {seen.sentence(replicas.why)}."
    return Statement("copies1", "warn", say("module.data_alone"), detail)


def _next_step(seen: Seen, service: Service, health: ServiceVerdict) -> Statement:
    if (replicas := replica_pair(seen, service.name)) is not None and replicas.silent:
        detail = say("module.starts_by_itself" if replicas.newest_away else "nodepage.switch_on_detail")
        if service.kind is ServiceKind.MIRROR and not replicas.primary:
            detail = say("module.by_hand")
        return Statement("next", "", say("nodepage.switch_on", node=replicas.silent), detail)
    for node, problem in urgent_problems(seen):
        if service.name in _owners(seen, problem) or any(
            is_about_rule(problem, rule) for rule in seen.rules(service.name)
        ):
            return repair_statement(seen, node, problem, service.href)
    lost = [name for name, cell in tiles(seen, service).items() if cell.state == "gone"]
    is_tight = service.kind is not ServiceKind.MIRROR and len(seen.living) > 1 and not seen.may_lose_one
    if lost := lost or [member["name"] for member in seen.status["members"] if is_tight and member["state"] in SILENT]:
        detail = no_spare_vote(seen) if is_tight else say("nodepage.switch_on_detail")
        if len(seen.living) == 1:
            detail = say("overview.one_left_detail", node=seen.living[0]["name"])
        return Statement("next", "", say("nodepage.switch_on", node=abbreviated_list(lost)), detail)
    for node, problem in seen.problems():
        if health.code and problem.get("code") == health.code and problem.get("module", service.name) == service.name:
            return repair_statement(seen, node, problem, service.href)
    detail = no_spare_vote(seen) if is_tight else _outlook(seen, service, replicas)
    return Statement("done", "", say("overview.nothing_to_do"), detail)


def _owners(seen: Seen, problem: ProblemData) -> tuple[str, str]:
    """Return the module that `problem` is about, and the application whose jobs that module runs; "" for none."""
    module = problem.get("module", "")
    return module, seen.health.jobs_modules.get(module, "")


def _outlook(seen: Seen, service: Service, replicas: ReplicaPair | None) -> str:
    """Describe what will happen to `service` without the user's help, in a cluster that has a vote to spare.

    `replicas` is the service's mirror, or None if it has none. Return "" if no node serves the service and there is
    nothing else to say.
    """
    if replicas is not None and replicas.catches_up:
        return say("data.catches_up_detail")
    if service.kind is ServiceKind.MIRROR:
        return say("module.by_hand")
    health = seen.health.of(service.name)
    for node, outcome in health.if_fails.items():
        if not outcome.goes_on:
            return say("module.at_risk", node=node, fate=failure_outcome_text(health, node))
    if not (serving := health.nodes):
        return ""
    if replicas is not None:
        return say("module.rehearse", module=service.name)
    return say("module.moves", node=serving[0]) if len(serving) == 1 else say("module.nothing_detail")


def replica_diagram(seen: Seen, service: Service, replicas: ReplicaPair) -> dict[str, Any]:
    """Return the data for the diagram of the mirror of `service`, whose state is `replicas`.

    `sides` has the two nodes with their cells, the primary first. `link` has the state and labels of the connection
    between them, and `share` the percentage done of a running resync, or 0.
    """
    cells = tiles(seen, service)
    names = sorted({*replicas.reports, *replicas.away}, key=lambda name: (name != replicas.primary, name))
    resync, other = replicas.resync, next((name for name in names if name != replicas.primary), "")
    if replicas.in_sync:
        state = "data.not_the_same" if replicas.differences else "data.in_sync" if replicas.ack == "strict" else ""
        link = {"state": "ok", "top": say(f"data.link_{replicas.ack}"), "bottom": state and say(state)}
    elif resync is not None:
        link = {"state": "busy", "top": say("data.catches_up", node=other), "bottom": progress_text(resync)}
    else:
        is_met = any(replica.get("peer", {}).get("connected") for replica in replicas.reports.values())
        key = "data.no_data_yet" if replicas.is_new else "data.not_equal" if is_met else "data.no_contact"
        link = {"state": "cut", "top": say(key), "bottom": ""}
    share = round(100 * resync["share"]) if resync else 0
    return {"sides": [{"name": name, "tile": cells[name]} for name in names], "link": link, "share": share}


def data_facts(seen: Seen, service: Service, replicas: ReplicaPair) -> list[tuple[str, str]]:
    """Return (label, text) pairs about a service's mirror: its directories, `ack` mode, states and generation.

    The list is empty if no node reports on the mirror.
    """
    if not replicas.reports:
        return []
    report = replicas.reports[replicas.speaker]
    paths = [directory["path"] for directory in report.get("directories", ())] or [report["directory"]]
    facts = [(say("data.folder"), ", ".join(paths))]
    if "ack" in report:
        facts.append((say("data.returns"), say(f"data.ack_{report['ack']}")))
    states = [(node, seen.module(service.name, node), replica) for node, replica in replicas.reports.items()]
    state_texts = (
        f"{node} {state_word(module['state'] if module else replica['role'])}" for node, module, replica in states
    )
    facts.append((say("data.states"), ", ".join(state_texts)))
    return [*facts, (say("data.generation"), report["generation"])] if "generation" in report else facts


def application(seen: Seen, service: Service) -> list[tuple[str, str]]:
    """Return (label, text) pairs about an application's hosts, release, workers and timers; of a module, its timers."""
    if (data := seen.applications.get(service.name)) is not None:
        return [("hosts", ", ".join(data["hosts"])), *application_facts(data, seen.at)]
    timers = timers_of(service.name, seen.health.statuses)
    return [(f"timer {timer['name']}", timer_summary(timer, seen.at)) for timer in timers]


def node_rows(seen: Seen, service: Service, role: AccessRole) -> list[dict[str, Any]]:
    """Return a table row for each node that has `service`, with the commands that `role` may give there."""
    least = AccessRole.ADMIN if service.kind is ServiceKind.MIRROR else AccessRole.CONTROL
    return [
        {
            "name": member["name"],
            "tile": tile,
            "share": part["share"] if (part := group_share(member, service.name)) else None,
            "connections": None if member["state"] in SILENT else member["connections"],
            "checks": _checks_summary(seen, service, member["name"]),
            "remarks": list(_remarks(seen, service, member["name"])),
            "commands": list(_commands(seen, service, member["name"], role)) if role.may(least) else [],
            "more": list(_toggle_commands(seen, service, member["name"])) if role.may(least) else [],
        }
        for member, tile in zip(seen.nodes, tiles(seen, service).values(), strict=True)
        if tile.word
    ]


def _checks_summary(seen: Seen, service: Service, node: str) -> dict[str, Any] | None:
    """Return how many checks of the module `service` pass on `node`, and whether all do; None if it has none there."""
    module = seen.module(service.name, node)
    if module is None or not module["checks"]:
        return None
    good = sum(check["state"] == "up" for check in module["checks"])
    text = say("module.checks_good", n=good, all=len(module["checks"]))
    return {"text": text, "good": good == len(module["checks"])}


def _commands(seen: Seen, service: Service, node: str, role: AccessRole) -> Iterator[tuple[str, str]]:
    """Yield the label and the URL of each main command that `role` may give `service` on `node` in its state."""
    replicas = replica_pair(seen, service.name)
    promote = say("order.promote_first" if replicas is not None and replicas.is_new else "order.promote")
    if (mirror := dict(mirrors(seen, service.name)).get(node)) is not None and service.kind is ServiceKind.MIRROR:
        if mirror["role"] == "primary" and mirror["in_sync"]:
            yield say("order.switchover"), order_href("mirror-switchover", node, name=service.name)
        elif role is AccessRole.ADMIN and replicas is not None and not replicas.primary:
            yield promote, order_href("mirror-promote", node, name=service.name)
    elif (module := seen.module(service.name, node)) is not None:
        if module["wanted"]:
            if module["state"] == "PRIM":
                yield _command("switchover", service, node)
            if module["mode"] == "mirror" and module["state"] == "WAIT" and role is AccessRole.ADMIN:
                yield promote, order_href("promote", node, module=service.name)
            yield _command("restart", service, node)
            yield _command("stop", service, node)
        else:
            yield _command("start", service, node)


def _toggle_commands(seen: Seen, service: Service, node: str) -> Iterator[tuple[str, str]]:
    """Yield the label and the URL of a module's two toggles on `node`: pause or resume, and start at boot or not."""
    if (module := seen.module(service.name, node)) is not None and "paused" in module:
        yield _command("resume" if module["paused"] else "pause", service, node)
        yield _command("boot-auto" if module["at_boot"] == "off" else "boot-off", service, node)


def _command(change: str, service: Service, node: str) -> tuple[str, str]:
    return say(f"order.{change}"), order_href(change, node, module=service.name)


def held_deletions(seen: Seen, service: Service) -> list[dict[str, Any]]:
    """Return the node, the path and the number of files of each deletion of the module's uploads that is held back."""
    return [
        {"node": node, "path": problem["values"]["path"], "files": problem["values"].get("missing", 0)}
        for node, status in seen.health.statuses.items()
        for problem in status["problems"]
        if problem.get("code") == UPLOADS_DELETION_HELD.code and problem.get("module") == service.name
    ]


def _remarks(seen: Seen, service: Service, node: str) -> Iterator[str]:
    if (module := seen.module(service.name, node)) is not None:
        if module.get("paused"):
            yield say("module.paused")
        if module.get("at_boot") == "off":
            yield say("module.not_at_boot")


def stories(seen: Seen, service: Service) -> list[StoryData]:
    """Return the stories (farmd's accounts of failovers) that concern `service`.

    For a service that shares its clients among all nodes, stories that are about no module, as of a lost node, count
    too. An echo gives way to its cause, unless it tells how this service moved.
    """
    modules = seen.module_names()
    is_farm = bool(seen.rules(service.name)) and (
        service.kind is ServiceKind.RULES or service.name in seen.farm_modules
    )
    told = {failover["id"]: failover for failover in seen.stories}
    shown = {}
    for failover in told.values():
        if failover["about"] == service.name or (is_farm and failover["about"] not in modules):
            cause = told.get(failover["echo_of"], failover) if is_told_by_cause(failover) else failover
            shown[cause["id"]] = cause
    return list(shown.values())


def takeovers(seen: Seen, service: Service) -> list[dict[str, Any]]:
    """Return the latest failovers of `service`, newest first: when, why, and how long clients waited."""
    return [
        {
            "when": moment(failover["at"], seen.at),
            "cause": failover["cause"],
            "href": story.href(failover["id"]),
            "waited": ""
            if failover["waited_ms"] is None
            else say("story.seconds", s=f"{failover['waited_ms'] / 1000:.2f}"),
            "budget": story.budget(failover["budget"]),
        }
        for failover in sorted(stories(seen, service), key=lambda failover: failover["at"], reverse=True)[:_TAKEOVERS]
    ]


def rehearsals(seen: Seen, service: Service) -> list[dict[str, Any]]:
    """Return the table rows on the drills and backups of `service`: each node's summaries, then the latest results.

    A row has `when` ("" for a summary), a `tone` (good, warn or bad) and a `text`.
    """
    drills = [drill for status in seen.everybody() for drill in status.get("drills", [])]
    results = [
        (drill["at"], "good" if drill["good"] else "bad", drill["text"])
        for drill in drills
        if drill["module"] == service.name
    ]
    summaries = []
    for node, module in ((member["name"], seen.module(service.name, member["name"])) for member in seen.nodes):
        if module is None or (trial := module.get("trial")) is None:
            continue
        tone = "bad" if failure_of(trial) else "good" if trial["good"] and trial["at"] else "warn"
        if trial["at"]:
            results.append((trial["at"], tone, f"{node}: {trial['text']}"))
        if summary := drill_summary(module, lambda at: f"({moment(at, seen.at)})"):
            summaries.append(("", tone, f"{node}: {summary}"))
        if summary := backup_summary(module, lambda at: f"({moment(at, seen.at)})"):
            backup = module["backup"]
            summaries.append(("", "bad" if backup["overdue"] else "good" if backup["at"] else "warn", summary))
    rows = summaries + sorted(results, reverse=True)[:_TAKEOVERS]
    return [{"when": at and moment(at, seen.at), "tone": tone, "text": seen.sentence(text)} for at, tone, text in rows]


def checks(seen: Seen, service: Service) -> list[tuple[str, CheckData, Curve | None]]:
    """Return (node, last result, curve of its durations) for each check of `service` on each node."""
    return [
        (member["name"], check, curve(check.get("took_ms", [])))
        for member in seen.nodes
        if (module := seen.module(service.name, member["name"]))
        for check in module["checks"]
    ]


def decisions(seen: Seen, service: Service) -> list[dict[str, str]]:
    """Return farmd's latest 20 decisions about the module `service` on any node, newest first."""
    all_decisions = [
        {"at": decision["at"], "when": moment(decision["at"], seen.at), "node": member["name"]}
        | {"action": decision["action"], "cause": decision["cause"]}
        for member in seen.nodes
        if (module := seen.module(service.name, member["name"]))
        for decision in module["decisions"]
    ]
    return sorted(all_decisions, key=lambda decision: decision["at"], reverse=True)[:20]


def who_answers(seen: Seen, explained: Explanation) -> dict[str, Any]:
    """Return the page's data on which node serves a client, from the API's answer `explained`.

    `owner` is that node's name, and `tiles` has a cell for each node that says whether it answers or drops. `proof`
    says in words whether the kernel's filter agrees, or why it could not be tested.
    """
    owner = explained["owner"]
    cells = [
        Tile("serves", say("module.who_answers")) if member["name"] == owner else Tile("", say("module.who_drops"))
        for member in seen.nodes
    ]
    proof = explained["proof"]
    if proof is None:
        return {"owner": owner, "tiles": cells, "proof": explained["why"]}
    key = "module.who_proof" if proof["agrees"] else "module.who_differs"
    return {"owner": owner, "tiles": cells, "proof": say(key, node=proof["node"])}
