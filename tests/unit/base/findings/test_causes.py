# SPDX-License-Identifier: Apache-2.0
"""What clients get counts in the verdict, and each fault has one cause that names its node."""

import pytest

from farmd.base.findings.catalogue import members, mirrors, modules, traffic
from farmd.status.diagnosis import diagnose
from tests.support.diagnosing import causes, judge, report
from tests.unit.interfaces.console.stage import NODES, Cluster, close_website, dead, visit_website


@pytest.mark.parametrize(
    ("visits", "state", "expected"),
    [
        ({}, None, []),
        ({"slow": NODES}, None, []),
        ({"slow": ["node2"]}, None, [("warning", "node-slow", "node2")]),
        ({"slow": ["node2"], "clients": 2}, None, []),
        ({"slow": ["node2"], "clients": 2, "slow_ms": 500}, None, [("warning", "node-slow", "node2")]),
        ({"slow": ["node2"], "clients": 1, "slow_ms": 500}, None, []),
        ({"failing": NODES}, "down", [("down", "clients-get-errors", *NODES)]),
        ({"failing": NODES[:3]}, "at-risk", [("at-risk", "clients-get-errors", *NODES[:3])]),
        ({"failing": NODES[:3], "clients": 1}, None, [("warning", "clients-get-errors", *NODES[:3])]),
        ({"failing": NODES, "clients": 1}, "at-risk", [("at-risk", "clients-get-errors", *NODES)]),
    ],
)
def test_real_clients_count_though_all_checks_pass(visits, state, expected):
    visit_website(cluster := Cluster(), **visits)
    assert (judge(cluster)[1].get("website"), causes(cluster)) == (state, expected)


@pytest.mark.parametrize(("visits", "state"), [({}, "at-risk"), ({"failing": NODES}, "down"), ({"clients": 0}, "down")])
def test_last_resorts_serve_if_their_clients_show_it(visits, state):
    visit_website(cluster := Cluster(), **visits)
    for node, status in cluster.said.items():
        cluster.have(node, "website", "farm", "UP", "NotReady")
        report(cluster, node, modules.MODULE_SERVES_UNWELL(module="website", cause=f"{node} says 503"))
        for member in status["members"]:
            member["groups"][0]["hindrance"] = "not-well"
    assert (judge(cluster)[1], causes(cluster)) == ({"website": state}, [(state, "module-not-serving", *NODES)])


@pytest.mark.parametrize(("kind", "impact"), [(members.NODE_FAILED, "at-risk"), (members.NODE_LEFT, "planned")])
def test_a_node_that_is_away_explains_its_mirror_and_its_vote_but_not_another_fault(kind, impact):
    dead(cluster := Cluster())
    for node, status in cluster.said.items():
        status["problems"] = []
        report(cluster, node, kind(node="node1"), members.NO_SPARE_VOTE_FOR_MIRROR(away=["node1"]))
    report(cluster, "node2", mirrors.NOT_IN_SYNC(mirror="shopdb"))
    assert causes(cluster) == [(impact, kind.code, "node1")]

    close_website(cluster, *NODES[1:])
    assert causes(cluster) == [("down", "port-closed", *NODES[1:]), (impact, kind.code, "node1")]


@pytest.mark.parametrize(
    "chosen", [members.NO_TIEBREAKER(), members.ONE_VOTER(), modules.NO_AUTOMATIC_FAILOVER(module="shopdb")]
)
def test_a_chosen_risk_is_only_a_warning(chosen):
    report(cluster := Cluster(), "node1", chosen)
    assert causes(cluster) == [("warning", chosen.kind.code, "node1")]


@pytest.mark.parametrize(("away", "is_healthy"), [(["node2"], True), (["node2", "node3"], False)])
def test_a_node_knows_by_itself_that_one_peer_may_have_its_turn(away, is_healthy):
    status = Cluster().said["node1"]
    status["rolling"] = [{"what": "restart", "by": "ops", "groups": ["website"]}]
    for member in (one for one in status["members"] if one["name"] in away):
        member["groups"][0] |= {"hindrance": "not-well", "effective_weight": 0, "buckets": 0}
        status["problems"].append(traffic.PEER_CANNOT_SERVE(peer=member["name"], group="website").as_problem())
    assert diagnose(status).is_healthy is is_healthy


@pytest.mark.parametrize(("resync", "impact"), [(None, "at-risk"), ({"share": 0.5}, "planned")])
def test_a_standby_that_is_behind_is_the_cause_whichever_node_says_so(resync, impact):
    cluster = Cluster()
    cluster.have("node2", "shopdb", "mirror", "ALONE", "Ready")
    cluster.said["node2"]["mirrors"][0]["resync"] = resync
    report(cluster, "node2", mirrors.NOT_IN_SYNC(mirror="shopdb"))
    report(cluster, "node1", modules.MODULE_WAITS(module="shopdb", cause="it falls behind"))
    assert causes(cluster) == [(impact, "not-in-sync", "node1")]


@pytest.mark.parametrize(
    ("affinity", "clients", "is_advised"),
    [("client-ip", 1, True), ("client-ip-port", 1, False), ("client-ip", 40, False)],
)
def test_few_addresses_that_unbalance_the_nodes_get_advice(affinity, clients, is_advised):
    visit_website(cluster := Cluster(), clients=clients)
    for node, status in cluster.said.items():
        status["traffic"] = status["traffic"] if node in NODES[:2] else []
        for rule in status["rules"]:
            rule["affinity"] = affinity
    assert causes(cluster) == [("warning", "few-addresses", "node1")] * is_advised
