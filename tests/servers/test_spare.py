# SPDX-License-Identifier: Apache-2.0
"""PostgreSQL gets a new standby by itself, twice, while clients commit. The tests build on each other."""

import json

import pytest

from tests.servers import database
from tests.servers.database import SERVES, committing_clients, get_power, goes_on, lose_power, must, wait_state
from tests.servers.spares import heal_soon, wait, wait_proven, wait_returned

pytestmark = pytest.mark.lab

UNIT, DATA = "postgresql@15-main", "/var/lib/postgresql/15/main"


@pytest.fixture(scope="module")
def lab(module_servers, package):
    """`db` on node1 and node2. node3 runs Debian's own PostgreSQL."""
    lab = module_servers(3, clients=1, packages=database.PACKAGES)
    database.form_farm(lab, package)
    must(lab, "node1", "sh", "-ec", f"{database.LISTEN}systemctl restart {UNIT}")
    must(lab, "node3", "systemctl", "start", UNIT)
    database.sql(lab, "CREATE TABLE t (client int, n int, PRIMARY KEY (client, n))", "10.77.0.11")
    heal_soon(lab)
    database.add_module(lab, "postgresql", "db", "")
    must(lab, "node1", "farmctl", "cluster", "export", "/srv/cluster")
    return lab


def wait_lack(lab, primary, spare, reasons):
    def lacks():
        problems = lab.api(primary).status().data["problems"]
        return [(lack["node"], lack["values"]["reasons"]) for lack in problems if lack["code"] == "no-spare"]

    wait(lab, f"{spare} lacks {reasons}", lambda: lacks() == [(spare, reasons)], 90)


def test_a_spare_that_becomes_fit_takes_the_place_of_the_lost_standby(lab, tmp_path):
    must(lab, "node3", "runuser", "-u", "postgres", "--", "psql", "-c", "CREATE TABLE own (n int)")
    with committing_clients(lab, tmp_path) as commits:
        lose_power(lab, "node2")
        wait_lack(lab, "node1", "node3", ["in-use", "in-use"])
        must(lab, "node3", "systemctl", "stop", UNIT)
        wait_lack(lab, "node1", "node3", ["own-data"])
        must(lab, "node1", "sh", "-c", "echo '# not applied' >> /etc/farmd/farm.toml")
        drop = "runuser -u postgres -- psql -c 'DROP TABLE own' -c CHECKPOINT"
        must(lab, "node3", "sh", "-ec", f"systemctl start {UNIT}; {drop}; systemctl stop {UNIT}")
        wait_proven(lab, "db", "node1", "node3")
        goes_on(lab, commits)
        assert len({commit.server for commit in commits.seen()}) == 1
    assert "not applied" not in lab.api("node1").configuration().data["farm_toml"]
    must(lab, "node1", "sh", "-c", "rm -f /etc/farmd/*.edited*")


def test_the_node_that_returns_keeps_its_replica_and_starts_nothing(lab):
    get_power(lab, "node2")
    wait_returned(lab, "node2")
    assert must(lab, "node2", "cat", f"{DATA}/PG_VERSION") == "15\n"
    assert lab.server("node2").run(["systemctl", "is-active", UNIT]).returncode
    assert lab.api("node1").module("db").data["peer"] == "node3"


def test_neither_the_old_folder_nor_a_rollback_moves_the_standby_back(lab):
    history = json.loads(must(lab, "node1", "farmctl", "--json", "history"))["data"]["changes"]
    (move,) = (change for change in history if change["is_automatic"] and change["parts"] == ["modules/db"])
    refused = lab.server("node1").run(["farmctl", "--json", "rollback", move["name"], "--yes"])
    assert json.loads(refused.stderr.splitlines()[-1])["data"]["finding"] == "nothing-to-roll-back"
    must(lab, "node1", "farmctl", "apply", "/srv/cluster", "--yes")
    assert lab.api("node1").status().data["pairs"]["db"] == ["node1", "node3"]


def test_after_the_loss_of_the_primary_the_old_node_is_the_spare(lab, tmp_path):
    wait_state(lab, "node3", "SECOND (Ready)")
    wait(lab, "all vote", lambda: all(member["voter"] for member in lab.api("node3").status().data["members"]))
    with committing_clients(lab, tmp_path) as commits:
        lose_power(lab, "node1")
        wait_state(lab, "node3", SERVES)
        wait_proven(lab, "db", "node3", "node2")
        must(lab, "node2", "farmctl", "module", "change", "db", "--attach")
        must(lab, "node3", "farmctl", "switchover", "db", "--yes")
        wait_state(lab, "node2", SERVES)
        goes_on(lab, commits)
    assert must(lab, "node2", "sh", "-c", "ls -d /var/lib/postgresql/15/.main.farmd-set-aside-*/farmd-files/PG_VERSION")
