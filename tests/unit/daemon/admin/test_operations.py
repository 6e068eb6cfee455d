# SPDX-License-Identifier: Apache-2.0
"""The lock and the records of operations among three real controllers. The network and the processes are stand-ins."""

import asyncio
import json
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest

from farmd.base.errors import BadRequest, FarmError, PeerError
from farmd.base.net.codec import to_json
from farmd.client import Client, read_answer
from farmd.daemon.admin.errands import ErrandRoutes
from farmd.daemon.admin.operations import Operations
from farmd.daemon.api import server as api
from farmd.findings.catalogue.rolling import ROLL_BUSY
from farmd.findings.catalogue.runner import NO_OPERATION, OPERATION_DIED, OPERATION_UNCLEAR
from farmd.model.operations import OperationPhase
from farmd.operations import clock, follower
from farmd.operations.clients import Clients
from farmd.operations.progress import Progress, done
from farmd.operations.record import as_line, steps_file
from tests.raising import raises_kind
from tests.unit.console.browsing import send
from tests.unit.fake_farmd import FakeFarmd

MEMBERS = [SimpleNamespace(name=name, id=number) for number, name in enumerate("abc")]
DEPLOY = {"kind": "deploy", "order": {}}
RESTART = {"kind": "restart", "order": {"module": "web"}}


class Node:
    """One farmd with its launcher and its client of the other nodes."""

    def __init__(self, cluster, member, folder):
        self.cluster, self.member, self.folder = cluster, member, folder
        self.others = [other.name for other in MEMBERS if other != member]
        self.launched = []
        folder.mkdir()
        self.boot()

    def boot(self):
        self.is_up, self.has_process, self.shuts_down = True, False, False
        by_name = {member.name: member for member in MEMBERS}
        config = SimpleNamespace(
            me=self.member, members=MEMBERS, member=by_name.get, state_dir=self.folder, api_socket=""
        )
        self.operations = Operations(config, self, self, self.heard, nullcontext, lambda *_: None)
        routes = (*self.operations.routes, *ErrandRoutes(config, self, self.operations).routes)
        self.app = api.build(FakeFarmd(self.folder), routes)

    async def heard(self):
        return [node.member.id for node in self.cluster.values() if node.is_up]

    async def call(self, node, method, path, body=None, **_):
        await asyncio.sleep(0)
        if not self.cluster[node].is_up:
            raise PeerError(node, "it is silent", "Wait")
        return await self.cluster[node].ask(method, path, body)

    async def ask(self, method, path, body=None):
        status, _, answer = await send(self.app, method, path, {}, b"" if body is None else json.dumps(body).encode())
        return read_answer(status, answer, "farmd")

    async def detach(self, unit, module, words, output):
        self.has_process = True
        self.launched.append(self.record)

    async def runs(self, _):
        return self.has_process

    async def end(self, _):
        self.has_process = False

    async def is_shutting_down(self):
        return self.shuts_down

    @property
    def record(self):
        return self.operations.book.records[-1]

    async def save(self, **changes):
        """Save the record as the operation's process does."""
        record = to_json(replace(self.launched[-1], **changes))
        await self.ask("POST", f"/v1/operations/{record['ident']}/save", {"record": record})
        self.has_process = self.record.is_running

    async def codes(self):
        await self.operations.poll()
        return [finding.kind.code for finding in (await self.operations.show()).findings]


@pytest.fixture
def nodes(tmp_path):
    cluster = {}
    cluster.update({member.name: Node(cluster, member, tmp_path / member.name) for member in MEMBERS})
    return list(cluster.values())


async def test_every_node_names_the_operation_and_refuses_others_and_changes(nodes):
    a, b, c = nodes
    await b.ask("POST", "/v1/operations", RESTART)
    for node in nodes:
        assert await node.codes() == ["operation-under-way"]
        await node.operations.refuse_change(b.record.ident)
        with raises_kind(ROLL_BUSY, what="restart of web"):
            await node.operations.refuse_change("")
        with raises_kind(ROLL_BUSY):
            await node.ask("POST", "/v1/operations", DEPLOY)
    await b.save(phase=OperationPhase.DONE)
    assert [await node.codes() for node in nodes] == [[], [], []]
    assert (a.launched, c.launched) == ([], [])


async def test_of_operations_that_begin_at_once_exactly_one_runs(nodes):
    results = await asyncio.gather(
        *(node.ask("POST", "/v1/operations", RESTART) for node in nodes), return_exceptions=True
    )
    assert [isinstance(result, FarmError) for result in results].count(False) == 1
    (leader,) = [node for node in nodes if node.launched]
    for node in nodes:
        assert [record.leader for record in node.operations.book.open] == [leader.member.name]


async def test_a_dead_leader_holds_nothing_up_and_starts_nothing_when_it_is_back(nodes):
    a, b, c = nodes
    await a.ask("POST", "/v1/operations", RESTART)
    await a.save(state={"finished": ["b"]})
    a.is_up = False
    assert await c.codes() == ["operation-stopped"]
    await c.operations.refuse_change("")
    await b.ask("POST", "/v1/operations", DEPLOY)
    await b.save(phase=OperationPhase.DONE)
    a.boot()
    assert (await a.codes(), len(a.launched)) == (["operation-stopped"], 1)


@pytest.mark.parametrize(("verb", "request_"), [("resume", ""), ("abort", "abort")])
async def test_another_node_takes_over_from_a_dead_leader(nodes, verb, request_):
    a, _, c = nodes
    await a.ask("POST", "/v1/operations", RESTART)
    await a.save(state={"finished": ["b"]})
    a.is_up = False
    await c.ask("POST", f"/v1/operations/restart/{verb}", {"changes": {"force": True}})
    (run,) = c.launched
    assert (run.state, run.request, run.order["force"]) == ({"finished": ["b"]}, request_, True)
    a.boot()
    await a.codes()
    assert (a.record.leader, len(a.launched)) == ("c", 1)


async def test_a_planned_reboot_keeps_the_lock_and_the_operation_goes_on(nodes):
    a, b, _ = nodes
    await a.ask("POST", "/v1/operations", RESTART)
    await a.save(awaits_reboot=True)
    a.has_process, a.shuts_down = False, True
    assert (await a.codes(), len(a.launched)) == (["operation-under-way"], 1)
    a.is_up = False
    await b.ask("POST", "/v1/operations/restart/resume", {})
    await b.operations.refuse_change("")
    with raises_kind(ROLL_BUSY):
        await b.ask("POST", "/v1/operations", DEPLOY)
    a.boot()
    await a.codes()
    assert ([run.run for run in a.launched], b.launched, b.record.run) == ([1, 2], [], 2)


async def test_an_abort_reaches_the_leader_and_a_second_one_kills_its_process(nodes):
    a, b, _ = nodes
    await a.ask("POST", "/v1/operations", RESTART)
    await b.ask("POST", "/v1/operations/restart/abort", {})
    assert (len(list(a.folder.glob("operations/*.cancel"))), a.has_process) == (1, True)
    await b.ask("POST", "/v1/operations/restart/abort", {})
    await a.codes()
    assert [run.request for run in a.launched] == ["", "abort"]


async def test_a_stopped_operation_outlasts_one_of_another_kind_and_following_starts_nothing(nodes):
    a, b, _ = nodes
    await a.ask("POST", "/v1/operations", RESTART)
    await a.save(state={"finished": ["b"]}, phase=OperationPhase.STOPPED, failure="it is wet")
    await b.ask("POST", "/v1/operations", DEPLOY)
    await b.save(phase=OperationPhase.DONE)
    assert (await b.ask("GET", "/v1/operations/restart")).data["record"]["failure"] == "it is wet"
    assert len(a.launched) == 1
    await b.ask("POST", "/v1/operations/restart/resume", {})
    assert (len(a.launched), len(b.launched)) == (2, 1)


@pytest.mark.parametrize(
    "body",
    [
        {"kind": "os", "order": {}},
        {"kind": "restart", "order": {}},
        {"kind": "restart", "order": {"module": 3}},
        {"kind": "restart", "order": {"module": "web", "script_": ""}},
        {"kind": "restart", "order": {"module": "web", "check_timeout_seconds": float("inf")}},
        {"kind": "deploy", "order": {"canary_percent": 90}},
    ],
)
async def test_a_bad_order_begins_nothing(nodes, body):
    with pytest.raises(BadRequest):
        await nodes[0].ask("POST", "/v1/operations", body)
    assert nodes[0].operations.book.records == []


async def test_the_log_of_a_deployment_by_the_last_release_still_opens(nodes):
    a = nodes[0]
    step = {"step": "done", "text": "version 2 is published", "node": "", "values": {}, "outcome": "done"}
    (a.folder / "deployments").mkdir()
    (a.folder / "deployments/001790000000000.txt").write_text("version 2 is published\n")
    (a.folder / "deployments/001790000000000.steps").write_text(json.dumps(step) + "\n")
    a.boot()
    assert (await a.ask("GET", "/v1/operations/deploy")).data["steps"] == [step]


async def test_a_node_that_was_away_learns_that_its_stopped_operation_is_replaced(nodes):
    a, b, _ = nodes
    await a.ask("POST", "/v1/operations", RESTART)
    await a.save(state={"finished": ["b"]}, phase=OperationPhase.STOPPED, failure="it is wet")
    a.is_up = False
    await b.ask("POST", "/v1/operations", RESTART)
    assert b.record.inherited == {"finished": ["b"]}
    await b.save(phase=OperationPhase.DONE)
    a.boot()
    assert await a.codes() == []


async def test_a_refused_operation_does_not_hide_the_stopped_one_before_it(nodes):
    a, b, c = nodes
    await a.ask("POST", "/v1/operations", RESTART)
    await a.save(state={"finished": ["b"]}, phase=OperationPhase.STOPPED, failure="it is wet")
    await b.ask("POST", "/v1/operations", RESTART)
    await b.save(phase=OperationPhase.FAILED, failure="it is refused")
    assert [await node.codes() for node in nodes] == [["operation-stopped"]] * 3
    await c.ask("POST", "/v1/operations/restart/abort", {})
    assert [(record.state, record.request) for record in a.operations.book.open] == [({"finished": ["b"]}, "abort")]


def deployment(name):
    return {"kind": "application", "order": {"name": name, "release": {}}}


async def stop(node, body, state):
    await node.ask("POST", "/v1/operations", body)
    await node.save(state=state, phase=OperationPhase.STOPPED, failure="it is wet")


async def test_a_stopped_deployment_keeps_its_way_back_while_another_application_is_deployed(nodes):
    a, b, c = nodes
    await stop(a, deployment("shop"), {"former": {"shop": "old"}})
    await b.ask("POST", "/v1/operations", deployment("blog"))
    assert b.record.inherited == {}
    await b.save(phase=OperationPhase.DONE)

    assert [await node.codes() for node in nodes] == [["operation-stopped"]] * 3
    await c.ask("POST", "/v1/operations/deployment/abort", {})
    (undoing,) = a.operations.book.open
    assert (undoing.command, undoing.request, undoing.state) == ("deploy shop", "abort", {"former": {"shop": "old"}})


async def test_an_abort_reaches_only_the_operation_on_the_module_that_it_names(nodes):
    a, _, c = nodes
    await stop(a, RESTART, {"finished": ["b"]})
    with raises_kind(NO_OPERATION):
        await c.ask("POST", "/v1/operations/restart:db/abort", {})
    await stop(a, {"kind": "restart", "order": {"module": "db"}}, {"finished": ["c"]})
    with raises_kind(OPERATION_UNCLEAR):
        await c.ask("POST", "/v1/operations/restart/abort", {})

    await c.ask("POST", "/v1/operations/restart:web/abort", {})
    assert [(record.subject, record.request) for record in a.operations.book.open] == [("web", "abort"), ("db", "")]


@pytest.fixture
def call(nodes, monkeypatch):
    """Lead the real client to the node c, and return the function that runs a coroutine among the nodes."""
    with asyncio.Runner() as loop:

        def ask(client, method, target, kind, body=None, **_):
            name = client._node or "c"
            return replace(loop.run(nodes[2].call(name, method, target, body)), node=name)

        monkeypatch.setattr(Client, "_call", ask)
        monkeypatch.setattr(clock, "sleep", lambda _: None)
        yield loop.run


def test_a_deployment_is_followed_by_the_folder_that_it_replaces(nodes, call):
    for path in ("/var/www/shop", "/var/www/blog"):
        call(stop(nodes[0], {"kind": "deploy", "order": {"paths": [path]}}, {}))

    record = Client().operation("deployment:%2Fvar%2Fwww%2Fshop").data["record"]
    assert record["command"] == "deploy /var/www/shop"


def log(node, step):
    """Log `step` as the operation's process on `node` does."""
    output = node.operations.log_of(node.record)
    for file, line in ((output, f"{step.line}\n"), (steps_file(output), as_line(step))):
        with file.open("a") as stream:
            stream.write(line)


def test_another_node_follows_through_the_leaders_reboot(nodes, call):
    a = nodes[0]
    call(a.ask("POST", "/v1/operations", RESTART))
    call(a.save(awaits_reboot=True))
    log(a, Progress("reboot", "a: reboots", "a"))
    steps = follower.steer(Clients(a.folder), "restart", "attach")
    assert next(steps).text == "a: reboots"
    a.is_up = False
    assert next(steps).text == "waiting for a, which runs the restart of web"
    a.boot()
    call(a.codes())
    log(a, done("all is done"))
    assert [step.text for step in steps] == ["all is done"]


def test_a_follower_tells_of_a_dead_leader_and_starts_nothing(nodes, call):
    a, _, c = nodes
    call(a.ask("POST", "/v1/operations", RESTART))
    a.is_up = False
    call(c.codes())
    with raises_kind(OPERATION_DIED, node="a"):
        list(follower.steer(Clients(c.folder), "restart", "attach"))
    assert c.launched == []


def test_an_abort_from_another_node_ends_well_when_the_operation_is_undone(nodes, call):
    a = nodes[0]
    call(a.ask("POST", "/v1/operations", RESTART))
    log(a, Progress("interrupted", "it was aborted", outcome="error", kind="remark"))
    steps = list(follower.steer(Clients(a.folder), "restart", "abort"))
    assert (steps[-1].text, a.record.request) == ("the restart of web is aborted", "abort")


@pytest.mark.parametrize("has_log", [True, False])
@pytest.mark.parametrize(("verb", "outcome"), [("abort", "aborted"), ("cancel", "cancelled")])
def test_a_follower_says_why_it_ends_when_another_node_interrupts_the_operation(nodes, call, verb, outcome, has_log):
    a, b, _ = nodes
    call(a.ask("POST", "/v1/operations", RESTART))
    call(b.ask("POST", f"/v1/operations/restart/{verb}", {}))
    call(a.save(phase=OperationPhase.FAILED))
    log(a, Progress("interrupted", f"it was {outcome}", outcome="error", kind="remark"))
    a.is_up = has_log
    steps = follower.steer(Clients(a.folder), "restart", "attach")
    assert next(steps).line == f"farmctl: the restart of web was {outcome}"
    with pytest.raises(KeyboardInterrupt):
        next(steps)
