# SPDX-License-Identifier: Apache-2.0
"""A running operation is one cause, with its drain and its rolling step beneath it."""

from dataclasses import replace

import pytest

from farmd.base.findings.catalogue.traffic import ROLL_UNDER_WAY
from farmd.control.operations.book import findings_about
from farmd.daemon.policy.status import LocalFacts, farm_status
from farmd.model.cluster.nodes import MemberState
from farmd.model.operations import OperationPhase, OperationRecord
from farmd.status.diagnosis import Impact, NodeStanding, diagnose
from tests.support.diagnosing import judge, report
from tests.unit import farms
from tests.unit.interfaces.console.stage import Cluster

PATCH = OperationRecord("1", "patch", "patch", "patch", "ops", "node3", {}, {"drained": ["node1"]}, deadline_s=10)
REMOVAL = OperationRecord(
    "1", "remove", "removal", "node remove node1", "ops", "node3", {"node": "node1"}, deadline_s=10
)
DEPLOYMENT = OperationRecord("1", "deploy", "deployment", "deploy", "ops", "node3", {}, deadline_s=10)
STEP = ROLL_UNDER_WAY(what="patch", by="ops", turn="node 1 of 3", server="node1", is_out=True, lease_s=30)


def findings_of(record):
    return findings_about(record, 0, has_lock=record.is_running)


def status_with_node1_drained(*findings):
    engine = farms.report(farms.view(drained=frozenset(farms.NODES[:1])))
    engine = replace(engine, peers=(replace(engine.peers[0], state=MemberState.DRAINED), *engine.peers[1:]))
    return farm_status(farms.config(), engine, engine.at_ns, LocalFacts((), findings))


@pytest.mark.parametrize("record", [PATCH, REMOVAL])
def test_nobody_is_advised_to_end_its_drain_and_it_is_named_once(record):
    status = status_with_node1_drained(*findings_of(record), STEP)

    (cause,) = diagnose(status).causes

    assert {problem["code"]: problem["text"] for problem in cause.consequences} == {
        "roll-under-way": "node1 is changed and checked (node 1 of 3)",
        "node-drained": "node1 is drained, so it takes no new clients",
    }
    advice = {(problem["next_step"], problem["order"]) for problem in status["problems"]}
    assert advice == {(f"Wait. `farmctl {record.command} --attach` shows its progress", "")}


@pytest.mark.parametrize(
    "record", [DEPLOYMENT, replace(PATCH, state={"drained": ["node2"]}), replace(PATCH, phase=OperationPhase.STOPPED)]
)
def test_a_drain_that_no_running_operation_will_end_is_a_cause_with_its_own_remedy(record):
    causes = diagnose(status_with_node1_drained(*findings_of(replace(record, leader="node1")))).causes

    assert [cause.remedy for cause in causes if cause.code == "node-drained"] == [
        "`farmctl undrain node1` ends the drain"
    ]


def test_a_rolling_step_without_an_operation_says_when_it_lapses():
    (step,) = filter(ROLL_UNDER_WAY.matches, status_with_node1_drained(STEP)["problems"])

    assert "within 30 s" in step["next_step"]


def test_the_table_shows_the_node_of_the_step_as_updating():
    report(cluster := Cluster(), "node1", *findings_of(DEPLOYMENT), STEP)

    diagnosis, _ = judge(cluster)

    assert (diagnosis.is_healthy, [cause.code for cause in diagnosis.causes]) == (True, ["operation-under-way"])
    assert {row.node for service in diagnosis.rows for row in service.nodes if row.state is NodeStanding.UPDATING} == {
        "node1"
    }


def test_it_is_the_cause_of_an_outage_that_follows_from_its_drain():
    status = status_with_node1_drained(*findings_of(PATCH))
    for member in status["members"]:
        member["groups"] = [share | {"buckets": 0, "effective_weight": 0} for share in member["groups"]]

    assert [(cause.code, cause.impact) for cause in diagnose(status).causes] == [("patch-under-way", Impact.DOWN)]
