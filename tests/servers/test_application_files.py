# SPDX-License-Identifier: Apache-2.0
"""A new Django project with its stock SQLite database on three servers, through its whole life."""

import pytest

from farmd.model.cluster.nodes import Power
from tests.servers.bytecode import install_on_all
from tests.servers.documents import recipe
from tests.support.apps.new_django import PACKAGES, is_refused
from tests.support.apps.sqlite_notes import PROJECT, NotesCluster

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1800)]

COUNT = "python3 manage.py shell -v0 -c 'from django.contrib.auth.models import Group; print(Group.objects.count())'"


@pytest.fixture(scope="module")
def cluster(module_servers, package):
    lab = module_servers(3, clients=1, packages=PACKAGES)
    install_on_all(lab, package)
    cluster = NotesCluster(lab)
    for node in ("node2", "node3"):  # So the application's user has another number on each node.
        cluster.must(f"for n in $(seq {node[-1]}); do useradd --system other$n; done", node)
    return cluster


def pair(cluster):
    return cluster.farm.status("node1")["pairs"]["notes"]


def test_a_first_release_that_fails_leaves_nothing_in_the_way(cluster):
    assert is_refused(cluster.deploy("sed -i /^data/d farm-app.toml"), 'data = "db.sqlite3"')
    assert is_refused(cluster.run(f"cd {PROJECT}; farmctl deploy ."), "data-brought")
    assert is_refused(cluster.deploy("echo 'import forgotten' >>site_/wsgi.py"), "forgotten", "removed again")


def test_one_file_and_one_command_run_it_with_the_developers_database(cluster):
    process = cluster.deploy()
    assert (process.returncode, "begins with the data in db.sqlite3" in process.stdout) == (0, True)
    assert cluster.wait_page("/notes") == "brought"
    assert cluster.wait_page("/media/worker") == cluster.wait_page("/media/timer") == cluster.primary()
    assert cluster.page("/static/admin/css/base.css")
    cluster.wait_healthy()
    assert "notes.example.com" in cluster.must("farmctl status", "node3")


def test_a_one_off_runs_only_on_the_primary(cluster):
    primary = cluster.primary()
    for node in cluster.nodes:
        process = cluster.run(f"farmctl module run notes -- {COUNT}", node)
        assert process.stdout.strip() == "1" if node == primary else is_refused(process, f"on {primary}")


def test_the_standby_passes_its_drill(cluster):
    cluster.must("farmctl module drill notes --standby")


def test_a_power_cut_of_each_node_loses_no_acknowledged_write(cluster):
    for node in cluster.nodes:
        with cluster.writing():
            cluster.lab.power(node, Power.CUT)
            cluster.wait_writes(20)
            primary = cluster.primary()
            for job in ("worker", "timer"):
                cluster.wait_page(f"/media/{job}", primary.__eq__)
            cluster.lab.power(node, Power.ON)
            cluster.wait_healthy()


def test_a_release_migrates_on_the_primary_and_overwrites_no_data(cluster):
    cluster.must("farmctl switchover notes --yes")
    with cluster.writing():
        process = cluster.deploy(
            "sed -i s/v1/v2/ site_/urls.py; sed -i 's/migrate --noinput/&; hostname >media\\/migrated/' farm-app.toml"
        )
    assert (process.returncode, "leaves out db.sqlite3" in process.stdout) == (0, True)
    assert cluster.wait_page("/up").split() == ["v2", cluster.page("/media/migrated")]


def test_a_secret_a_rollback_and_a_broken_release_keep_the_data(cluster):
    with cluster.writing():
        cluster.must("echo hello | farmctl module secret notes GREETING", "node3")
        assert cluster.wait_page("/up").endswith("hello")
    with cluster.writing():
        cluster.must("farmctl rollback release notes --yes", "node3")
        assert cluster.wait_page("/up").startswith("v1")
    with cluster.writing():
        assert is_refused(cluster.deploy("echo 'import forgotten' >>site_/wsgi.py"), "forgotten")
        assert cluster.wait_page("/up").startswith("v1")


def test_a_switchover_waits_for_a_timers_job(cluster):
    slow = "sed -i 's,hostname >media/timer,echo begun >media/job; sleep 15; hostname >media/job-ended,' farm-app.toml"
    assert cluster.deploy(slow).returncode == 0
    primary = cluster.primary()
    cluster.wait_page("/media/job")
    assert cluster.page("/media/job-ended") is None
    cluster.must("farmctl switchover notes --yes")
    assert (cluster.page("/media/job-ended"), cluster.primary() != primary) == (primary, True)


def test_a_standby_that_has_missed_a_release_never_serves_the_older_one(cluster):
    if cluster.primary() != "node1":
        cluster.must("farmctl switchover notes --yes")
    [standby] = set(pair(cluster)) - {"node1"}
    cluster.lab.power(standby, Power.CUT)
    slow = f"sed -i 's/collectstatic --noinput/&; test $(hostname) != {standby} || sleep 40/' farm-app.toml"
    assert cluster.deploy(f"sed -i s/v1/v3/ site_/urls.py; {slow}").returncode == 0
    cluster.lab.power(standby, Power.ON)
    cluster.farm.wait("in sync", lambda: cluster.farm.status("node1")["mirrors"][0]["in_sync"], seconds=120)

    def lacks_release():
        process = cluster.run("farmctl switchover notes --yes")
        assert process.returncode == 8
        return "newest release" in process.stdout

    cluster.farm.wait("the standby is in the cluster", lacks_release, seconds=60)
    cluster.lab.power("node1", Power.CUT)
    assert cluster.wait_page("/up").split()[:2] == ["v3", standby]
    cluster.lab.power("node1", Power.ON)
    cluster.wait_healthy()


def test_an_archive_mends_it_when_it_fails_on_both_nodes_and_brings_no_data(cluster):
    fails = "import os; assert not os.path.exists('media/poison')"
    builds = "sed -i 's/collectstatic --noinput/&; date >media\\/built/' farm-app.toml"
    assert cluster.deploy(f'echo "{fails}" >>site_/wsgi.py; {builds}').returncode == 0
    with cluster.writing():
        assert cluster.page("/media/built") is None
    cluster.must("touch /srv/farm/notes/data/media/poison; systemctl kill farm-app-notes@web", cluster.primary())
    has_failed = ["sh", "-c", "journalctl -u farm-app-notes@web | grep AssertionError"]
    for node in pair(cluster):
        cluster.farm.wait("it fails", lambda node=node: cluster.lab.server(node).run(has_failed).stdout, seconds=120)
    output = cluster.must(f"tar -C {PROJECT} -cf - . | farmctl deploy -")
    assert ("leaves out db.sqlite3" in output, cluster.lost()) == (True, set())
    cluster.wait_healthy()


def test_a_release_with_other_data_is_refused(cluster):
    for change in ("sed -i /^data/d farm-app.toml", "sed -i s/db.sqlite3/storage/ farm-app.toml"):
        assert is_refused(cluster.deploy(f"rm db.sqlite3; {change}"), "application-data-changed", "module remove")


def test_the_guides_command_replaces_the_database(cluster):
    primary = cluster.primary()
    copy = "cp /srv/farm/notes/data/db.sqlite3 /opt/db.sqlite3"
    cluster.must(copy, primary)
    assert cluster.page("/write/later") == "written"
    cluster.must(f"cd /opt; {recipe('how-to/application.md', '/tmp/new')}", primary)
    assert ("later" in cluster.page("/notes"), cluster.lost()) == (False, set())


def test_a_drain_moves_it_and_a_new_standby_can_take_over(cluster):
    primary = cluster.primary()
    [spare] = set(cluster.nodes).difference(pair(cluster))
    with cluster.writing():
        cluster.must(f"farmctl drain {primary} --yes")
        assert cluster.primary() != primary
        cluster.must(f"farmctl undrain {primary}")
    cluster.wait_healthy()
    with cluster.writing():
        cluster.must(f"farmctl module change notes --with {spare} --yes", cluster.primary())
        cluster.wait_healthy()
        cluster.must("farmctl switchover notes --yes", spare)
        assert cluster.wait_page("/up").split() == ["v1", spare, "hello"]


def test_its_removal_keeps_the_data_and_says_where(cluster):
    nodes = pair(cluster)
    assert "/srv/farm/.removed" in cluster.must("farmctl module remove notes --yes")
    query = (
        "import glob, sqlite3; file = max(glob.glob('/srv/farm/.removed/notes-*/data/db.sqlite3')); "
        "print(*(name for name, in sqlite3.connect(file).execute('SELECT name FROM auth_group')))"
    )
    for node in nodes:
        server = cluster.lab.server(node)
        cluster.farm.wait("it is gone", lambda server=server: not server.path("/srv/farm/notes").exists(), seconds=60)
        assert set(server.run(["python3", "-c", query]).stdout.split()) >= {"brought", *cluster.acknowledged}
