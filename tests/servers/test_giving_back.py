# SPDX-License-Identifier: Apache-2.0
"""A removal gives the service back: real nginx under requests, and a real PostgreSQL."""

import json

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from farmd.model.cluster.nodes import Power
from tests.servers import database
from tests.servers.database import NODES, sql
from tests.servers.stacks import Shoppers, ctl, farmctl, sh

pytestmark = pytest.mark.lab

POSTGRESQL = "postgresql@15-main"
ADDRESSES = {"node1": "10.77.0.11", "node2": "10.77.0.12"}
SLEEPER = "printf '[Service]\\nExecStart=sleep infinity\\n' >/etc/systemd/system/sleeper@.service"


def runs(lab, node, unit):
    return lab.server(node).run(["systemctl", "is-active", unit]).returncode == 0


def machines(lab):
    """Return what a removal must leave as it was, the very processes of nginx included."""
    script = "systemctl show nginx -p MainPID -p UnitFileState -p DropInPaths; find /etc/nginx -type f | sort"
    return {node: sh(lab, node, script) for node in NODES}


def answer(lab, node, words):
    end = lab.server(node).run(["bash", "-c", f"farmctl --json {words}"])
    return json.loads(end.stdout or end.stderr.splitlines()[-1])


def revision(lab):
    return lab.api("node1").configuration().data["revision"]["number"]


def steps(lab, node, words):
    return [(step["code"], step["node"]) for step in answer(lab, node, f"{words} --dry-run")["data"]["steps"]]


def add_sleeper(lab, name):
    text = f'services = ["sleeper@{name}"]\\n'
    sh(lab, "node1", f"mkdir /etc/farmd/modules/{name}; printf '{text}' >/etc/farmd/modules/{name}/module.toml")


def test_nginx_serves_all_requests_and_only_what_farmd_has_started_stops(make_servers):
    lab = database.cloned_farm(make_servers)
    before = machines(lab)
    with Shoppers(lab, "/", pause_s=0.01, port=80) as clients:
        files = sh(lab, "node1", "find /etc/farmd -mindepth 1 -printf '%p %T@\\n'")
        assert steps(lab, "node1", f"module add nginx --vip {VIP} --yes") == [("add-module", "")]
        assert sh(lab, "node1", "find /etc/farmd -mindepth 1 -printf '%p %T@\\n'") == files
        ctl(lab, "node1", f"module add nginx --vip {VIP} --yes")
        ctl(lab, "node1", "status --wait 120")
        assert "--yes" in farmctl(lab, "node2", "module remove nginx")[1]
        assert steps(lab, "node2", "module remove nginx") == [("remove-module", ""), *(("run-on", n) for n in NODES)]
        print(ctl(lab, "node2", "module remove nginx --yes"))
        ctl(lab, "node1", "status --wait 120")
        clients.wait_served()
    assert clients.failures == []
    assert lab.api("node3").modules().data["modules"] == []
    assert machines(lab) == before

    for node in NODES:
        sh(lab, node, SLEEPER)
    sh(lab, "node2", "systemctl start sleeper@a sleeper@c")
    for name in "abc":
        add_sleeper(lab, name)
    ctl(lab, "node1", "apply")
    Farm(lab).wait("all run", lambda: all(runs(lab, n, f"sleeper@{m}") for n in NODES for m in "abc"), seconds=60)
    ctl(lab, "node1", "status --wait 120")
    ctl(lab, "node3", "module stop c --node all")
    sh(lab, "node1", "farmctl cluster export /srv/cluster; rm -r /srv/cluster/modules/*; sync")
    first = revision(lab)
    assert "--yes" in farmctl(lab, "node1", "apply /srv/cluster --prune")[1]
    assert revision(lab) == first

    print(ctl(lab, "node1", "apply /srv/cluster --prune --dry-run"))
    print(ctl(lab, "node1", "apply /srv/cluster --prune --yes"))

    assert revision(lab) == first + 1
    assert {(n, m) for n in NODES for m in "abc" if runs(lab, n, f"sleeper@{m}")} == {("node2", "a")}

    sh(lab, "node1", """mkdir /srv/d; echo 'services = ["sleeper@d"]' >/srv/d/module.toml""")
    ctl(lab, "node1", "module add /srv/d")
    sh(lab, "node1", "echo '# another' >>/srv/d/module.toml")
    assert answer(lab, "node1", "module add /srv/d")["data"]["finding"] == "consent-needed"
    assert "another" not in sh(lab, "node1", "cat /etc/farmd/modules/d/module.toml")
    Farm(lab).wait("it runs", lambda: all(runs(lab, node, "sleeper@d") for node in NODES), seconds=60)
    ctl(lab, "node3", "status --wait 120")
    sh(lab, "node3", "sync")
    lab.power("node3", Power.CUT)
    database.wait_state(lab, "node1", "UP", name="d")
    ctl(lab, "node1", "module remove d --yes")
    lab.power("node3", Power.ON)
    ctl(lab, "node1", "status --wait 240")
    Farm(lab).wait("node3 has followed", lambda: lab.api("node3").modules().data["modules"] == [], seconds=120)
    Farm(lab).wait("it has stopped", lambda: not any(runs(lab, node, "sleeper@d") for node in NODES), seconds=60)
    assert all(runs(lab, node, "nginx") for node in NODES)


def test_a_database_runs_on_where_its_newest_data_are(make_servers):
    lab = database.cloned_farm(make_servers)
    for node in database.PAIR:
        sh(lab, node, f"{database.LISTEN}systemctl restart {POSTGRESQL}")
    database.add_module(lab, "postgresql", "db", "")
    database.in_order(lab, "node1")

    assert steps(lab, "node3", "module stop db --node all") == [("stop", "node2"), ("stop", "node1")]
    ctl(lab, "node3", "module stop db --node all")
    assert not any(runs(lab, node, POSTGRESQL) for node in database.PAIR)
    ctl(lab, "node3", "module start db --node all")
    first = database.primary(lab)
    database.in_order(lab, first)

    ctl(lab, first, "switchover db")
    keeper, former = database.other(first), first
    database.in_order(lab, keeper)
    sql(lab, "CREATE TABLE late AS SELECT 7")
    assert steps(lab, "node3", "module remove db") == [("stop", former), ("remove-module", ""), ("run-on", keeper)]
    print(text := ctl(lab, "node3", "module remove db --yes"))

    assert ADDRESSES[keeper] in text
    assert sql(lab, "TABLE late", ADDRESSES[keeper]) == "7\n"
    assert not runs(lab, former, POSTGRESQL)
    assert "fuse" not in sh(lab, keeper, "findmnt -no FSTYPE -T /var/lib/postgresql/15/main")
    assert "farm" not in sh(lab, keeper, f"systemctl show {POSTGRESQL} -p DropInPaths")
    is_enabled = {node: lab.server(node).run(["systemctl", "is-enabled", "postgresql"]) for node in database.PAIR}
    assert [node for node, end in is_enabled.items() if end.returncode == 0] == [keeper]

    again = f"module add postgresql --vip {VIP} --name db --with {former} --yes"
    assert answer(lab, keeper, again)["data"]["accept"] == "data-set-aside"
    ctl(lab, keeper, f"{again} --accept data-set-aside")
    database.in_order(lab, keeper)
    assert sql(lab, "TABLE late") == "7\n"


def test_a_removal_waits_for_the_node_with_the_newer_replica(make_servers):
    lab = database.cloned_farm(make_servers)
    for node in database.PAIR:
        sh(lab, node, f"{database.LISTEN}systemctl restart {POSTGRESQL}")
    database.add_module(lab, "postgresql", "db", "")
    database.in_order(lab, "node1")
    sh(lab, "node2", "sync")
    lab.power("node2", Power.CUT)
    database.wait_state(lab, "node1", "ALONE (Ready)")
    sql(lab, "CREATE TABLE late AS SELECT 7")
    sh(lab, "node1", "sync")
    lab.power("node1", Power.CUT)
    lab.power("node2", Power.ON)
    database.wait_state(lab, "node2", "WAIT")

    def refusal(node):
        return answer(lab, node, "module remove db --dry-run")["data"].get("finding")

    first = lab.api("node3").configuration().data["revision"]["number"]
    Farm(lab).wait(
        "two nodes refuse", lambda: {refusal("node2"), refusal("node3")} == {"peer-may-be-newer"}, seconds=120
    )
    assert farmctl(lab, "node3", "module remove db --yes")[0] != 0
    assert lab.api("node2").module("db").data["wanted"]
    assert lab.api("node3").configuration().data["revision"]["number"] == first

    lab.power("node1", Power.ON)
    database.in_order(lab, "node1")
    sh(lab, "node2", "sync")
    lab.power("node2", Power.CUT)
    database.wait_state(lab, "node1", "ALONE (Ready)")
    print(ctl(lab, "node3", "module remove db --yes"))
    assert sql(lab, "TABLE late", ADDRESSES["node1"]) == "7\n"
    lab.power("node2", Power.ON)
    database.wait_mirror_removed(lab, "node2")
    assert not runs(lab, "node2", POSTGRESQL)
