# SPDX-License-Identifier: Apache-2.0
"""Two commands from bare servers to a served VIP, as a new user types them; and who is not let in."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, VIP
from farmd.model.cluster.nodes import Power
from tests.servers.bytecode import install_on_all
from tests.servers.conftest import MakeServers
from tests.servers.installing import assert_served_by

pytestmark = pytest.mark.lab

NODES = ["node1", "node2", "node3"]
WITNESS = "node4"


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path) -> Lab:
    # With 40 addresses, each of three nodes has a client whatever the cluster's key.
    lab = module_servers(len(NODES) + 1, clients=1, client_addresses=40)
    install_on_all(lab, package)
    for node in (*NODES, WITNESS):
        lab.server(node).run(["ip", "route", "add", "default", "via", str(GATEWAY)])
    return lab


def test_two_commands_make_two_servers_serve_the_vip(lab: Lab) -> None:
    first = lab.server("node1").run(["farmctl", "init", "--vip", str(VIP), "--port", "80"])
    assert first.returncode == 0, first.stderr
    line = re.search(r"farmctl join \S+ \S+", first.stdout)
    assert line is not None, first.stdout

    second = lab.server("node2").run(line[0].split())
    assert second.returncode == 0, second.stderr

    assert_served_by(lab, NODES[:2])
    again = lab.server("node3").run(line[0].split())
    assert again.returncode == 5
    assert "was used already" in again.stderr


def test_servers_order_each_other_and_show_people_the_console(lab: Lab) -> None:
    first = lab.server("node1")
    asked = first.run(["farmctl", "--node", "node2", "--json", "status"])
    assert asked.returncode == 0, asked.stderr
    assert json.loads(asked.stdout)["node"] == "node2"

    address = lab.plan.serving[1].addresses[0].ip
    login = ["curl", "-sk", "--max-time", "10", f"https://{address}:4807/login"]
    Farm(lab).wait("the console answers", lambda: "farmctl user add" in lab.exec("client1", login).stdout, seconds=90)

    # What farm-web is: whoever takes it over may look at nothing.
    unit = ["systemd-run", "--quiet", "--pipe", "--wait", "-p", "DynamicUser=yes", "-p", "SupplementaryGroups=farmd"]
    taken = first.run([*unit, "farmctl", "status"])
    assert (taken.returncode, "somebody may not do that" in taken.stderr) == (5, True), taken.stderr


def test_a_third_joins_by_any_member_and_all_learn_of_it(lab: Lab) -> None:
    invitation = json.loads(lab.server("node2").run(["farmctl", "--json", "invite"]).stdout)["data"]

    third = lab.server("node3").run(["farmctl", "join", invitation["address"], invitation["token"]])

    assert third.returncode == 0, third.stderr
    assert "node3 serves." in third.stdout
    assert_served_by(lab, NODES)


def test_a_witness_joins_and_serves_nothing(lab: Lab) -> None:
    invitation = json.loads(lab.server("node1").run(["farmctl", "--json", "invite"]).stdout)["data"]

    joined = lab.server(WITNESS).run(["farmctl", "join", "--witness", invitation["address"], invitation["token"]])

    assert "node4 votes" in joined.stdout, joined.stderr
    Farm(lab).wait_serving(NODES, seconds=60)
    assert {member["role"] for member in Farm(lab).status("node1")["members"]} == {"node", "witness"}


def test_the_cluster_is_back_after_all_servers_lost_their_power(lab: Lab) -> None:
    for node in NODES:
        lab.power(node, Power.CUT)
    for node in NODES:
        lab.server(node).power_on()

    assert_served_by(lab, NODES)
