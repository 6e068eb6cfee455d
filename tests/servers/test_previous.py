# SPDX-License-Identifier: Apache-2.0
"""Servers with this version and with the one before it are one cluster, while one after the other is upgraded."""

from __future__ import annotations

import json
import re
import time
from pathlib import Path

import pytest

from farmd.filter import waiting
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, PORT_BY_ADDRESS, VIP
from farmd.model.nodes import Power
from tests.servers.conftest import MakeServers
from tests.servers.counting import add_counter, ask_counter, asking
from tests.servers.database import must
from tests.servers.test_cluster import ctl, nobody_notices

pytestmark = pytest.mark.lab

NODES = ["node1", "node2", "node3"]
COUNTER_PORT = 7001


@pytest.fixture(scope="module")
def previous() -> Path:
    """The version before this one, as `packaging/previous` built it."""
    return next((Path(__file__).parents[2] / "dist" / "previous").glob("*.deb"))


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, previous: Path) -> Lab:
    """A cluster of three servers with the previous version."""
    lab = module_servers(len(NODES), clients=1)
    for node in NODES:
        lab.server(node).run(["ip", "route", "add", "default", "via", str(GATEWAY)])
        lab.server(node).install(previous)
    said = ctl(lab, "node1", "init", "--vip", str(VIP), "--port", str(PORT_BY_ADDRESS))
    for node in NODES[1:]:
        line = re.search(r"farmctl join \S+ \S+", said)
        assert line is not None, said
        ctl(lab, node, *line[0].split()[1:])
        said = ctl(lab, "node1", "invite")
    Farm(lab).wait_serving(NODES, seconds=60)
    return lab


def test_a_server_with_this_version_serves_beside_two_of_the_last(lab: Lab, package: Path) -> None:
    with nobody_notices(lab):
        lab.server("node2").install(package)  # farmd of now, and the engine of before
        Farm(lab).wait_serving(NODES, seconds=60)
    with nobody_notices(lab, but="node2"):
        lab.power("node2", Power.REBOOT)  # the engine of now, too
        Farm(lab).wait_serving(NODES, seconds=120)


def test_either_version_changes_the_configuration_of_both_and_orders_the_other(lab: Lab) -> None:
    with nobody_notices(lab):
        for node, other, vip in (("node1", "node2", "10.77.0.101"), ("node2", "node3", "10.77.0.102")):
            file = lab.server(node).path("/etc/farmd/farm.toml")
            file.write_text(f'{file.read_text()}\n[[vip]]\naddress = "{vip}"\n')
            ctl(lab, node, "apply")
            for each in NODES:
                assert vip in lab.server(each).run(["ip", "address", "show", "lo"]).stdout
            ctl(lab, node, "drain", "--no-wait", other)
            ctl(lab, node, "ready", other)
            assert json.loads(ctl(lab, node, "--node", other, "--json", "status"))["node"] == other
        Farm(lab).wait_serving(NODES, seconds=60)


def test_the_last_version_upgrades_the_cluster_to_this_one(lab: Lab, package: Path) -> None:
    lab.server("node1").path("/var/tmp/new.deb").write_bytes(package.read_bytes())
    with nobody_notices(lab):
        ctl(lab, "node1", "upgrade", "/var/tmp/new.deb")
    with nobody_notices(lab, but="node1"):
        lab.power("node1", Power.REBOOT)  # Two engines of now, and one of before.
        Farm(lab).wait_serving(NODES, seconds=120)
    version = package.name.split("_")[1]
    for node in NODES:
        assert lab.server(node).run(["dpkg-query", "--showformat=${Version}", "--show", "farmd"]).stdout == version


def test_a_primary_that_goes_back_to_the_last_version_serves_on(lab: Lab, previous: Path, tmp_path: Path) -> None:
    add_counter(lab, "counter", COUNTER_PORT)
    server, ask = lab.server("node1"), ask_counter(str(VIP), COUNTER_PORT)
    server.path("/var/tmp/old.deb").write_bytes(previous.read_bytes())
    with asking(lab, tmp_path, {"counter": ask}):
        must(lab, "node1", "dpkg", "--install", "/var/tmp/old.deb")
        Farm(lab).wait_serving(NODES, seconds=60)
        waits = server.path(str(waiting.folder(Path("/sys/fs/bpf/farmd"))))
        Farm(lab).wait("the filter of before is in place", lambda: not waits.exists(), seconds=60)
        time.sleep(3)  # What this version has left in the kernel has no lease any more.
        Farm(lab).wait("a program on the primary is answered", lambda: bool(server.run(["sh", "-c", ask]).stdout))
