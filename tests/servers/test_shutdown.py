# SPDX-License-Identifier: Apache-2.0
"""A mirror without a module, whose primary is rebooted while services still write."""

from __future__ import annotations

from pathlib import Path

import pytest

from farmd.lab.lab import Lab
from tests.servers.bytecode import install_on_all
from tests.servers.conftest import MakeServers
from tests.servers.database import PAIR, must
from tests.support.servers.guard_mount import begin_mirror, wait_for

pytestmark = pytest.mark.lab

FILES = "/srv/files"
SAVE = "ExecStart=sh -c 'trap \"sleep {}; echo saved {}; exit\" TERM; {}while :; do sleep 0.1; done'\nKillMode=mixed"
UNITS = {
    "quick": f"RequiresMountsFor={FILES}\n[Service]\n" + SAVE.format(1, f">{FILES}/quick", ""),
    # Longer than the mirror's own TimeoutStopSec.
    "slow": "[Service]\n" + SAVE.format(65, ">&3", f"exec 3>{FILES}/slow; "),
    "next": "Before=slow.service\n[Service]\n" + SAVE.format(1, f">{FILES}/next", ""),
    # An ordinary service that takes the network with it, as NetworkManager does.
    "net": "Wants=network.target\nBefore=network.target\n[Service]\nExecStart=sleep infinity\n"
    "ExecStop=nft 'add table inet off; add chain inet off out { type filter hook output priority 0; policy drop; }'",
}
LAST = f"Before=farm-mirror@db.service\n[Service]\nWorkingDirectory={FILES}\nExecStart=sleep infinity"


def start(lab: Lab, node: str, units: dict[str, str]) -> None:
    for name, text in units.items():
        lab.server(node).path(f"/run/systemd/system/{name}.service").write_text(f"[Unit]\n{text}\n")
    must(lab, node, "systemctl", "daemon-reload")
    must(lab, node, "systemctl", "start", *units)


def wait_for_event(lab: Lab, node: str, pattern: str) -> None:
    wait_for(lab, node, "sh", "-c", f"farmctl events | grep -q '{pattern}'")


def test_a_mirror_ends_after_other_services_and_before_the_network(make_servers: MakeServers, package: Path) -> None:
    lab = make_servers(len(PAIR), clients=1)
    install_on_all(lab, package)
    for node in PAIR:
        must(lab, node, "mkdir", FILES)
    begin_mirror(lab, FILES)
    start(lab, "node1", UNITS | {"last": LAST})

    lab.server("node1").reboot(seconds=200)  # If it boots within 2 s, its last events are not marked "earlier".

    wait_for_event(lab, "node2", r"the peer (10.77.0.11) has stopped being primary: nobody serves")
    wait_for_event(lab, "node1", f"{FILES} is in use by sleep (pid")
    wait_for_event(lab, "node1", "db: .* in the planned way")
    must(lab, "node2", "farmctl", "node", "promote", "db", "--accept", "second-primary")
    assert must(lab, "node2", "cat", *(f"{FILES}/{name}" for name in ("quick", "slow", "next"))) == "saved\n" * 3
