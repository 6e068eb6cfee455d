# SPDX-License-Identifier: Apache-2.0
"""The reference site with PostgreSQL and restic: a backup now, restores, and the loss of all three servers.

The tests share one cluster in their order, and then its successor. node3 is the backup host.
"""

import json
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

from farmd.base.errors import FarmError
from farmd.lab.plan import GATEWAY
from tests.servers import database
from tests.servers.database import committing_clients, sql
from tests.servers.documents import recipe
from tests.servers.uploading import wait_equal
from tests.support.reference_site import failed, site_servers
from tests.support.servers.restic import EXPORT, GUIDE, PACKAGES, REPOSITORY, let_nodes_reach_the_backup_host
from tests.support.website import CODE, SITE_CERTIFICATE, SITE_CONFIG, UNIT

pytestmark = pytest.mark.lab

COUNT = "SELECT count(*) FROM orders"
DATA = "/var/lib/postgresql/15/main"
MODULE = "/etc/farmd/modules/nginx/module.toml"
UPLOADS = "/srv/uploads"
REBUILD = recipe("runbooks/all-nodes-lost.md", "./cluster --restore").strip().replace("./", "/srv/") + " --yes"


@pytest.fixture(scope="module")
def old():
    with site_servers((*PACKAGES, "syncthing")) as site:
        let_nodes_reach_the_backup_host(site.lab)
        site.run("node3", "systemctl disable --now postgresql")
        site.form()
        site.run("node1", f"""sed -i 's/"nginx"]/"{UNIT}", &/' /etc/farmd/modules/nginx/module.toml; farmctl apply""")
        site.run("node1", f"install -d -o www-data {UPLOADS}")
        site.run("node1", f"""sed -i '1i uploads = ["{UPLOADS}"]' {MODULE}; farmctl apply""")
        sql(site.lab, "CREATE TABLE t (client int, n int, PRIMARY KEY (client, n))", "10.77.0.11")
        sql(site.lab, "CREATE TABLE orders AS SELECT generate_series(1, 5000) AS n", "10.77.0.11")
        site.write("node1", {"/srv/backup.toml": recipe(GUIDE, "[backup]")})
        site.run("node1", recipe(GUIDE, "restic init"))
        database.add_module(site.lab, "postgresql", "db", "--backup /srv/backup.toml --ack strict")
        database.in_order(site.lab, "node1")
        yield site


def farmctl(site, words, node="node3"):
    """Return the exit status of farmctl and all that it has said, on one line."""
    done = site.lab.server(node).run(["farmctl", *words.split()], timeout=900)
    print(done.stdout, done.stderr)
    return done.returncode, " ".join(f"{done.stderr} {done.stdout}".split())


def succeeds(site, words, node="node3"):
    status, output = farmctl(site, words, node)
    assert status == 0, output
    return output


def snapshots(site):
    return [snapshot["id"] for snapshot in json.loads(site.run("node2", f"{EXPORT}; restic snapshots --json"))]


def test_a_backup_is_made_on_request_once_the_data_are_confirmed(old):
    assert old.lab.api("node1").mirror("db").data["ack"] == "strict"
    assert "a backup of an empty database" in farmctl(old, "module backup db")[1]
    succeeds(old, "recover --restored db --yes", "node1")
    old.run("node2", "mv /etc/restic-password /etc/away")
    status, output = farmctl(old, "module backup db")
    old.run("node2", "mv /etc/away /etc/restic-password")
    assert (status, "restic-password" in output) == (1, True)

    assert "db is backed up" in succeeds(old, "module backup db")
    assert snapshots(old)


def test_an_unknown_backup_disturbs_no_client(old, tmp_path):
    with committing_clients(old.lab, tmp_path) as commits:
        status, output = farmctl(old, "module restore db 0badc0de --yes")
    assert (status, "Nothing has changed" in output) == (1, True)
    assert len({commit.server for commit in commits.seen()}) == 1


def test_a_chosen_backup_comes_back_on_both_nodes_and_the_present_data_are_set_aside(old):
    chosen = snapshots(old)[-1]
    sql(old.lab, "DELETE FROM orders WHERE n > 10")
    succeeds(old, "module backup db")
    old.run("node1", f"touch {DATA}/present")

    output = succeeds(old, f"module restore db {chosen} --yes")

    aside = re.search(r"earlier data are in (\S+) on node1", output)[1]
    old.run("node1", f"test -e {aside}{DATA}/present -a -e {aside}{DATA}/PG_VERSION -a ! -e {DATA}/present")
    assert sql(old.lab, COUNT) == "5000\n"
    for primary in ("node2", "node1"):
        succeeds(old, "switchover db", database.other(primary))
        database.in_order(old.lab, primary)
        assert sql(old.lab, COUNT) == "5000\n"


def test_the_present_data_come_back_if_the_database_does_not_start_with_the_backup(old):
    sql(old.lab, "INSERT INTO orders VALUES (5001)")
    old.run("node1", f"{EXPORT}; restic backup --host postgresql -e global {DATA} /etc/postgresql/15/main")

    status, output = farmctl(old, "module restore db --yes")

    assert (status, "does not start with" in output, "earlier data are in place" in output) == (1, True, True)
    assert sql(old.lab, COUNT) == "5001\n"
    database.in_order(old.lab, "node1")


def test_a_restore_goes_on_after_the_primary_has_lost_its_power(old):
    succeeds(old, "module backup db")
    sql(old.lab, "DROP TABLE orders")
    # This cp stops before it fills the emptied directory.
    hanging = 'case "$*" in */fetched/*) rm "$0"; sync -f /; touch /run/emptied; sleep 600; esac'
    old.write("node1", {"/usr/local/bin/cp": f'#!/bin/sh\n{hanging}\nexec /bin/cp "$@"\n'})
    old.run("node1", "chmod +x /usr/local/bin/cp")
    with ThreadPoolExecutor() as threads:
        restore = threads.submit(succeeds, old, "module restore db --yes")
        old.farm.wait("the data are gone", old.lab.server("node1").path("/run/emptied").exists, seconds=180)
        database.lose_power(old.lab, "node1")
        database.get_power(old.lab, "node1")
        restore.result()

    assert sql(old.lab, COUNT) == "5001\n"
    database.in_order(old.lab, "node1")
    succeeds(old, "status --wait 180")


@pytest.fixture(scope="module")
def remains(old, tmp_path_factory):
    """Destroy the three servers. Returns a folder with the cluster's folder and the repository."""
    folder = tmp_path_factory.mktemp("remains")
    sql(old.lab, "TRUNCATE orders; INSERT INTO orders SELECT generate_series(1, 7000)")
    old.run("node3", f"echo picture | runuser -u www-data tee {UPLOADS}/a.jpg")
    assert "a.jpg" in wait_equal(old.lab, folder=UPLOADS)
    succeeds(old, "module backup db")
    succeeds(old, "cluster export /srv/cluster")
    shutil.copytree(old.lab.server("node3").path("/srv/cluster"), folder / "cluster")
    shutil.copytree(old.lab.server("node3").path(REPOSITORY), folder / "repository")
    old.lab.down()
    return folder


@pytest.fixture(scope="module")
def new(remains):
    """Fresh servers with packages, the site's unit and access to the repository, which have only joined."""
    with site_servers((*PACKAGES, "syncthing")) as site:
        site.run_on_all(f"""systemctl disable --now {UNIT} postgresql; rm -r {CODE} {SITE_CONFIG} {SITE_CERTIFICATE}
            ln -sf ../sites-available/default /etc/nginx/sites-enabled/; systemctl restart nginx
            systemctl stop postgresql@15-main; ip route replace default via {GATEWAY}
            old=$(id -u postgres); usermod -u 901 postgres
            find /etc /var /run -uid $old -exec chown -h postgres {{}} +""")
        let_nodes_reach_the_backup_host(site.lab)
        shutil.copytree(remains / "repository", site.lab.server("node3").path(REPOSITORY))
        shutil.copytree(remains / "cluster", site.lab.server("node3").path("/srv/cluster"))
        site.run("node1", "farmctl init --yes")
        for node in site.nodes[1:]:
            invitation = json.loads(site.run("node1", "farmctl --json invite"))["data"]
            site.run(node, f"farmctl join --yes {invitation['address']} {invitation['token']}")
        yield site


def test_a_wrong_password_changes_nothing_on_the_fresh_servers(new):
    history = new.run("node1", "farmctl history")
    assert "restores the newest backup" in succeeds(new, "apply /srv/cluster --restore --dry-run")
    new.run("node1", "echo wrong >/etc/restic-password")
    status, output = farmctl(new, REBUILD.removeprefix("farmctl"))
    new.run("node1", "echo secret >/etc/restic-password")

    assert (status, "wrong password" in output) == (1, True)
    assert new.run("node1", "farmctl history") == history
    assert sql(new.lab, "SELECT 1", "10.77.0.11") == "1\n"


def test_one_command_brings_the_site_back_with_every_row_and_no_client_meets_an_empty_database(new):
    is_over, answers = Event(), set()

    def keep_asking():
        while not is_over.wait(0.2):
            try:
                answers.add(sql(new.lab, "SELECT count(*) FROM pg_tables WHERE tablename = 'orders'"))
            except FarmError:
                answers.add("no database")

    with ThreadPoolExecutor() as threads:
        client = threads.submit(keep_asking)
        try:
            succeeds(new, REBUILD.removeprefix("farmctl"))
            new.farm.wait("the client has an answer", lambda: "1\n" in answers, seconds=180)
        finally:
            is_over.set()
        client.result()

    assert answers - {"no database"} == {"1\n"}
    assert sql(new.lab, COUNT) == "7000\n"
    new.wait_healthy()
    assert list(wait_equal(new.lab, folder=UPLOADS)) == ["a.jpg"]
    with new.crowd() as crowd:
        views = crowd.next_views(200)
    assert (failed(views), {view.node for view in views} >= set(new.nodes)) == ([], True)
    assert {new.lab.api(node).module("nginx").data["restarts"] for node in new.nodes} == {0}


def test_backups_and_failovers_go_on_and_a_second_run_restores_nothing(new):
    sql(new.lab, "INSERT INTO orders VALUES (7001)")
    assert "nothing to change" in succeeds(new, REBUILD.removeprefix("farmctl"))
    succeeds(new, "module backup db")
    succeeds(new, "switchover db", "node1")
    database.in_order(new.lab, "node2")
    assert sql(new.lab, COUNT) == "7001\n"
