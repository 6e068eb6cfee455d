# SPDX-License-Identifier: Apache-2.0
"""Merges the problems that several nodes report into one list. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from farmd.base.phrases import some_of, with_node_name
from farmd.findings.catalogue.balancing import NODE_FAILS_CLIENTS
from farmd.findings.catalogue.health import NODE_UNAVAILABLE, SERVICE_STOPPED
from farmd.findings.catalogue.members import NO_LEASE
from farmd.findings.catalogue.mirrors import SPLIT_BRAIN
from farmd.findings.catalogue.sync import SYNC_LOCAL_CHANGE
from farmd.findings.catalogue.traffic import (
    NETWORK_CUT_OFF,
    NO_LISTENER,
    NO_LISTENER_ANYWHERE,
    PEER_CANNOT_SERVE,
    ROLL_ELSEWHERE,
    ROLL_UNDER_WAY,
)
from farmd.findings.finding import Severity
from farmd.findings.serving import Serving

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus, ProblemData


def merged_problems(statuses: Mapping[str, FarmStatus], unserved: Sequence[Serving] = ()) -> list[ProblemData]:
    """Return the problems of all nodes, errors first. Those that differ only in their server stand once."""
    reports = [(node, one) for node, status in statuses.items() for one in _problems_of(status)]
    reports += _assumed_turns(statuses)
    problems = [one for _, one in reports]
    reports = [(node, one) for node, one in reports if not (PEER_CANNOT_SERVE.matches(one) and ejection(one, problems))]
    reports = [(node, one) for node, one in reports if not is_planned(one, problems, node)]
    for service in unserved:
        reports = list(_behind_outage(service, reports))
    reports.sort(key=lambda report: report[1]["severity"] != Severity.ERROR)
    # These name their nodes, whoever reports them.
    of_peers = {
        one["text"] for _, one in reports if "node" in one or {"peer", "serving"} & one.get("values", {}).keys()
    }
    equal: dict[tuple[str, str], list[tuple[str, str, ProblemData]]] = {}
    for node, one in reports:
        text = with_node_name(node, one["text"]) if len(statuses) > 1 else one["text"]
        server = "" if text in of_peers else one.get("values", {}).get("server", node)
        step = one["next_step"].replace(server, "") if server else ""  # Two replicas may each need another command.
        equal.setdefault((text.replace(server, ""), step), []).append((node, server, one | {"text": text}))
    return [_as_one(each, len(statuses)) for each in equal.values()]


def ejection(of_peer: ProblemData, problems: Sequence[ProblemData]) -> ProblemData | None:
    """Return why a node takes no clients, if it fails them or is cut off. Heartbeats say only that it takes none."""
    subject = ([of_peer["values"].get("peer")], of_peer.get("module"))
    failing = (one for one in problems if NODE_FAILS_CLIENTS.matches(one) and one["values"]["is_out"])
    found = (*failing, *filter(NETWORK_CUT_OFF.matches, problems))
    return next((one for one in found if (subjects(one, ""), one.get("module")) == subject), None)


def is_planned(problem: ProblemData, problems: Sequence[ProblemData], reporter: str = "") -> bool:
    """Return whether a problem only says that a node does not serve during its turn in a rolling operation."""
    if not any(kind.matches(problem) for kind in (PEER_CANNOT_SERVE, NODE_UNAVAILABLE, NO_LISTENER)):
        return False
    return has_turn(problem.get("values", {}).get("peer", reporter), problem.get("module", ""), problems)


def has_turn(node: str, group: str, problems: Sequence[ProblemData]) -> bool:
    """Return whether a rolling operation keeps the clients of `group` away from `node`."""
    turns = (one["values"] for one in problems if ROLL_UNDER_WAY.matches(one))
    return any(turn["server"] == node and group in turn["groups"] for turn in turns)


def subjects(problem: ProblemData, reporter: str) -> list[str]:
    """Return the nodes on which something is wrong. A problem that names none is about the node that reports it."""
    values = problem.get("values", {})
    named = problem.get("node") or values.get("server") or values.get("peer") or values.get("away")
    if "standby" in problem.get("code", ""):
        named = values.get("standby", named)
    if not named or NO_LEASE.matches(problem):
        return [reporter]
    return named if isinstance(named, list) else [str(named)]


def _assumed_turns(statuses: Mapping[str, FarmStatus]) -> Iterator[tuple[str, ProblemData]]:
    """Yield the turn of a node that was not asked: it is the only one without clients during a rolling operation."""
    for node, status in statuses.items():
        for roll in status.get("rolling", ()):
            away = {
                member["name"]
                for member in status["members"]
                for share in member["groups"]
                if share["group"] in roll["groups"] and "hindrance" in share and not share["effective_weight"]
            }
            if len(away) == 1 and away.isdisjoint(statuses):
                yield node, ROLL_ELSEWHERE(**roll, server=away.pop()).as_problem()


def _behind_outage(service: Serving, reports: list[tuple[str, ProblemData]]) -> Iterator[tuple[str, ProblemData]]:
    """Yield `reports`, with each cause of an outage once. A single node knows only that some clients are refused."""
    own = [(node, one) for node, one in reports if one.get("module") == service.name]
    explained = {node for node, one in own if not PEER_CANNOT_SERVE.matches(one)}
    closed = {node: one["values"] for node, one in own if NO_LISTENER.matches(one) and "since" in one["values"]}
    for node, one in reports:
        values = one.get("values", {})
        if one.get("module") != service.name or not (NO_LISTENER.matches(one) or PEER_CANNOT_SERVE.matches(one)):
            yield node, one
        elif service.is_stopped:
            yield node, SERVICE_STOPPED(module=service.name).as_problem()
        elif PEER_CANNOT_SERVE.matches(one):
            if values["peer"] not in explained:
                yield node, one | {"text": PEER_CANNOT_SERVE(**values | {"is_refused": False}).text}
        elif "since" in values:
            since = {name: each["since"] for name, each in closed.items() if each["rules"] == values["rules"]}
            merged = NO_LISTENER_ANYWHERE(**values | {"serving": list(since), "since": max(since.values())})
            yield node, merged.as_problem() | {"next_step": one["next_step"]}
        else:
            yield node, one


def _problems_of(status: FarmStatus) -> Iterator[ProblemData]:
    """Yield a node's problems. An unpublished deletion is an error: that node's clients miss the files."""
    paths = (path for one in status.get("sync", ()) for path in one["paths"] if path["state"] == "current")
    deleted = {path["path"] for path in paths if any(change["kind"] == "removed" for change in path["changes"])}
    for one in status["problems"]:
        is_deletion = SYNC_LOCAL_CHANGE.matches(one) and one["values"]["path"] in deleted
        yield one | {"severity": Severity.ERROR} if is_deletion else one


def _as_one(reports: list[tuple[str, str, ProblemData]], node_count: int) -> ProblemData:
    """Word equal problems as one. Each report has the node that made it, and the server that it is about."""
    nodes = sorted({node for node, _, _ in reports})
    _, first, problem = min(reports, key=lambda report: report[1])
    text = problem["text"]
    step = problem["next_step"]
    if first in text:
        others = sorted({server for _, server, _ in reports} - {first})
        text += f" (also on {some_of(others)})" if others else ""
        if others and "server" in problem.get("values", ()):
            step += f". Do the same on {some_of(others)}"
    elif len(nodes) < node_count:
        text = f"{some_of(nodes)} {'say' if nodes[1:] else 'says'}: {text}"
    # The remedy of a split brain is for both servers. That of a module may mention its node without being for it.
    says_where = SPLIT_BRAIN.matches(problem) or (nodes[0] in step and "module" not in problem)
    if len(nodes) == 1 < node_count and step and not says_where:
        step = f"On {nodes[0]}: {step}"
    about = sorted({subject for node, _, one in reports for subject in subjects(one, node)})
    return problem | {"text": text, "next_step": step, "reported_by": nodes, "about": about}
