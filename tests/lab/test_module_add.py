# SPDX-License-Identifier: Apache-2.0
"""`farmctl module add` on one node of a cluster: the module runs on all, and nobody else notices."""

from __future__ import annotations

from pathlib import Path

import pytest

from farmd.lab.plan import VIP
from tests.lab.conftest import MakeFarm
from tests.lab.reloads import file_of
from tests.lab.traffic import curl, traffic
from tests.unit.fake_farmd import farmctl

pytestmark = [pytest.mark.root, pytest.mark.lab]

NODES = ["node1", "node2", "node3"]
MODULE = f"""
[[vip]]
address = "{VIP}"
[[rule]]
port = 8090
[[check]]
http = "http://{VIP}:8090/"
interval = "500ms"
"""
START = """#!/usr/bin/env python3
import http.server, os, socketserver
socketserver.TCPServer.allow_reuse_address = True
server = socketserver.TCPServer(("", 8090), http.server.SimpleHTTPRequestHandler)  # Asks no name server, as others do.
if os.fork() == 0:
    os.chdir("/")
    server.serve_forever()
"""


def test_one_command_adds_it_on_all_nodes_under_load_and_one_removes_it(make_farm: MakeFarm, tmp_path: Path) -> None:
    farm = make_farm(clients=1, console=True)
    folder = tmp_path / "pages"
    (folder / "bin").mkdir(parents=True)
    (folder / "module.toml").write_text(MODULE)
    (folder / "bin" / "start_both").write_text(START)
    (folder / "bin" / "start_both").chmod(0o755)
    where = ["--config", str(file_of(farm, "node1")), "--socket", str(farm.lab.api("node1").path)]

    with traffic(farm) as running:
        before = running.tally()
        added = farmctl("module", "add", str(folder), *where)
        assert added.returncode == 0, added.stderr
        assert "pages is UP (Ready)" in added.stdout

        def runs(node: str) -> bool:
            return any(one["serving"] for one in farm.lab.api(node).modules().data["modules"])

        farm.wait("all nodes serve it", lambda: all(map(runs, NODES)), seconds=60)
        assert curl(farm, "client1", f"http://{VIP}:8090/", "-m", "5")[0] == 0
        assert running.tally().since(before).whole

        removed = farmctl("module", "remove", "pages", "--yes", *where)
        assert removed.returncode == 0, removed.stderr
        farm.wait("all have removed it", lambda: not any(farm.lab.api(n).modules().data["modules"] for n in NODES))
        assert running.tally().since(before).whole
