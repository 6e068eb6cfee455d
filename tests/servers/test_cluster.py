# SPDX-License-Identifier: Apache-2.0
"""The life of a cluster of whole servers, under load: one joins, is upgraded, rebooted, replaced, removed."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from farmd.client import Client
from farmd.lab.connections import Connections
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, PORT_BY_ADDRESS, VIP
from farmd.model.cluster.nodes import Power
from tests.servers.bytecode import install_on_all
from tests.servers.conftest import MakeServers, newer
from tests.support.servers.cluster import (
    NODES,
    ctl,
    nobody_notices,
    wipe,
)

pytestmark = pytest.mark.lab
variant = pytest.mark.rotates(2, group="variant")


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path) -> Lab:
    """Two servers in a cluster, and one beside them."""
    lab = module_servers(len(NODES), clients=1)
    install_on_all(lab, package)
    for node in NODES:
        lab.server(node).run(["ip", "route", "add", "default", "via", str(GATEWAY)])
    said = ctl(lab, "node1", "init", "--vip", str(VIP), "--port", str(PORT_BY_ADDRESS))
    line = re.search(r"farmctl join \S+ \S+", said)
    assert line is not None, said
    ctl(lab, "node2", *line[0].split()[1:])
    Farm(lab).wait_serving(NODES[:2], seconds=60)
    return lab


def test_a_third_server_joins_and_no_client_notices(lab: Lab) -> None:
    invitation = json.loads(ctl(lab, "node2", "--json", "invite"))["data"]
    with nobody_notices(lab):
        ctl(lab, "node3", "join", invitation["address"], invitation["token"])
        Farm(lab).wait_serving(NODES, seconds=60)


@variant
def test_a_server_whose_interface_has_another_name_serves_again(lab: Lab) -> None:
    with nobody_notices(lab, but="node3"):
        ctl(lab, "node3", "drain", "node3", "--no-wait")
        Farm(lab).wait_serving(NODES[:2], seconds=60)
        rename(lab, "node3", "eth0", "lan0")
        ctl(lab, "node3", "undrain", "node3")
        Farm(lab).wait_serving(NODES, seconds=60)
    rename(lab, "node3", "lan0", "eth0")
    # Until farmd has noticed, all three still seem to serve.
    Farm(lab).wait("the filter follows", lambda: Farm(lab).status("node3")["filter"][0]["interface"] == "eth0")
    Farm(lab).wait_serving(NODES, seconds=60)


def rename(lab: Lab, node: str, old: str, new: str) -> None:
    """As after a change of the card: it keeps its addresses. A link that goes down loses its default route."""
    lab.server(node).run(["sh", "-ec", f"ip link set {old} down; ip link set {old} name {new}; ip link set {new} up"])
    lab.server(node).run(["ip", "route", "add", "default", "via", str(GATEWAY)])


def browse(lab: Lab, path: str, *more: str) -> str:
    """What node1's console answers to its own curl, which keeps the cookie; nothing while farm-web starts again."""
    kept = ["--cookie", "/var/tmp/cookies", "--cookie-jar", "/var/tmp/cookies", "-H", "Sec-Fetch-Site: same-origin"]
    return lab.server("node1").run(["curl", "-sk", *kept, *more, f"https://127.0.0.1:4807{path}"]).stdout


def ended(lab: Lab, ask: Callable) -> dict:
    """What `ask` answers once the operation is done. It runs in a unit of its own, and outlives restarts of farmd."""
    data = {}

    def has_ended() -> bool:
        data.update(ask().data)
        return any(one["outcome"] for one in data.get("steps", ()))

    Farm(lab).wait("the operation ends", has_ended, seconds=600)
    assert data["steps"][-1]["outcome"] == "done", data
    return data


@variant
def test_another_version_comes_server_by_server_from_the_console(lab: Lab, package: Path, tmp_path: Path) -> None:
    lab.server("node1").path("/var/tmp/new.deb").write_bytes(newer(package, tmp_path).read_bytes())
    password = json.loads(ctl(lab, "node1", "--json", "user", "add", "ops"))["data"]["password"]
    browse(lab, "/login", "--data-urlencode", "name=ops", "--data-urlencode", f"password={password}")
    with nobody_notices(lab):
        browse(lab, "/upgrade", "-F", "package=@/var/tmp/new.deb")
        state = ended(lab, lab.api("node1").upgrade_state)

    def outcomes() -> list[str]:
        return [one["data"]["outcome"] for one in Farm(lab).events("node1") if one["type"] == "upgrade.ended"]

    upgraded = [(one["node"], one["values"]["version"]) for one in state["steps"] if one["step"] == "upgraded"]
    assert upgraded == [("node2", "9.9.9"), ("node3", "9.9.9"), ("node1", "9.9.9")]
    assert state["of_all"].endswith("all nodes run the new version")
    Farm(lab).wait("the end is logged", lambda: outcomes() == ["done"], seconds=60)
    Farm(lab).wait("the console says so", lambda: "node1 runs 9.9.9" in browse(lab, "/upgrade"), seconds=60)
    for node in NODES:
        assert "9.9.9" in lab.server(node).run(["dpkg-query", "--show", "farmd"]).stdout


@variant
def test_a_version_that_does_not_serve_goes_back_by_itself(lab: Lab, package: Path, tmp_path: Path) -> None:
    file = newer(package, tmp_path, version="9.9.10", breaks=True)
    lab.server("node1").path("/var/tmp/bad.deb").write_bytes(file.read_bytes())
    before = lab.server("node1").run(["dpkg-query", "--show", "farmd"]).stdout

    refused = lab.server("node1").run(["farmctl", "upgrade", "/var/tmp/bad.deb"])

    assert refused.returncode != 0
    assert "went back" in refused.stderr
    for node in NODES:
        assert lab.server(node).run(["dpkg-query", "--show", "farmd"]).stdout == before
    Farm(lab).wait_serving(NODES, seconds=60)


def test_a_reboot_gives_its_clients_away_first(lab: Lab) -> None:
    with nobody_notices(lab, but="node2"):
        lab.power("node2", Power.REBOOT)
        Farm(lab).wait_serving(NODES, seconds=120)
    Farm(lab).wait("it is logged", lambda: "leave.requested" in {one["type"] for one in Farm(lab).events("node2")})


@variant
def test_a_server_that_has_left_stays_out_until_it_is_called_back(lab: Lab) -> None:
    lab.server("node3").run(["sh", "-c", "echo '[[rule' >>/etc/farmd/farm.toml"])  # An edit that nobody applied.
    ctl(lab, "node3", "node", "leave")
    Farm(lab).wait("node1 names the way back", lambda: "farmctl undrain node3" in ctl(lab, "node1", "status"))
    Farm(lab).wait("node3 says so", lambda: "has left" in ctl(lab, "node3", "status"))
    assert "would get the new keys" in lab.server("node1").run(["farmctl", "node", "replace", "node3"]).stderr

    lab.server("node1").run(["sed", "-i", "1i # A change.", "/etc/farmd/farm.toml"])
    ctl(lab, "node1", "apply")
    Farm(lab).wait(
        "node3 has it", lambda: "A change" in lab.server("node3").run(["cat", "/etc/farmd/farm.toml"]).stdout
    )
    Farm(lab).wait("node3 reloads", lambda: lab.server("node3").run(["farmctl", "node", "reload"]).returncode == 0)
    time.sleep(5)
    assert Farm(lab).status("node3")["phase"] == "left"
    lab.server("node3").run(["sed", "-i.own", '/^\\[node]/,$ s/"node3"/"node1"/', "/etc/farmd/farm.toml"])
    assert "has no address of node1" in lab.server("node3").run(["farmctl", "undrain", "node3"]).stderr
    lab.server("node3").run(["mv", "/etc/farmd/farm.toml.own", "/etc/farmd/farm.toml"])
    ctl(lab, "node1", "undrain", "node3")
    Farm(lab).wait_serving(NODES, seconds=60)


@variant
def test_a_ready_does_not_cut_the_drain_of_a_reboot_short(lab: Lab) -> None:
    def leaves() -> bool:
        return "node2 leaves the cluster" in lab.server("node1").run(["farmctl", "status"]).stdout

    with Connections(lab.plan, 60, ports=(PORT_BY_ADDRESS,)) as connections, ThreadPoolExecutor() as pool:
        before, rebooted = connections.tally(), pool.submit(lab.power, "node2", Power.REBOOT)
        Farm(lab).wait("node2 leaves", leaves)
        assert "leaves all the same" in lab.server("node1").run(["farmctl", "undrain", "node2"]).stderr
        Farm(lab).wait("node2 leaves again", leaves)
        assert connections.tally().since(before).lost_except("") == 0
    rebooted.result()
    Farm(lab).wait_serving(NODES, seconds=120)


@variant
def test_a_lost_server_is_replaced_and_stays_out(lab: Lab) -> None:
    lab.power("node3", Power.CUT)
    Farm(lab).wait_serving(NODES[:2], seconds=60)
    line = re.search(r"farmctl join \S+ \S+", ctl(lab, "node1", "node", "replace", "node3", "--yes"))
    assert line is not None
    lab.power("node3", Power.ON)  # With its old files it must not get in again.
    time.sleep(5)
    assert {member["state"] for member in Farm(lab).status("node1")["members"] if member["name"] == "node3"} != {"up"}

    wipe(lab, "node3")
    ctl(lab, "node3", *line[0].split()[1:])
    Farm(lab).wait_serving(NODES, seconds=60)


@variant
def test_the_last_of_three_servers_serves_when_it_is_told_to(lab: Lab) -> None:
    for node in NODES[1:]:
        lab.power(node, Power.CUT)
    order = "farmctl recover"
    Farm(lab).wait("status names the order", lambda: order in lab.server("node1").run(["farmctl", "status"]).stdout)
    ctl(lab, "node1", "recover", "--yes", "--off", "node2", "--off", "node3")
    Farm(lab).wait_serving(["node1"], seconds=60)

    for node in NODES[1:]:
        lab.power(node, Power.ON)
    Farm(lab).wait_serving(NODES, seconds=120)
    lab.power("node1", Power.CUT)
    Farm(lab).wait_serving(NODES[1:], seconds=60)  # Three decide again.
    lab.power("node1", Power.ON)
    Farm(lab).wait_serving(NODES, seconds=120)


def test_a_removal_reports_its_steps_and_the_server_is_refused(lab: Lab) -> None:
    api = Client(lab.server("node1").path("/run/farmd/api.sock"), timeout_s=30)
    with nobody_notices(lab, but="node3"):
        api._call(
            "POST", "/v1/operations", "OperationProgress", {"kind": "remove", "order": {"node": "node3"}, "yes": True}
        )
        removal = ended(lab, lambda: api._call("GET", "/v1/errands/removal", "Errand"))
        Farm(lab).wait_serving(NODES[:2], seconds=60)
    assert [one["values"]["keys"] for one in removal["steps"] if one["step"] == "rekey"] == ["add", "use", "drop"]
    assert "node3 is no longer in the cluster" in removal["text"]
    lab.server("node3").run(["systemctl", "restart", "farmd"])
    time.sleep(5)
    assert [member["name"] for member in Farm(lab).status("node1")["members"]] == NODES[:2]
    refused = lab.server("node3").run(["farmctl", "--node", "node1", "status"])
    assert refused.returncode != 0


def test_a_cluster_that_lost_all_servers_comes_back_from_its_backup(lab: Lab) -> None:
    ctl(lab, "node1", "cluster", "backup", "/var/tmp/saved")
    saved = lab.server("node1").path("/var/tmp/saved").read_bytes()
    for node in NODES[:2]:
        wipe(lab, node)
        assert lab.server(node).run(["farmctl", "status"]).returncode != 0

    for node in NODES[:2]:
        lab.server(node).path("/var/tmp/saved").write_bytes(saved)
        assert "is back in the cluster" in ctl(lab, node, "cluster", "restore", "/var/tmp/saved")

    Farm(lab).wait_serving(NODES[:2], seconds=120)
