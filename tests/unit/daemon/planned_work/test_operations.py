# SPDX-License-Identifier: Apache-2.0
"""The lock and the records of operations among three real controllers. The network and the processes are stand-ins."""

import asyncio
import json
import time
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from farmd.base.errors import BadRequest, FarmError, PeerError
from farmd.base.findings.catalogue.consent import CONSENT_NEEDED, PLAN_STALE, RISK_NOT_ACCEPTED
from farmd.base.findings.catalogue.operations import UPGRADE_UNHEALTHY
from farmd.base.findings.catalogue.rolling import ROLL_BUSY
from farmd.base.findings.catalogue.runner import (
    BAD_OPERATION,
    NO_OPERATION,
    OPERATION_DIED,
    OPERATION_LOST_PLACE,
    OPERATION_UNCLEAR,
)
from farmd.base.net.codec import to_json
from farmd.client import Client, read_answer
from farmd.control.operations import clock, follower
from farmd.control.operations.book import line_text
from farmd.control.operations.clients import Clients
from farmd.control.operations.kinds import load_kind
from farmd.control.operations.progress import Progress, done
from farmd.control.operations.record import as_line, steps_file
from farmd.daemon.api import server as api
from farmd.daemon.planned_work import operations
from farmd.daemon.planned_work.console_jobs import ConsoleJobRoutes
from farmd.daemon.planned_work.operations import Operations
from farmd.model.changes import plan_path
from farmd.model.operations import STEP_S, OperationPhase
from farmd.model.plans import ChangePlan, Consent, Needs, Risk
from farmd.model.rolling import ModuleRollOrder
from farmd.model.runtime.callers import AccessRole, Caller
from tests.raising import raises_kind
from tests.unit.fake_farmd import FakeFarmd
from tests.unit.interfaces.console.browsing import send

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
        routes = (*self.operations.routes, *ConsoleJobRoutes(config, self, self.operations).routes)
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
        self.launched.append(self.operations.book.find(words[-2]))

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
        self.has_process = record["phase"] == "running"

    async def codes(self):
        await self.operations.poll()
        return [finding.kind.code for finding in (await self.operations.show()).findings]


@pytest.fixture
def plans(monkeypatch):
    """The plan of each kind, or its refusal. These nodes have no socket on which the shipped plans could ask."""
    by_kind = {}

    def plan(name, _cluster, _order):
        if isinstance(outcome := by_kind.get(name, ChangePlan("Do it", ())), FarmError):
            raise outcome
        return outcome

    monkeypatch.setattr(operations, "load_kind", lambda name: replace(load_kind(name), plan=partial(plan, name)))
    return by_kind


@pytest.fixture
def nodes(tmp_path, plans):
    cluster = {}
    cluster.update({member.name: Node(cluster, member, tmp_path / member.name) for member in MEMBERS})
    return list(cluster.values())


async def test_every_node_names_the_operation_and_refuses_changes(nodes):
    a, b, c = nodes
    await b.ask("POST", "/v1/operations", RESTART)
    for node in nodes:
        assert await node.codes() == ["operation-under-way"]
        await node.operations.refuse_change(b.record.ident)
        with raises_kind(ROLL_BUSY, what="restart of web"):
            await node.operations.refuse_change("")
    await b.save(phase=OperationPhase.DONE)
    assert [await node.codes() for node in nodes] == [[], [], []]
    assert (a.launched, c.launched) == ([], [])


async def test_of_operations_that_begin_at_once_one_runs_at_a_time_and_none_is_lost(nodes, monkeypatch):
    monkeypatch.setattr(operations, "_RUNNING_S", 0)
    now_s = time.time()
    monkeypatch.setattr(time, "time", lambda: now_s)
    await asyncio.gather(*(node.ask("POST", "/v1/operations", RESTART) for node in nodes))
    for _ in nodes:
        await settle(nodes)
        (leader,) = [node for node in nodes if node.has_process]
        await leader.save(phase=OperationPhase.DONE)
    assert [len(node.launched) for node in nodes] == [1, 1, 1]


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
    await b.ask("POST", "/v1/operations", DEPLOY)
    await b.codes()
    a.boot()
    await a.codes()
    assert ([run.run for run in a.launched], b.launched, b.operations.book.find("restart").run) == ([1, 2], [], 2)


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


async def settle(nodes):
    for node in (*nodes, *nodes):
        if node.is_up:
            await node.codes()


async def line_up(node, body=DEPLOY):
    """Ask `node` for an operation that has to wait, and return its ident."""
    record = (await node.ask("POST", "/v1/operations", body)).data["record"]
    assert record["phase"] == "waiting"
    return record["ident"]


async def steps_of(node, ident):
    return (await node.ask("GET", f"/v1/operations/{ident}")).data["steps"]


async def test_operations_wait_in_line_say_so_and_run_in_the_order_of_their_coming(nodes):
    a, b, c = nodes
    await a.ask("POST", "/v1/operations", RESTART)
    second, third = await line_up(c), await line_up(b, deployment("shop"))
    for node in nodes:
        assert await node.codes() == ["operation-under-way", "operation-waits", "operation-waits"]
    assert [(step["step"], step["values"]) for step in await steps_of(c, second)] == [
        ("line", {"behind": "restart of web"})
    ]
    assert [step["values"] for step in await steps_of(b, third)] == [{"behind": "deployment"}]

    await a.save(phase=OperationPhase.DONE)
    await b.codes()
    fourth = await line_up(a, RESTART)
    await a.operations.refuse_change("")
    for node, ident in ((c, second), (b, third), (a, fourth)):
        await settle(nodes)
        assert [other.launched[-1].ident for other in nodes if other.has_process] == [ident]
        await node.save(phase=OperationPhase.DONE)
    assert [await node.codes() for node in nodes] == [[], [], []]


async def test_the_documented_restart_says_that_it_waits(nodes):
    a, b, _ = nodes
    await a.ask("POST", "/v1/operations", DEPLOY)
    answer = await b.ask("POST", "/v1/restarts/web", {})
    assert answer.data == {"accepted": True, "text": line_text(b.record)}
    assert b.record.is_waiting


@pytest.mark.parametrize("is_leader_up", [True, False])
async def test_an_abort_takes_the_last_of_two_equal_operations_out_of_the_line(nodes, is_leader_up):
    a, b, c = nodes
    await a.ask("POST", "/v1/operations", RESTART)
    await line_up(b, RESTART)
    b.is_up = is_leader_up
    await c.ask("POST", "/v1/operations/restart:web/abort", {})
    assert [(record.leader, record.request) for record in a.operations.book.open] == [("a", "")]
    await a.save(phase=OperationPhase.DONE)
    b.boot()
    await settle(nodes)
    assert (b.launched, await b.codes()) == ([], [])


async def test_an_operation_that_leaves_the_line_takes_no_way_back_away(nodes):
    a, b, _ = nodes
    await stop(a, RESTART, {"finished": ["b"]})
    await a.ask("POST", "/v1/operations", DEPLOY)
    await line_up(b, RESTART)
    await b.ask("POST", "/v1/operations/restart:web/abort", {})
    assert a.operations.book.open[0].state == {"finished": ["b"]}


async def test_the_line_outlasts_a_restart_of_farmd_and_stays_out_of_the_file_that_the_last_release_reads(nodes):
    a, b, _ = nodes
    await a.ask("POST", "/v1/operations", RESTART)
    ident = await line_up(b)
    assert [record["phase"] for record in json.loads((b.folder / "operations/records.json").read_text())] == ["running"]
    b.boot()
    await a.save(phase=OperationPhase.DONE)
    await b.codes()
    assert [record.ident for record in b.launched] == [ident]


async def test_a_node_of_the_last_release_learns_that_a_waiting_operation_does_not_run(nodes):
    """It has given its lock to that operation, which another node has then refused."""
    a, b, _ = nodes
    await a.ask("POST", "/v1/operations", RESTART)
    ident = await line_up(b)
    copy = to_json(replace(b.record, phase=OperationPhase.RUNNING, saves=0))
    del copy["consent"], copy["behind"]
    answer = await b.ask("PUT", f"/v1/operations/{ident}", {"record": copy})
    assert (answer.data["record"]["phase"], b.record.is_waiting) == ("failed", True)


async def test_an_operation_whose_leader_is_away_is_overtaken_and_never_runs(nodes):
    """Else an older release would be deployed over a newer one."""
    a, b, c = nodes
    await a.ask("POST", "/v1/operations", RESTART)
    await line_up(b)
    await line_up(c)
    b.is_up = False
    await a.save(phase=OperationPhase.DONE)
    await c.codes()
    await c.save(phase=OperationPhase.DONE)
    b.boot()
    await settle(nodes)
    assert (b.launched, await b.codes()) == ([], [])


async def test_a_node_that_is_cut_off_starts_nothing_beside_the_operation_that_it_cannot_see(nodes, monkeypatch):
    a, b, c = nodes
    await a.ask("POST", "/v1/operations", RESTART)
    ident = await line_up(b)
    a.is_up = c.is_up = False
    await b.codes()
    later_s = time.time() + STEP_S + 1
    monkeypatch.setattr(time, "time", lambda: later_s)
    await b.codes()
    assert b.launched == []
    assert (await steps_of(b, ident))[-1]["values"]["finding"] == OPERATION_LOST_PLACE.code


async def test_an_operation_keeps_its_place_behind_one_that_takes_hours(nodes, monkeypatch):
    a, b, _ = nodes
    await a.ask("POST", "/v1/operations", RESTART)
    ident = await line_up(b)
    began_s = time.time()
    for minute in range(0, 180, 4):
        monkeypatch.setattr(time, "time", lambda minute=minute: began_s + 60 * minute)
        await settle(nodes)
    assert len(await steps_of(b, ident)) == 1
    await a.save(phase=OperationPhase.DONE)
    await b.codes()
    assert len(b.launched) == 1


RISKY = ChangePlan("Do it", (), (Risk("outage", "It stops"),))
LOSSY = ChangePlan("Do it", (), (Risk("stale", "Data are lost", Needs.CODE),))


@pytest.mark.parametrize(
    ("consent", "at_its_turn", "refusal"),
    [
        ({}, RISKY, CONSENT_NEEDED),
        ({"yes": True}, LOSSY, RISK_NOT_ACCEPTED),
        ({"yes": True, "plan": ChangePlan("Do it", ()).ident}, RISKY, PLAN_STALE),
        ({}, UPGRADE_UNHEALTHY.error(cause="it is wet"), UPGRADE_UNHEALTHY),
        ({"yes": True}, RISKY, None),
    ],
)
async def test_an_operation_is_planned_again_when_its_turn_comes(nodes, plans, consent, at_its_turn, refusal):
    a, b, c = nodes
    await a.ask("POST", "/v1/operations", RESTART)
    ident = await line_up(b, DEPLOY | consent)
    await line_up(c, RESTART)
    plans["deploy"] = at_its_turn
    await a.save(phase=OperationPhase.DONE)
    await settle(nodes)
    assert (len(b.launched), len(c.launched)) == ((0, 1) if refusal else (1, 0))
    if refusal:
        assert (await steps_of(b, ident))[-1]["values"]["finding"] == refusal.code


async def test_a_farmd_that_restarts_costs_no_place_in_the_line(nodes, plans):
    a, b, _ = nodes
    await a.ask("POST", "/v1/operations", RESTART)
    await line_up(b)
    plans["deploy"] = PeerError("c", "it is silent", "Wait")
    await a.save(phase=OperationPhase.DONE)
    assert await b.codes() == ["operation-waits"]
    del plans["deploy"]
    assert await b.codes() == ["operation-under-way"]


@pytest.mark.parametrize(("path", "body"), [("/v1/operations", RESTART), ("/v1/restarts/web", {})])
async def test_each_route_that_begins_an_operation_passes_the_gate(nodes, plans, path, body):
    a = nodes[0]
    plans["restart"] = RISKY
    assert (await a.ask("POST", plan_path(path), body)).data == to_json(RISKY)
    with raises_kind(CONSENT_NEEDED):
        await a.ask("POST", path, body)
    assert a.operations.book.records == []
    await a.ask("POST", path, body | {"yes": True})
    assert [record.consent for record in a.launched] == [Consent(yes=True)]


async def test_a_request_without_room_for_consent_begins_nothing_that_needs_it(nodes, plans):
    plans["restart"] = RISKY
    with raises_kind(CONSENT_NEEDED):
        await nodes[0].operations.begin("restart", ModuleRollOrder("web"), "ci")


async def test_only_an_administrator_gives_an_operations_steps_the_code_of_a_risk(nodes):
    caller, consent = Caller("ops", AccessRole.CONTROL), Consent(True, ("stale",))
    await (await nodes[0].operations.prepare("restart", ModuleRollOrder("web"), caller, consent, to_json)).run()
    assert nodes[0].record.consent == Consent(yes=True)


async def test_a_resumed_operation_cannot_get_another_subject(nodes):
    await stop(nodes[0], RESTART, {"finished": ["b"]})
    with raises_kind(BAD_OPERATION):
        await nodes[0].ask("POST", "/v1/operations/restart/resume", {"changes": {"module": "db"}})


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


def test_a_follower_says_that_it_waits_and_goes_on_with_the_run(nodes, call):
    a, _, c = nodes
    call(a.ask("POST", "/v1/operations", DEPLOY))
    discarded = []
    steps = follower.start(Clients(c.folder), "restart", ModuleRollOrder("web"), lambda: discarded.append(True))
    assert next(steps).step == "line"
    call(a.save(phase=OperationPhase.DONE))
    call(c.codes())
    c.operations.log_of(c.record).write_text("")  # As the launcher does.
    log(c, done("all is done"))
    assert ([step.text for step in steps], discarded) == (["all is done"], [])


def test_ctrl_c_takes_an_operation_out_of_the_line_and_discards_its_files(nodes, call):
    a, _, c = nodes
    call(a.ask("POST", "/v1/operations", DEPLOY))
    discarded = []
    steps = follower.start(Clients(c.folder), "restart", ModuleRollOrder("web"), lambda: discarded.append(True))
    next(steps)
    assert steps.throw(KeyboardInterrupt).step == "interrupted"
    with pytest.raises(KeyboardInterrupt):
        next(steps)
    assert (call(a.codes()), discarded) == (["operation-under-way"], [True])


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
