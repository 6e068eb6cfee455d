# SPDX-License-Identifier: Apache-2.0
"""A node that gives no status makes the cluster unhealthy, and nothing is guessed about what runs there."""

import pytest

from farmd.base.findings.catalogue import unasked
from farmd.base.findings.catalogue.mirrors import NO_PRIMARY
from farmd.base.findings.catalogue.modules import MODULE_WAITS_WITH_REMEDY, PEER_STOPPED
from farmd.base.findings.catalogue.probes import LARGE_FRAMES_LOST, LARGE_PACKETS_LOST
from farmd.base.findings.catalogue.traffic import FARMD_STOPPED, PEER_CANNOT_SERVE
from farmd.status.diagnosis import diagnose
from tests.support.diagnosing import causes, report
from tests.unit.interfaces.console.stage import Cluster

UNASKED = unasked.UNASKED_SILENT(peer="node2", port=4807)


def without_primary(cluster):
    """The diagnosis while node2, the primary of shopdb, gives no status."""
    return diagnose(cluster.said["node3"], {**cluster.said, "node2": "it is silent"})


def lose_connection(cluster):
    replica = {"name": "shopdb", "role": "waiting", "wanted": True, "serving": False, "in_sync": False, "why": "stale"}
    cluster.said["node1"]["mirrors"] = [replica | {"peer": {"connected": False}}]
    waits = MODULE_WAITS_WITH_REMEDY(module="shopdb", cause="it is stale", remedy="Promote it")
    report(cluster, "node1", NO_PRIMARY(mirror="shopdb", why="stale"), waits)


def test_one_missed_status_is_no_problem_but_a_finding_about_it_is():
    cluster = Cluster()
    assert without_primary(cluster).is_healthy
    report(cluster, "node1", UNASKED)
    health = without_primary(cluster)
    assert [problem["code"] for problem in health.reasons] == [UNASKED.kind.code]
    assert {service.state for service in health.services} == {"at-risk"}
    assert {node.state for row in health.rows for node in row.nodes if node.node == "node2"} == {"unknown"}


def test_a_standby_that_misses_an_unasked_primary_calls_nothing_down_and_advises_no_promotion():
    lose_connection(cluster := Cluster())
    report(cluster, "node3", UNASKED)
    health = without_primary(cluster)
    assert (health.of("shopdb").state, health.of("shopdb").nodes) == ("at-risk", ["node2"])
    assert {problem["code"] for problem in (*health.problems, *health.reasons)} == {
        UNASKED.kind.code,
        unasked.REPLICA_WITHOUT_PEER.code,
    }
    assert [cause.code for cause in health.causes] == [UNASKED.kind.code]


def test_the_standby_keeps_its_advice_if_the_primary_is_gone():
    lose_connection(cluster := Cluster())
    for status in cluster.said.values():
        status["members"][1]["state"] = "failed"
    assert MODULE_WAITS_WITH_REMEDY.code in [problem["code"] for problem in without_primary(cluster).problems]


@pytest.mark.parametrize(
    "cause",
    [unasked.CLOCK_FAR_WRONG(peer="node2"), LARGE_FRAMES_LOST(peer="node2"), FARMD_STOPPED(peer="node2")],
)
def test_a_known_cause_stands_before_the_missing_status(cause):
    report(cluster := Cluster(), "node1", UNASKED, cause)
    assert causes(cluster) == [("at-risk", cause.kind.code, "node2")]


def test_lost_frames_are_one_cause_with_all_that_follows():
    report(cluster := Cluster(), "node1", LARGE_FRAMES_LOST(peer="node1"), LARGE_PACKETS_LOST(peer=["node1", "node2"]))
    report(cluster, "node2", PEER_CANNOT_SERVE(peer="node1", group="website"))
    report(cluster, "node2", PEER_STOPPED(peer="node1", module="shopdb"))
    assert causes(cluster) == [("at-risk", LARGE_FRAMES_LOST.code, "node1")]


def test_a_worker_on_an_unasked_node_is_not_said_to_run_nowhere():
    cluster = Cluster()
    for status in cluster.said.values():
        (jobs,) = (module for module in status["modules"] if module["name"] == "report-job")
        jobs["state"] = "SECOND"
        jobs["application"] = {"name": "shop", "path": "/srv/shop", "hosts": [], "workers": {"mail": "service.mail"}}
        status["members"][1]["groups"].append({**status["members"][1]["groups"][0], "group": "report-job"})
    assert [application["workers"] for application in without_primary(cluster).applications] == [{"mail": ["node2"]}]
