# SPDX-License-Identifier: Apache-2.0
"""A Django site of release 7227c079 writes on, and loses no file. The tests build on each other."""

import pytest

from farmd.model.cluster.nodes import Power
from tests.released import recordings
from tests.servers.applications import sh
from tests.servers.bytecode import install_on_all
from tests.support.apps.new_django import PACKAGES, DjangoCluster, is_refused

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1800)]

OLD_NODES, NODES = ("node1", "node2"), ("node1", "node2", "node3")


@pytest.fixture(scope="module")
def cluster(module_servers, package):
    """The shop of release 7227c079 has stored files on two nodes, before and after its last deployment."""
    lab = module_servers(len(NODES), packages=PACKAGES)
    install_on_all(lab, recordings.package("7227c079"), OLD_NODES)
    install_on_all(lab, package, ["node3"])
    cluster = DjangoCluster(lab)
    assert cluster.deploy().returncode == 0
    assert [cluster.store(node, f"media/{node}") for node in OLD_NODES] == [200, 200]
    assert cluster.deploy("touch second").returncode == 0
    assert cluster.store("node2", "~/notes/a") == 200
    lab.server("node1").path("/var/tmp/new.deb").write_bytes(package.read_bytes())
    cluster.must("farmctl upgrade /var/tmp/new.deb")
    return cluster


def test_the_old_release_writes_on_after_the_upgrade_a_power_cut_and_a_join(cluster):
    assert cluster.wait_problem("node1", "application-files-on-one-node").endswith(": media")
    assert cluster.wait_problem("node2", "application-files-on-one-node").endswith(": media and ~/notes")
    assert not cluster.farm.status("node1")["healthy"]

    cluster.join("node3")
    cluster.must("sync", "node2")
    cluster.lab.power("node2", Power.CUT)
    cluster.lab.power("node2", Power.ON)
    cluster.wait_up(*NODES)

    assert [cluster.store(node, f"media/later/{node}") for node in NODES] == [200] * 3
    cluster.farm.wait_serving(NODES, seconds=120)


def test_its_next_deployment_names_the_files_of_each_node(cluster):
    assert is_refused(cluster.deploy(), "application-folder-undeclared", "media", "~/notes", "uploads")


def test_a_deployment_that_declares_them_and_fails_leaves_them_served(cluster):
    sh(
        cluster.lab,
        "node1",
        """cd /opt/shop; printf 'uploads = ["media"]\\ndisposable = ["~/notes"]\\n' >>farm-app.toml""",
    )

    failure = cluster.deploy("""echo 'open("counter.txt", "w")' >>site_/wsgi.py""")

    assert failure.returncode
    assert "may not write to counter.txt" in failure.stdout
    cluster.wait_up(*NODES)
    for node in NODES:
        assert cluster.store(node, f"media/failed/{node}") == 200
        page = f"/media/later/{node}"
        cluster.farm.wait("nginx serves it", lambda node=node, page=page: cluster.get(node, page, 20001)[0] == 200)


def test_declaring_the_folder_as_uploads_takes_every_nodes_files_to_all(cluster):
    assert cluster.deploy().returncode == 0
    cluster.wait_healthy()

    names = [*OLD_NODES, *(f"{folder}/{node}" for folder in ("later", "failed") for node in NODES)]
    for node in NODES:
        cluster.farm.wait(
            f"{node} serves all files",
            lambda node=node: all(
                cluster.get(node, f"/media/{name}", 20001) == (200, f"media/{name}") for name in names
            ),
            seconds=90,
        )
    assert cluster.must("cat /srv/farm/shop/home/notes/a", "node2") == "~/notes/a"
    assert cluster.store("node3", "exports/a") == 500


def test_a_rollback_lets_the_old_release_write_again_and_keeps_the_uploads(cluster):
    cluster.must("farmctl rollback release shop --yes", "node2")

    assert [cluster.store("node3", name) for name in ("exports/a", "media/back")] == [200, 200]
    assert cluster.get("node3", "/media/node1", 20001) == (200, "media/node1")
    assert is_refused(cluster.deploy(), "application-folder-undeclared", "exports")
