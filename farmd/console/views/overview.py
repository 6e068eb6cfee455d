# SPDX-License-Identifier: Apache-2.0
"""The first page: who serves, is the data safe, what to do next. Pure."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import quote

from farmd.base.phrases import with_node_name
from farmd.console.seen import LOST, Seen
from farmd.console.texts import count, ended, say, some
from farmd.console.views.board import ServiceKind, Statement, services, slabs, state_of
from farmd.console.views.replicas import ReplicaPair, pairs
from farmd.diagnosis import Impact, NodeStanding, ServiceState, ServiceVerdict
from farmd.model.answers import MemberData, ProblemData
from farmd.model.nodes import SILENT, MemberState, Role

_CLICKS = {
    "resume": ("command.resume", "/order/resume?modules={module}&node={node}"),
    "start": ("command.start", "/order/start?modules={module}&node={node}"),
    "ready": ("command.ready", "/order/ready?node={node}"),
    "alone": ("command.alone", "/order/alone?node={node}"),
    "confirm": ("config.keep_it", "/configuration"),
    "third-vote": ("command.third", "/order/third-vote"),
}
"""What the commands in problems are in the console: a label and a page."""


@dataclass(frozen=True, slots=True)
class BrowserTab:
    """What a browser shows of a page in its tab. `icon` is good, warn or bad."""

    title: str
    icon: str


def tab(seen: Seen, title: str) -> BrowserTab:
    """On every page: the verdict of `farmctl status` on the whole cluster, before the page's own `title`."""
    if not seen.health.is_healthy:
        return BrowserTab(say("page.unhealthy", title=title), "bad")
    has_warning = any(answer.tone in ("bad", "warn") for answer in answers(seen)) or bool(seen.problems())
    return BrowserTab(say("page.healthy", title=title), "warn" if has_warning else "good")


def answers(seen: Seen) -> list[Statement]:
    """The three answers."""
    if not seen.status["members"]:
        return [Statement("down", "warn", say("overview.no_cluster"), say("overview.no_cluster_detail"))]
    return [_who_serves(seen), _is_data_safe(seen), _what_next(seen)]


def titles(seen: Seen, state: ServiceState) -> list[str]:
    """Return the titles of the services with this verdict."""
    return [one.title for one in services(seen) if one.name in seen.health.named(state)]


def at_risk(seen: Seen, node: str) -> list[str]:
    """Return the titles of the services that the failure of `node` may stop."""
    fates = ((one.title, seen.health.of(one.name).if_fails.get(node)) for one in services(seen))
    return [title for title, fate in fates if fate and not fate.goes_on]


def fate_text(health: ServiceVerdict, node: str) -> str:
    """Say what the failure of `node` does to a service; "" if that node neither serves it nor is ready to."""
    other = next((one for one in health.if_fails if one != node), "")
    return say(f"nodepage.{health.if_fails[node]}", node=other) if node in health.if_fails else ""


def _who_serves(seen: Seen) -> Statement:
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
        says = say("overview.stopped" if len(stopped) == 1 else "overview.stopped_many", names=some(stopped))
        return Statement("ready", "", says, say("overview.stopped_detail", running=detail))
    if lost:
        detail = say("overview.lost_detail", node=_names(lost), state=state_of(lost[0], seen.at))
        return Statement("served", "warn", say("overview.still_running"), detail)
    risky = titles(seen, ServiceState.AT_RISK)
    if not seen.health.is_healthy:
        says = say("overview.risky", names=some(risky)) if risky else say("overview.running")
        return Statement("served", "warn", says, say("overview.unhealthy", why=seen.health.summary))
    if risky:
        detail += f" {say('overview.risky', names=some(risky))}."
    if slow := {one.node for row in seen.rows.values() for one in row.nodes if one.state is NodeStanding.SLOW}:
        return Statement("served", "warn", say("overview.slow", nodes=some(sorted(slow))), detail)
    return Statement("served", "warn" if risky else "good", say("overview.running"), detail)


def without_quorum(seen: Seen) -> Statement:
    """The server that was asked may not serve."""
    present, whole, needed = seen.votes
    detail = say("overview.no_quorum_detail", present=present, all=whole, needed=needed)
    return Statement("down", "bad", say("overview.no_quorum", node=seen.asked), detail, runbook="no-quorum")


def _is_data_safe(seen: Seen) -> Statement:
    replicas = [one for one in pairs(seen) if not one.is_new]
    if doubts := [found for one in replicas if (found := doubt(seen, one) or _missing(one)) is not None]:
        return min(doubts, key=lambda one: one.tone != "bad")
    if not replicas:
        return _may_one_fail(seen)
    if unknown := _unknown_data(seen):
        return unknown
    if lags := next((one for one in replicas if one.ack == "async"), None):
        return lagging(lags)
    detail = "overview.safe_detail" if all(one.ack == "strict" for one in replicas) else "overview.durable_detail"
    return Statement(
        "copies2", "good", say("overview.safe"), say(detail, names=", ".join(one.name for one in replicas))
    )


def doubt(seen: Seen, replicas: ReplicaPair) -> Statement | None:
    """What speaks against the data of a mirror, besides that a second replica is missing; None if nothing does."""
    name = replicas.name
    if not replicas.reports:
        detail = say("data.no_answer_detail", nodes=some(replicas.servers))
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
    """The replicas are in sync, but writes do not wait for the second one."""
    detail = say("module.data_safe_detail", node=replicas.second, has=replicas.second_has)
    return Statement("copies2", "", say("data.lags", name=replicas.name), detail)


def _missing(replicas: ReplicaPair) -> Statement | None:
    if replicas.in_sync:
        return None
    why = f": {replicas.why}" if replicas.why else ""
    detail = say("overview.replica_missing_detail", name=replicas.name, node=replicas.holder, why=why)
    return Statement("copies1", "warn", say("overview.replica_missing"), detail)


def _unknown_data(seen: Seen) -> Statement | None:
    """Two servers that do not answer may have a mirror without a module: no other server knows of that."""
    if len(mute := [member for member in seen.nodes if seen.of(member["name"]) is None]) < 2:
        return None
    return Statement("copies1", "warn", say("overview.unknown", nodes=_names(mute)), say("overview.unknown_detail"))


def no_spare_vote(seen: Seen) -> str:
    """The votes, and what follows if one more is lost."""
    present, whole, needed = seen.votes
    return say("overview.none_may_fail_detail", present=present, all=whole, needed=needed)


def _may_one_fail(seen: Seen) -> Statement:
    """The second answer of a cluster without mirrors."""
    living = seen.living
    if seen.may_lose_one:
        for node in (member["name"] for member in living):
            if names := at_risk(seen, node):
                says = say("overview.at_risk", node=node, services=some(names))
                return Statement("copies1", "warn", says, say("overview.at_risk_detail"))
        if cause := next((one.why for one in seen.health.services if one.why), ""):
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
    """What to do about the servers that fell silent; None if none did."""
    if not (lost := seen.lost):
        return None
    name = lost[0]["name"]
    # A server that is cut off hears nobody, however healthy the others are.
    says = say("nodepage.switch_on" if seen.has_lease(seen.asked) else "overview.look_at", node=_names(lost))
    detail = say("nodepage.switch_on_detail" if len(lost) == 1 else "overview.switch_on_many")
    act = (say("overview.look_node", node=name), node_href(name))
    return Statement("next", "", says, detail, act, "node-lost" if seen.has_lease(seen.asked) else "")


def _loss_comes_first(seen: Seen) -> bool:
    """Whether a server is lost, and no service is down for another reason."""
    outages = [cause.problem for cause in seen.causes if cause.impact is Impact.DOWN]
    has_other = seen.has_lease(seen.asked) and any(problem in outages for _, problem in urgent(seen))
    return bool(seen.lost) and not has_other


def _what_next(seen: Seen) -> Statement:
    if _loss_comes_first(seen) and (loss := after_a_loss(seen)) is not None:
        return loss
    if new := next((one for one in pairs(seen) if one.is_new), None):
        service = next(one for one in services(seen) if one.name == new.name)
        act = (say("overview.look_node", node=new.name), service.href)
        return Statement("next", "", say("data.whose", name=new.name), say("data.whose_detail"), act)
    if problems := urgent(seen):
        return to_repair(seen, *problems[0])
    if len(seen.nodes) == 1:
        detail = say("overview.add_second_detail", node=seen.asked)
        act = (say("overview.add_server"), "/add/server")
        return Statement("next", "", say("overview.add_second"), detail, act)
    return Statement("done", "", say("overview.nothing_to_do"), say("overview.nothing_detail"))


def urgent(seen: Seen) -> list[tuple[str, ProblemData]]:
    """The problems that need somebody: not that a server is lost, or that a replica catches up, which answers say."""
    busy = {one.name for one in pairs(seen) if one.catches_up}
    return [
        (node, one)
        for node, one in seen.problems()
        if not seen.only_says_lost(one) and (one["severity"] == "error" or one.get("module") not in busy)
    ]


def to_repair(seen: Seen, node: str, problem: ProblemData, here: str = "") -> Statement:
    """What `node` says is wrong: one command with one button. The page `here` needs no way to itself."""
    act = remedy_link(seen, node, problem)
    text = seen.sentence(with_node_name(node, problem["text"]), problem.get("module", ""))
    return Statement("next", "", text, _how(problem), None if act[1] == here else act, problem.get("runbook", ""))


def _how(problem: ProblemData) -> str:
    """What to do besides pressing the button, which is there instead of a command of farmctl."""
    if problem.get("order") in _CLICKS:
        return say(f"remedy.{problem['order']}")
    return "" if problem.get("order") == "look" else ended(problem["next_step"])


def remedy_link(seen: Seen, node: str, problem: ProblemData) -> tuple[str, str]:
    """The page for the command that helps; else that of the module that the problem speaks of, or of the server."""
    module = problem.get("module", "")
    if problem.get("order") in _CLICKS:
        label, href = _CLICKS[problem["order"]]
        return say(label), href.format(module=quote(module, safe=""), node=quote(problem.get("node", node), safe=""))
    modules = (one for one in services(seen) if one.kind is ServiceKind.MODULE)
    about = next((one for one in modules if one.name == module), None)
    node = next(filter(seen.member, problem.get("about", ())), node)
    name, href = (node, node_href(node)) if about is None else (about.title, about.href)
    return say("overview.look_node", node=name), href


def other_problems(seen: Seen) -> list[Statement]:
    """What is wrong besides what the third answer says."""
    new = {one.name for one in pairs(seen) if one.is_new}
    problems = [one for one in urgent(seen) if one[1].get("module") not in new]
    tones = {"error": "bad", "warning": "warn"}
    found = [replace(to_repair(seen, *one), mark="down", tone=tones[one[1]["severity"]]) for one in problems]
    return found if _loss_comes_first(seen) or new else found[1:]


def board(seen: Seen) -> dict[str, object]:
    """Modules in rows, servers in columns."""
    columns = [
        {
            "name": member["name"],
            "down": member["state"] in SILENT,
            "note": state_of(member, seen.at),
            "href": node_href(member["name"]),
        }
        for member in seen.nodes
    ]
    rows = [{"service": one, "slabs": list(slabs(seen, one).values())} for one in services(seen)]
    return {"columns": columns, "rows": rows}


def planned(seen: Seen) -> list[dict[str, Any]]:
    """Commands for later, the next one first, with the server that gives each."""
    statuses = ((node, said) for node in seen.events if (said := seen.of(node)) is not None)
    commands = [{**one, "node": node} for node, said in statuses for one in said.get("planned", ())]
    return sorted(commands, key=lambda one: one["at"])


def votes(seen: Seen) -> list[str]:
    """Witnesses, and how many votes are there."""
    witnesses = [member["name"] for member in seen.status["members"] if member["role"] == Role.WITNESS]
    said = [say("overview.witness", name=", ".join(witnesses))] if witnesses else []
    present, whole, _ = seen.votes
    return [*said, say("overview.votes", present=present, all=whole)] if whole else said


def idle_vips(seen: Seen) -> list[str]:
    """The VIPs that no rule names, so that the board does not show them."""
    named = {rule["vip"] for rule in seen.status["rules"]}
    return [vip for vip in seen.status["vips"] if vip not in named]


def may_choose_tiebreaker(seen: Seen) -> bool:
    """Whether two servers can have a store that decides between them."""
    return sum(member["voter"] for member in seen.status["members"]) == 2


def node_href(name: str) -> str:
    """A node's page."""
    return f"/nodes/{quote(name, safe='')}"


def _names(members: list[MemberData]) -> str:
    return some([member["name"] for member in members])
