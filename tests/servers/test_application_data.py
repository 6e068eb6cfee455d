# SPDX-License-Identifier: Apache-2.0
"""A new Django project on two servers writes only where its data is safe. The tests build on each other."""

import pytest

from tests.servers.bytecode import install_on_all
from tests.support.apps.new_django import PACKAGES, DjangoCluster, is_refused

pytestmark = pytest.mark.lab

MIGRATE = """echo 'migrate = "python3 manage.py migrate"' >>farm-app.toml"""
MEDIA_ROOT = """echo 'MEDIA_ROOT = BASE_DIR / "media"' >>site_/settings.py"""
DECLARE = """printf 'uploads = ["media"]\\ndisposable = ["~/notes"]\\n' >>farm-app.toml"""


@pytest.fixture(scope="module")
def cluster(module_servers, package):
    lab = module_servers(2, packages=PACKAGES)
    install_on_all(lab, package)
    return DjangoCluster(lab)


def test_its_sqlite_and_its_undeclared_media_are_refused(cluster):
    assert is_refused(cluster.deploy(MEDIA_ROOT), "application-folder-undeclared", 'uploads = ["media"]')
    assert is_refused(cluster.deploy("python3 manage.py migrate -v0"), "application-database-file", "db.sqlite3")
    assert is_refused(cluster.deploy(MIGRATE), "application-database-file", "farmctl help database")


def test_a_release_that_brings_uploads_and_cannot_start_names_its_file_and_leaves_the_old_files_served(cluster):
    assert cluster.deploy("""echo 'disposable = ["media"]' >>farm-app.toml""").returncode == 0
    assert [cluster.store(node, f"media/{node}") for node in cluster.nodes] == [200, 200]

    failure = cluster.deploy(f"""{DECLARE}; echo 'open("counter.txt", "w")' >>site_/wsgi.py""")

    assert failure.returncode
    assert "may not write to counter.txt" in failure.stdout
    cluster.wait_up(*cluster.nodes)
    for node in cluster.nodes:
        assert cluster.store(node, "media/later") == 200
        cluster.farm.wait("nginx serves it", lambda node=node: cluster.get(node, f"/media/{node}", 20001)[0] == 200)


def test_it_writes_only_where_it_may_and_status_names_the_rest(cluster):
    assert cluster.deploy(f"{MEDIA_ROOT}; {DECLARE}").returncode == 0
    cluster.farm.wait("the files are merged", lambda: cluster.get("node1", "/media/node2", 20001)[0] == 200, seconds=90)
    allowed = ("media/new/a", "~/notes/b", "~/.cache/a/b", "logs/a", "/tmp/a/b")
    refused = ("exports/a", "site_/a.py", "made/a.txt", "~/data/a")
    assert [cluster.store("node2", name) for name in (*allowed, *refused)] == [200] * 5 + [500] * 4
    assert cluster.run("farmctl module run shop -- touch a").returncode
    cluster.must("farmctl module run shop -- touch media/a")

    cluster.wait_problem("node2", "application-write-refused")
    cluster.farm.wait(
        "all are named", lambda: "~/data" in cluster.problem("node2", "application-write-refused")["text"]
    )
    assert cluster.problem("node2", "application-write-refused")["text"].endswith("exports, made, site_ and ~/data")
    cluster.wait_healthy()


def test_a_database_in_a_disposable_folder_is_refused(cluster):
    in_logs = f"""{DECLARE}; {MIGRATE}; sed -i "s|'db.sqlite3'|'logs/db.sqlite3'|" site_/settings.py"""

    assert is_refused(cluster.deploy(in_logs), "application-database-file", "logs/db.sqlite3")
    cluster.wait_up(*cluster.nodes)
