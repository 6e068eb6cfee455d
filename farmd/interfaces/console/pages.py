# SPDX-License-Identifier: Apache-2.0
"""Builds each page of the console from the API, as a template with its values. `site` serves them."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any
from urllib.parse import quote, urlencode

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.console import (
    NO_PAGE_OF_NODE,
    NO_PAGE_OF_SERVICE,
)
from farmd.base.findings.orders import ChangeOrder
from farmd.base.terminal import printable
from farmd.interfaces.console import gate
from farmd.interfaces.console.change_pages import CHANGE_PAGES
from farmd.interfaces.console.order_pages import ORDER_PAGES
from farmd.interfaces.console.page import MakePage, Page, PageAddress, get_from_all
from farmd.interfaces.console.seen import Seen
from farmd.interfaces.console.texts import moment, say
from farmd.interfaces.console.views import events as eventlist
from farmd.interfaces.console.views import node as nodepage
from farmd.interfaces.console.views import overview, traffic
from farmd.interfaces.console.views import service as servicepage
from farmd.interfaces.console.views import story as storypage
from farmd.interfaces.console.views.board import ServiceKind, services
from farmd.interfaces.console.views.charts import numbers
from farmd.interfaces.console.views.comparison import comparison
from farmd.interfaces.console.views.replicas import replica_pair
from farmd.interfaces.console.views.shared_paths import path_facts
from farmd.interfaces.console.views.timeline import MOST_LINES, SPANS_S, NodeHistory, chart
from farmd.interfaces.console.visit import ClusterPoller, Visit
from farmd.model.reach import clients_text
from farmd.model.runtime.callers import AccessRole
from farmd.model.storydata import StoryData
from farmd.status.diagnosis import ServiceState
from farmd.status.traffic.history import ALL_SERVICES

_LATEST, _LATEST_LINES = 5, 20
_OUTPUT_BYTES = 32768
_CHART_POINTS = 180
_WATCHED_S = 1.0
"""How long to wait for an answer that an open page asks for each second."""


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
        **await _chart_values(
            poller, visit, seen, wanted, [member["name"] for member in seen.nodes], seen.first_stories
        ),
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
        **await _chart_values(poller, visit, seen, wanted, [member["name"]], seen.first_stories),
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
        "primary": replicas.primary if replicas else "",
        "held": servicepage.held_deletions(seen, shown_service),
        "compared": None if replicas is None else comparison(replicas),
        "takeovers": servicepage.takeovers(seen, shown_service),
        "rehearsals": servicepage.rehearsals(seen, shown_service),
        "checks": checks,
        "took": numbers(say("chart.took_ms"), say("chart.checks_ago"), took),
        "decisions": servicepage.decisions(seen, shown_service),
        "is_site": any(proxy["application"] == shown_service.name for proxy in seen.status.get("proxies", ())),
        "is_closed": seen.health.of(shown_service.name).state is ServiceState.MAINTENANCE,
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
        seen = await poller.with_old_events(visit, seen)
    days = eventlist.grouped_by_day(eventlist.event_lines(seen, find, only=only))
    values = {"days": days, "find": find, "only": only, "kinds": list(eventlist.KINDS)}
    return Page("events.html", say("events.title", farm=seen.farm), seen, "events", values)


async def story_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the page of one story, which tells why something failed over."""
    seen = await poller.poll(visit)
    story_data = (await visit.get(f"/v1/stories/{quote(wanted.path['name'], safe='')}")).data
    answers = storypage.answers(seen, story_data)
    values = {
        "story": storypage.with_merged_columns(story_data),
        "budget": storypage.budget(story_data["budget"]),
        "report": storypage.report(story_data),
    }
    return Page("story.html", story_data["text"], seen, "events", values, answers)


async def join_page(poller: ClusterPoller, visit: Visit, _: PageAddress) -> Page:
    """Build the page that explains how to add a node."""
    seen = await poller.poll(visit)
    values = {"invitation": None, "offer": await gate.offer_of(visit, seen, ChangeOrder("invite"))}
    return Page("join.html", say("join.title"), seen, values=values)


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
        answers = await get_from_all(seen, visit, "upgrade")
        last = max(
            answers.values(), key=lambda state: state.get("of_all_at", "")
        )  # It may have begun at another server.
        values |= {"installed": answers[seen.asked]["version"], "lines": last["of_all"].splitlines()[-_LATEST_LINES:]}
    except FarmError as error:
        values["failure"] = error
    return Page("upgrade.html", say("upgrade.title"), seen, values=values)


async def doctor_page(poller: ClusterPoller, visit: Visit, wanted: PageAddress) -> Page:
    """Build the page that shows what the doctor has last found on a node."""
    seen, node = await poller.poll(visit), wanted.path["name"]
    text = (await visit.get(f"{seen.api(node)}/errands/checkup", within_s=_WATCHED_S)).data["text"]
    return Page("doctor.html", say("doctor.title", node=node), seen, values={"text": text})


PAGES: tuple[tuple[str, MakePage, AccessRole], ...] = (
    ("/", overview_page, AccessRole.MONITOR),
    ("/nodes/{name}", node_page, AccessRole.MONITOR),
    ("/modules/{name}", service_page, AccessRole.MONITOR),
    ("/modules/{name}/output/{node}", output_page, AccessRole.ADMIN),
    ("/rules/{name}", service_page, AccessRole.MONITOR),
    ("/mirrors/{name}", service_page, AccessRole.MONITOR),
    ("/events", events_page, AccessRole.MONITOR),
    ("/stories/{name}", story_page, AccessRole.MONITOR),
    ("/add/server", join_page, AccessRole.ADMIN),
    ("/users", users_page, AccessRole.ADMIN),
    ("/upgrade", upgrade_page, AccessRole.ADMIN),
    ("/nodes/{name}/doctor", doctor_page, AccessRole.MONITOR),
    *CHANGE_PAGES,
    *ORDER_PAGES,
)
"""Each page's path, the function that builds it, and the least role that may see it."""
