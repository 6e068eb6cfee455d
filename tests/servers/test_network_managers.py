# SPDX-License-Identifier: Apache-2.0
"""One farm whose servers configure their own network, each with another manager, on Debian 12 and 13."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, PORT_BY_ADDRESS, VIP, NetworkManager
from farmd.model.cluster.nodes import Power
from tests.servers.conftest import MakeServers
from tests.servers.database import NODES, form_farm, must

pytestmark = [pytest.mark.lab, pytest.mark.rotates(1, by="lab")]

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
_NETWORKD = "cd /etc/systemd/network; rm -f *; "
_IFUPDOWN = "systemctl stop networking; printf {} >/etc/network/interfaces.d/eth0; systemctl start networking"
_DHCP = r"[Network]\nDHCP=ipv4\nIPv6AcceptRA=no\n"
TAKES_A_LEASE = {
    NetworkManager.NETWORKD: rf"{_NETWORKD}printf '[Match]\nName=eth0\n{_DHCP}' >eth0.network; networkctl reload",
    NetworkManager.NETWORK_MANAGER: (
        "nmcli connection modify eth0 ipv4.method auto ipv4.addresses '' ipv4.gateway ''; nmcli connection up eth0"
    ),
    NetworkManager.IFUPDOWN: _IFUPDOWN.format(r"'auto eth0\niface eth0 inet dhcp\n'"),
}
MAKES_A_BRIDGE = {
    NetworkManager.NETWORKD: (
        rf"{_NETWORKD}printf '[NetDev]\nName=br0\nKind=bridge\nMACAddress=%s\n' $mac >br0.netdev; "
        rf"printf '[Match]\nName=br0\n{_DHCP}' >br0.network; "
        r"printf '[Match]\nName=eth0\n[Network]\nBridge=br0\n' >port.network; networkctl reload"
    ),
    NetworkManager.NETWORK_MANAGER: (
        "nmcli connection add type bridge ifname br0 stp no bridge.mac-address $mac; nmcli connection delete eth0; "
        "nmcli connection add type ethernet ifname eth0 con-name port master br0; nmcli connection up port"
    ),
    NetworkManager.IFUPDOWN: _IFUPDOWN.format(
        r"'auto br0\niface br0 inet dhcp\n pre-up %s\n pre-up %s\n' "
        '"ip link add br0 address $mac type bridge" "ip link set eth0 master br0 up"'
    ),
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
    Farm(lab).wait("it has its route", lambda: f"via {GATEWAY}" in must(lab, node, "ip", "route", "show", "default"))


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


@pytest.fixture(scope="module")
def leases(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The log of a DHCP server on the gateway. Each server gets its usual address, and is to renew it every 5 s."""
    log = tmp_path_factory.mktemp("dhcp") / "log"
    command = ["dnsmasq", "--keep-in-foreground", "--conf-file=/dev/null", "--pid-file", "--port=0", "--leasefile-ro"]
    command += [f"--log-facility={log}", "--dhcp-authoritative", f"--dhcp-range={GATEWAY},static,2m"]
    command += ["--dhcp-option=option:T1,5", "--dhcp-option=option:T2,10", "--dhcp-ignore-clid"]
    command += [f"--dhcp-host={host.links[0].mac_text},{host.addresses[0].ip}" for host in lab.plan.members]
    with subprocess.Popen(netns.enter(lab.plan.switch, command)) as server:
        try:
            yield log
        finally:
            server.terminate()


def test_no_server_loses_a_client_when_it_renews_its_lease(lab: Lab, leases: Path) -> None:
    farm = Farm(lab)

    def acknowledged() -> list[int]:
        lines = [line for line in leases.read_text().splitlines() if "DHCPACK" in line] if leases.exists() else []
        return [sum(host.links[0].mac_text in line for line in lines) for host in lab.plan.members]

    for node in NODES:
        must(lab, node, "sh", "-ec", TAKES_A_LEASE[MANAGERS[node]])
        farm.wait("it has a lease", lambda node=node: "dynamic" in must(lab, node, "ip", "-4", "address"), seconds=60)
        wait_all_answer(lab)
    before, last_events = acknowledged(), {node: farm.last_event(node) for node in NODES}

    farm.wait("each has renewed", lambda: all(map(int.__gt__, acknowledged(), before)), seconds=120)

    wait_all_answer(lab)
    told = {event["type"] for node, last in last_events.items() for event in farm.events(node, after=last)}
    assert not told & {"lease.lost", "host.trouble", "host.mended"}


@each_server
def test_a_server_serves_on_the_bridge_to_which_its_manager_moves_its_address(lab: Lab, leases, node: str) -> None:
    mac = lab.plan.host(node).links[0].mac_text
    must(lab, node, "sh", "-ec", f"mac={mac}; {MAKES_A_BRIDGE[MANAGERS[node]]}")

    def filtered() -> list[str]:
        links = [line.split() for line in must(lab, node, "ip", "-oneline", "link").splitlines()]
        pins = must(lab, node, "find", "/sys/fs/bpf", "-printf", "%f:\n").split()
        return [name for index, name, *_ in links if f"ingress-{index}" in pins]

    Farm(lab).wait("the filter is on the bridge alone", lambda: filtered() == ["br0:"], seconds=90)
    wait_all_answer(lab)
    must(lab, node, "sh", "-c", "farmctl status --wait 60 >&2")
