# SPDX-License-Identifier: Apache-2.0
"""Two whole servers with a gateway, as README's two commands make them: one is removed, lost, replaced, comes back."""

from __future__ import annotations

import re
import time
from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, PORT_BY_ADDRESS, VIP
from farmd.model.cluster.nodes import Power
from tests.servers.bytecode import install_on_all
from tests.servers.conftest import MakeServers
from tests.support.servers.cluster import ctl, wipe

pytestmark = pytest.mark.lab

NODES = ["node1", "node2"]


def line_of(said: str) -> list[str]:
    found = re.search(r"farmctl join \S+ \S+", said)
    assert found is not None, said
    return found[0].split()[1:]


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path) -> Lab:
    lab = module_servers(len(NODES), clients=1)
    install_on_all(lab, package)
    for node in NODES:
        lab.server(node).run(["ip", "route", "add", "default", "via", str(GATEWAY)])
    ctl(lab, "node2", *line_of(ctl(lab, "node1", "init", "--vip", str(VIP), "--port", str(PORT_BY_ADDRESS))))
    Farm(lab).wait_serving(NODES, seconds=60)
    assert Farm(lab).status("node1")["profile"] == "available"
    return lab


def power_on(lab: Lab, node: str) -> None:
    lab.power(node, Power.ON)
    lab.server(node).run(["ip", "route", "add", "default", "via", str(GATEWAY)])


def stays_dark(lab: Lab, node: str) -> None:
    """It is switched on, its gateway answers, and it hears nobody."""
    end_s = time.monotonic() + 15
    while time.monotonic() < end_s:
        time.sleep(1)
        status = lab.server(node).run(["farmctl", "--json", "status"]).stdout
        assert '"valid": true' not in status, status


def test_a_removed_server_serves_nobody_and_the_last_one_outlives_a_reboot(lab: Lab) -> None:
    ctl(lab, "node1", "node", "remove", "node2", "--yes")
    stays_dark(lab, "node2")
    lab.power("node2", Power.CUT)
    power_on(lab, "node2")
    stays_dark(lab, "node2")
    lab.power("node1", Power.CUT)
    power_on(lab, "node1")
    Farm(lab).wait_serving(["node1"], seconds=60)


def test_a_lost_server_is_replaced_and_stays_dark(lab: Lab) -> None:
    wipe(lab, "node2")
    ctl(lab, "node2", *line_of(ctl(lab, "node1", "invite")))
    Farm(lab).wait_serving(NODES, seconds=60)

    lab.power("node2", Power.CUT)
    Farm(lab).wait("node1 serves alone", lambda: not Farm(lab).status("node1")["exclusive"], seconds=30)
    line = line_of(ctl(lab, "node1", "node", "replace", "node2", "--alone", "--yes"))
    power_on(lab, "node2")
    stays_dark(lab, "node2")
    wipe(lab, "node2")
    ctl(lab, "node2", *line)
    Farm(lab).wait_serving(NODES, seconds=60)


def test_a_lost_server_is_removed_and_the_last_one_outlives_a_reboot(lab: Lab) -> None:
    lab.power("node2", Power.CUT)
    Farm(lab).wait("node1 serves alone", lambda: not Farm(lab).status("node1")["exclusive"], seconds=30)
    ctl(lab, "node1", "node", "remove", "node2", "--alone", "--yes")
    Farm(lab).wait_serving(["node1"], seconds=60)
    lab.power("node1", Power.CUT)
    power_on(lab, "node1")
    Farm(lab).wait_serving(["node1"], seconds=60)
    power_on(lab, "node2")
    stays_dark(lab, "node2")
