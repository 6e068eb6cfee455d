# SPDX-License-Identifier: Apache-2.0
"""From bare rented servers to a cluster with a mirror module, by the commands that a person types."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from farmd.config.farm.values import HEALTH_PORT, Delivery
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import VIP, VIP6, Routing
from tests.servers.bytecode import install
from tests.servers.conftest import MakeServers
from tests.servers.database import wait_state
from tests.support.servers.firewall import sh

pytestmark = pytest.mark.lab
network = pytest.mark.rotates(1, group="network")

_RULES = "policy drop; ct state established,related accept; iif lo accept; meta l4proto { 1, 58 } accept;"
_FIREWALL = f"sed -i 's/hook input priority filter;/& {_RULES}/' /etc/nftables.conf; systemctl enable --now nftables"
_NOTES = """\
mkdir -p /srv/notes
printf '[Service]\\nWorkingDirectory=/srv/notes\\nExecStart=/usr/bin/python3 -m http.server 8090\\n' \
>/etc/systemd/system/notes.service; systemctl daemon-reload"""


@contextmanager
def rented(make_servers: MakeServers, package: Path, count: int, routing: Routing) -> Iterator[Lab]:
    """Servers with the package. At the end none may have sent a frame under a foreign MAC."""
    lab = make_servers(count, clients=1, routing=routing, delivery=Delivery.EXTERNAL, balancer=False)
    names = [host.name for host in lab.plan.members]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: install(lab, node, package), names))
    try:
        yield lab
    except BaseException:
        for node in names:
            print(sh(lab, node, "farmctl status || true; journalctl -u farmd -n 40 --no-pager"))
        raise
    assert lab.foreign_frames() == {}


def say(lab: Lab, node: str, script: str) -> str:
    said = sh(lab, node, script)
    print(f"{node}# {script}\n{said}")
    return said


def join_line(lab: Lab) -> str:
    return sh(lab, "node1", "farmctl invite").strip().splitlines()[-1]


def status(lab: Lab, node: str = "node1") -> dict:
    return lab.api(node).status().data


def fetch(lab: Lab, host: str, url: str) -> str:
    return lab.exec(host, ["curl", "-gfsm", "2", url]).stdout.strip()


def wait_fetched(lab: Lab, host: str, url: str, wanted: str) -> None:
    Farm(lab).wait(f"{url} tells {host}: {wanted}", lambda: fetch(lab, host, url) == wanted, seconds=60)


@network
def test_servers_with_single_addresses_and_firewalls_keep_a_mirror_module(
    make_servers: MakeServers, package: Path
) -> None:
    with rented(make_servers, package, 3, Routing.HOSTS) as lab:
        address = {host.name: host.addresses[0].ip for host in lab.plan.hosts}
        for node in address.keys() - {"client1"}:
            sh(lab, node, f"{_FIREWALL}\n{_NOTES}")
        say(lab, "node1", f"farmctl init --vip {VIP} --port 80 --on-host --yes")
        assert status(lab)["delivery"] == "external"
        lab.route_vip(VIP, "node1")
        wait_fetched(lab, "client1", f"http://{VIP}/", "node1")

        say(lab, "node1", f"farmctl node firewall --open --from {address['node2']}")
        say(lab, "node2", f"{join_line(lab)} --yes")
        Farm(lab).wait(
            "only a vote lacks",
            lambda: [one["code"] for one in status(lab)["problems"]] == ["no-tiebreaker"],
            seconds=90,
        )
        for node in ("node1", "node2"):
            sh(lab, node, f"farmctl node firewall --open --from {address['node3']} --from {address['client1']}")
        say(lab, "node3", f"{join_line(lab)} --witness --yes")
        say(lab, "node1", "farmctl status --wait 60")

        def serves_notes(node: str) -> None:
            def asking() -> list[str]:
                url = f"http://{{}}:{HEALTH_PORT}/health/module/notes/primary"
                return [one for one in ("node1", "node2") if fetch(lab, "client1", url.format(address[one]))]

            Farm(lab).wait(f"only {node} asks for clients", lambda: asking() == [node], seconds=60)
            lab.route_vip(VIP, node)
            wait_fetched(lab, "client1", f"http://{VIP}:8090/note", "kept")

        sh(lab, "node1", "systemctl start notes; until ss -ltn | grep -q 8090; do sleep 0.2; done")
        add = "farmctl module add mirror --name notes --service notes --directory /srv/notes --with node2 --yes"
        say(lab, "node1", add)
        wait_state(lab, "node2", "SECOND (Ready)", name="notes")
        sh(lab, "node1", "echo kept >/srv/notes/note; sync /srv/notes/note")
        serves_notes("node1")
        wait_fetched(lab, "node2", f"http://{VIP}:8090/note", "kept")
        say(lab, "node2", "farmctl status --wait 60; farmctl doctor; farmctl node firewall")

        say(lab, "node1", "farmctl drain node1")
        serves_notes("node2")
        say(lab, "node1", "farmctl undrain node1")
        wait_state(lab, "node1", "SECOND (Ready)", name="notes")
        lab.link_down("node2")
        serves_notes("node1")


@network
def test_a_cluster_without_a_vip_says_how_a_server_of_another_subnet_gets_in(
    make_servers: MakeServers, package: Path
) -> None:
    with rented(make_servers, package, 2, Routing.SUBNETS) as lab:
        say(lab, "node1", "farmctl init --delivery directed")
        assert "nothing to do" in say(lab, "node1", "farmctl init")
        line = join_line(lab)
        refused = lab.server("node2").run([*line.split(), "--json"])
        assert "delivery-crosses-router" in refused.stdout + refused.stderr

        say(lab, "node1", """sed -i 's/^delivery = .*/delivery = "external"/' /etc/farmd/farm.toml; farmctl apply""")
        say(lab, "node2", line)
        assert (status(lab)["profile"], status(lab)["vips"]) == ("exclusive", [])
        say(lab, "node1", f"farmctl module add nginx --vip {VIP} --yes; farmctl status --wait 60")
        for host in lab.plan.members:
            url = f"http://{host.addresses[0].ip}:{HEALTH_PORT}/health/module/nginx"
            Farm(lab).wait(f"{host.name} asks for clients", lambda url=url: bool(fetch(lab, "client1", url)))

        say(lab, "node1", "farmctl node remove node2 --yes; farmctl status --wait 60")
        assert [one["name"] for one in status(lab)["members"]] == ["node1"]


@network
def test_servers_form_a_cluster_by_ipv6(make_servers: MakeServers, package: Path) -> None:
    with rented(make_servers, package, 2, Routing.HOSTS) as lab:
        first, second = (host.addresses[1].ip for host in lab.plan.members)
        say(lab, "node1", f"farmctl init --address {first} --vip {VIP6} --port 80 --on-host")
        say(lab, "node2", f"{join_line(lab)}; farmctl status --wait 60; farmctl doctor")
        wait_fetched(lab, "client1", f"http://[{second}]:{HEALTH_PORT}/health", "node2 takes new clients")
        lab.route_vip(VIP6, "node2")
        wait_fetched(lab, "client1", f"http://[{VIP6}]/", "node2")
