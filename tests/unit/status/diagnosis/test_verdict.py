# SPDX-License-Identifier: Apache-2.0
"""Every node comes to the same verdict on a cluster with a module of each mode."""

import pytest

from farmd.base.findings.catalogue.members import NO_SPARE_VOTE, NO_TIEBREAKER, NODE_REMOVED
from farmd.base.findings.catalogue.mirrors import VOTER_IS_NEW
from farmd.base.findings.catalogue.modules import STANDBY_TEST_FAILED
from farmd.base.findings.catalogue.traffic import NO_LISTENER, NO_LISTENER_ANYWHERE, PEER_CANNOT_SERVE, ROLL_UNDER_WAY
from farmd.base.findings.finding import Subject
from farmd.files.shared_paths.gate import SyncGate
from farmd.model.cluster.nodes import Quorum
from farmd.status.diagnosis import ClusterDiagnosis, diagnose
from farmd.status.diagnosis.wording import SUMMARY_CHARACTERS
from tests.support.diagnosing import judge, report
from tests.support.problems import made_up
from tests.unit.interfaces.console.stage import NODES, SCENES, Cluster, close_website


@pytest.mark.parametrize(
    ("scene", "headline", "expected"),
    [
        ("calm", [], {}),
        ("dead", ["node1 is failed"], {"shopdb": "at-risk"}),
        ("unsafe", ["service shopdb is down"], {"shopdb": "down"}),
        (
            "dark",
            ["no quorum: node1 cannot serve without node2, node3 and node4"],
            dict.fromkeys(("nfs", "report-job", "shopdb", "website"), "down"),
        ),
    ],
)
def test_the_headline_names_the_worst(scene, headline, expected):
    SCENES[scene](cluster := Cluster())
    health, states = judge(cluster)
    assert ([one["text"] for one in health.reasons[:1]], states) == (headline, expected)


@pytest.mark.parametrize(("closed", "state"), [(NODES[:2], "at-risk"), (NODES, "down")])
def test_a_port_that_is_closed_on_several_nodes_is_one_problem(closed, state):
    close_website(cluster := Cluster(), *closed)
    health, states = judge(cluster)
    (problem,) = health.problems
    assert all(node in problem["text"] for node in closed)
    assert states == {"website": state}


@pytest.mark.parametrize(("rolled", "is_healthy"), [("node2", True), ("node3", False)])
def test_a_node_without_clients_is_no_fault_during_its_own_turn(rolled, is_healthy):
    cluster = Cluster()
    cluster.said["node1"]["problems"].append(PEER_CANNOT_SERVE(peer="node2", group="website").as_problem())
    cluster.said[rolled]["problems"].append(ROLL_UNDER_WAY(server=rolled, groups=["website"]).as_problem())
    assert judge(cluster)[0].is_healthy is is_healthy


@pytest.mark.parametrize(
    ("first_change", "counted", "state"),
    [("removed", 1, "at-risk"), ("added", 0, None), ("added", 1, "at-risk")],
)
def test_all_nodes_know_of_a_file_that_is_deleted_on_one_however_many_are_new(first_change, counted, state):
    changes = [{"name": "cache", "kind": first_change}]
    path = {"path": "/var/www", "state": "current", "cause": "", "change_count": 21, "changes": changes}
    path["removed_count"] = counted
    gate = SyncGate(last_status={"paths": [path], "lagging": [], "silent": {}})
    report(cluster := Cluster(), "node2", *gate.findings("node2", has_lease=True))
    health, states = judge(cluster)
    assert [cause.identity for cause in health.causes] == [("sync-local-change", Subject(("node2",), (), "/var/www"))]
    assert (health.is_healthy, states.get("website"), states.get("shopdb")) == (not state, state, None)


@pytest.mark.parametrize("finding", [NO_SPARE_VOTE(away=["witness"]), VOTER_IS_NEW(wait_s=10)])
def test_without_a_spare_vote_everything_is_at_risk(finding):
    cluster = Cluster()
    cluster.said["node1"]["problems"] = [finding.as_problem()]
    health, states = judge(cluster)
    assert (health.is_healthy, list(states.values())) == (False, ["at-risk"] * 4)


def test_a_dead_node_puts_everything_at_risk_if_the_next_would_take_the_quorum():
    SCENES["dead"](cluster := Cluster())
    for status in cluster.said.values():
        status["if_fails"] = {"node2": {"quorum": Quorum.LOST, "unserved": []}}
    assert list(judge(cluster)[1].values()) == ["at-risk"] * 4


def test_equal_problems_keep_their_different_remedies():
    cluster = Cluster()
    for node, step in (("node1", "Promote it"), ("node2", "Give it up")):
        cluster.said[node]["problems"] = [made_up("error", "shopdb waits", step)]
    assert [one["next_step"] for one in judge(cluster)[0].problems] == ["On node1: Promote it", "On node2: Give it up"]


def test_a_problem_that_names_all_nodes_stands_once():
    cluster = Cluster()
    finding = NO_LISTENER_ANYWHERE(rules="website", serving=NODES, since="03:12:00", group="website")
    for status in cluster.said.values():
        status["problems"] = [finding.as_problem()]
    assert [(one["text"], one["next_step"]) for one in judge(cluster)[0].problems] == [(finding.text, finding.remedy)]


def test_a_restart_of_farmd_is_no_outage():
    cluster = Cluster()
    assert diagnose(cluster.said["node1"], {"node2": "it restarts"}).is_healthy
    cluster.have("node2", "shopdb", "mirror", "PRIM", "Ready", serving=False)
    assert judge(cluster)[1] == {}


@pytest.mark.parametrize(
    ("wanted", "state", "code"), [(True, "down", "no-listener"), (False, "stopped", "service-stopped")]
)
def test_a_service_that_runs_nowhere_is_one_problem(wanted, state, code):
    cluster = Cluster()
    refused = {"group": "website", "is_refused": True}
    for second, (node, status) in enumerate(cluster.said.items()):
        cluster.have(node, "website", "farm", "STOP", "NotReady", wanted=wanted)
        found = [PEER_CANNOT_SERVE(peer=peer, why="it is ill", **refused) for peer in NODES if peer != node]
        found.append(NO_LISTENER(rules="website", since=f"03:12:0{second}", **refused))
        status["problems"] = [one.as_problem() for one in found]
        for member in status["members"]:
            member["groups"][0]["hindrance"] = "not-well"
    health, states = judge(cluster)
    assert states == {"website": state}
    assert [one["code"] for one in (*health.reasons, *health.problems)] == [f"service-{state}", code]


@pytest.mark.parametrize("warning", [NO_TIEBREAKER(), STANDBY_TEST_FAILED(module="shopdb", result="shopdb failed")])
def test_a_warning_puts_a_service_at_risk_in_a_healthy_cluster(warning):
    cluster = Cluster()
    cluster.said["node1"]["problems"] = [warning.as_problem()]
    health, states = judge(cluster)
    assert (health.is_healthy, states["shopdb"], health.of("shopdb").code) == (True, "at-risk", warning.kind.code)


def test_drains_that_leave_one_node_are_a_risk_in_a_healthy_cluster():
    cluster = Cluster()
    for status in cluster.said.values():
        for member in status["members"][1:]:
            member["state"] = "drained"
    health, _ = judge(cluster)
    assert (health.is_healthy, health.of("website").code) == (True, "no-takeover")


def test_a_standby_that_was_not_asked_is_no_risk():
    assert diagnose(Cluster().said["node2"]).of("shopdb").state == "served"


@pytest.mark.parametrize(("count", "words"), [(1, 3), (1, 200), (3, 2), (60, 3), (60, 200)])
def test_the_summary_is_short_however_much_is_broken(count, words):
    health = ClusterDiagnosis([{"text": " ".join([f"node{number}"] * words)} for number in range(count)])

    assert health.summary.startswith("node0")
    assert len(health.summary) <= SUMMARY_CHARACTERS
    assert (health.summary == health.text) is (len(health.text) <= SUMMARY_CHARACTERS)


def test_what_people_have_written_reaches_no_terminal_as_a_command():
    roll = ROLL_UNDER_WAY(server="node2", groups=["website"], what="deploy \x1b[2J\x07", by="ops", turn="1 of 4")
    report(cluster := Cluster(), "node2", roll)
    health, _ = judge(cluster)
    assert [cause.text for cause in health.causes] == ["deploy \\x07 by ops, 1 of 4: node2"]
    assert health.problems == [health.causes[0].problem]


def test_a_removed_server_says_only_that_though_it_hears_nobody():
    SCENES["dark"](cluster := Cluster())
    cluster.said["node1"]["problems"] = [NODE_REMOVED().as_problem()]
    health, _ = judge(cluster)
    assert health.reasons == health.problems == [cause.problem for cause in health.causes]
    assert [problem["code"] for problem in health.problems] == ["node-removed"]


@pytest.mark.parametrize(("has_mirror", "reasons"), [(False, ["no-cluster"]), (True, [])])
def test_a_server_in_no_cluster_is_healthy_only_with_a_mirror(has_mirror, reasons):
    status = Cluster().said["node2"] | {"farm": "", "phase": "no farm", "view": None, "pairs": {}, "modules": []}
    status |= {"members": [], "rules": [], "mirrors": status["mirrors"] * has_mirror}
    assert [reason["code"] for reason in diagnose(status).reasons] == reasons
