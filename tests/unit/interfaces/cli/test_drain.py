# SPDX-License-Identifier: Apache-2.0
"""`farmctl drain`, `ready`, `leave`, `weight`: what they ask for, and how waiting ends."""

from __future__ import annotations

import contextlib
import itertools
import json
import signal
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.errors import DaemonUnreachable, FarmError, Refused, TimedOut
from farmd.base.findings.catalogue.api import NO_SUCH_FARM_MEMBER
from farmd.base.findings.catalogue.operations import (
    DRAIN_ENDED,
    DRAIN_NODE_LOST,
    DRAIN_NOT_MOVED,
    DRAIN_TIMED_OUT,
    DRAIN_UNHEARD,
    LEAVE_FAILED,
    LEAVE_UNCONFIRMED,
    NOT_AGREED,
)
from farmd.base.findings.catalogue.usage import COMMAND_IS_FOR_ONE_NODE, GROUP_NOT_ON_NODE
from farmd.client import Client
from farmd.control.operations.nodes import members
from farmd.control.operations.nodes.drain import DrainProgress
from farmd.interfaces.cli.main import run
from farmd.interfaces.cli.session import Session
from farmd.model.answers import FarmStatus
from tests.unit.fake_farmd import Served, farm_status, line_of, running_farmctl, serving
from tests.unit.interfaces.cli.failing import fails
from tests.unit.interfaces.console.stage import Cluster


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("farmd.control.operations.nodes.drain._POLL_S", 0.005)
    monkeypatch.setattr("farmd.control.operations.progress._POLL_S", 0.005)


def test_without_a_name_this_node_is_meant(ctl, farm):
    ctl("drain", "--force", "--no-wait")
    ctl("undrain")

    assert farm.backend.asked == [("drain", "node1", True, None), ("ready", "node1")]


@pytest.mark.parametrize("verb", ["drain", "undrain"])
def test_neither_all_nodes_nor_an_empty_name_stand_for_this_node(ctl, farm, verb):
    assert COMMAND_IS_FOR_ONE_NODE.text in ctl("--node", "all", verb, code=2).err
    ctl(verb, "", code=4)

    assert farm.backend.asked == []


def test_drain_prints_the_connections_as_they_fall(ctl, farm):
    farm.backend.draining = [12, 12, 3]

    lines = ctl("drain", "node2", "--reason", "disk").out.splitlines()
    assert lines[:-1] == [
        "node2 takes no new clients",
        "node2  DRAINING  12 connections left",
        "node2  DRAINING  3 connections left",
        "node2  DRAINED   0 connections left",
    ]
    assert lines[-1].startswith("drained in ")
    assert farm.backend.asked == [("drain", "node2", False, "disk")]


@pytest.mark.parametrize("keeps_for", [0, 3], ids=["stops at once", "serves while it is saved"])
@pytest.mark.parametrize("arrives", [True, False])
def test_drain_waits_until_another_node_serves_what_has_moved(
    farm: Served, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, arrives: bool, keeps_for: int
) -> None:
    status, looks = farm.backend.status, itertools.count()

    async def moving() -> FarmStatus:
        shown, look = await status(), next(looks)
        owner = "node2" if look <= keeps_for else "node1" if arrives and look > 3 else ""
        for one in shown["members"]:
            for share in one["groups"]:
                share["buckets"] = 4096 * (one["name"] == owner)
        return shown

    monkeypatch.setattr(farm.backend, "status", moving)

    if arrives:
        assert run(["drain", "node2", "--wait", "60"]) == 0
    else:
        fails(["drain", "node2", "--wait", "0.05"], 7, DRAIN_NOT_MOVED, node="node2", groups=["default"])
    said = capsys.readouterr()
    assert "waiting until another node serves" in said.err
    assert ("drained in" in said.out) == arrives


@pytest.mark.parametrize("job", [{"stopping": True}, {"timers": [{"name": "sweep", "runs_here": True}]}])
def test_drain_waits_for_the_jobs_on_its_node(ctl, farm, monkeypatch, job):
    idle = {"name": "tasks", "mode": "light"}
    answers = [idle | job, idle | job, idle]
    farm.backend.current["modules"] = [Cluster().said["node1"]["modules"][1]]
    monkeypatch.setattr(Client, "modules", lambda _: Mock(data={"modules": [answers.pop(0)]}))
    assert "waiting for the end of" in ctl("drain", "node2").err
    assert answers == []

    monkeypatch.setattr(Client, "modules", lambda _: Mock(data={"modules": [idle | job]}))
    assert "of tasks" in ctl("drain", "node2", "--wait", "0.2", code=7).err


def test_drain_in_json_is_one_object_a_line(ctl, farm):
    farm.backend.draining = [2]

    said = ctl("--json", "drain", "node2")

    first, *rest = [json.loads(line) for line in said.out.splitlines()]
    assert (first["kind"], first["data"]["accepted"]) == ("Operation", True)
    assert [(line["kind"], line["data"]["state"], line["data"]["connections"]) for line in rest] == [
        ("DrainProgress", "draining", 2),
        ("DrainProgress", "drained", 0),
    ]


def test_no_wait_returns_at_once(ctl, farm):
    farm.backend.draining = [12] * 1000

    assert ctl("drain", "node2", "--no-wait").out == "node2 takes no new clients\n"


def test_a_wait_that_is_over_is_7_and_says_that_the_drain_goes_on(farm: Served) -> None:
    farm.backend.draining = [12] * 1000

    fails(["drain", "node2", "--wait", "0.05"], 7, DRAIN_TIMED_OUT, node="node2", connections=12, waited="0.05s")


def test_the_last_serving_node_needs_force(ctl, farm):
    assert "use --force" in ctl("drain", "node1", code=8).err
    ctl("drain", "node1", "--force")
    assert farm.backend.asked[-1] == ("drain", "node1", True, None)


def test_the_wait_ends_when_somebody_ends_the_drain(farm: Served) -> None:
    status, states = farm.backend.status, ["draining", "draining", "up"]

    async def taken_back() -> FarmStatus:
        farm.backend.draining = [3]
        now = await status()
        now["members"][1]["state"] = states.pop(0) if states else "up"
        return now

    farm.backend.status = taken_back  # type: ignore[method-assign]

    fails(["drain", "node2"], 8, DRAIN_ENDED, node="node2")


def test_a_node_that_is_away_stays_drained(ctl, farm):
    farm.backend.current["members"][1].update({"state": "failed", "connections": None})

    assert "not in the cluster (failed)" in ctl("drain", "node2").err


def test_a_node_that_only_others_hear_is_not_drained(farm: Served) -> None:
    farm.backend.current["members"][1].update({"state": "unheard", "connections": 34})

    fails(["drain", "node2"], 1, DRAIN_UNHEARD, node="node2")


def test_a_node_that_dies_while_it_drains_is_a_failure(farm: Served) -> None:
    status, calls = farm.backend.status, 0

    async def dying() -> FarmStatus:
        nonlocal calls
        calls += 1
        answer = await status()
        if calls == 3:  # The first call is before the drain.
            answer["members"][1].update({"state": "failed", "connections": None})
        return answer

    farm.backend.draining = [12] * 1000
    farm.backend.status = dying  # type: ignore[method-assign]

    fails(["drain", "node2"], 1, DRAIN_NODE_LOST, state="failed")


def test_ctrl_c_ends_the_waiting_and_says_what_goes_on(farm: Served) -> None:
    farm.backend.draining = [12] * 1000
    with running_farmctl("--socket", str(farm.path), "drain", "node2") as draining:
        line_of(draining.stdout)
        line_of(draining.stdout)
        assert "Ctrl-C ends this waiting" in line_of(draining.stderr)
        draining.send_signal(signal.SIGINT)
        _, errors = draining.communicate(timeout=20)
        assert draining.returncode == 130
    assert errors == "farmctl: the drain of node2 goes on; `farmctl undrain node2` ends it\n"


def test_a_daemon_restart_does_not_end_the_waiting(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        with serving(tmp_path) as farm:
            farm.backend.draining = [12] * 1000
            draining = stack.enter_context(running_farmctl("--socket", str(farm.path), "drain", "node2"))
            line_of(draining.stdout)
            line_of(draining.stdout)
            line_of(draining.stderr)
        assert "it may be restarting" in line_of(draining.stderr)
        with serving(tmp_path) as farm:
            farm.backend.current["members"][1]["state"] = "draining"
            output, _ = draining.communicate(timeout=20)
            assert draining.returncode == 0
        assert "DRAINED" in output


@pytest.mark.parametrize("has_left", [False, True])
def test_leave_waits_while_farmd_starts_again_and_fails_if_it_ends_too_early(
    farm: Served, monkeypatch: pytest.MonkeyPatch, has_left: bool
) -> None:
    faults: list[FarmError] = [TimedOut("farmd", "it is slow", "Wait"), DaemonUnreachable("farmd", "it ended", "-")]

    async def status() -> FarmStatus:
        if faults:
            raise faults.pop(0)
        if has_left:
            farm.backend.log.append("leave.begun", "node1 leaves the cluster now", {})
            return farm_status() | {"members": []}
        raise DaemonUnreachable("farmd", "it ended", "-")

    monkeypatch.setattr(farm.backend, "status", status)
    monkeypatch.setattr("farmd.control.operations.nodes.drain._LEAVE_MORE_S", 30 if has_left else 0.1)
    if has_left:
        assert run(["node", "leave", "--within", "0"]) == 0
    else:
        fails(["node", "leave", "--within", "0"], 7, LEAVE_UNCONFIRMED)


def test_ready_and_leave(farm: Served, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["undrain", "node2"]) == 0
    assert run(["node", "leave", "--no-wait", "--json"]) == 0
    assert farm.backend.asked == [("ready", "node2"), ("leave", False, 60)]
    text = capsys.readouterr().out
    assert text.startswith("node2 takes its share again\n{")
    assert json.loads(text.partition("\n")[2])["kind"] == "Operation"


def test_weight_sets_and_shows(ctl, farm):
    ctl("node", "weight", "node2", "50", "--group", "heavy")
    assert farm.backend.asked == [("weight", "node2", 50, "heavy")]

    assert ctl("node", "weight", "node2").out == (
        "GROUP    WEIGHT  NOW  BUCKETS  SHARE\ndefault     100  100     1366  33.4%\n"
    )
    answer = json.loads(ctl("node", "weight", "node2", "--json").out)
    assert (answer["kind"], answer["node"], answer["data"]["member"]) == ("MemberWeights", "node1", "node2")


def test_weight_of_what_is_not_there_is_4(farm: Served) -> None:
    fails(["node", "weight", "node9"], 4, NO_SUCH_FARM_MEMBER, name="node9")
    assert run(["node", "weight", "node9", "5"]) == 4
    fails(["node", "weight", "node2", "--group", "nope"], 4, GROUP_NOT_ON_NODE, name="nope")


def test_leave_waits_no_longer_when_the_node_stays_and_says_why(farm: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    usual, reasons = farm.backend.status, ["too few would stay", "`farmctl undrain` was run"]

    async def status() -> FarmStatus:
        if not reasons:
            raise DaemonUnreachable("farmd", "it ended", "-")
        farm.backend.log.append("leave.failed", reasons.pop(0), {})
        return await usual()

    monkeypatch.setattr(farm.backend, "status", status)
    for reason in tuple(reasons):
        fails(["node", "leave"], 8, LEAVE_FAILED, cause=reason)


@pytest.mark.parametrize("before", ["up", "drained"])
def test_a_refused_removal_leaves_the_node_as_it_was(
    farm: Served, monkeypatch: pytest.MonkeyPatch, before: str
) -> None:
    there = farm.backend.current["members"][1]
    there["state"] = before
    member = there.copy()
    there["state"] = "drained"
    refusal = Refused("the configuration", "somebody else is changing it right now", "Wait")
    monkeypatch.setattr(members, "commit", Mock(side_effect=refusal))
    with pytest.raises(Refused):
        list(members._remove_from_configuration(Session(socket=farm.path), member, alone=False))
    assert there["state"] == before


def test_the_last_connection_is_one() -> None:
    assert str(DrainProgress("node2", "draining", 1)) == "node2  DRAINING  1 connection left"


@pytest.mark.parametrize("command", ["drain node2 --no-wait", "undrain node2", "node weight node2 5"])
def test_a_command_that_no_view_carries_out_fails(command: str, farm: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    farm.backend.current["members"][1].update({"state": "failed", "connections": None})
    for method in ("_drain", "_ready", "_set_weight"):
        monkeypatch.setattr(farm.backend, method, AsyncMock(return_value={"accepted": False, "text": "ordered"}))

    fails(command.split(), 7, NOT_AGREED)
