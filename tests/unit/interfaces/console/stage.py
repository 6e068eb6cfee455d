# SPDX-License-Identifier: Apache-2.0
"""Cluster states that a lab does not reach in seconds, behind the real console: each as every node would tell it.

`python -m tests.unit.interfaces.console.stage SCENE` serves one at http://localhost:4808, for `admin` with `correct
horse`.
"""

from __future__ import annotations

import asyncio
import math
import socket
import ssl
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, cast

from starlette.requests import Request
from starlette.responses import Response

from farmd.base.clock import utc_text
from farmd.base.errors import BadRequest
from farmd.base.findings.catalogue.probes import PROBE_UNANSWERED
from farmd.base.net.httpd import ClientLimits, HttpServer
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.routes import ApiRoute
from farmd.model.answers import (
    CatalogueData,
    CheckData,
    FarmStatus,
    GroupShare,
    LeaseData,
    MemberData,
    MirrorData,
    ModuleData,
    Operation,
    OutputData,
    PlanData,
    RuleData,
)
from farmd.model.measured.traffic import DEADLINES_MS, RuleTraffic
from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk
from farmd.model.runtime.callers import AccessRole
from farmd.model.storydata import BudgetPart, StoryCell, StoryData, StoryRow
from farmd.modules.templates.catalogue import entries
from tests.support.problems import made_up
from tests.unit.fake_farmd import farm_status
from tests.unit.interfaces.console.browsing import Site

NODES = ("node1", "node2", "node3", "node4")
MACHINE = {"up_since": "2026-12-17T07:48:00Z", "load": 0.61, "cores": 8, "version": "1.0", "kernel": "6.1.0"}
MACHINE |= {"memory_bytes": 32 << 30, "memory_used_bytes": 9 << 30, "disk_bytes": 500e9, "disk_used_share": 0.61}
_LIMITS = ClientLimits(connections=512, patience_s=60, waits_for_answers=True)
_SINCE = "2026-12-17T03:12:00.000Z"
_LOST_S = 240
_VIPS = {"website": "192.0.2.100", "shopdb": "192.0.2.101", "nfs": "192.0.2.102", "report-job": ""}
_PAIRS = {"shopdb": ("node1", "node2"), "nfs": ("node3", "node4")}
_FATES = (("serves", "serves"), ("gone", "silent"))
_PORTS = {"website": 443, "shopdb": 5432, "nfs": 2049}


class Cluster:
    """Four servers with a module of each mode; what each of them says of itself lies open."""

    def __init__(self) -> None:
        self.said: dict[str, FarmStatus] = {name: self._status(name) for name in NODES}
        for name in NODES:
            self.have(name, "website", "farm", "UP", "Ready")
            self.have(name, "report-job", "light", "SECOND", "Ready")
        self.have("node2", "shopdb", "mirror", "PRIM", "Ready")
        self.have("node1", "shopdb", "mirror", "SECOND", "Ready")
        self.have("node3", "nfs", "mirror", "PRIM", "Ready")
        self.have("node4", "nfs", "mirror", "SECOND", "Ready")
        self.have("node3", "report-job", "light", "ALONE", "Ready")

    def _status(self, node: str) -> FarmStatus:
        status = farm_status()
        rules = [
            RuleData(
                name=name, vip=_VIPS[name], protocol="tcp", port=port, ports=str(port), affinity="client-ip", group=name
            )
            for name, port in _PORTS.items()
        ]
        rules.insert(1, RuleData(**rules[0] | {"name": "website-v6", "vip": "2001:db8::100"}))
        members = [self._member(number, name, node) for number, name in enumerate(NODES)]
        more = {"farm": "riverside", "members": members, "groups": list(_VIPS), "rules": rules, "modules": []}
        more["vips"] = [rule["vip"] for rule in rules]
        pairs = {name: list(nodes) for name, nodes in _PAIRS.items()}
        return cast(FarmStatus, {**status, **more, "pairs": pairs, "machine": [MACHINE]})

    def _member(self, number: int, name: str, asked: str) -> MemberData:
        shares = {"website": 0.25, "shopdb": float(name == "node2"), "nfs": float(name == "node3")}
        groups = [
            GroupShare(group=group, weight=100, effective_weight=100, buckets=int(share * 4096), share=share)
            for group, share in shares.items()
        ]
        return MemberData(
            name=name,
            address=f"192.0.2.{11 + number}",
            number=number,
            role="node",
            voter=True,
            self=name == asked,
            state="up",
            since=_SINCE,
            last_heard_seconds=0.05,
            groups=groups,
            connections=400 + 3 * number,
            held_connections=0,
        )

    def have(self, node: str, name: str, mode: str, state: str, readiness: str, **more: Any) -> None:
        """Node `node` has this module in this state."""
        unit, said = f"service.{name}@15-main", f"{name} at {_VIPS[name]}:5432 takes clients"
        checks = [
            CheckData(resource=f"tcp.{name}", state="up", text="answers", took_ms=[1.5, 2.0, 1.0, 4.0]),
            CheckData(resource=unit, state="up", text=said),
        ]
        data = ModuleData(
            name=name,
            mode=mode,
            state=state,
            readiness=readiness,
            since=_SINCE,
            wanted=True,
            serving=readiness == "Ready" and state != "SECOND",
            waits_for="",
            trouble="",
            restarts=0,
            services=[name],
            vips=[_VIPS[name]] if _VIPS[name] else [],
            checks=checks if readiness == "Ready" else [],
            decisions=[],
            paused=False,
            at_boot="auto",
        )
        others = [one for one in self.said[node].get("modules", []) if one["name"] != name]
        self.said[node]["modules"] = [*others, ModuleData(**data | more)]  # type: ignore[typeddict-item]
        if mode == "mirror":
            self._replica(node, name, state)

    def _replica(self, node: str, name: str, state: str) -> None:
        """The mirror below a module in this state."""
        peer = str(11 + NODES.index(_PAIRS[name][_PAIRS[name][0] == node]))
        role = {"PRIM": "primary", "ALONE": "primary", "SECOND": "secondary"}.get(state, "waiting")
        why = "" if state in ("PRIM", "SECOND") else f"{_PAIRS[name][_PAIRS[name][0] == node]} is lost"
        report = MirrorData(
            name=name,
            role=role,
            in_sync=state in ("PRIM", "SECOND"),
            directory=f"/srv/{name}",
            why=why,
            wanted=True,
            serving=role != "waiting",
        )
        number = 1 + (node == _PAIRS[name][1])
        link = {"address": f"192.0.2.{peer}:4810", "connected": not why}
        more = {"node": number, "consistent": role != "waiting", "peer": link}
        others = [one for one in self.said[node].get("mirrors", []) if one["name"] != name]
        self.said[node]["mirrors"] = [*others, MirrorData(**report | more)]  # type: ignore[typeddict-item]

    def lose(self, *lost: str) -> None:
        """These servers fall silent; the others share their clients of the website."""
        for node in lost:
            del self.said[node]
        share = 1 / len(self.said)
        for status in self.said.values():
            for member in status["members"]:
                is_lost = member["name"] in lost
                if is_lost:
                    member["state"], member["last_heard_seconds"] = "failed", 240.0
                    text, step = f"{member['name']} is failed", "See whether its farmd runs"
                    problem = made_up("error", text, step, node=member["name"])
                    status["problems"].append(problem)
                for group in member["groups"]:
                    if is_lost or group["group"] == "website":
                        group["share"] = 0.0 if is_lost else share
                        group["buckets"] = int(4096 * group["share"])


def close_website(cluster: Cluster, *nodes: str) -> None:
    """A firewall on these servers drops the website's clients, and all servers know it."""
    closed = [PROBE_UNANSWERED(server=node, vip=_VIPS["website"], protocol="tcp", port=443) for node in nodes]
    for status in cluster.said.values():
        status["problems"] += [one.as_problem() for one in closed]


def visit_website(cluster: Cluster, *, slow=(), failing=(), clients: int = 20, slow_ms: int = 300) -> None:
    """Each server has had 100 requests in ten seconds, of 20 ms; of `slow_ms` if it is `slow`."""
    for node, status in cluster.said.items():
        took_ms = slow_ms if node in slow else 20
        answers = tuple(100 * (step == took_ms.bit_length()) for step in range(15))
        counted = RuleTraffic(50, 10**4, 10**6, 0, 100 * (node in failing), 0, answers, 100_000 * took_ms, 100)
        votes = {f"late_{late_ms}_ms": [clients * (took_ms > late_ms), clients] for late_ms in DEADLINES_MS}
        votes["error"] = [clients * (node in failing), clients]
        status["traffic"] = [counted.as_data("website", 10) | {"clients": votes}]


def calm(_: Cluster) -> None:
    """All is well."""


def dead(cluster: Cluster) -> None:
    """A server that had the replica of a database is gone."""
    cluster.lose("node1")
    cluster.have("node2", "shopdb", "mirror", "ALONE", "Ready")
    at = utc_text(datetime.now(UTC) - timedelta(seconds=_LOST_S))
    for status in cluster.said.values():
        status["members"][0]["since"] = at
    parts = ((500, "Make sure that nobody else runs it"), (20, "Start it"), (380, "Check that it is healthy"))
    story = StoryData(
        id="1",
        at=at,
        about="shopdb",
        nodes=["node2"],
        text="shopdb moved to node2, because node1 fell silent. Clients waited 0.9 s.",
        cause="node1 fell silent",
        is_over=True,
        ordered=False,
        needs_help=False,
        waited_ms=900,
        budget=[BudgetPart(ms=ms, what=what) for ms, what in parts],
        columns=list(NODES),
        rows=[],
        silent=["node1"],
    )
    cluster.said["node2"]["stories"] = [story]


def unsafe(cluster: Cluster) -> None:
    """The server with the newest data of a database is gone, and the other replica is old."""
    cluster.lose("node2")
    why = "its replica is not up to date: node2 has newer data"
    cluster.have("node1", "shopdb", "mirror", "WAIT", "NotReady", waits_for=why)


def dark(cluster: Cluster) -> None:
    """Too few servers are left: nobody may serve."""
    shares = {member["name"]: [dict(one) for one in member["groups"]] for member in cluster.said["node1"]["members"]}
    cluster.lose("node2", "node3", "node4")
    status = cluster.said["node1"]
    for member in status["members"]:  # The last view that was agreed stays in what is shown.
        member["groups"] = [GroupShare(**one) for one in shares[member["name"]]]  # type: ignore[typeddict-item]
    status["lease"] = LeaseData(left_seconds=0.0, valid=False)
    text = "node1 serves nobody, as it has no lease: its filter accepts nothing"
    step = "Start node2, node3 and node4. Only if they are off for good, run `farmctl undrain node1 --alone`"
    status["problems"].insert(0, made_up("error", text, step, order="alone"))


SCENES: dict[str, Callable[[Cluster], None]] = {one.__name__: one for one in (calm, dead, unsafe, dark)}


class Stage(Site):
    """The console of node1, or of the first server that is left."""

    def __init__(self, folder: Path, scene: str) -> None:
        paths = (
            ApiRoute("/v1/nodes/{node}/status", "FarmStatus", self._of_node),
            ApiRoute("/v1/nodes/{node}/events", "EventList", self._no_events),
            ChangeRoute("/v1/modules/{module}/{verb}", "Operation", self._prepare, least=AccessRole.CONTROL),
            ChangeRoute("/v1/mirrors/{name}/{verb}", "Operation", self._prepare),
            ChangeRoute("/v1/operations", "OperationProgress", self._prepare_operation, least=AccessRole.CONTROL),
            ApiRoute("/v1/operations/{operation}", "OperationProgress", self._operation, least=AccessRole.CONTROL),
            ApiRoute("/v1/operations/{operation}/{verb}", "Operation", self._steer, "POST", AccessRole.CONTROL),
            ApiRoute("/v1/nodes/{node}/modules/{module}/output", "ModuleOutput", self._output),
            ApiRoute("/v1/nodes/{node}/modules/{module}/journal", "ModuleJournal", self._journal),
            ApiRoute("/v1/stories/{id}", "Story", self._story),
            ApiRoute("/v1/upgrade", "Upgrade", self._upgrade),
            ApiRoute("/v1/nodes/{node}/upgrade", "Upgrade", self._upgrade),
            ApiRoute("/v1/history", "ConnectionHistory", self._history),
            ApiRoute("/v1/catalogue", "ModuleCatalogue", self._catalogue),
            ApiRoute("/v1/nodes/{node}/catalogue", "ModuleCatalogue", self._catalogue),
            ApiRoute("/v1/nodes/{node}/catalogue/{module}", "ModulePlan", self._plan, "POST", is_command=False),
            ApiRoute("/v1/nodes/{node}/{path:path}", "", self._forward, "POST", AccessRole.MONITOR, is_command=False),
        )
        super().__init__(folder, paths)
        self.loss = "stale"
        """What has to be accepted before an old replica serves."""
        self.record = {"ident": "1", "what": "restart of website", "by": "ops", "phase": "running", "order": {}}
        """That of the one operation."""
        self.cluster = Cluster()
        SCENES[scene](self.cluster)
        self.farm.name = next(iter(self.cluster.said))
        self.farm.current = self.cluster.said[self.farm.name]
        self.farm.log.append("module.ready", "website is ready", {})

    async def _forward(self, request: Request, node: str, path: str) -> Response:
        """The one farmd answers for all nodes."""
        headers = {"authorization": request.headers["authorization"], "as-node": node}
        answer = await self.ask("POST", f"/v1/{path}", headers, await request.body())
        return Response(answer.body, answer.status)

    async def _prepare(self, request: Request, verb: str, *, repair: bool = False) -> Prepared:
        """An old replica serves only if somebody accepts the loss."""
        command = {"node": request.headers.get("as-node", self.farm.name), **request.path_params}
        command |= {"repair": True} if repair else {}
        is_promotion = verb in ("prim", "promote")
        risks = (Risk(self.loss, "Whatever was acknowledged since 03:12 is lost", Needs.CODE),) * is_promotion
        plan = ChangePlan(f"Do {verb}", (PlanStep(verb, "It is done"),), risks)
        return Prepared(plan, partial(self._run, command))

    async def _run(self, command: dict[str, Any]) -> Operation:
        self.commands.append(command)
        return Operation(accepted=True, text="done")

    async def _prepare_operation(self, *, kind: str, order: dict[str, Any]) -> Prepared:
        async def begin() -> dict[str, Any]:
            self.commands.append({"kind": kind, **order})
            return await self._operation()

        return Prepared(ChangePlan(f"Begin a {kind}", (PlanStep(kind, "One node after the other"),)), begin)

    async def _operation(self) -> dict[str, Any]:
        record = self.record | {"leader": self.farm.name}
        return {"record": record, "holds_lock": True, "steps": [{"text": "node2 <b>restarts"}]}

    async def _steer(self, operation: str, verb: str) -> Operation:
        return await self._run({"operation": operation, "verb": verb})

    async def _catalogue(self, request: Request) -> CatalogueData:
        """MariaDB runs on node3, and no module has it."""
        known = entries()
        here = {"mariadb": "mariadb"} if request.path_params.get("node") == "node3" else {}
        titles, modes = {one.name: one.title for one in known}, {one.name: one.mode for one in known}
        return CatalogueData(modules=titles, modes=modes, here=here)

    async def _plan(self, request: Request) -> PlanData:
        """As farmd's own; its refusals speak of farmctl's options."""
        body = await request.json()
        self.commands.append({**request.path_params, **body})
        if not body["directories"]:
            raise BadRequest("mariadb", "it does not say where its data are", "Add --directory PATH")
        text = f'mode = "mirror"\nnodes = ["node3", "{body["with"]}"]\ndirectories = ["{body["directories"]}"]\n'
        return PlanData(text=text, notes=["mariadb listens on no external port now"], starts_in_seconds=1.1)

    async def _journal(self, _: Request) -> dict[str, Any]:
        return {"lines": [{"at": _SINCE, "process": "web", "text": "<script>"}], "end": "", "has_more": False}

    async def _output(self, _: Request) -> OutputData:
        return OutputData(runs=["start_both"], run="start_both", text="line after line " * 30, end=480)

    async def _story(self, _: Request) -> StoryData:
        """The one of scene `dead`; of 64 servers 62 only looked on."""
        (story,) = self.cluster.said["node2"]["stories"]
        names = [f"node{number}" for number in range(1, 65)]
        serves, gone = (StoryCell(state=state, word=word, rows=1) for state, word in _FATES)
        cells: list[list[StoryCell | None]] = [[serves] * 64, [gone, *[None] * 63]]
        who = ", ".join(names[1:])
        rows = [StoryRow(at_ms=500, lasts_ms=500, who=who, what="view 7 started", cells=one) for one in cells]
        return StoryData(**{**story, "columns": names, "rows": rows})

    async def _upgrade(self, request: Request) -> dict[str, Any]:
        """Somebody has ordered one at node2."""
        at = _SINCE if request.path_params.get("node") == "node2" else ""
        said = "node1 runs 7.2\nall nodes run the new version" if at else ""
        return {"version": "7.2", "files": "", "runs": False, "state": "", "of_all": said, "of_all_at": at}

    async def _history(self, request: Request) -> dict[str, Any]:
        """farmd has run for twenty minutes."""
        seconds, group = int(request.query_params["seconds"]), request.query_params.get("group")
        members, step_s = self.farm.current["members"], 5 if seconds <= 900 else 10
        lost = [datetime.fromisoformat(one["since"]) for one in members if one["state"] != "up"]
        lost_s = (datetime.now(UTC) - lost[0]).total_seconds() if lost else 0

        def point(age_s: int) -> dict[str, int]:
            alive = [one for one in members if one["state"] == "up" or age_s > lost_s]
            if group:
                shares = {
                    one["name"]: part["share"] for one in members for part in one["groups"] if part["group"] == group
                }
                return {name: round(100 * share) for name, share in shares.items()}
            wave = (1 + 0.1 * math.sin(age_s / 70 + one["number"]) for one in members)
            return {
                one["name"]: round(1600 / len(alive) * part) * (one in alive)
                for one, part in zip(members, wave, strict=True)
            }

        points = [point(age_s) for age_s in reversed(range(0, min(seconds, 1200), step_s))]
        return {"seconds": seconds, "step_seconds": step_s, "points": points}

    async def _no_events(self, _: Request) -> dict[str, Any]:
        return {"events": []}

    async def _of_node(self, request: Request) -> FarmStatus:
        return self.cluster.said[str(request.path_params["node"])]


class RunningStage:
    """A console in a browser's reach: its servers run in a loop of their own until the end of the block."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._servers: dict[int, tuple[HttpServer, socket.socket]] = {}

    def __enter__(self) -> RunningStage:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        for port in list(self._servers):
            self.close(port)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(10)
        self._loop.close()

    def open(self, port: int = 0, tls: ssl.SSLContext | None = None) -> int:
        """Another server for the same console; its port."""
        listener = socket.create_server(("127.0.0.1", port))
        listener.setblocking(False)
        port = listener.getsockname()[1]
        server = HttpServer(self._site.app, listener, _LIMITS, tls)
        self._servers[port] = server, listener
        asyncio.run_coroutine_threadsafe(server.start(), self._loop).result(60)
        return port

    @contextmanager
    def entered(self, manager: AbstractAsyncContextManager[Any]) -> Iterator[Any]:
        """Keep an asynchronous context open in the stage's loop."""
        try:
            yield asyncio.run_coroutine_threadsafe(manager.__aenter__(), self._loop).result(60)
        finally:
            asyncio.run_coroutine_threadsafe(manager.__aexit__(None, None, None), self._loop).result(60)

    def close(self, port: int) -> None:
        """It is gone."""
        server, listener = self._servers.pop(port)
        asyncio.run_coroutine_threadsafe(server.stop(0.1), self._loop).result(60)
        listener.close()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made, RunningStage(Stage(Path(made), sys.argv[1])) as running:
        sys.stdout.write(f"http://localhost:{running.open(4808)}\n")
        threading.Event().wait()
