# SPDX-License-Identifier: Apache-2.0
"""A maintenance is no outage, unless an operation's overruns."""

from farmd.model.maintenance import MaintenancePhase
from farmd.modules.maintenance import Maintenance
from farmd.status.stories.changes import open_faults
from tests.support.diagnosing import judge
from tests.unit.interfaces.console.stage import NODES, Cluster, close_website

SUSPENDED = Maintenance("website", by_operation=True).changed(MaintenancePhase.SUSPENDED, 1000, "release 2", 60)
CLOSED = Maintenance("website", by_operation=False).changed(MaintenancePhase.CLOSED, 1000, "ann")


def judged(entry, wall_s, down_on=()):
    cluster = Cluster()
    if down_on:
        close_website(cluster, *down_on)
    for node in NODES:
        cluster.said[node]["maintenance"] = [entry.as_data(wall_s)]
    return judge(cluster)


def test_a_suspended_application_raises_no_alarm():
    health, states = judged(SUSPENDED, 1030, NODES)
    assert (health.is_healthy, states, open_faults(health)) == (True, {"website": "maintenance"}, [])


def test_an_overrun_is_an_outage_with_the_next_step():
    health, states = judged(SUSPENDED, 1100, NODES)
    (cause,) = health.causes
    assert (health.is_healthy, states) == (False, {"website": "down"})
    assert (cause.code, cause.impact) == ("maintenance-overrun", "down")
    assert "farmctl deploy --attach" in cause.remedy


def test_a_persons_maintenance_never_overruns_and_hides_no_fault():
    health, states = judged(CLOSED, 1e9)
    assert (health.is_healthy, states) == (True, {"website": "maintenance"})
    assert judged(CLOSED, 1001, NODES)[1] == {"website": "down"}


def test_the_slower_nodes_get_some_time_after_the_end_but_an_outage_gets_none():
    ended = SUSPENDED.changed(MaintenancePhase.OVER, 1010)
    assert judged(ended, 1015, NODES[:2])[0].is_healthy
    assert not judged(ended, 1045, NODES[:2])[0].is_healthy
    assert judged(ended, 1015, NODES)[1] == {"website": "down"}
