# SPDX-License-Identifier: Apache-2.0
"""PostgreSQL under load, and Debian's exim: who is told, replicas that differ, and the backup of a lone primary.

The tests share one cluster, in their order.
"""

import json
from itertools import pairwise

import pytest

from farmd.lab.farm import Farm
from tests.servers import database
from tests.servers.database import NODES, committing_clients, must, sql, under_pgbench
from tests.support.servers.restic import sh

pytestmark = pytest.mark.lab

FARM_TOML, MODULE_TOML = "/etc/farmd/farm.toml", "/etc/farmd/modules/db/module.toml"
BACKUP = """
[backup]
command = 'tar -cf /var/backups/db.tar "$@"'
restore = 'tar -xf /var/backups/db.tar'
"""
SUMS = ("(SELECT sum(abalance) FROM pgbench_accounts)", "(SELECT sum(bbalance) FROM pgbench_branches)")


@pytest.fixture(scope="module")
def lab(module_servers):
    packages = ("postgresql", "exim4-daemon-light")
    lab = module_servers(len(NODES), clients=1, packages=packages, clone_of=database.form_farm)
    database.add_database(lab)
    return lab


def status(lab, node="node3"):
    return json.loads(lab.server(node).run(["farmctl", "--json", "status"]).stdout)["data"]


def notes(lab):
    return {note["code"]: note["values"] for note in status(lab)["notes"]}


def exit_code(lab, *words):
    return lab.server("node3").run(["farmctl", *words]).returncode


def mails(lab, word):
    """How many of root's mails on all nodes have `word`."""
    boxes = [box.read_text() for node in NODES for box in lab.server(node).path("/var/mail").iterdir()]
    return sum(word in mail for box in boxes for mail in box.split("\nFrom "))


def edit(lab, path, old, new):
    file = lab.server("node1").path(path)
    file.write_text(file.read_text().replace(old, new, 1) if old else file.read_text() + new)
    must(lab, "node1", "farmctl", "apply", "--yes")


def wait_for(lab, what, is_so, seconds=180):
    Farm(lab).wait(what, is_so, seconds=seconds)


def test_a_default_cluster_is_healthy_with_notes_and_mails_root(lab):
    must(lab, "node3", "farmctl", "status", "--wait", "--check")
    assert notes(lab).keys() == {"no-backup"}
    must(lab, "node2", "farmctl", "debug", "notify")
    wait_for(lab, "root has the mail", lambda: mails(lab, "This is a test") == 1, seconds=60)

    sh(lab, "node1", "mv /usr/sbin/sendmail /srv")
    assert notes(lab)["nobody-told"] == {"mute_nodes": ["node1"]}
    assert "[nobody-told]" in must(lab, "node3", "farmctl", "status", "--check")
    sh(lab, "node1", "mv /srv/sendmail /usr/sbin")


def test_replicas_are_compared_under_load_and_a_difference_is_mailed_once(lab):
    def job():
        return lab.api("node1").mirror("db").data["job"] or {"number": 0, "state": ""}

    sh(lab, "node1", "runuser -u postgres -- sh -c 'head -c 1000000 /dev/zero >/data/pg/cold'; sync")
    with under_pgbench(lab):
        edit(lab, FARM_TOML, "[farm]\n", '[farm]\ncompare_every = "10s"\n')
        wait_for(lab, "they are compared", lambda: job()["state"] == "done")
        assert job()["result"]["differences"] == 0, job()
        assert exit_code(lab, "status", "--wait", "--check") == 0
        cold = "/run/farmd-mirrors/db-*/apart/backing/*/cold"
        sh(lab, "node2", f"f=$(echo {cold}); touch -r $f /tmp/t; echo rot 1<>$f; touch -r /tmp/t $f; sync")
        wait_for(lab, "the check fails", lambda: exit_code(lab, "status", "--check") == 3)
    assert {verdict["name"]: verdict["code"] for verdict in status(lab)["verdicts"]}["db"] == "replicas-differ"
    wait_for(lab, "root has the mail", lambda: mails(lab, "replicas-differ"))
    edit(lab, FARM_TOML, 'compare_every = "10s"\n', "")
    assert mails(lab, "replicas-differ") == 1
    must(lab, "node1", "farmctl", "mirror", "verify", "db", "--repair")
    must(lab, "node3", "farmctl", "status", "--wait", "--check")


def test_a_lone_primary_backs_up_under_load_and_that_backup_is_whole(lab, tmp_path):
    def backup():
        return lab.api("node1").module("db").data["backup"]

    edit(lab, MODULE_TOML, "", BACKUP.replace("[backup]", '[backup]\nevery = "1m"'))
    assert notes(lab) == {}
    database.in_order(lab, "node1")
    database.lose_power(lab, "node2")
    database.wait_state(lab, "node1", "ALONE (Ready)")
    wait_for(lab, "its schedule goes on", lambda: lab.server("node1").path("/var/backups/db.tar").exists())
    wait_for(lab, "that backup has ended", lambda: not lab.api("node1").module("db").data["trial"]["running"])
    assert backup()["at"]

    with under_pgbench(lab), committing_clients(lab, tmp_path) as commits:
        before = commits.seen()[:]
        must(lab, "node3", "farmctl", "module", "backup", "db")
        sh(lab, "node1", "cp /var/backups/db.tar /srv/under-load.tar")
    print("longest wait of a client, ms:", max(b.at_ns - a.at_ns for a, b in pairwise(commits.seen())) // 10**6)
    assert "postmaster.pid" not in sh(lab, "node1", "tar -tf /srv/under-load.tar")

    free_bytes, disk_bytes = map(int, sh(lab, "node1", "df -B1 --output=avail,size /data").split()[2:])
    sh(lab, "node1", f"fallocate -l {free_bytes - disk_bytes // 10 - 50_000_000} /filler")
    refused = lab.server("node3").run(["farmctl", "--json", "module", "backup", "db"])
    sh(lab, "node1", "rm /filler")
    assert (bool(refused.returncode), "backup-not-made" in refused.stdout + refused.stderr) == (True, True), refused
    print(refused.stdout, refused.stderr)

    sh(lab, "node1", f"sed -i 's#tar -xf /var/backups/db.tar#tar -xf /srv/under-load.tar#' {MODULE_TOML}")
    database.get_power(lab, "node2")
    database.in_order(lab, "node1")
    must(lab, "node1", "farmctl", "apply", "--yes")
    sql(lab, "DROP TABLE t, pgbench_accounts")
    must(lab, "node1", "farmctl", "module", "restore", "db", "--yes")

    rows = {tuple(map(int, line.split("|"))) for line in sql(lab, "SELECT client, n FROM t").splitlines()}
    assert {(commit.client, commit.row) for commit in before} <= rows
    assert sql(lab, f"SELECT {SUMS[0]} = {SUMS[1]}, count(*) > 0 FROM pgbench_history") == "t|t\n"
    sh(lab, "node1", "runuser -u postgres -- /usr/lib/postgresql/15/bin/pg_amcheck --install-missing --heapallindexed")
