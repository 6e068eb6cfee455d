# SPDX-License-Identifier: Apache-2.0
"""A secondary gets a new disk, and its administrator makes a mistake at each step. Each message says what to do."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from farmd.model.cluster.nodes import Power
from tests.servers.bytecode import install_on_all
from tests.servers.conftest import MakeServers
from tests.servers.database import PAIR, must
from tests.support.servers.guard_mount import begin_mirror, wait_for

pytestmark = pytest.mark.lab

CREATE = "create db --directory /srv/disk/db --no-tls --number 2 --listen 10.77.0.12:7800 --peer 10.77.0.11:7800"


def test_the_messages_lead_from_an_empty_disk_to_a_replica(make_servers: MakeServers, package: Path) -> None:
    lab = make_servers(len(PAIR), clients=1)

    def shell(script: str) -> str:
        return must(lab, "node2", "sh", "-ec", script)

    def refusal(order: str) -> str:
        return shell(f"! farmctl mirror {order} 2>&1")

    shell("mkdir /srv/disk; truncate -s 64M /srv/old; mkfs.ext4 -q /srv/old; mount -o loop /srv/old /srv/disk")
    install_on_all(lab, package)
    for node in PAIR:
        must(lab, node, "mkdir", "-p", "/srv/disk/db")
    begin_mirror(lab, "/srv/disk/db")
    must(lab, "node1", "sh", "-ec", "echo rows > /srv/disk/db/table")
    shell("farmctl mirror stop db; sync")
    lab.power("node2", Power.REBOOT)
    wait_for(lab, "node2", "sh", "-ec", "test ! -e /srv/disk/db; farmctl status")

    assert "If its disk was replaced" in refusal("start db")
    shell("mkdir /srv/disk/db")
    assert "mirror remove db --force" in refusal("start db")
    identity = json.loads(shell("farmctl mirror remove db --force --json"))["data"]["mirror"]

    shell(f"farmctl mirror {CREATE}; farmctl mirror start db")
    wait_for(lab, "node2", "sh", "-c", "farmctl status db | grep -e 'wrong --id'")
    shell("farmctl mirror stop db; mount -t tmpfs late /srv/disk/db")
    assert "umount" in refusal("remove db")
    shell("umount /srv/disk/db; farmctl mirror remove db")

    shell(f"farmctl mirror {CREATE} --id {identity}; farmctl mirror start db")
    wait_for(lab, "node2", "farmctl", "status", "db", "--check")
    assert shell("cat /var/lib/farmd/mirrors/db/copy/table") == "rows\n"
