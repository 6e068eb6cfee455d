# SPDX-License-Identifier: Apache-2.0
"""New names, new addresses and clones, on the reference site with PostgreSQL. Each test builds on the one before."""

import json
import subprocess

import pytest

from farmd.model.cluster.nodes import Power
from tests.servers import database
from tests.support.reference_site import cloned_site_with_database

pytestmark = pytest.mark.lab

FILES = "/etc/farmd/farm.toml /etc/farmd/modules/*/module.toml"


@pytest.fixture(scope="module")
def site():
    with cloned_site_with_database() as site:
        yield site


def change(site, on, old, new):
    site.run(on, f"""sed -i 's/"{old}"/"{new}"/' {FILES}; farmctl apply""")


def boot_with(site, node, old, new):
    """The lab's servers get their addresses from outside."""
    site.lab.power(node, Power.OFF)
    for verb, address in (("del", old), ("add", new)):
        namespace = site.lab.plan.host(node).namespace
        subprocess.run(["ip", "-n", namespace, "address", verb, f"{address}/24", "dev", "eth0"], check=True)
    site.lab.power(node, Power.ON)


def wait_all_up(site):
    site.run("node1", "farmctl status --wait 120")
    site.farm.wait("all are up", lambda: {member["state"] for member in site.farm.status("node1")["members"]} == {"up"})


def why_no_status(site, node):
    said = site.lab.server(node).run(["farmctl", "status"])
    return said.stderr if said.returncode == 6 else ""


def test_the_primary_and_the_standby_are_renamed_from_another_node_without_a_restart(site, tmp_path):
    with database.committing_clients(site.lab, tmp_path) as commits:
        for old, new in (("node1", "alpha"), ("node2", "beta"), ("alpha", "node1"), ("beta", "node2")):
            change(site, "node3", old, new)
            wait_all_up(site)
            assert new in {site.lab.api(node).status().node for node in site.nodes}

    assert len({commit.server for commit in commits.seen()}) == 1
    assert site.run("node3", "echo new >/var/www/new.txt; farmctl sync")
    assert site.run("node1", "cat /var/www/new.txt") == "new\n"


def test_a_standby_that_boots_with_a_new_address_says_why_it_waits_and_follows_the_apply(site, tmp_path):
    with database.committing_clients(site.lab, tmp_path):
        boot_with(site, "node2", "10.77.0.12", "10.77.0.32")
        site.farm.wait("status quotes why", lambda: "no interface with 10.77.0.12" in why_no_status(site, "node2"))

        change(site, "node1", "10.77.0.12", "10.77.0.32")

        wait_all_up(site)
        site.run("node1", "farmctl switchover db; farmctl status --wait; farmctl switchover db")


def test_the_address_is_changed_and_applied_on_the_node_itself(site):
    boot_with(site, "node3", "10.77.0.13", "10.77.0.33")
    site.run("node3", f"sed -i s/10.77.0.13/10.77.0.33/ {FILES}")
    site.farm.wait("farmd runs", lambda: not why_no_status(site, "node3"))

    site.run("node3", "farmctl apply")

    wait_all_up(site)


def test_the_address_is_applied_before_the_node_has_it(site):
    site.run("node1", "farmctl node leave node3")

    change(site, "node1", "10.77.0.33", "10.77.0.13")
    boot_with(site, "node3", "10.77.0.33", "10.77.0.13")

    wait_all_up(site)


def test_a_clone_of_the_standby_is_told_what_it_is_and_becomes_a_new_node(site):
    """The third server stands in for a new machine, and gets a copy of the standby's disk."""
    site.run("node1", "farmctl node remove node3 --yes")
    disks = [site.lab.server(node).home / "disk.img" for node in ("node2", "node3")]
    site.lab.power("node3", Power.OFF)
    site.run("node2", "sync")
    subprocess.run(["cp", "--sparse=always", *disks], check=True)
    site.lab.power("node3", Power.ON)
    site.run("node3", "hostname node4")
    invitation = json.loads(site.run("node1", "farmctl --json invite"))["data"]
    join = ["farmctl", "join", invitation["address"], invitation["token"]]

    refused = site.lab.server("node3").run(join, timeout=20)
    assert (refused.returncode, "Risk clone" in refused.stderr) == (8, True), refused.stderr
    site.run("node3", " ".join([*join, "--yes"]))

    wait_all_up(site)
    status = site.lab.api("node3").status()
    assert (status.node, status.data["mirrors"]) == ("node4", [])
    database.in_order(site.lab, "node1")
