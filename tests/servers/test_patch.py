# SPDX-License-Identifier: Apache-2.0
"""Patch day on the reference site with PostgreSQL, with all defaults. Each test builds on the one before."""

import json

import pytest

from farmd.lab import visits
from farmd.model.cluster.nodes import Power
from tests.servers import database
from tests.support.reference_site import cloned_site_with_database, failed

pytestmark = pytest.mark.lab

STREAMS = (visits.RequestKind.WEBSOCKET, visits.RequestKind.EVENTS)
# As an upgrade of their packages does.
UPGRADE = "systemctl restart nginx shop farmd && echo patched >>/var/log/patched"


@pytest.fixture(scope="module")
def site():
    with cloned_site_with_database() as site:
        yield site


def farmctl(site, node, *words):
    return site.lab.server(node).run(["farmctl", *words], timeout=1000)


def boots(site):
    return [site.run(node, "cat /proc/sys/kernel/random/boot_id") for node in site.nodes]


def drained(site):
    return [member["name"] for member in site.farm.status("node1")["members"] if member["state"] != "up"]


def test_it_stops_at_the_first_failure_and_is_resumed_from_another_node(site):
    site.run("node2", "touch /ready")

    stopped = farmctl(site, "node1", "patch", "--", "echo ran >>/var/log/ran; echo looking; test -e /ready")

    assert stopped.returncode == 1, stopped.stderr
    assert "node3:   looking" in stopped.stderr
    assert (drained(site), database.primary(site.lab)) == (["node3"], "node1")
    site.farm.wait("status says so", lambda: "patch-stopped" in site.farm.problems("node1"))
    site.run_on_all("touch /ready")

    resumed = farmctl(site, "node3", "patch", "--resume")

    assert resumed.returncode == 0, resumed.stderr
    assert [site.run(node, "wc -l </var/log/ran").strip() for node in site.nodes] == ["1", "1", "2"]
    assert (drained(site), database.primary(site.lab)) == ([], "node2")


def test_a_corrected_patch_from_another_node_ends_the_drain_and_the_warning_of_the_failed_one(site):
    assert farmctl(site, "node3", "patch", "--", "ture").returncode == 1

    corrected = farmctl(site, "node2", "patch", "--", "true")

    assert (corrected.returncode, drained(site)) == (0, []), corrected.stderr
    assert "patch-stopped" not in site.farm.problems("node3")
    site.run("node1", "farmctl switchover db; farmctl status --wait")


def test_ctrl_c_lets_the_node_end_its_turn_and_begins_no_other(site):
    interrupt = """
        env --default-signal=INT farmctl patch -- 'touch /began; sleep 5' 2>/tmp/said &
        until grep -qs "runs the command" /tmp/said; do sleep 0.2; done
        kill -INT $!
        wait $! || echo $?
    """

    assert site.run("node1", interrupt) == "130\n"

    assert [node for node in site.nodes if site.lab.server(node).path("/began").exists()] == ["node3"]
    assert drained(site) == []


def test_under_clients_it_reboots_all_nodes_fails_no_request_and_loses_no_row(site, tmp_path):
    """It is begun on the standby, so the primary's turn comes after the reboot of the node that leads it.

    Only Chromium posts forms: in HTTP/1.1 a request can cross the end of an idle connection, with any server.
    """
    before = boots(site)
    with (
        site.crowd(visits.ordinary(form_share=0)) as crowd,
        site.chromium() as tab,
        database.committing_clients(site.lab, tmp_path) as commits,
    ):
        crowd.next_views(100)
        begun = farmctl(site, "node1", "patch", "--reboot", "--", UPGRADE)
        assert "node1: reboots" in begun.stderr, begun.stderr
        site.farm.wait("node1 has gone", lambda: "node1" in away(site), seconds=60)
        # Only node1 has this patch. The others have earlier ones, which are done.
        followed = farmctl(site, "node2", "patch", "--resume")
        assert "node2: reboots" in followed.stderr, followed.stderr
        site.farm.wait("the patch is done", lambda: site.lab.api("node1").patch().data["is_done"], seconds=600)
        crowd.next_views(100)
        requests = [view for view in crowd.views() + tab.views() if view.kind not in STREAMS]

    assert failed(requests) == []
    assert visits.RequestKind.FORM in {view.kind for view in requests}
    assert len({commit.server for commit in commits.seen()}) == 2, "the database has moved once"
    assert set(before).isdisjoint(boots(site))
    assert [site.run(node, "cat /var/log/patched") for node in site.nodes] == ["patched\n"] * 3
    assert farmctl(site, "node3", "patch", "--resume").returncode == 0
    site.wait_healthy()


def away(site):
    members = site.farm.status("node3")["members"]
    return [member["name"] for member in members if member["state"] not in ("up", "draining", "drained")]


def test_it_reboots_no_node_while_another_is_away(site):
    site.lab.power("node3", Power.OFF)
    before = site.run("node2", "cat /proc/sys/kernel/random/boot_id")

    refused = farmctl(site, "node1", "--json", "patch", "--reboot")

    assert json.loads(refused.stderr.splitlines()[-1])["data"]["finding"] == "patch-unhealthy"
    assert (refused.returncode, drained(site)) == (8, ["node3"])
    assert site.run("node2", "cat /proc/sys/kernel/random/boot_id") == before


def test_it_reboots_neither_of_two_nodes_that_need_each_other(site):
    site.run("node1", "farmctl node remove node3 --force")
    site.run(
        "node1", """sed -i 's/"available"/"exclusive"/' /etc/farmd/farm.toml; farmctl apply; farmctl status --wait"""
    )

    refused = farmctl(site, "node1", "--json", "patch", "--reboot")

    assert json.loads(refused.stderr.splitlines()[-1])["data"]["finding"] == "patch-costs-quorum"
    assert drained(site) == []
