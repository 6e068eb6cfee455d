# SPDX-License-Identifier: Apache-2.0
"""A PostgreSQL module as `module add` makes it: its `ack`, and the guide's backups with restic.

The tests share one cluster, in their order. node3 is the backup host.
"""

import json
import shutil
from collections import defaultdict

import pytest

from farmd.lab.farm import Farm
from tests.servers import database
from tests.servers.database import NODES, PAIR, add_module, committing_clients, must, sql
from tests.servers.documents import recipe
from tests.support.servers.restic import EXPORT, GUIDE, PACKAGES, REPOSITORY, let_nodes_reach_the_backup_host, sh

pytestmark = pytest.mark.lab

MODULE_TOML = "/etc/farmd/modules/db/module.toml"
SITE = 'services = ["nginx"]\n[[shared]]\npath = "/etc/site"\n'
ORDERS = "CREATE TABLE orders AS SELECT generate_series(1, 5000) AS n"


def in_shop(lab, statement, node="node1"):
    return sh(lab, node, f"runuser -u postgres -- psql -At shop -c '{statement}'").strip()


@pytest.fixture(scope="module")
def lab(module_servers):
    lab = module_servers(len(NODES), clients=1, packages=PACKAGES, clone_of=database.form_farm)
    let_nodes_reach_the_backup_host(lab)
    sql(lab, "CREATE TABLE t (client int, n int, PRIMARY KEY (client, n))", "10.77.0.11")
    sql(lab, "CREATE DATABASE shop", "10.77.0.11")
    in_shop(lab, ORDERS)
    add_module(lab, "postgresql", "db", "")
    database.in_order(lab, "node1")
    return lab


def edit(lab, change, node="node1"):
    file = lab.server(node).path(MODULE_TOML)
    file.write_text(change(file.read_text()))
    must(lab, node, "farmctl", "apply")


def problems(lab, node):
    done = lab.server(node).run(["farmctl", "--json", "status"])
    found = json.loads(done.stdout)["data"]["problems"]
    return defaultdict(str, {problem["code"]: problem["text"] for problem in found})


def wait_for(lab, what, is_so, seconds=180):
    Farm(lab).wait(what, is_so, seconds=seconds)


def backup(lab, node):
    return lab.api(node).module("db").data.get("backup", {})


def test_the_template_chooses_barrier_and_a_change_disturbs_no_client(lab, tmp_path):
    def wait_ack(mode):
        wait_for(lab, mode, lambda: {lab.api(node).mirror("db").data["ack"] for node in PAIR} == {mode})

    wait_ack("barrier")
    assert "Each commit waits for one" in " ".join(lab.server("node1").run(["farmctl", "doctor"]).stdout.split())
    with committing_clients(lab, tmp_path) as commits:
        edit(lab, lambda text: text.replace('"barrier"', '"strict"'))
        wait_ack("strict")
        sql(lab, "ALTER DATABASE shop SET synchronous_commit = off")
        edit(lab, lambda text: text.replace('"strict"', '"barrier"'))
        wait_ack("barrier")
        wait_for(lab, "an error", lambda: "synchronous_commit = off" in problems(lab, "node1")["commits-not-synced"])
        sql(lab, "ALTER DATABASE shop RESET synchronous_commit")
    wait_for(lab, "the error is gone", lambda: "commits-not-synced" not in problems(lab, "node1"))
    assert len({commit.server for commit in commits.seen()}) == 1
    assert "lost" not in (tmp_path / "ledger").read_text()


def test_a_failing_command_is_named_and_the_guides_command_backs_up_under_clients(lab, tmp_path):
    with committing_clients(lab, tmp_path):
        edit(lab, lambda text: f"{text}\n{recipe(GUIDE, '[backup]')}")
        wait_for(lab, "restic's words are shown", lambda: "unable to open" in problems(lab, "node1")["backup-failed"])
        sh(lab, "node1", recipe(GUIDE, "restic init"))
        assert "databases: 3" in must(lab, "node1", "farmctl", "module", "drill", "db", "--standby")
    wait_for(lab, "the primary knows it", lambda: backup(lab, "node1")["at"])
    assert "the last good backup of db was taken" in must(lab, "node3", "farmctl", "status", "--wait")
    assert "backup-failed" not in problems(lab, "node1")
    rules = sh(lab, "node1", f"{EXPORT}; restic dump latest /etc/postgresql/15/main/pg_hba.conf")
    assert rules == sh(lab, "node1", "cat /etc/postgresql/15/main/pg_hba.conf"), "the drill's changes came later"


def test_a_dropped_table_comes_back_beside_the_running_database(lab):
    in_shop(lab, "DROP TABLE orders")
    sh(lab, "node1", f"{EXPORT}\n{recipe('reference/backups.md', 'pg_dump')}")
    assert in_shop(lab, "SELECT count(*) FROM orders") == "5000"


def test_a_change_of_another_modules_files_starts_no_drill(lab):
    def stamps():
        return json.loads(sh(lab, "node2", "cat /var/lib/farmd/mirrors/db/trials.json"))

    def has_rested():
        return not lab.api("node2").module("db").data["trial"]["running"]

    for node in NODES:
        sh(lab, node, "mkdir /etc/site; echo 1 >/etc/site/a.conf")
    sh(lab, "node1", f"mkdir ~/site; echo '{SITE}' >~/site/module.toml")
    sh(lab, "node1", "farmctl module add ~/site --yes; farmctl sync --accept overwrite")
    must(lab, "node1", "farmctl", "status", "--wait")
    must(lab, "node1", "farmctl", "module", "drill", "db", "--standby")
    before = stamps()["stamps"]
    sh(lab, "node1", "echo 22 >/etc/site/a.conf; farmctl sync")
    wait_for(lab, "no drill runs", has_rested)
    must(lab, "node1", "farmctl", "module", "drill", "db", "--standby")
    assert stamps()["stamps"] == before != {}


def test_a_failover_ends_the_command_and_the_new_primary_reports_the_age(lab):
    def hanging_command():
        return lab.server("node2").run(["pgrep", "-fx", "sleep 4242"]).stdout

    last = backup(lab, "node1")["at"]
    hanging = "command = '''\n! touch \"$1/file\" && sleep 4242\n"
    edit(lab, lambda text: text.replace('"24h"', '"1m"').replace("command = '''\n", hanging))
    wait_for(lab, "the command hangs, and cannot write", hanging_command)
    of_standby = hanging_command()

    database.lose_power(lab, "node1")

    wait_for(lab, "the database answers", lambda: sql(lab, "SELECT 1") == "1\n")
    wait_for(lab, "the command has ended", lambda: hanging_command() != of_standby)
    wait_for(lab, "it is overdue", lambda: problems(lab, "node2")["backup-overdue"])
    assert backup(lab, "node2")["at"] == last


@pytest.fixture(scope="module")
def remains(lab, tmp_path_factory):
    """Lose the cluster. Returns a folder with its repository and its module."""
    folder = tmp_path_factory.mktemp("remains")
    shutil.copytree(lab.server("node3").path(REPOSITORY), folder / "repository")
    module = lab.server("node2").path(MODULE_TOML).read_text().partition("[backup]")[0]
    (folder / "module.toml").write_text(module + recipe(GUIDE, "[backup]"))
    lab.down()
    return folder


@pytest.fixture
def new(remains, make_servers):
    new = make_servers(len(NODES), clients=1, packages=PACKAGES, clone_of=database.form_farm)
    let_nodes_reach_the_backup_host(new)
    shutil.copytree(remains / "repository", new.server("node3").path(REPOSITORY))
    return new


def test_a_cluster_from_a_folder_makes_no_backup_until_its_data_are_restored(new, remains):
    def count_snapshots():
        return len(list(new.server("node3").path(f"{REPOSITORY}/snapshots").iterdir()))

    before = count_snapshots()
    sh(new, "node1", "mkdir -p /srv/cluster/modules/db")
    shutil.copy(remains / "module.toml", new.server("node1").path("/srv/cluster/modules/db"))
    sh(new, "node1", "farmctl apply /srv/cluster --yes")
    assert "farmctl recover --restored db" in " ".join(must(new, "node1", "farmctl", "status", "--wait").split())
    must(new, "node1", "farmctl", "module", "drill", "db", "--standby")  # It begins with a backup that is due.
    assert count_snapshots() == before

    sh(new, "node1", "farmctl apply /srv/cluster --restore --yes")

    wait_for(new, "a backup is made", lambda: backup(new, "node1")["at"])
    assert in_shop(new, "SELECT count(*) FROM orders") == "5000"
    assert "backup-held" not in problems(new, "node1")
    must(new, "node1", "farmctl", "switchover", "db")
    assert int(sql(new, "SELECT count(*) FROM t")) >= 50
