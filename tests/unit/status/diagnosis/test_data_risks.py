# SPDX-License-Identifier: Apache-2.0
"""What means lost data puts its service at risk, is told, and holds no work up."""

import pytest

from farmd.base.findings.catalogue import backups, databases, footprint, libvirt_guests, modules, timers, upload_folders
from farmd.base.findings.catalogue.notes import NO_BACKUP, NOBODY_TOLD
from farmd.base.findings.finding import Severity
from farmd.daemon.mirrors.status import mirror_finding
from farmd.status.diagnosis.sparing import why_needed
from farmd.status.stories.changes import ToldFaults, VerdictWatch
from tests.support.diagnosing import judge, report
from tests.unit.interfaces.console.stage import Cluster

ON_ONE_NODE = [
    footprint.WRITES_NOT_MIRRORED(module="shopdb"),
    footprint.CONTAINER_WRITES_NOT_MIRRORED(module="shopdb"),
    footprint.STACK_WRITES_NOT_MIRRORED(module="shopdb"),
    libvirt_guests.GUEST_WRITES_OUTSIDE(module="shopdb"),
    modules.LINK_NOT_MIRRORED(module="shopdb"),
    databases.STACK_DATA_ON_EACH_NODE(module="website"),
    databases.DATABASE_ON_ALL_NODES(group="website"),
    upload_folders.UPLOAD_NAMES_UNSENT(module="website"),
    upload_folders.UPLOAD_FILES_FAIL(module="website"),
    upload_folders.UPLOADS_ELSEWHERE(module="website"),
]
FAILED_JOBS = [
    backups.BACKUP_FAILED(module="shopdb"),
    timers.TIMER_FAILED(module="website"),
    timers.TIMER_UNSCHEDULED(module="website"),
]


def code_of(finding):
    return finding.kind.code


def told_codes(diagnosis):
    """The codes of each message within ten minutes."""
    watch, told, messages = VerdictWatch(), ToldFaults(), []
    for now_s in range(0, 600, 5):
        if change := watch.observe(diagnosis, told, now_s):
            told = change.told
            messages.append([cause.code for cause in change.causes])
    return messages


@pytest.mark.parametrize("finding", ON_ONE_NODE + FAILED_JOBS, ids=code_of)
def test_the_service_is_at_risk_people_are_told_once_and_no_work_waits(finding):
    cluster = Cluster()
    forecast = judge(cluster)[0].of(finding.service).if_fails
    report(cluster, "node2", finding)

    diagnosis, states = judge(cluster)

    assert states == {finding.service: "at-risk"}
    assert (diagnosis.is_healthy, diagnosis.is_settled) == (finding in FAILED_JOBS, True)
    assert told_codes(diagnosis) == [[finding.kind.code]]
    assert diagnosis.of(finding.service).if_fails == forecast
    assert why_needed(cluster.said["node1"], cluster.said, "node2", goes_down=True) is None
    assert finding.kind.severity is not Severity.ERROR, "an error refuses switchovers and drains"


def test_a_data_risk_hides_no_graver_reason():
    cluster = Cluster()
    report(cluster, "node2", ON_ONE_NODE[0])
    cluster.said["node1"]["mirrors"][0]["in_sync"] = False

    diagnosis, _ = judge(cluster)

    assert [reason["code"] for reason in diagnosis.reasons] == ["not-in-sync", "writes-not-mirrored"]
    assert not diagnosis.is_settled


@pytest.mark.parametrize(
    ("code", "values", "is_healthy"),
    [
        ("replicas-differ", {"is_damage": True}, False),
        ("replicas-differ", {}, False),
        ("replicas-differ", {"is_damage": False}, True),
        ("disk-failed", {}, False),
    ],
    ids=["differences", "an agent of release 7227c079", "some names were not compared", "a failed disk"],
)
def test_a_damaged_replica_makes_the_cluster_unhealthy_and_is_told(code, values, is_healthy):
    agent = {"name": "shopdb", "role": "primary", "wanted": True, "serving": True, "in_sync": True, "why": ""}
    agent |= {"trouble": "it differs", "findings": [{"code": code, "runbook": "", "values": values}]}
    cluster = Cluster()
    report(cluster, "node2", mirror_finding(agent, has_module=True))

    diagnosis, _ = judge(cluster)

    assert (diagnosis.is_healthy, told_codes(diagnosis)) == (is_healthy, [] if is_healthy else [[code]])


def test_notes_are_merged_and_leave_the_cluster_healthy():
    cluster = Cluster()
    for node, status in cluster.said.items():
        notes = [NO_BACKUP(names="shopdb"), *[NOBODY_TOLD(mute_nodes=[node])] * (node in ("node2", "node4"))]
        status["notes"] = [note.as_problem() for note in notes]

    diagnosis, states = judge(cluster)

    assert (diagnosis.is_healthy, states, diagnosis.causes, told_codes(diagnosis)) == (True, {}, [], [])
    assert [note["values"] for note in diagnosis.notes] == [{"names": "shopdb"}, {"mute_nodes": ["node2", "node4"]}]
