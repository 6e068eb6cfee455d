# SPDX-License-Identifier: Apache-2.0
"""Planned work asks only for quorum, replicas and capacity."""

import pytest

from farmd.base.findings.catalogue.backups import BACKUP_OVERDUE
from farmd.status.diagnosis.sparing import replicas_behind, why_needed
from tests.support.diagnosing import judge, recorded, report
from tests.unit.interfaces.console.stage import NODES, Cluster


def needs(status, others, *, goes_down):
    findings = {node: why_needed(status, others, node, goes_down=goes_down) for node in NODES}
    return {node: finding.kind.code.rpartition("-")[2] for node, finding in findings.items() if finding}


def statuses(cluster):
    return cluster.said["node1"], {node: cluster.said[node] for node in NODES[1:]}


def test_an_overdue_backup_holds_nothing_up_and_the_primary_is_not_faulty():
    cluster = Cluster()
    calm = judge(cluster)[0]
    (primary,) = calm.of("shopdb").nodes
    report(cluster, primary, BACKUP_OVERDUE(module="shopdb", age="2 days", cause="the repository is full"))

    diagnosis, states = judge(cluster)

    assert (diagnosis.is_healthy, states) == (False, {"shopdb": "at-risk"})
    assert diagnosis.of("shopdb").if_fails == calm.of("shopdb").if_fails
    (row,) = (row for row in diagnosis.rows if row.name == "shopdb")
    assert sorted(node.state for node in row.nodes) == ["primary", "standby"]
    assert needs(*statuses(cluster), goes_down=True) == {}


def test_the_last_node_that_serves_is_needed():
    cluster = Cluster()
    for node in set(NODES) - {"node3"}:
        (website,) = (module for module in cluster.said[node]["modules"] if module["name"] == "website")
        website.update(state="STOP", readiness="NotReady", serving=False)

    assert needs(*statuses(cluster), goes_down=False) == {"node3": "clients"}


@pytest.mark.parametrize(
    ("fault", "without_reboot", "with_reboot", "behind"),
    [
        ("slow-node", {}, {}, {}),
        ("dead-application", {}, {}, {}),
        ("node-cut-off", {}, {"node1": "quorum", "node2": "quorum"}, {}),
        ("lost-quorum", dict.fromkeys(NODES, "quorum"), dict.fromkeys(NODES, "quorum"), {}),
        ("mirror-cut", {"node1": "replica"}, {"node1": "replica"}, {"node2": ["db"]}),
        ("standby-drained", {"node2": "replica"}, {"node2": "replica"}, {}),
    ],
)
def test_recorded_faults(fault, without_reboot, with_reboot, behind):
    assert needs(*recorded(fault), goes_down=False) == without_reboot
    assert needs(*recorded(fault), goes_down=True) == with_reboot
    assert {node: mirrors for node in NODES if (mirrors := replicas_behind(*recorded(fault), node))} == behind
