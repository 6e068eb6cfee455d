# SPDX-License-Identifier: Apache-2.0
"""A cluster forms behind firewalld, ufw and plain nftables, one on each server, and its ports stay open."""

from __future__ import annotations

import json
import socket
import time
from pathlib import Path

import pytest

from farmd.lab.lab import Lab
from farmd.lab.netns import in_namespace
from farmd.lab.plan import VIP
from farmd.model.cluster.nodes import Power
from tests.servers.bytecode import install_on_all
from tests.servers.conftest import MakeServers
from tests.support.servers.firewall import (
    sh,
)

pytestmark = pytest.mark.lab

_NFT = "ct state established,related accept; iif lo accept; meta l4proto { icmp, ipv6-icmp } accept;"
FIREWALLS = {
    "node1": ("firewalld", "systemctl start firewalld", "firewall-cmd --reload"),
    "node2": ("ufw", "ufw --force enable", "ufw reload"),
    "node3": (
        "nftables",
        f"sed -i 's/hook input priority filter;/& policy drop; {_NFT}/' /etc/nftables.conf; "
        "systemctl enable --now nftables; sync",
        "systemctl restart nftables",
    ),
}
"""For each server: its firewall, how that is started, and how it loads its rules anew as at a boot."""
_NOTES = """\
mkdir -p /srv/notes
printf '[Service]\\nWorkingDirectory=/srv/notes\\nExecStart=/usr/bin/python3 -m http.server 8090\\n' \
>/etc/systemd/system/notes.service; sync /etc/systemd/system/notes.service; systemctl daemon-reload"""


def closed(lab: Lab, node: str) -> list[str]:
    data = json.loads(sh(lab, node, "farmctl node firewall --json 2>/dev/null"))["data"]
    assert data["firewall"] == FIREWALLS[node][0]
    return data["closed"]


def passes(lab: Lab, node: str, port: int, source: str = "client1", card: int = 0) -> bool:
    """Whether a connection gets through the firewall of `node`, even if nothing listens."""
    address = str(lab.plan.host(node).links[card].addresses[0].ip)
    with in_namespace(lab.plan.host(source).namespace, socket.socket) as caller:
        caller.settimeout(2)
        try:
            caller.connect((address, port))
        except OSError as error:
            return isinstance(error, ConnectionRefusedError)
    return True


def test_init_join_and_module_add_open_their_ports_for_good(make_servers: MakeServers, package: Path) -> None:
    lab = make_servers(3, networks=2, debian=(13,), packages=("firewalld", "ufw"))
    install_on_all(lab, package)
    for node, (name, start, _) in FIREWALLS.items():
        sh(lab, node, f"{'' if name == 'firewalld' else 'systemctl disable --now firewalld'}\n{start}\n{_NOTES}")
        assert not passes(lab, node, 80)

    said = sh(lab, "node1", f"farmctl init --vip {VIP} --port 80")
    assert "they stay closed" in said, "without a terminal and without --yes, nothing is opened"
    assert [one.split()[1] for one in closed(lab, "node1")] == ["4804", "4807", "4808", "4809", "80"]
    assert "firewalld has no rule for UDP 4804" in sh(lab, "node1", "farmctl doctor || true")
    sh(lab, "node1", "farmctl node firewall --open")
    for node in ("node2", "node3"):
        line = sh(lab, "node1", "farmctl invite").strip().splitlines()[-1]
        assert f"opened in {FIREWALLS[node][0]}" in sh(lab, node, f"{line} --yes")

    sh(lab, "node3", "echo >/var/tmp/commit; sync /var/tmp/commit")  # The journal has sizes that the data may lack.
    lab.power("node3", Power.CUT)
    lab.power("node3", Power.ON)
    sh(lab, "node3", "systemctl is-active nftables; farmctl status --wait 120")
    assert [passes(lab, "node3", port) for port in (80, 81)] == [True, False]

    sh(lab, "node2", "systemctl start notes; until ss -ltn | grep -q 8090; do sleep 0.2; done")
    said = sh(lab, "node2", "farmctl module add mirror --service notes --directory /srv/notes --with node3 --yes")
    assert "opened in nftables on node3" in said, said

    for node, (_, _, reload) in FIREWALLS.items():
        sh(lab, node, reload)
        assert closed(lab, node) == []
        assert [passes(lab, node, port) for port in (80, 8090, 7800, 81)] == [True, node != "node1", False, False]
        assert not passes(lab, node, 80, "node2" if node == "node1" else "node1", card=1), "no client comes by eth1"
    assert passes(lab, "node3", 7800, "node2")
    deadline = time.monotonic() + 90
    while problems := json.loads(sh(lab, "node2", "farmctl status --json 2>/dev/null || true"))["data"]["problems"]:
        assert time.monotonic() < deadline, problems
        time.sleep(2)
