# SPDX-License-Identifier: Apache-2.0
"""Asks other nodes for the state of their mirror modules, so that `farmctl status` shows these on any server.

farmctl asks each node separately, as the console does, because farmd's own status must never wait for another server.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from farmd.base.errors import FarmError
from farmd.base.phrases import with_node_name
from farmd.findings.catalogue.mirrors import SPLIT_BRAIN
from farmd.findings.verdict import HealthVerdict, is_explained, verdict
from farmd.model.nodes import SILENT, MemberState

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus, ModuleData, ProblemData
    from farmd.operations.clients import Clients

    Said = Mapping[str, FarmStatus | str]
    """By node: its status, or why it gave none."""

_ASK_S = 2.0


def _state_of(node: str, state: str) -> str:
    return f"{node} has left" if state == MemberState.LEFT else f"{node} is {state}"


def ask_pairs(cluster: Clients, status: FarmStatus) -> Said:
    """Get the status of each other node that has a mirror module. Nodes without heartbeats are not asked."""
    named = {node for nodes in status.get("pairs", {}).values() for node in nodes}
    others = [one for one in status["members"] if one["name"] in named and not one["self"]]
    said: dict[str, FarmStatus | str] = {one["name"]: _state_of(one["name"], one["state"]) for one in others}
    if not (heard := [one["name"] for one in others if one["state"] not in SILENT]):
        return said

    def ask(node: str) -> FarmStatus | str:
        try:
            return replace(cluster, node=node, timeout_s=min(cluster.timeout_s, _ASK_S)).client().status().data
        except FarmError as error:
            return f"{node} cannot be asked: {error.cause}"

    from concurrent.futures import ThreadPoolExecutor

    with ThreadPoolExecutor(len(heard)) as workers:
        return said | dict(zip(heard, workers.map(ask, heard), strict=True))


def verdict_with(status: FarmStatus, said: Said) -> HealthVerdict:
    """Whether the cluster is healthy, by `status` and by what the nodes of its mirror modules have said."""
    return verdict(status, (there for there in said.values() if not isinstance(there, str)))


def modules_of(status: FarmStatus, said: Said) -> Iterator[tuple[str, str, ModuleData | str]]:
    """Yield (module name, node, data) for mirror modules on other nodes. If there are no data, a text says why."""
    for name, nodes in status.get("pairs", {}).items():
        for node in (node for node in nodes if node in said):
            if isinstance(there := said[node], str):
                yield name, node, there
            else:
                found = (one for one in there.get("modules", ()) if one["name"] == name)
                yield name, node, next(found, f"farmd on {node} does not manage it")


def with_their_problems(me: str, status: FarmStatus, said: Said) -> FarmStatus:
    """`status` plus the problems that other nodes report about their mirror modules, without duplicates."""
    if is_explained(status):
        return status
    theirs = [
        (node, problem)
        for node, there in said.items()
        if not isinstance(there, str)
        for problem in there["problems"]
        if node in status["pairs"].get(problem.get("module", ""), ())
    ]
    known = {with_node_name(me, one["text"]) for one in status["problems"]}
    more: list[ProblemData] = []
    for node, problem in sorted(theirs, key=lambda one: one[1]["severity"] != "error"):
        if (text := with_node_name(node, problem["text"])) not in known:
            known.add(text)
            step = problem["next_step"]
            if not SPLIT_BRAIN.matches(problem):  # That remedy is for both servers.
                step = f"On {node}: {step}"
            more.append(problem | {"text": f"{node} says: {text}", "next_step": step})
    return {**status, "problems": [*status["problems"], *more]}


def primary_of(cluster: Clients, module: str) -> str:
    """The other node that runs a mirror module now; "" if none says so."""
    status = cluster.client().status().data
    for name, node, there in modules_of(status, ask_pairs(cluster, status)):
        if name == module and not isinstance(there, str) and there["state"] in ("PRIM", "ALONE"):
            return node
    return ""
