# SPDX-License-Identifier: Apache-2.0
"""Patch day on the reference site with PostgreSQL, with all defaults. Each test builds on the one before."""

import json
import re

import pytest

from farmd.lab import visits
from farmd.model.cluster.nodes import Power
from tests.servers import database
from tests.servers.documents import recipe
from tests.support.reference_site import cloned_site_with_database, failed
from tests.support.repositories import APT_FUNCTIONS

pytestmark = pytest.mark.lab

STREAMS = (visits.RequestKind.WEBSOCKET, visits.RequestKind.EVENTS)
# As an upgrade of their packages does.
UPGRADE = "systemctl restart nginx shop farmd && echo patched >>/var/log/patched"
WORKER = """
mkdir -p /srv/jobs /opt/jobs /opt/release; echo 1 >/srv/jobs/version; echo 2 >/opt/release/version
echo 'trap "rm /tmp/job && sleep 40 && touch /tmp/job-done; exit" TERM; while sleep 1; do :; done' >/etc/jobs.sh
printf '%s\\n' [Service] WorkingDirectory=/srv/jobs 'ExecStart=/bin/sh /etc/jobs.sh' KillMode=mixed \\
    TimeoutStopSec=300 >/etc/systemd/system/jobs.service
printf '%s\\n' 'mode = "light"' 'services = ["jobs"]' 'script_timeout = "10s"' 'shared = [{ path = "/srv/jobs" }]' \\
    >/opt/jobs/module.toml
"""
IS_WORKING = "! systemctl -q is-active jobs || echo yes"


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


def hanging(site):
    return [node for node in site.nodes if site.lab.server(node).run(["pgrep", "-xf", "sleep 1500"]).returncode == 0]


def test_a_command_that_hangs_is_ended_at_its_limit_is_a_finding_and_can_be_aborted_from_another_node(site):
    late = farmctl(site, "node1", "--json", "patch", "--command-within", "2", "--", "sleep 1500")

    assert json.loads(late.stderr.splitlines()[-1])["data"]["finding"] == "patch-command-timed-out"
    assert (hanging(site), drained(site)) == ([], ["node3"])

    site.run("node1", "farmctl patch --resume --command-within 900 --healthy-within 5 >/tmp/said 2>&1 &")
    site.farm.wait("status says so", lambda: "operation-overdue" in site.farm.problems("node2"), seconds=90)
    assert hanging(site) == ["node3"]

    aborted = farmctl(site, "node2", "patch", "--abort")

    assert (aborted.returncode, hanging(site), drained(site)) == (0, [], []), aborted.stderr
    site.wait_healthy()


def test_a_drain_that_a_person_takes_over_from_a_stopped_patch_stays(site):
    assert farmctl(site, "node1", "patch", "--", "false").returncode == 1
    site.run("node2", "farmctl drain node3 --reason 'new disk'")

    ended = farmctl(site, "node1", "patch", "--", "true")

    assert (ended.returncode, drained(site)) == (0, ["node3"]), ended.stderr
    assert "node3: is healthy, and stays drained" in ended.stderr
    site.run("node1", "farmctl undrain node3; farmctl status --wait")


def test_the_guides_update_installs_a_new_kernel_keeps_an_edited_file_and_asks_for_the_reboot(site):
    site.run_on_all(f"""
        rm -rf /etc/apt/sources.list.d/*; mkdir -p /boot /srv/packages; cd /srv/packages; {APT_FUNCTIONS}
        publish web 1 /etc/sample.conf; publish image 1 /etc/sample-image; install_packages web image
        publish web 2 /etc/sample.conf; publish image-2 2 /boot/vmlinuz-2; publish image 2 /etc/sample-image image-2
    """)
    site.run("node2", "echo mine >/etc/sample.conf")
    command = recipe("how-to/reboot.md", "--update").replace(" --reboot", "")

    updated = site.lab.server("node1").run(["sh", "-c", command], timeout=1000)

    assert updated.returncode == 0, updated.stderr
    contents = [site.run(node, "cat /etc/sample.conf /boot/vmlinuz-2").split() for node in site.nodes]
    assert contents == [["2", "2"], ["mine", "2"], ["2", "2"]]
    assert re.findall(r"(node\d) has kept .* (\S+)", updated.stderr) == [("node2", "/etc/sample.conf.dpkg-dist")]
    assert "a reboot is due on node1, node2 and node3" in updated.stderr


def test_a_worker_finishes_its_job_at_a_deployment_and_when_a_patch_drains_its_node(site):
    """The job outlasts the patience of the checks, and the time that an unhealthy service gets to stop."""
    site.run_on_all(WORKER)
    site.run("node1", "farmctl --timeout 120 module add /opt/jobs --yes; farmctl sync /srv/jobs --accept overwrite")
    for command in ("farmctl deploy /opt/release --to /srv/jobs", "farmctl patch -- true"):
        site.farm.wait("the worker runs", lambda: any(site.run(node, IS_WORKING) for node in site.nodes))
        site.run_on_all(f'rm -f /tmp/job-done; [ -z "$({IS_WORKING})" ] || touch /tmp/job')

        ended = site.lab.server("node1").run(["sh", "-ec", command], timeout=1000)

        assert ended.returncode == 0, ended.stderr
        assert sum(site.lab.server(node).path("/tmp/job-done").exists() for node in site.nodes) == 1
        assert [site.lab.api(node).module("jobs").data["restarts"] for node in site.nodes] == [0, 0, 0]
    site.run("node1", "farmctl module remove jobs --yes; farmctl status --wait")


def test_under_clients_it_reboots_all_nodes_fails_no_request_and_loses_no_row(site, tmp_path):
    """It is begun on the standby, so the primary's turn comes after the reboot of the node that leads it.

    Only Chromium posts forms: in HTTP/1.1 a request can cross the end of an idle connection, with any server.
    """
    if database.primary(site.lab) != "node2":
        site.run("node1", "farmctl switchover db; farmctl status --wait")
    before = boots(site)
    with (
        site.crowd(visits.ordinary(form_share=0)) as crowd,
        site.chromium() as tab,
        database.committing_clients(site.lab, tmp_path) as commits,
    ):
        crowd.next_views(100)
        begun = farmctl(site, "node1", "patch", "--reboot", "--", UPGRADE)
        assert "node1: reboots" in begun.stderr, begun.stderr
        # node1 may still be shutting down.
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


def test_it_reboots_no_node_while_another_is_away(site):
    site.lab.power("node3", Power.OFF)
    before = site.run("node2", "cat /proc/sys/kernel/random/boot_id")

    refused = farmctl(site, "node1", "--json", "patch", "--reboot")

    assert json.loads(refused.stderr.splitlines()[-1])["data"]["finding"] == "patch-unhealthy"
    assert (refused.returncode, drained(site)) == (8, ["node3"])
    assert site.run("node2", "cat /proc/sys/kernel/random/boot_id") == before


def test_it_is_resumed_without_the_node_at_which_it_has_stopped_after_that_was_removed(site):
    site.run("node1", "farmctl patch --healthy-within 30 -- 'echo ran >>/var/log/late' || true")
    assert "patch-stopped" in site.farm.problems("node1")
    site.run("node1", "farmctl node remove node3 --yes --force")

    resumed = farmctl(site, "node2", "patch", "--resume")

    assert (resumed.returncode, drained(site)) == (0, []), resumed.stderr
    assert [site.run(node, "cat /var/log/late") for node in ("node1", "node2")] == ["ran\n"] * 2


def test_it_reboots_neither_of_two_nodes_that_need_each_other(site):
    site.run(
        "node1", """sed -i 's/"available"/"exclusive"/' /etc/farmd/farm.toml; farmctl apply; farmctl status --wait"""
    )

    refused = farmctl(site, "node1", "--json", "patch", "--reboot")

    assert json.loads(refused.stderr.splitlines()[-1])["data"]["finding"] == "patch-costs-quorum"
    assert drained(site) == []
