# SPDX-License-Identifier: Apache-2.0
"""A database of node2 and node3, as `farmctl` shows it on node1."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

from farmd.base.clock import boot_ns
from farmd.base.errors import NotFound, Refused, TimedOut
from farmd.base.findings.catalogue.health import CLUSTER_UNHEALTHY, SELF_GONE
from farmd.base.findings.catalogue.member_commands import COMMAND_OVERTAKEN
from farmd.base.findings.catalogue.mirrors import MODULE_SPLIT_BRAIN
from farmd.base.findings.catalogue.modules import PEER_STOPPED
from farmd.base.findings.catalogue.operations import LEAVES_ANYWAY
from farmd.client import Answer, Client
from farmd.config.module.values import ModuleConfig, PairConfig
from farmd.daemon.policy.status import LocalFacts, farm_status
from farmd.interfaces.cli.cluster.drain import leave, undrain
from farmd.interfaces.cli.module.commands import swap
from farmd.interfaces.cli.report.status import status
from farmd.interfaces.cli.session import Session
from tests.raising import raises_kind
from tests.support.cli.elsewhere import (
    NOW,
    PRIM,
    SECOND,
    SESSION,
)
from tests.unit import fake_farmd, farms
from tests.unit.base.findings.worded import module_problems

STOPPED = SECOND | {"state": "STOP", "readiness": "NotReady", "wanted": False}


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> dict[str | None, MagicMock]:
    """The client of each node. node3 is primary."""
    found: dict[str | None, MagicMock] = {node: MagicMock() for node in (None, "node2", "node3")}
    monkeypatch.setattr(Session, "client", lambda session: found[session.node])
    monkeypatch.setattr(Client, "on", lambda _, node, __: found[node])
    found[None].other_statuses = Client().other_statuses
    config = replace(farms.config(), modules=(ModuleConfig("db", Path(), pair=PairConfig(("node2", "node3"), ())),))
    pairs = farm_status(config, farms.report(farms.view()), boot_ns(), LocalFacts(()))["pairs"]
    found[None].status.return_value = Answer(fake_farmd.farm_status() | {"pairs": pairs}, "node1", NOW, (), {})
    says(found["node2"], SECOND)
    says(found["node3"], PRIM)
    return found


def says(node: MagicMock, module: Any, *problems: dict[str, str]) -> None:
    node.status.return_value.data = fake_farmd.farm_status() | {
        "modules": [module],
        "problems": [*module_problems([module]), *problems],
    }


def lines(capsys: pytest.CaptureFixture[str]) -> list[str]:
    return [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]


def test_a_healthy_database_is_shown(nodes: dict[str | None, MagicMock], capsys: pytest.CaptureFixture[str]) -> None:
    status(SESSION, check=True)
    assert not [line for line in lines(capsys) if line.startswith("MODULE")]
    status(SESSION, verbose=True)
    assert {"db node2 mirror STANDBY Ready 5s no -", "db node3 mirror PRIMARY Ready 5s yes -"} <= set(lines(capsys))


def test_a_stopped_standby_is_shown_once(
    nodes: dict[str | None, MagicMock], capsys: pytest.CaptureFixture[str]
) -> None:
    text = "module db is stopped on node2, so it would not take over"
    says(nodes["node2"], STOPPED)
    says(nodes["node3"], PRIM, PEER_STOPPED(module="db", peer="node2").as_problem())
    with raises_kind(CLUSTER_UNHEALTHY, cause=text):
        status(SESSION, check=True)
    assert lines(capsys)[2:5] == [
        "!! module db is stopped on node2 [module-stopped]",
        f"so {text} [standby-stopped]",
        "-> Run `farmctl --node node2 module start db`",
    ]


@pytest.mark.parametrize(("standby", "codes"), [(SECOND, []), (STOPPED, ["standby-stopped"])])
def test_the_verdict_in_json_knows_the_other_nodes(nodes, capsys, standby, codes) -> None:
    says(nodes["node2"], standby)
    own = nodes[None].status.return_value
    own.raw["data"] = own.data | {"healthy": True, "unhealthy_because": []}
    status(replace(SESSION, json=True))
    data = json.loads(capsys.readouterr().out)["data"]
    assert (data["healthy"], [one["code"] for one in data["unhealthy_because"]]) == (not codes, codes)
    assert data["problems"] == []


def test_what_a_person_must_decide_is_shown_with_its_server(
    nodes: dict[str | None, MagicMock], capsys: pytest.CaptureFixture[str]
) -> None:
    says(nodes["node2"], SECOND | {"state": "WAIT", "waits_for": "this replica is old", "way_out": "Run this"})
    nodes[None].status().data["members"][2]["state"] = "failed"
    status(SESSION)
    said = lines(capsys)
    assert said[2:4] == ["!! module db waits: node2's replica is old [module-waits]", "-> On node2: Run this"]
    assert "db node3 mirror unknown - - - node3 is failed" in said
    nodes["node3"].status.assert_not_called()


def test_a_node_that_does_not_answer_fails_no_status(
    nodes: dict[str | None, MagicMock], capsys: pytest.CaptureFixture[str]
) -> None:
    nodes["node2"].status.side_effect = TimedOut("farmd on node2", "it is slow", "Wait")
    status(SESSION, check=True)
    assert "db node2 mirror unknown - - - node2 cannot be asked: it is slow" in lines(capsys)


def test_a_swap_on_a_third_server_names_the_primary(nodes: dict[str | None, MagicMock]) -> None:
    nodes[None].module.side_effect = NotFound("module db", "it is on node2 and node3, not on node1", "Ask there")
    with pytest.raises(NotFound, match="Run `farmctl --node node3 switchover db`"):
        swap(SESSION, "db", 120)


def test_the_steps_of_a_split_brain_are_printed_once(
    nodes: dict[str | None, MagicMock], capsys: pytest.CaptureFixture[str]
) -> None:
    step = MODULE_SPLIT_BRAIN(mirror="db").remedy
    for node in ("node2", "node3"):
        says(nodes[node], PRIM, {**MODULE_SPLIT_BRAIN(mirror="db").as_problem(), "text": f"{node} is split"})
    status(SESSION)
    assert [line for line in lines(capsys) if step in line] == [f"-> {step}"]


@pytest.mark.parametrize(
    "left",
    [{"phase": "left"}, *({"phase": "", "members": [{"name": "node1", "state": s}]} for s in ("left", "joining"))],
)
@pytest.mark.parametrize(("state", "commands"), [("drained", 2), ("up", 1)])
def test_one_ready_brings_back_a_node_that_was_drained_and_has_left(
    nodes: dict[str | None, MagicMock], left: dict[str, Any], state: str, commands: int
) -> None:
    back = [{"members": [{"name": "node1", "state": each}]} for each in ("joining", state)]
    nodes[None].status.side_effect = [MagicMock(data=each) for each in (left, {"members": []}, *back)]
    nodes[None].ready.return_value = Answer({"accepted": True, "text": ""}, "node1", NOW, (), {})
    undrain(SESSION, "node1")
    assert nodes[None].ready.call_count == commands
    assert nodes[None].status.call_count == 4, "it waits until the node is back"


def test_a_server_that_has_left_is_not_healthy(nodes: dict[str | None, MagicMock]) -> None:
    """A script would reboot the next server."""
    nodes[None].status.return_value.data.update(farm="", phase="left", pairs={}, members=[], rules=[])
    with raises_kind(CLUSTER_UNHEALTHY, cause=SELF_GONE().text):
        status(SESSION, check=True)


def test_ready_fails_for_a_server_that_shuts_down(nodes: dict[str | None, MagicMock]) -> None:
    leaves = [{"text": "node2 leaves the cluster", "values": {"node": "node2"}, "is_departure": True}]
    looks = [{"phase": "serving", "members": [], "problems": each} for each in (leaves, [], leaves)]
    nodes[None].status.side_effect = [MagicMock(data=each) for each in looks]
    with raises_kind(LEAVES_ANYWAY, node="node2"):
        undrain(SESSION, "node2")


@pytest.mark.parametrize("is_leaving_again", [True, False])
def test_an_overtaken_ready_names_the_shutdown_that_overtook_it(nodes, is_leaving_again):
    leaves = [{"text": "node2 leaves the cluster", "values": {"node": "node2"}, "is_departure": True}]
    looks = [{"phase": "serving", "members": [], "problems": each} for each in (leaves, leaves * is_leaving_again)]
    nodes[None].status.side_effect = [MagicMock(data=each) for each in looks]
    nodes[None].ready.side_effect = COMMAND_OVERTAKEN.error(command="ready")
    with raises_kind(LEAVES_ANYWAY if is_leaving_again else COMMAND_OVERTAKEN):
        undrain(SESSION, "node2")


def test_a_second_leave_is_no_error(nodes: dict[str | None, MagicMock], capsys: pytest.CaptureFixture[str]) -> None:
    nodes[None].leave.side_effect = Refused("node1", "no", "Wait")
    with pytest.raises(Refused):
        leave(SESSION)
    nodes[None].status.return_value.data.update(phase="left")
    leave(SESSION)
    assert lines(capsys) == ["node1 has left the cluster already"]
