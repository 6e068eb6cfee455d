# SPDX-License-Identifier: Apache-2.0
"""PostgreSQL gets a new standby by itself, twice, while clients commit. The tests build on each other."""

import json
from contextlib import suppress

import pytest

from farmd.base.errors import FarmError
from farmd.lab.farm import Farm
from tests.servers import database
from tests.servers.database import NODES, SERVES, committing_clients, get_power, goes_on, lose_power, must, wait_state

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
    must(lab, "node1", "sed", "-i", r's/^\[farm\]$/&\nheal_after = "15s"/', "/etc/farmd/farm.toml")
    must(lab, "node1", "farmctl", "apply")
    database.add_module(lab, "postgresql", "db", "")
    must(lab, "node1", "farmctl", "cluster", "export", "/srv/cluster")
    return lab


@pytest.fixture(autouse=True)
def report_after_a_failure(lab, request):
    failures = request.session.testsfailed
    yield
    script = "farmctl status; farmctl events --limit 45; tail -n 20 /var/lib/farmd/operations/*.txt"
    for node in NODES if request.session.testsfailed > failures else ():
        if lab.server(node).pid():
            print(f"--- {node}\n{lab.server(node).run(['sh', '-c', script]).stdout}")


def wait(lab, what, condition, seconds=180):
    def holds():
        with suppress(FarmError):
            return condition()
        return False

    Farm(lab).wait(what, holds, seconds=seconds)


def wait_lack(lab, primary, spare, reasons):
    def lacks():
        problems = lab.api(primary).status().data["problems"]
        return [(one["node"], one["values"]["reasons"]) for one in problems if one["code"] == "no-spare"]

    wait(lab, f"{spare} lacks {reasons}", lambda: lacks() == [(spare, reasons)], 90)


def wait_proven(lab, primary, standby):
    def is_done():
        record = lab.api(primary).operation("new-standby:db").data["record"]
        assert record["phase"] != "failed", record
        return (record["order"]["node"], record["phase"]) == (standby, "done")

    wait(lab, f"{standby} is the proven standby", is_done)
    assert set(lab.api(primary).status().data["pairs"]["db"]) == {primary, standby}
    module = lab.api(standby).module("db").data
    assert module["state"] == "SECOND"
    assert module["trial"]["passed_at"]


def test_a_spare_that_becomes_fit_takes_the_place_of_the_lost_standby(lab, tmp_path):
    must(lab, "node3", "runuser", "-u", "postgres", "--", "psql", "-c", "CREATE TABLE own (n int)")
    with committing_clients(lab, tmp_path) as commits:
        lose_power(lab, "node2")
        wait_lack(lab, "node1", "node3", ["in-use", "in-use"])
        must(lab, "node3", "systemctl", "stop", UNIT)
        wait_lack(lab, "node1", "node3", ["own-data"])
        print(lab.server("node1").run(["farmctl", "status"]).stdout)
        must(lab, "node1", "sh", "-c", "echo '# not applied' >> /etc/farmd/farm.toml")
        must(lab, "node3", "sh", "-ec", "pg_dropcluster 15 main; pg_createcluster 15 main")
        wait_proven(lab, "node1", "node3")
        goes_on(lab, commits)
        assert len({commit.server for commit in commits.seen()}) == 1
    assert "not applied" not in lab.api("node1").configuration().data["farm_toml"]
    must(lab, "node1", "sh", "-c", "rm -f /etc/farmd/*.edited*")


def test_the_node_that_returns_keeps_its_replica_and_starts_nothing(lab):
    get_power(lab, "node2")
    database.wait_mirror_removed(lab, "node2")
    wait(
        lab, "the cluster is healthy", lambda: lab.server("node1").run(["farmctl", "status", "--check"]).returncode == 0
    )
    assert must(lab, "node2", "cat", f"{DATA}/PG_VERSION") == "15\n"
    assert lab.server("node2").run(["systemctl", "is-active", UNIT]).returncode
    assert lab.api("node1").module("db").data["peer"] == "node3"


def test_neither_the_old_folder_nor_a_rollback_moves_the_standby_back(lab):
    history = json.loads(must(lab, "node1", "farmctl", "--json", "history"))["data"]["changes"]
    print(must(lab, "node1", "farmctl", "history"))
    (move,) = (change for change in history if change["is_automatic"] and change["parts"] == ["modules/db"])
    refused = lab.server("node1").run(["farmctl", "--json", "rollback", move["name"], "--yes"])
    assert json.loads(refused.stdout)["data"]["finding"] == "nothing-to-roll-back"
    must(lab, "node1", "farmctl", "apply", "/srv/cluster", "--yes")
    assert lab.api("node1").status().data["pairs"]["db"] == ["node1", "node3"]


def test_after_the_loss_of_the_primary_the_old_node_is_the_spare(lab, tmp_path):
    wait_state(lab, "node3", "SECOND (Ready)")
    wait(lab, "all vote", lambda: all(member["voter"] for member in lab.api("node3").status().data["members"]))
    with committing_clients(lab, tmp_path) as commits:
        lose_power(lab, "node1")
        wait_state(lab, "node3", SERVES)
        wait_proven(lab, "node3", "node2")
        print(lab.server("node2").run(["farmctl", "module", "change", "db", "--attach"]))
        must(lab, "node3", "farmctl", "switchover", "db", "--yes")
        wait_state(lab, "node2", SERVES)
        goes_on(lab, commits)
    assert must(lab, "node2", "sh", "-c", "ls -d /var/lib/postgresql/15/.main.farmd-set-aside-*/farmd-files/PG_VERSION")
