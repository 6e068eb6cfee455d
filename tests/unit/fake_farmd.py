# SPDX-License-Identifier: Apache-2.0
"""A farmd without a farm: the real API on a real socket, in front of answers that a test sets."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import IO, Any

from farmd.base.errors import NotFound, Refused
from farmd.daemon.api import unix_socket
from farmd.daemon.api.backend import ServerBackend
from farmd.daemon.api.server import build
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.policy import member_plans
from farmd.daemon.reports.support import SupportRoutes
from farmd.daemon.runtime.change_route import Prepared
from farmd.daemon.runtime.events import EventLog
from farmd.host.launch import PlainProcesses
from farmd.model.answers import (
    CounterData,
    Counters,
    EventList,
    FarmStatus,
    FilterData,
    GroupShare,
    LeaseData,
    MemberData,
    Operation,
    PredictionData,
    RuleData,
    ViewData,
)
from farmd.model.cluster.nodes import SILENT, MemberChange
from farmd.model.explanation import Explanation, PlanesData, ProofData
from farmd.model.network.question import PacketKind, Question
from farmd.model.plans import ChangePlan, PlanStep
from tests.support.problems import made_up

ROOT = Path(__file__).parents[2]


def member(number: int, state: str = "up", *, connections: int | None = 4, role: str = "node") -> MemberData:
    share = GroupShare(group="default", weight=100, effective_weight=100, buckets=1366, share=0.3335)
    return MemberData(
        name=f"node{number}" if role == "node" else "witness",
        number=number - 1,
        role=role,
        voter=True,
        self=number == 1,
        state=state,
        since="2026-08-01T12:00:00.000Z",
        last_heard_seconds=0.0 if number == 1 else 0.05,
        groups=[share] if role == "node" else [],
        connections=connections,
        held_connections=0,
    )


def farm_status() -> FarmStatus:
    return FarmStatus(
        farm="web",
        profile="exclusive",
        exclusive=True,
        delivery="flood",
        phase="serving",
        view=ViewData(epoch=12, ballot="12.0.ab12", started=True, since="2026-08-01T12:00:00.000Z"),
        lease=LeaseData(left_seconds=0.41, valid=True),
        filter=[FilterData(interface="eth0", mode="generic", reason="veth", reattached=False)],
        vips=["10.77.0.100", "fd77::100"],
        members=[member(1), member(2), member(3)],
        groups=["default"],
        rules=[
            RuleData(
                name="web",
                vip="10.77.0.100",
                protocol="tcp",
                port=80,
                ports="80",
                affinity="client-ip",
                group="default",
            )
        ],
        problems=[],
    )


def _tell_nobody(kind: str, text: str, data: Mapping[str, Any] | None = None) -> None:
    """An event of a part that no test looks at."""


def _prepared(what, run, *arguments) -> Prepared:
    return Prepared(ChangePlan(what, (PlanStep("fake", what),)), partial(run, *arguments))


class FakeFarmd(ServerBackend):
    """What it answers and what it was asked lies open."""

    name = "node1"
    is_member = True

    def __init__(self, folder: Path) -> None:
        self.said: list[str] = []
        self.current = farm_status()
        self.log = EventLog(folder / "state")
        self.asked: list[tuple[object, ...]] = []
        self.draining: list[int] = []
        """Connections of a drained node, one number a status call; then it is drained."""
        self.agrees = True
        self.fault: Exception | None = None

    def warnings(self) -> Sequence[str]:
        return self.said

    async def status(self) -> FarmStatus:
        if self.fault:
            raise self.fault
        for one in self.current["members"]:
            if one["state"] == "draining":
                one["connections"] = self.draining.pop(0) if self.draining else 0
                one["state"] = "draining" if one["connections"] else "drained"
        return self.current

    async def counters(self) -> Counters:
        return Counters(
            counters=[
                CounterData(rule=None, reason="lease-over", verdict="drop", packets=3),
                CounterData(rule="web", reason="accept-own", verdict="pass", packets=123456),
                CounterData(rule="web", reason="not-owner", verdict="drop", packets=99),
            ]
        )

    async def events(self, after: int, limit: int, wait_s: float) -> EventList:
        return EventList(events=await self.log.wait(after, limit, wait_s))

    async def drain(self, member: str, force: bool, reason: str | None, owner: str = "") -> Prepared:
        return _prepared(f"Drain {member}", self._drain, member, force, reason)

    async def _drain(self, member: str, force: bool, reason: str | None) -> Operation:
        self.asked.append(("drain", member, force, reason))
        target = self._member(member)
        if member == "node1" and not force:
            raise Refused("drain node1", "no other node would serve", "Bring another node up first, or use --force")
        if target["state"] == "up":
            target["state"] = "draining"
        return Operation(accepted=True, text=f"{member} takes no new clients")

    async def ready(self, member: str, *, alone: bool = False) -> Prepared:
        plan = member_plans.alone_plan(self.current, member) if alone else ChangePlan(f"Undrain {member}", ())
        return Prepared(plan, partial(self._ready, member, alone))

    async def _ready(self, member: str, alone: bool) -> Operation:
        self.asked.append(("ready", member, *["alone"] * alone))
        self._member(member)["state"] = "up"
        return Operation(accepted=True, text=f"{member} takes its share again")

    async def set_weight(self, member: str, weight: int, group: str | None) -> Prepared:
        return _prepared(f"Give {member} the weight {weight}", self._set_weight, member, weight, group)

    async def _set_weight(self, member: str, weight: int, group: str | None) -> Operation:
        self.asked.append(("weight", member, weight, group))
        self._member(member)
        return Operation(accepted=True, text=f"{member} has the weight {weight}")

    async def predict(self, member: str, change: MemberChange, weight: int) -> PredictionData:
        """The present weights, and another one for `member`."""
        weights: dict[str, dict[str, int]] = {group: {} for group in self.current["groups"]}
        for one in self.current["members"]:
            for part in one["groups"] if one["state"] not in SILENT else ():
                own = part["weight"] if change is MemberChange.UNDRAIN else weight
                if new := own if one["name"] == member else part["effective_weight"]:
                    weights.setdefault(part["group"], {})[one["name"]] = new
        return PredictionData(weights=weights)

    async def explain(self, question: Question) -> Explanation:
        client, port, vip = question.client, question.port, question.vip
        asked: tuple[object, ...] = ("explain", str(client), port, None if vip is None else str(vip))
        asked += (question.vport, question.protocol)
        if question.packet is not PacketKind.OPENING:
            asked += (question.packet, question.identification)
        self.asked.append(asked)
        return Explanation(
            client=str(client),
            port=port,
            vip="10.77.0.100",
            vport=80,
            protocol="tcp",
            rule="web",
            affinity="client-ip",
            key=str(client),
            hash="0x9c3f00000000a8a2",
            bucket=2210,
            group="default",
            owner="node2",
            why="view 12 (started), weights: node1 100, node2 100, node3 100",
            planes=PlanesData(own=False, held=True, fresh=False),
            proof=ProofData(node="node1", verdict="drop", reason="not-owner", sent_to=None, agrees=self.agrees),
        )

    async def reload(self) -> Prepared:
        return _prepared("Reload", self._reload)

    async def _reload(self) -> Operation:
        self.asked.append(("reload",))
        return Operation(accepted=True, text="farm.toml is valid and put in force")

    async def reloaded(self) -> Operation:
        return Operation(accepted=True, text="farmd runs")

    async def leave(self, force: bool, within_s: int) -> Prepared:
        return _prepared("Leave", self._leave, force, within_s)

    async def _leave(self, force: bool, within_s: int) -> Operation:
        self.asked.append(("leave", force, within_s))
        return Operation(accepted=True, text="node1 hands its buckets over and stops")

    def problem(self, text: str, severity: str = "error") -> None:
        self.current["problems"].append(made_up(severity, text, "Look at it"))

    def _member(self, name: str) -> MemberData:
        for one in self.current["members"]:
            if one["name"] == name:
                return one
        raise NotFound(f"node {name}", "the cluster has no such node", "It has node1, node2, node3")


class Served:
    """A FakeFarmd on its socket. `in_loop` runs something where the server runs."""

    def __init__(self, backend: FakeFarmd, path: Path) -> None:
        self.backend = backend
        self.mirrors = path.parent / "mirrors"
        """The real part of farmd that has mirrors; none runs."""
        self.path = path
        self.loop = asyncio.new_event_loop()
        self._stop = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="fake-farmd")

    def start(self) -> None:
        listening = threading.Event()
        self.loop.call_soon(listening.set)
        self._thread.start()
        assert listening.wait(10)
        while not self.path.exists():
            assert self._thread.is_alive()
            self._thread.join(0.005)

    def append(self, kind: str, text: str, **data: str) -> None:
        done = threading.Event()

        def call() -> None:
            self.backend.log.append(kind, text, data or {"node": "node1"})
            done.set()

        self.loop.call_soon_threadsafe(call)
        assert done.wait(10)

    def stop(self) -> None:
        if self._thread.is_alive():
            self.loop.call_soon_threadsafe(self.backend.log.close)
            self.loop.call_soon_threadsafe(self._stop.set)
            self._thread.join(20)
        assert not self._thread.is_alive()
        if not self.loop.is_closed():
            self.loop.close()

    def _run(self) -> None:
        mirrors = Mirrors(self.mirrors, PlainProcesses(), _tell_nobody)
        support = SupportRoutes(self.path, self.path.with_name("farm.toml"), "node1", None)
        app = build(self.backend, [*mirrors.routes, *support.routes])
        self.loop.run_until_complete(unix_socket.serve(app, self.path, self._stop))


@contextlib.contextmanager
def serving(folder: Path) -> Iterator[Served]:
    """A fake farmd on `folder`/api.sock, until the end of the block."""
    served = Served(FakeFarmd(folder), folder / "api.sock")
    served.start()
    try:
        yield served
    finally:
        served.stop()


def farmctl(*arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """farmctl in a process of its own."""
    return subprocess.run(
        farmctl_command(*arguments),
        env=clean_environment(**environment),
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )


@contextlib.contextmanager
def running_farmctl(*arguments: str) -> Iterator[subprocess.Popen[str]]:
    """farmctl in a process of its own, with pipes, ended at the end of the block at the latest."""
    with subprocess.Popen(
        farmctl_command(*arguments),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=clean_environment(),
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def line_of(stream: IO[str] | None) -> str:
    """The next line that a process writes; the test fails if it ends instead."""
    assert stream is not None
    line = stream.readline()
    assert line
    return line


def farmctl_command(*arguments: str) -> list[str]:
    return [sys.executable, "-m", "farmd.interfaces.cli", *arguments]


def clean_environment(**more: str) -> dict[str, str]:
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("FARMCTL_", "NO_COLOR"))}
    return kept | {"PYTHONPATH": str(ROOT), "TZ": "UTC"} | more


def ask(farm: Served, method: str, target: str, body: bytes | None = None) -> tuple[int, dict[str, Any]]:
    connection = http.client.HTTPConnection("localhost", timeout=20)
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.connect(str(farm.path))
    try:
        connection.request(method, target, body)
        response = connection.getresponse()
        assert response.getheader("content-type") == "application/json"
        return response.status, json.loads(response.read())
    finally:
        connection.close()
