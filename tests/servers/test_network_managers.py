# SPDX-License-Identifier: Apache-2.0
"""One farm whose servers configure their own network, each with another manager, on Debian 12 and 13."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, PORT_BY_ADDRESS, VIP, NetworkManager
from farmd.model.nodes import Power
from tests.servers.conftest import MakeServers
from tests.servers.database import NODES, form_farm, must

pytestmark = pytest.mark.lab

MANAGERS = dict(zip(NODES, NetworkManager, strict=True))
SAYS_SO = {
    NetworkManager.NETWORKD: ("networkctl list eth0", "routable"),
    NetworkManager.NETWORK_MANAGER: ("nmcli --get-values GENERAL.STATE device show eth0", "100 (connected)"),
    NetworkManager.IFUPDOWN: ("ifquery --state", "eth0=eth0"),
}
STARTS_ANEW = {
    NetworkManager.NETWORKD: "systemctl restart systemd-networkd; networkctl down eth0; networkctl up eth0",
    NetworkManager.NETWORK_MANAGER: (
        "systemctl restart NetworkManager; nm-online -sq; nmcli connection down eth0; nmcli connection up eth0"
    ),
    NetworkManager.IFUPDOWN: "systemctl restart networking",
}
each_server = pytest.mark.parametrize("node", NODES, ids=MANAGERS.get)


@pytest.fixture(scope="module", params=[12, 13], ids="debian{}".format)
def lab(request: pytest.FixtureRequest, module_servers: MakeServers, package: Path) -> Iterator[Lab]:
    lab = module_servers(
        len(NODES), clients=1, client_addresses=40, debian=(request.param,), network_managers=tuple(NetworkManager)
    )
    for node in NODES:  # Before `form_farm`, which would add the route.
        wait_configured(lab, node)
    form_farm(lab, package)
    yield lab
    lab.down()


def wait_configured(lab: Lab, node: str) -> None:
    question, answer = SAYS_SO[MANAGERS[node]]
    Farm(lab).wait(f"{MANAGERS[node]} has eth0", lambda: answer in lab.server(node).run(question.split()).stdout)
    assert f"via {GATEWAY}" in must(lab, node, "ip", "route", "show", "default")


def wait_all_answer(lab: Lab) -> None:
    """Until each server has clients of the VIP, and each client is answered."""
    Farm(lab).wait_serving(NODES, seconds=120)
    curl = ["curl", "-s", "--max-time", "2", f"http://{VIP}:{PORT_BY_ADDRESS}/", "--interface"]
    sources = [str(address.ip) for address in lab.plan.host("client1").addresses if address.version == 4]
    wanted = {f"{node}\n" for node in NODES}
    Farm(lab).wait("all answer", lambda: {lab.exec("client1", [*curl, one]).stdout for one in sources} == wanted)


def test_a_farm_serves_under_every_manager(lab: Lab) -> None:
    wait_all_answer(lab)


@each_server
def test_a_server_serves_again_after_its_manager_has_set_the_card_up_anew(lab: Lab, node: str) -> None:
    must(lab, node, "sh", "-ec", STARTS_ANEW[MANAGERS[node]])

    wait_configured(lab, node)
    wait_all_answer(lab)


@each_server
def test_a_server_that_boots_without_addresses_serves_again(lab: Lab, node: str) -> None:
    must(lab, node, "sync", "--file-system", "/")  # The lab's dpkg flushes nothing.
    lab.power(node, Power.CUT)
    lab.power(node, Power.ON)

    wait_configured(lab, node)
    wait_all_answer(lab)
