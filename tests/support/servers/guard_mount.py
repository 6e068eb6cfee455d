# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/servers/test_guard_mount.py` shares with other tests."""

from __future__ import annotations

import re

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from tests.servers.database import PAIR, must


def wait_for(lab: Lab, node: str, *command: str) -> None:
    Farm(lab).wait(f"{command} succeeds on {node}", lambda: lab.server(node).run(command).returncode == 0, seconds=120)


def begin_mirror(lab: Lab, directory: str) -> None:
    """Create and start the mirror `db` on both servers. Node 1 is primary afterwards, and node 2 is in sync."""
    create = f"farmctl mirror create db --directory {directory} --no-tls".split()
    first, second = "10.77.0.11:7800", "10.77.0.12:7800"
    found = re.search(r"--id \w+", must(lab, "node1", *create, "--number", "1", "--listen", first, "--peer", second))
    assert found is not None
    must(lab, "node2", *create, "--number", "2", "--listen", second, "--peer", first, *found[0].split())
    for node in PAIR:
        must(lab, node, "farmctl", "mirror", "start", "db")
    must(lab, "node1", "farmctl", "node", "promote", "db", "--accept", "first", "--yes")
    wait_for(lab, "node1", "farmctl", "status", "db", "--check")
