# SPDX-License-Identifier: Apache-2.0
"""Builds each page of the console from the API, as a template with its values. `site` serves them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote, urlencode

from farmd.base.errors import FarmError
from farmd.base.phrases import with_node_name
from farmd.base.terminal import printable
from farmd.console.commands import CommandQuestion, build_question, is_stopped, with_prediction
from farmd.console.seen import Seen
from farmd.console.texts import moment, say
from farmd.console.views import add, overview, traffic
from farmd.console.views import events as eventlist
from farmd.console.views import node as nodepage
from farmd.console.views import service as servicepage
from farmd.console.views import story as storypage
from farmd.console.views.board import ServiceKind, Statement, services
from farmd.console.views.charts import numbers
from farmd.console.views.comparison import comparison
from farmd.console.views.editor import validation_errors
from farmd.console.views.replicas import replica_pair
from farmd.console.views.shared_paths import path_facts
from farmd.console.views.timeline import MOST_LINES, SPANS_S, NodeHistory, chart
from farmd.console.visit import ClusterPoller, Visit, with_old_events
from farmd.findings.catalogue.console import (
    MODULE_NAME_TAKEN,
    NO_MODULE_TO_EDIT,
    NO_PAGE_OF_NODE,
    NO_PAGE_OF_SERVICE,
    NO_SUCH_TEMPLATE,
)
from farmd.model.answers import PlanData
from farmd.model.reach import clients_text
from farmd.model.runtime.callers import AccessRole
from farmd.model.storydata import StoryData
from farmd.traffic.history import ALL_SERVICES

_LATEST, _LATEST_LINES = 5, 20
_OUTPUT_BYTES = 32768
_CHART_POINTS = 180
_OTHERS_S = 2.0
"""How long to wait for other nodes' answers."""
_WATCHED_S = 1.0
"""How long to wait for an answer that an open page asks for each second."""


@dataclass(frozen=True, slots=True)
class Page:
    """A template with its values."""

    template: str
    title: str
    seen: Seen
    here: str = "overview"
    """Which tab it belongs to."""
    values: Mapping[str, Any] = field(default_factory=dict)
    answers: Sequence[Statement] = ()


@dataclass(frozen=True, slots=True)
class PageAddress:
    """The parameters in the path and the query of a requested page."""

    path: Mapping[str, str]
    query: Mapping[str, str]


MakePage = Callable[[ClusterPoller, Visit, PageAddress], Awaitable[Page]]


async def overview_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the overview page: the cluster's health, the board of services and nodes, problems, events and traffic."""
    seen = await poller.poll(visit)
    answers = overview.answers(seen)
    values = {
        "board": overview.board(seen),
        "votes": overview.votes(seen),
        "may_choose_tiebreaker": overview.may_choose_tiebreaker(seen),
        "planned": overview.planned(seen),
        "latest": eventlist.latest(seen, _LATEST),
        "problems": overview.other_problems(seen),
        "idle_vips": overview.idle_vips(seen),
        "traffic": traffic.by_service(seen, await poller.history(visit, seen, traffic.SPARK_S)),
        **await _chart_values(poller, visit, seen, wanted, [member["name"] for member in seen.nodes], seen.stories),
    }
    return Page("overview.html", seen.farm, seen, values=values, answers=answers)


async def node_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the page of the node that `wanted` names. Raise FarmError if there is no such node."""
    seen = await poller.poll(visit)
    member = seen.member(wanted.path["name"])
    if member is None:
        raise NO_PAGE_OF_NODE.error(name=wanted.path["name"])
    answers = nodepage.answers(seen, member)
    values = {
        "member": member,
        "runs": nodepage.service_roles(seen, member),
        "contact": nodepage.contact(seen, member),
        "facts": nodepage.facts(seen, member),
        "role": nodepage.role(seen, member),
        **await _chart_values(poller, visit, seen, wanted, [member["name"]], seen.stories),
    }
    return Page("node.html", f"{answers[0].says}: {seen.farm}", seen, values=values, answers=answers)


async def service_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the page of the module, group of rules or mirror that `wanted` names. Raise FarmError if there is none.

    `?client=ADDRESS` adds which node serves that client.
    """
    seen = await poller.poll(visit)
    kind, name = ServiceKind(wanted.path["kind"]), wanted.path["name"]
    shown_service = next(
        (
            candidate
            for candidate in services(seen, with_jobs=True)
            if candidate.kind is kind and candidate.name == name
        ),
        None,
    )
    if shown_service is None:
        raise NO_PAGE_OF_SERVICE.error(name=name)
    answers = servicepage.answers(seen, shown_service)
    replicas = replica_pair(seen, name)
    rules, client = seen.rules(name), wanted.query.get("client", "").strip()
    rows, checks = servicepage.node_rows(seen, shown_service, visit.role), servicepage.checks(seen, shown_service)
    nodes, stories = [row["name"] for row in rows], servicepage.stories(seen, shown_service)
    took = [(f"{node} {check['resource']}", drawn) for node, check, drawn in checks]
    values: dict[str, Any] = {
        "service": shown_service,
        "rows": rows,
        "traffic": traffic.by_node(seen, shown_service, await poller.history(visit, seen, traffic.SPARK_S)),
        **await _chart_values(poller, visit, seen, wanted, nodes, stories, name),
        "pair": None if replicas is None else servicepage.replica_diagram(seen, shown_service, replicas),
        "data": path_facts(seen) if replicas is None else servicepage.data_facts(seen, shown_service, replicas),
        "application": servicepage.application(seen, shown_service),
        "rules": rules,
        "reach": [
            (", ".join(reach["ports"]), clients_text(reach))
            for reach in seen.status.get("reach", ())
            if reach["module"] == name
        ],
        "in_sync": replicas is not None and replicas.in_sync,
        "is_stopped": is_stopped(seen, name),
        "compared": None if replicas is None else comparison(replicas),
        "takeovers": servicepage.takeovers(seen, shown_service),
        "rehearsals": servicepage.rehearsals(seen, shown_service),
        "checks": checks,
        "took": numbers(say("chart.took_ms"), say("chart.checks_ago"), took),
        "decisions": servicepage.decisions(seen, shown_service),
        "client": client,
        "who": None,
    }
    if client and rules:
        asked = {"client": client, "vip": rules[0]["vip"], "vport": rules[0]["port"]}
        try:
            explained = (await visit.get(f"/v1/explain?{urlencode(asked)}")).data
            values["who"] = servicepage.who_answers(seen, explained)
        except FarmError as error:
            values["failure"] = error
    title = f"{shown_service.title}: {answers[0].says}"
    return Page("service.html", title, seen, values=values, answers=answers)


async def output_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the page that shows the latest output of a module's script on one node, or an application's log."""
    seen = await poller.poll(visit)
    module, place = wanted.path["name"], wanted.path["node"]
    path = f"{seen.api(place)}/modules/{quote(module, safe='')}"
    if is_log := module in seen.applications:
        lines = (await visit.get(f"{path}/journal", within_s=_WATCHED_S)).data["lines"]
        text = "\n".join(f"{moment(line['at'], seen.at)} {line['process']} | {line['text']}" for line in lines)
        output = {"run": say("output.log"), "text": printable(text)}
    else:
        output = (await visit.get(f"{path}/output?offset=-{_OUTPUT_BYTES}", within_s=_WATCHED_S)).data
    values = {"module": module, "node": place, "output": output, "is_log": is_log}
    return Page("output.html", say("output.title", module=module, node=place), seen, values=values)


async def _chart_values(
    poller: ClusterPoller,
    visit: Visit,
    seen: Seen,
    wanted: PageAddress,
    nodes: Sequence[str],
    stories: Sequence[StoryData],
    group: str = ALL_SERVICES,
) -> dict[str, Any]:
    """Fetch the history for a page's chart of `nodes`, for one `group` or for all, and return the template values.

    The chart marks the failovers in `stories`.

    `?show=` chooses the measure, and `?span=` the time.

    Open connections and assigned shares come from the heartbeats, so they are known also where no traffic is measured.
    """
    span = wanted.query["span"] if wanted.query.get("span") in SPANS_S else "short"
    is_measured = any(row.traffic for name, row in seen.rows.items() if group in (name, ALL_SERVICES))
    measures = [*(traffic.MEASURES if is_measured else ()), "share" if group else "connections"]
    measure = wanted.query["show"] if wanted.query.get("show") in measures else measures[0]
    history = NodeHistory(SPANS_S[span])
    if measure in traffic.MEASURES:
        known = await poller.history(visit, seen, SPANS_S[span], group)
        history = traffic.chart_history(seen, known.of(group), measure, SPANS_S[span])
    else:
        points = _CHART_POINTS if len(seen.nodes) <= MOST_LINES else _CHART_POINTS // 3
        asked = urlencode({"seconds": SPANS_S[span], "points": points} | ({"group": group} if group else {}))
        with suppress(FarmError):
            series = (await visit.get(f"/v1/history?{asked}")).data
            history = NodeHistory(SPANS_S[span], series["step_seconds"], series["points"])
    drawn = chart(say(f"chart.{measure}"), history, nodes, seen.at, stories, unit=" %" if measure == "share" else "")
    return {"span": span, "measure": measure, "measures": measures, "chart": drawn}


async def events_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the page of all nodes' events, filtered by `?find=WORDS` and `?only=KIND`."""
    seen = await poller.poll(visit)
    find, only = wanted.query.get("find", ""), wanted.query.get("only", "")
    if find or only:
        seen = await with_old_events(seen, visit)
    days = eventlist.grouped_by_day(eventlist.event_lines(seen, find, only=only))
    values = {"days": days, "find": find, "only": only, "kinds": list(eventlist.KINDS)}
    return Page("events.html", say("events.title", farm=seen.farm), seen, "events", values)


async def story_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the page of one story, which tells why something failed over."""
    seen = await poller.poll(visit)
    story_data = (await visit.get(f"/v1/stories/{quote(wanted.path['name'], safe='')}")).data
    answers = storypage.answers(story_data)
    values = {
        "story": storypage.with_merged_columns(story_data),
        "budget": storypage.budget(story_data["budget"]),
        "report": storypage.report(story_data),
    }
    return Page("story.html", story_data["text"], seen, "events", values, answers)


async def command_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the page that asks for confirmation before a command."""
    seen = await poller.poll(visit)
    asked = await with_preview(visit, seen, build_question(seen, wanted.path["what"], wanted.query))
    return Page("command.html", asked.title, seen, values={"question": asked, "loss": ""})


async def with_preview(visit: Visit, seen: Seen, asked: CommandQuestion) -> CommandQuestion:
    """Return the question `asked` with the nodes' shares before and after; unchanged if farmd cannot predict them."""
    if asked.preview is not None:
        with suppress(FarmError):
            return with_prediction(seen, asked, asked.preview, (await visit.get(asked.preview.path)).data)
    return asked


async def join_page(poller: ClusterPoller, visit: Visit, _: PageAddress) -> Page:
    """Build the page that explains how to add a node."""
    return Page("join.html", say("join.title"), await poller.poll(visit), values={"invitation": None})


async def add_vip_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the page with the form for a VIP and its ports. `?vip=ADDRESS` fills it in."""
    values = {"given": wanted.query}
    return Page("add-vip.html", say("vip.title"), await poller.poll(visit), "configuration", values)


async def add_module_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the current step of adding a module: choose a template, enter its VIP and options, or review the plan."""
    seen, given = await poller.poll(visit), wanted.query
    ready = given.get("ready", "")
    if not ready:
        catalogues = await _get_from_all(seen, visit, "catalogue")
        choice = {
            "unmanaged": add.unmanaged_services(catalogues),
            "kinds": add.templates_by_mode(catalogues[seen.asked]),
        }
        return Page("add-module.html", say("add.title"), seen, values=choice)
    node = given.get("node", seen.asked)
    catalogue = (await visit.get("/v1/catalogue")).data
    if ready not in catalogue["modules"]:
        raise NO_SUCH_TEMPLATE.error(template=ready)
    names = ("vip", "service", "ports", "with", "to", "allow_from")
    asked = {name: given[name].strip() for name in names if given.get(name)}
    asked["directories"] = given.get("directories", "").replace("\r", "")
    values: dict[str, Any] = {
        "given": given,
        "node": node,
        "mode": catalogue["modes"][ready],
        "title": catalogue["modules"][ready],
    }
    if "vip" in asked:
        try:
            name = given.get("name", "").strip() or ready
            if name in seen.module_names():
                raise MODULE_NAME_TAKEN.error(module=name)
            path = f"{seen.api(node)}/catalogue/{quote(ready, safe='')}"
            plan = (await visit.command("POST", path, asked)).data
            plan["notes"] = [with_node_name(node, note) for note in plan["notes"]]
            return plan_page(seen, name, plan, data_on=node if values["mode"] == "mirror" else "")
        except FarmError as error:
            values["failure"] = add.with_field_names(error)
    return Page("add-module-where.html", say("add.title"), seen, values=values)


def plan_page(seen: Seen, name: str, plan: PlanData, failure: FarmError | None = None, *, data_on: str) -> Page:
    """Build the page on which the user reviews and edits the `plan` for the new module `name`.

    `failure` is the error of an earlier attempt, which the page shows. `data_on` is the node that has the module's
    data; "" if there is none.
    """
    values: dict[str, Any] = {
        "name": name,
        "plan": plan,
        "forecast": add.forecast(plan),
        "failure": failure,
        "data_on": data_on,
    }
    values["validation_errors"] = validation_errors(failure, plan["text"], name) if failure else []
    return Page("add-module-plan.html", say("add.title"), seen, values=values)


async def _get_from_all(seen: Seen, visit: Visit, what: str) -> dict[str, Any]:
    """Fetch `/v1/WHAT` from every node that answers, and return the data by node name, the console's own node first.

    Raises FarmError if that node fails.
    """
    local_data = (await visit.get(f"/v1/{what}")).data
    return {seen.asked: local_data} | await visit.get_of_nodes(seen, seen.others, what, _OTHERS_S)


async def configuration_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the editor page for farm.toml, or with `?module=NAME` for a module's file, with the list of revisions."""
    current = (await visit.get("/v1/configuration")).data
    module, modules = wanted.query.get("module", ""), current.get("modules", {})
    if module and module not in modules:
        raise NO_MODULE_TO_EDIT.error(module=module)
    values = {
        "current": current["revision"],
        "module": module,
        "modules": list(modules),
        "text": modules[module] if module else current["farm_toml"],
        "revisions": (await visit.get("/v1/configuration/revisions")).data["revisions"],
        "difference": [],
        "prices": [],
        "theirs": [],
        "looked_at": await _revision(visit, wanted.query.get("revision", "")),
        "validation_errors": [],
        "change_summary": "",
    }
    return Page("configuration.html", say("config.title"), await poller.poll(visit), "configuration", values)


async def _revision(visit: Visit, number: str) -> Mapping[str, Any] | None:
    """Fetch the configuration's revision `number` with its changes; None if `number` is not a number."""
    return (await visit.get(f"/v1/configuration/revisions/{number}")).data if number.isdecimal() else None


async def users_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the page of accounts. `?name=NAME` selects one for editing."""
    seen = await poller.poll(visit)
    accounts = (await visit.get("/v1/users")).data["users"]
    changes = next((account for account in accounts if account["name"] == wanted.query.get("name")), None)
    values = {"users": accounts, "roles": list(AccessRole)[1:], "changes": changes, "token": ""}
    values["given"] = changes or {}
    return Page("users.html", say("user.title"), seen, "users", values)


async def upgrade_page(poller: ClusterPoller, visit: Visit, _: PageAddress) -> Page:
    """Build the page for upgrading farmd on all nodes, with the progress of the latest upgrade."""
    seen = await poller.poll(visit)
    values: dict[str, Any] = {"installed": "", "lines": []}
    try:
        answers = await _get_from_all(seen, visit, "upgrade")
        last = max(
            answers.values(), key=lambda state: state.get("of_all_at", "")
        )  # It may have begun at another server.
        values |= {"installed": answers[seen.asked]["version"], "lines": last["of_all"].splitlines()[-_LATEST_LINES:]}
    except FarmError as error:
        values["failure"] = error
    return Page("upgrade.html", say("upgrade.title"), seen, values=values)


async def operation_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the page that shows the progress of a long operation on a node.

    Every role may see it: while the cluster's keys change, nobody counts as an administrator.
    """
    seen, name, node = await poller.poll(visit), wanted.path["errand"], wanted.path["name"]
    text = (await visit.get(f"{seen.api(node)}/errands/{quote(name, safe='')}", within_s=_WATCHED_S)).data["text"]
    values = {"operation": name, "node": node, "text": text}
    return Page("operation.html", say(f"operation.{name}", node=node), seen, values=values)


PAGES: tuple[tuple[str, MakePage, AccessRole], ...] = (
    ("/", overview_page, AccessRole.MONITOR),
    ("/nodes/{name}", node_page, AccessRole.MONITOR),
    ("/modules/{name}", service_page, AccessRole.MONITOR),
    ("/modules/{name}/output/{node}", output_page, AccessRole.ADMIN),
    ("/rules/{name}", service_page, AccessRole.MONITOR),
    ("/mirrors/{name}", service_page, AccessRole.MONITOR),
    ("/events", events_page, AccessRole.MONITOR),
    ("/stories/{name}", story_page, AccessRole.MONITOR),
    ("/order/{what}", command_page, AccessRole.CONTROL),
    ("/add/server", join_page, AccessRole.ADMIN),
    ("/add/vip", add_vip_page, AccessRole.ADMIN),
    ("/add/module", add_module_page, AccessRole.ADMIN),
    ("/configuration", configuration_page, AccessRole.ADMIN),
    ("/users", users_page, AccessRole.ADMIN),
    ("/upgrade", upgrade_page, AccessRole.ADMIN),
    ("/nodes/{name}/errands/{errand}", operation_page, AccessRole.MONITOR),
)
"""Each page's path, the function that builds it, and the least role that may see it."""
